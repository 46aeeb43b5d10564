#!/usr/bin/env python3
"""Tests that cleanup commands run when one process is killed, and that nothing else outlives the service."""
import os
import pathlib
import signal
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from systemd_hosts import HostsTest, main, parent, poll  # noqa: E402
from virtual_ip import kill_together  # noqa: E402

NODE, RUNNER = "moonkeeper.service", "moonkeeper-runner@www-data.service"
DROP_INS = f"/etc/systemd/system/{NODE}.d"

# Each run of the work has a file in /srv/runs, which only its own cleanup command removes.
SCRIPT = """
local mk = require "moonkeeper"
for _, user in ipairs { false, "www-data" } do
  local function work(kind)
    local file = ("/srv/runs/%s-%s-%d"):format(kind, user or "own", mk.time.wall_ms())
    mk.exec.defer({ "sh", "-c", ". /srv/undo; rm -f $0", file }, { user = user or nil, timeout_ms = 2000 })
    mk.exec.run({ "sh", "-c", ": >$0; exec sleep infinity", file }, { user = user or nil })
  end
  local name = user or "own"
  mk.singleton(name, function(holder) work "singleton" holder:release() end, { ttl_ms = 8000 })
  mk.while_leader(name, function() work "leader" error "the program has exited" end)
  mk.task.spawn(function()
    while true do
      pcall(mk.lock.with, name, { ttl_ms = 8000 }, function() work "lock" end)
      mk.task.sleep(100)
    end
  end)
end
"""
RUNS = 6

# The work leaves a root process behind, which its supervisor cannot kill.
SUDO_SCRIPT = """
local mk = require "moonkeeper"
mk.while_leader("work", function()
  mk.exec.defer({ "sh", "/srv/undo" }, { timeout_ms = %d })
  mk.exec.run { "sh", "-c", "sudo setsid --fork sleep 701; exec sleep infinity" }
end)
"""


def find_processes(host):
    """Returns the PIDs of moonkeeper's processes by role."""

    def children(unit, parents, name="mk-supervisor"):
        return [
            pid
            for pid in host.processes(unit)
            if parent(pid) in parents
            and pathlib.Path(f"/proc/{pid}/comm").read_text() == name + "\n"
        ]

    def is_cleanup(pid):
        return not pathlib.Path(f"/proc/{pid}/cmdline").read_text().endswith("\0" "0\0")

    found = {"guardian": [host.guardian_pid()], "runner": [host.main_pid(RUNNER)]}
    found["node"] = children(NODE, found["guardian"], "moonkeeper")
    found["memory holder"] = children(NODE, found["guardian"], "mk-memory")
    for unit, owner in (NODE, "node"), (RUNNER, "runner"):
        first = children(unit, found[owner])  # Those of the node include the proxies.
        found[f"cleanup supervisors of the {owner}"] = [pid for pid in first if is_cleanup(pid)]
        found[f"monitors of the {owner}"] = [pid for pid in first if not is_cleanup(pid)]
        found[f"supervisors of the {owner}"] = children(unit, first)
    return found


class Cleanup(HostsTest):
    host_count = 1

    def setUp(self):
        self.host = self.hosts.nodes[0]
        self.host.sh(
            f"""rm -rf /srv/runs {DROP_INS}; install -d -m 777 /srv/runs; echo sleep 0.2 >/srv/undo
            systemctl enable --now moonkeeper-runner@www-data.socket"""
        )
        self.addCleanup(
            self.host.eventually,
            """: >/srv/undo; systemctl start moonkeeper
            moonkeeper apps remove test; moonkeeper cleanups clear""",
        )

    def restart_with(self, settings=""):
        self.host.write(
            f"{DROP_INS}/test.conf",
            "[Unit]\nStartLimitIntervalSec=0\n"
            f"[Service]\nRestartSec=100ms\nReadWritePaths=/srv/runs\n{settings}\n",
        )
        self.host.sh("systemctl daemon-reload; systemctl restart moonkeeper")
        self.hosts.wait_settled()

    def runs(self):
        return set(os.listdir(self.host.root / "srv/runs"))

    def start_work(self):
        self.hosts.deploy("test", SCRIPT)
        poll(lambda: len(self.runs()) == RUNS, "the work to start")

    def failures(self):
        self.hosts.wait_settled()
        return [x for x in self.host.status()["problems"] if x["code"] == "cleanup_failed"]

    def expect_cleanup(self):
        self.hosts.wait_settled()
        self.host.eventually("moonkeeper apps remove test")  # Some kills do not end the work.
        poll(lambda: not self.runs(), "the cleanup commands", seconds=20)
        self.host.eventually("! pgrep -x mk-supervisor")
        self.assertEqual(self.failures(), [])

    def test_cleanup_runs_whichever_process_is_killed(self):
        self.restart_with()
        for role in find_processes(self.host):
            with self.subTest(role):
                self.start_work()
                pids = find_processes(self.host)[role]
                self.assertTrue(pids)
                for pid in pids:
                    os.kill(pid, signal.SIGKILL)
                self.expect_cleanup()
        self.restart_with()
        self.assertEqual(self.failures(), [])

    def test_cleanup_runs_when_the_watchdog_kills_the_guardian(self):
        self.restart_with("WatchdogSec=3s")
        self.start_work()
        guardian = self.host.guardian_pid()
        os.kill(guardian, signal.SIGSTOP)
        poll(lambda: parent(guardian) is None, "the watchdog")
        self.expect_cleanup()

    def test_lost_cleanup_is_reported_until_it_is_cleared_or_the_host_reboots(self):
        self.restart_with()
        for clear in lambda: self.host.sh("moonkeeper cleanups clear"), self.host.reboot:
            self.start_work()
            lost = {name for name in self.runs() if "own" in name}
            kill_together(lambda: self.host.processes(NODE))
            self.hosts.wait_settled()
            self.host.eventually("moonkeeper apps remove test")
            self.restart_with()
            self.assertEqual(len(self.failures()), RUNS)  # The runner's results are unknown.
            self.assertFalse(self.host.succeeds("moonkeeper status"))
            clear()
            self.assertEqual(self.failures(), [])
            self.assertEqual(self.runs(), lost)
            self.host.sh("rm /srv/runs/*")

    def test_unusable_marker_directory_is_reported(self):
        self.host.sh("install -d -o moonkeeper -m 700 /run/moonkeeper/cleanups")
        self.restart_with("ReadOnlyPaths=/run/moonkeeper/cleanups")
        self.assertNotIn("cleanup_untracked", [x["code"] for x in self.host.status()["problems"]])
        self.start_work()
        self.host.eventually("moonkeeper status -o json | grep cleanup_untracked")
        self.expect_cleanup()

    def test_removal_waits_for_the_local_node(self):
        self.restart_with()
        self.host.sh(
            """systemctl stop moonkeeper
            moonkeeper apps remove test 2>&1 | { read -r warning; systemctl start moonkeeper; grep 'not deployed'; }"""
        )

    def kill_guardian_of_sudo_work(self, undo, timeout_ms):
        self.host.write("/srv/undo", undo)
        self.host.sh(
            f"""mkdir {DROP_INS}; ln -s /dev/null {DROP_INS}/hardening.conf
            echo 'ALL ALL=NOPASSWD: ALL' >/etc/sudoers.d/all"""
        )
        self.restart_with("Restart=no\nTimeoutStopSec=1s")
        self.hosts.deploy("test", SUDO_SCRIPT % timeout_ms)
        self.host.eventually("pgrep -fx 'sleep 701'")
        os.kill(self.host.guardian_pid(), signal.SIGKILL)
        self.host.eventually("systemctl is-failed moonkeeper")
        self.host.sh("rm /etc/sudoers.d/all")
        self.assertEqual(self.host.processes(NODE), [])

    def test_cleanup_follows_the_work_and_extends_the_stop_timeout(self):
        self.kill_guardian_of_sudo_work(
            "pgrep -fx 'sleep 701' || { sudo sleep 2 && : >/srv/runs/done; }", 10000
        )
        self.assertEqual(self.runs(), {"done"})

    def test_cleanup_that_its_supervisor_cannot_kill_does_not_outlive_the_service(self):
        self.kill_guardian_of_sudo_work(": >/srv/runs/begun; sudo sleep infinity", 1000)
        self.assertEqual(self.runs(), {"begun"})
        self.restart_with()
        self.assertEqual(len(self.failures()), 1)

    def test_sweep_is_refused_in_a_shell(self):
        self.assertIn("only moonkeeper.service", self.host.run("moonkeeper sweep").stderr)


if __name__ == "__main__":
    main()
