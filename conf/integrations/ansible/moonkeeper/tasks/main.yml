# A configuration without data is not empty, because the volume may be missing.
- name: Look for a node
  ansible.builtin.shell: |
    data=/var/lib/moonkeeper
    [ "$(id -u)" = 0 ] || { echo "the role must run as root" >&2; exit 1; }
    if [ -e $data/identity ] && [ ! -e $data/join ]; then echo member
    elif [ -e /etc/moonkeeper/node.lua ] || [ -e $data/join ] || [ -e $data/wal ]; then echo incomplete
    else echo empty; fi
  register: moonkeeper_found
  changed_when: false
  check_mode: false

- name: Record the state of the host
  ansible.builtin.set_fact:
    moonkeeper_state: "{{ moonkeeper_found.stdout }}"

- name: Refuse to create a second cluster
  ansible.builtin.assert:
    that: moonkeeper_members | length > 0 or moonkeeper_states | map(attribute='value') | unique == ['empty']
    fail_msg: "No member has answered, and not every host is known to be empty: {{ moonkeeper_states | items2dict }}"
    quiet: true

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ moonkeeper_package }}"
    dest: "{{ moonkeeper_cache }}/"
    mode: "0644"

# The variable ansible_check_mode reflects --check, but not the keyword check_mode.
- name: Detect check mode
  ansible.builtin.command: "true"
  register: moonkeeper_probe
  changed_when: false

- name: Install and upgrade the nodes
  when: moonkeeper_probe is not skipped
  vars:
    moonkeeper_deb: "{{ moonkeeper_cache }}/{{ moonkeeper_package | basename }}"
  block:
    - name: Install the package on new hosts
      ansible.builtin.apt:
        deb: "{{ moonkeeper_deb }}"
      when: moonkeeper_state != 'member'

    - name: Prepare the hosts
      ansible.builtin.import_tasks: host.yml

    - name: Set up the nodes
      ansible.builtin.import_tasks: join.yml

    - name: Declare where work may run
      ansible.builtin.import_tasks: placement.yml
      when: moonkeeper_labels | length > 0 or moonkeeper_witness | bool

    # One host directs the loop, so the upgrades are sequential and the first failure ends them.
    - name: Upgrade or restart one host after another
      ansible.builtin.include_tasks:
        file: upgrade.yml
        apply:
          delegate_to: "{{ moonkeeper_host }}"
          any_errors_fatal: true
      loop: "{{ ansible_play_batch }}"
      loop_control:
        loop_var: moonkeeper_host
      when: inventory_hostname == ansible_play_batch[0]

# With serial, only the last batch deploys, because an app may need the new release.
- name: Deploy the apps
  ansible.builtin.include_tasks: deploy.yml
  when:
    - moonkeeper_apps | length > 0 and ansible_play_hosts | last in ansible_play_batch
    - inventory_hostname == (ansible_play_batch | select('in', moonkeeper_members) | list + ansible_play_batch)[0]
    - moonkeeper_state == 'member' or moonkeeper_probe is not skipped
