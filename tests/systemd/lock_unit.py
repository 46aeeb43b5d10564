#!/usr/bin/env python3
"""Runs the unit of the lock recipe in lua/guide/recipes.md with a program that keeps failing."""
import os
import re
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from systemd_hosts import SOURCE, HostsTest, main, poll  # noqa: E402

PAGE = (SOURCE / "lua/guide/recipes.md").read_text()
RECIPE = re.search(r"## Keep a program running through an upgrade.*?\n## ", PAGE, re.S)[0]
ADD_USER = re.search(r"host1\$ (.*)", RECIPE)[1]
UNIT = re.search(r"```ini\n(.*?)```", RECIPE, re.S)[1]
PROGRAM = "#!/bin/sh\n[ ! -e /run/database-down ] || exit 1\nexec sleep 600\n"
DEFAULT_START_LIMIT = 5


class LockRecipe(HostsTest):
    def wait_holder(self, candidates):
        def find():
            return [x for x in candidates if x.succeeds("pgrep -fx 'sleep 600'")]

        (holder,) = poll(find, "the program")
        return holder

    def test_program_runs_after_a_series_of_failures_and_after_a_power_cut(self):
        nodes = self.hosts.nodes
        token = nodes[0].sh(ADD_USER + "; cat /etc/poller.token")
        for x in nodes:
            x.write("/etc/poller.token", token, mode="600")
            x.write("/usr/local/bin/poller", PROGRAM, mode="755")
            x.write("/etc/systemd/system/poller.service", UNIT)
        self.hosts.each("touch /run/database-down; systemctl enable --now poller")
        for x in nodes:
            x.eventually(f"[ $(systemctl show -P NRestarts poller) -gt {DEFAULT_START_LIMIT} ]")
        self.hosts.each("rm /run/database-down")
        holder = self.wait_holder(nodes)

        holder.power_cut()
        self.wait_holder(self.hosts.others(holder))


if __name__ == "__main__":
    main()
