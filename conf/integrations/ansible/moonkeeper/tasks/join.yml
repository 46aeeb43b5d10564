- name: Create the cluster
  when: moonkeeper_members | length == 0 and inventory_hostname == groups[moonkeeper_group][0]
  block:
    # Standard output contains a token. Each host gets a separate one below.
    - name: Set up the first node
      ansible.builtin.shell: >-
        moonkeeper init --name {{ moonkeeper_name | quote }} --address {{ moonkeeper_address | quote }} > /dev/null
        && systemctl start moonkeeper && moonkeeper members remove init --timeout 30s

    - name: Record the first member
      ansible.builtin.set_fact:
        moonkeeper_state: member

- name: Start the members
  ansible.builtin.systemd: &start
    name: moonkeeper
    state: started
    enabled: true
  when: moonkeeper_state == 'member'

- name: Check that the members belong to one cluster
  when: moonkeeper_state == 'member'
  any_errors_fatal: true
  block:
    - name: List the members
      ansible.builtin.command: moonkeeper members -o json --timeout 30s
      register: moonkeeper_roster
      changed_when: false

    - name: Compare the keys of the members
      ansible.builtin.assert:
        that: >-
          moonkeeper_roster.stdout | from_json | map(attribute='key') | select
          | select('in', hostvars[moonkeeper_members[0]].moonkeeper_roster.stdout) | list | length > 0
        fail_msg: "{{ inventory_hostname }} and {{ moonkeeper_members[0] }} are in different clusters"
        quiet: true

- name: Add the new hosts
  when: moonkeeper_state != 'member'
  throttle: 1
  block:
    - name: End an earlier attempt to join
      ansible.builtin.systemd:
        name: moonkeeper
        state: stopped
      when: moonkeeper_state == 'incomplete'

    - name: Create a join token
      ansible.builtin.command: moonkeeper invite --timeout 30s
      delegate_to: "{{ moonkeeper_members[0] }}"
      register: moonkeeper_invitation
      no_log: true

    - name: Store the join token
      ansible.builtin.command:
        cmd: moonkeeper join - --name {{ moonkeeper_name | quote }} --address {{ moonkeeper_address | quote }}
        stdin: "{{ moonkeeper_invitation.stdout.split() | last }}"
      register: moonkeeper_join
      failed_when: false
      no_log: true

    - name: Show why the token was not stored
      ansible.builtin.fail:
        msg: "{{ moonkeeper_join.stderr }}"
      when: moonkeeper_join.rc != 0

    - name: Start the new node
      ansible.builtin.systemd: *start

- name: Wait until the node has caught up
  ansible.builtin.import_tasks: wait.yml
