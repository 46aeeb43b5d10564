moonkeeper_cache: /var/cache/moonkeeper-ansible
# State of each host of the group in this run: "member", "empty", "incomplete" or "unknown".
moonkeeper_states: >-
  {{ dict(groups[moonkeeper_group] | zip(groups[moonkeeper_group]
     | map('extract', hostvars, 'moonkeeper_state') | map('default', 'unknown'))) | dict2items }}
moonkeeper_members: "{{ moonkeeper_states | selectattr('value', 'eq', 'member') | map(attribute='key') }}"
# Prints the name of a host's node, which differs from moonkeeper_name if the role has not created it.
moonkeeper_print_node: >-
  moonkeeper start --check | sed -n 's/.*: ok (node \(.*\) of cluster .*/\1/p' | grep .
