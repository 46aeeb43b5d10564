- name: Read the name of the node
  ansible.builtin.shell: "{{ moonkeeper_print_node }}"
  register: moonkeeper_own
  changed_when: false

- name: Add the labels
  ansible.builtin.command:
    argv: "{{ ['moonkeeper', 'labels', 'add', '-o', 'json', moonkeeper_own.stdout] + moonkeeper_labels }}"
  register: moonkeeper_labeling
  changed_when: moonkeeper_labeling.rc == 0 and (moonkeeper_labeling.stdout | from_json).changed
  when: moonkeeper_labels | length > 0

- name: Declare the witness
  ansible.builtin.command: moonkeeper witness add {{ moonkeeper_own.stdout | quote }} -o json
  register: moonkeeper_declaration
  changed_when: moonkeeper_declaration.rc == 0 and (moonkeeper_declaration.stdout | from_json).changed
  when: moonkeeper_witness | bool
