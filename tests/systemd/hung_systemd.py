#!/usr/bin/env python3
"""Stops PID 1 of a host. Apps that do not use systemd must keep working, and `status` must report the hang.
tests/real/runtime/hangs.py hangs the other things that apps share."""
import os
import signal
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from systemd_hosts import HostsTest, main, poll  # noqa: E402

BYSTANDER = """
local mk = require "moonkeeper"
mk.singleton("worker", function()
  mk.exec.run({ "sleep", "3600" }, { check = true })
end)
mk.command("probe", function()
  assert(mk.fs.write("probe", ""))
  mk.exec.run({ "true" }, { check = true, user = "root" })
end, { help = "Use files and programs" })
"""
FIND_WORKER = "pgrep -fx 'sleep 3600'"


class HungSystemd(HostsTest):
    host_count = 1

    def test_other_app_continues_and_status_reports_the_hang(self):
        (host,) = self.hosts.nodes
        host.write("/etc/systemd/system/shop.service", "[Service]\nExecStart=sleep infinity\n")
        host.sh("systemctl daemon-reload; systemctl enable --now moonkeeper-runner@root.socket")
        settings = 'return { services = { { name = "shop", units = { "shop.service" } } } }'
        self.hosts.deploy("service", "bundled:service", settings)
        self.hosts.deploy("bystander", BYSTANDER)
        host.eventually(f"systemctl is-active shop && {FIND_WORKER}")
        worker = host.sh(FIND_WORKER)

        os.kill(host.init_pid, signal.SIGSTOP)
        try:
            poll(lambda: "systemd" in str(host.status()["problems"]), "the report")
            self.assertFalse(host.succeeds("moonkeeper status"))
            host.sh("moonkeeper apps call bystander probe")
            self.assertEqual(host.sh(FIND_WORKER), worker)
            host.sh(f"kill {worker}")
            host.eventually(f"{FIND_WORKER} | grep -vx {worker}")
        finally:
            os.kill(host.init_pid, signal.SIGCONT)
        host.eventually("systemctl is-active shop")


if __name__ == "__main__":
    main()
