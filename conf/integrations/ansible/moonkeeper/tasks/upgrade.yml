- name: Compare the installed version with the package
  ansible.builtin.apt:
    deb: "{{ moonkeeper_deb }}"
  check_mode: true
  register: moonkeeper_upgrade

- name: Upgrade or restart {{ moonkeeper_host }}
  when: moonkeeper_upgrade.changed or hostvars[moonkeeper_host].moonkeeper_capabilities.stdout | default('') == 'lacking'
  block:
    - name: Refuse to spread a package that may have broken a host
      ansible.builtin.assert:
        that: ansible_play_hosts == ansible_play_hosts_all
        fail_msg: "Repair these hosts first: {{ ansible_play_hosts_all | difference(ansible_play_hosts) }}"
        quiet: true

    # The file lets a later run finish an interrupted upgrade. A node that an operator has drained stays so.
    - name: Record that the node must be undrained
      ansible.builtin.shell: |
        set -e
        node=$({{ moonkeeper_print_node }})
        moonkeeper status -o json | grep -qF "\"undrain $node\"" || echo "$node" > {{ moonkeeper_cache }}/drained
        echo "$node"
      register: moonkeeper_node

    # A cron job or a queued task that no other node can run keeps the drain from completing. The upgrade
    # continues, because such work waits for the node to return.
    # Fewer than three nodes lose their quorum in any case.
    - name: Drain the node
      ansible.builtin.command: moonkeeper drain {{ moonkeeper_node.stdout | quote }} --deadline 20s
      register: moonkeeper_drain
      failed_when:
        - moonkeeper_drain.rc != 0
        - moonkeeper_drain.stderr is not search(moonkeeper_only_queued)
      until: moonkeeper_drain is not failed
      retries: "{{ moonkeeper_drain_minutes | int * 3 }}"
      delay: 1
      when: groups[moonkeeper_group] | length > 2
      vars:
        moonkeeper_only_queued: 'after 20s:\n(  (a queued task|cron job).* has no other eligible node\n)+  hint:'

    - name: Install the package, which restarts the node
      ansible.builtin.apt:
        deb: "{{ moonkeeper_deb }}"

    - name: Restart the node with the drop-in
      ansible.builtin.systemd:
        name: moonkeeper
        state: restarted
      when: not moonkeeper_upgrade.changed

    - name: Wait until the node has caught up
      ansible.builtin.import_tasks: wait.yml

- name: Undrain the node
  ansible.builtin.shell:
    cmd: moonkeeper undrain "$(cat drained)" --timeout 30s && rm drained
    chdir: "{{ moonkeeper_cache }}"
    removes: drained
