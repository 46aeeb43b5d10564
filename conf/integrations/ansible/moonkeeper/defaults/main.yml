# Inventory group that contains every host of the cluster.
moonkeeper_group: moonkeeper
# Debian package on the controller. Required.
moonkeeper_package: null
# Name of a new node, and the address at which the other hosts reach it.
moonkeeper_name: "{{ inventory_hostname_short }}"
moonkeeper_address: "{{ ansible_facts.default_ipv4.address }}"
# The next four variables can differ between hosts. The role does not undo their effects.
# Accounts under which the node may run programs. bundled:service needs root.
moonkeeper_runners: []
# Whether to install the drop-in for bundled:vip. A running node is then drained and restarted.
moonkeeper_vip: false
# Labels to add to the node.
moonkeeper_labels: []
# Whether to make the node a witness.
moonkeeper_witness: false
# Apps as { name, source, config, trial }. config and trial are optional.
moonkeeper_apps: []
# Directory on the controller to which source and config are relative.
moonkeeper_apps_dir: apps
# Time to wait for the work of one host before an upgrade fails.
moonkeeper_drain_minutes: 60
