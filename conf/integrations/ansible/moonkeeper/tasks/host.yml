- name: Allow the accounts
  ansible.builtin.systemd:
    name: moonkeeper-runner@{{ item }}.socket
    state: started
    enabled: true
  loop: "{{ moonkeeper_runners }}"

- name: Let the node manage addresses
  when: moonkeeper_vip | bool
  block:
    - name: Create the directory for drop-ins
      ansible.builtin.file:
        path: /etc/systemd/system/moonkeeper.service.d
        state: directory
        mode: "0755"

    - name: Install the drop-in for bundled:vip
      ansible.builtin.copy:
        src: /usr/share/doc/moonkeeper/conf/systemd/vip.conf
        remote_src: true
        dest: /etc/systemd/system/moonkeeper.service.d/vip.conf
        mode: "0644"

    # The process decides, not the change of the file, so that a later run finishes an interrupted one.
    - name: Check whether the node runs without CAP_NET_ADMIN
      ansible.builtin.shell: |
        set -e
        systemctl daemon-reload
        pid=$(systemctl show --value --property MainPID moonkeeper)
        [ "$pid" = 0 ] || [ $((0x$(sed -n 's/^CapAmb:\s*//p' /proc/$pid/status) >> 12 & 1)) = 1 ] || echo lacking
      register: moonkeeper_capabilities
      changed_when: false
