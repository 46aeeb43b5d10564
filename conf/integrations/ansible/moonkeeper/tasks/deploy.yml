# A new directory cannot contain files that have been deleted on the controller.
- name: Create a directory for the apps
  ansible.builtin.tempfile:
    state: directory
  register: moonkeeper_staging
  changed_when: false
  check_mode: false

- name: Deploy from that directory
  check_mode: false
  any_errors_fatal: true
  block:
    - name: Copy the apps
      ansible.builtin.copy:
        src: "{{ moonkeeper_apps_dir }}/"
        dest: "{{ moonkeeper_staging.path }}"
        mode: "0600"
      changed_when: false
      diff: false

    - name: Deploy or check each app
      ansible.builtin.command:
        chdir: "{{ moonkeeper_staging.path }}"
        cmd: >-
          moonkeeper apps deploy {{ item.name | quote }} {{ item.source | quote }} -o json
          {{ '--config ' ~ item.config | quote if 'config' in item else '' }}
          {{ '--trial ' ~ item.trial if 'trial' in item else '' }}
          {{ '--dry-run' if moonkeeper_probe is skipped else '' }}
      loop: "{{ moonkeeper_apps }}"
      loop_control:
        index_var: moonkeeper_index
      register: moonkeeper_deployment
      # Within the loop, the variable has the result of the previous app. A skipped app passes the failure on.
      when: moonkeeper_index == 0 or moonkeeper_deployment.rc | default(1) == 0
      changed_when: moonkeeper_deployment.rc == 0 and (moonkeeper_deployment.stdout | from_json).changed | default(true)
  always:
    - name: Remove the directory
      ansible.builtin.file:
        path: "{{ moonkeeper_staging.path }}"
        state: absent
      changed_when: false
