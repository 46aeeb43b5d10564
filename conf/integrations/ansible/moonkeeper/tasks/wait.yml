- name: Read through the node
  ansible.builtin.command: moonkeeper kv list mk.control/node/
  register: moonkeeper_read
  until: moonkeeper_read.rc == 0
  retries: 60
  delay: 1
  changed_when: false
