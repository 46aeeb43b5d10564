# Release 0.4 cannot share a cluster with later releases, so all of its nodes stop before any is upgraded.
- name: Compare the installed release and the package with 0.5
  ansible.builtin.shell: |
    if [ {{ moonkeeper_state }} = member ] &&
      dpkg --compare-versions "$(dpkg-query -W -f '${Version}' moonkeeper)" lt-nl 0.5~ &&
      dpkg --compare-versions "$(dpkg-deb --field {{ moonkeeper_deb | quote }} Version)" ge 0.5~
    then echo outdated; fi
  register: moonkeeper_release
  changed_when: false

- name: Stop and upgrade all nodes
  when: moonkeeper_release.stdout == 'outdated'
  any_errors_fatal: true
  block:
    - name: Refuse to stop only a part of the cluster
      ansible.builtin.assert:
        that: groups[moonkeeper_group] | difference(ansible_play_batch) | length == 0
        fail_msg: "An upgrade from release 0.4 needs all hosts at once: use neither serial nor --limit"
        quiet: true

    - name: Check that the new release can load the state machines
      ansible.builtin.command: moonkeeper status -o json
      register: moonkeeper_status
      changed_when: false
      failed_when: "'unportable_machine' in moonkeeper_status.stdout"

    - name: Unpack the new release, and check the node's configuration with it
      ansible.builtin.shell: |
        set -e
        dpkg-deb -x {{ moonkeeper_deb | quote }} {{ moonkeeper_cache }}/new
        cd /etc/moonkeeper
        {{ moonkeeper_cache }}/new/usr/bin/moonkeeper lint -c node.lua
      changed_when: false

    # After an interrupted run, the apps have been checked, and no node could provide their settings.
    - name: Check the apps with the new release
      ansible.builtin.include_tasks: deploy.yml
      vars:
        moonkeeper_linter: "{{ moonkeeper_cache }}/new/usr/bin/moonkeeper"
      when: moonkeeper_apps | length > 0 and moonkeeper_status.stdout != ''

    - name: Remove the unpacked release
      ansible.builtin.file:
        path: "{{ moonkeeper_cache }}/new"
        state: absent
      changed_when: false

    # The new release refuses a log that it would have to replay with the rules of release 0.3. After an
    # interrupted run, the node is already stopped.
    - name: Save a snapshot
      ansible.builtin.shell: "! systemctl is-active --quiet moonkeeper || moonkeeper snapshot save"

    - name: Stop the node
      ansible.builtin.systemd:
        name: moonkeeper
        state: stopped

    - name: Install the package
      ansible.builtin.apt:
        deb: "{{ moonkeeper_deb }}"

    - name: Start the node
      ansible.builtin.systemd:
        name: moonkeeper
        state: started
