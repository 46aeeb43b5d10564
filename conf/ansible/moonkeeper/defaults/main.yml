# Inventory group that contains every host of the cluster.
moonkeeper_group: moonkeeper
# Debian package on the controller. Required.
moonkeeper_package: null
# Name of a new node, and the address at which the other hosts reach it.
moonkeeper_name: "{{ inventory_hostname_short }}"
moonkeeper_address: "{{ ansible_facts.default_ipv4.address }}"
# Apps as { name, source, config, trial }. config and trial are optional.
moonkeeper_apps: []
# Directory on the controller to which source and config are relative.
moonkeeper_apps_dir: apps
# Time to wait for the work of one host before an upgrade fails.
moonkeeper_drain_minutes: 60
