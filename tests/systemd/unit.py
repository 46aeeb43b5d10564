#!/usr/bin/env python3
"""Tests moonkeeper.service and its drop-ins on one host."""
import json
import os
import re
import socket
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from systemd_hosts import HostsTest, main, poll  # noqa: E402

DROP_INS = "/etc/systemd/system/moonkeeper.service.d"
UNITS = "/lib/systemd/system"

# Registers the same cleanup command for the node's own account and for www-data.
CLEANUP = """
local mk = require "moonkeeper"
for _, user in ipairs { false, "www-data" } do
  mk.singleton(user or "own", function()
    mk.exec.defer({ "bash", "-ec", [[%s]] }, { user = user or nil, timeout_ms = 30000 })
    mk.kv.set("deferred/" .. (user or "own"), true)
  end, { ttl_ms = 80000 })
end
"""
POLKIT_RULE = """
polkit.addRule(function(action, subject) {
  if (action.lookup("unit") == "nginx.service") return polkit.Result.YES;
});
"""
# Stores the error of each call under its name.
FORBIDDEN_CALLS = """
local mk = require "moonkeeper"
local function run(command, user) return nil, mk.exec.run({ "sh", "-c", command }, { user = user }).stderr end
mk.while_leader("calls", function()
  local errors = {}
  local function add(name, _, err) errors[name] = tostring(err) end
  add("write", mk.fs.write("/etc/a", ""))
  add("home", mk.fs.read "/run/user/a")
  add("tmp", mk.fs.read "/tmp/a")
  add("socket", mk.net.connect "unix:/tmp/a")
  add("start", mk.exec.run { "/run/user/a" })
  add("touch", run "touch /etc/a")
  add("sudo", run "sudo -n true")
  add("namespace", run "unshare --user true")
  add("device", run "cat /dev/sda")
  add("backup", run "moonkeeper backup /srv/owned")
  add("success", run "touch /etc/a; true")
  add("polkit", run "systemctl start nginx")
  add("permission", mk.fs.read "/etc/shadow")
  add("runner", run("cat /tmp/a", "www-data"))
  add("runner start", mk.exec.run({ "/tmp/a" }, { user = "www-data" }))
  mk.kv.set("errors", mk.json.encode(errors))
end)
"""


class Unit(HostsTest):
    host_count = 1

    def setUp(self):
        self.host = self.hosts.nodes[0]
        # The restarts of consecutive tests would otherwise add up to systemd's start rate limit.
        self.host.sh("systemctl reset-failed moonkeeper")

    def restart_with(self, settings):
        self.addCleanup(
            self.host.sh, f"rm -r {DROP_INS}; systemctl daemon-reload; systemctl restart moonkeeper"
        )
        self.host.write(f"{DROP_INS}/test.conf", f"[Service]\n{settings}\n")
        self.host.sh("systemctl daemon-reload; systemctl restart moonkeeper")

    def deploy(self, name, script, config=None):
        self.hosts.wait_settled()
        self.hosts.deploy(name, script, config)
        self.addCleanup(self.host.eventually, f"moonkeeper apps remove {name}")

    def defer(self, command):
        self.host.sh("systemctl enable --now moonkeeper-runner@www-data.socket")
        self.addCleanup(self.host.sh, "systemctl disable --now moonkeeper-runner@www-data.socket")
        self.deploy("cleanup", CLEANUP % command)
        for name in "own", "www-data":
            self.host.eventually(
                f"moonkeeper kv get deferred/{name} && moonkeeper kv delete deferred/{name}"
            )

    def guardian_pid(self):
        return self.host.sh("systemctl show -P MainPID moonkeeper")

    def test_journal_has_priorities_and_job_names(self):
        self.deploy(
            "worker",
            "bundled:worker",
            """return { workers = { { name = "poller",
            argv = { "sh", "-c", "echo marker $NOTIFY_SOCKET$WATCHDOG_USEC$WATCHDOG_PID.; exec sleep 600" } } } }""",
        )
        self.deploy(
            "cron",
            "bundled:cron",
            """return { jobs = { { name = "nightly", schedule = "0 3 1 1 *",
            argv = { "false" } } } }""",
        )
        self.host.sh("moonkeeper cron run nightly")
        poll(
            lambda: "cron: failed" in self.host.journal("--priority=warning..warning"),
            "the warning",
        )
        poll(lambda: "marker" in self.host.journal("--priority=info..info"), "the worker's output")
        self.assertRegex(
            self.host.journal("--priority=info..info"), r'(?m)^ts=.* msg="marker \." .*job=poller'
        )
        self.assertNotIn("level=info", self.host.journal("--priority=notice"))

    def test_programs_are_supervised_by_the_packaged_helper(self):
        self.deploy("tasks", "bundled:tasks", "return {}")
        task = self.host.sh("moonkeeper tasks submit -- sleep 612")
        self.addCleanup(self.host.sh, f"moonkeeper tasks cancel {task}")
        self.host.eventually("pgrep -fx 'sleep 612'")
        executable = self.host.sh("readlink /proc/$(($(ps -o ppid= $(pgrep -fx 'sleep 612'))))/exe")
        self.assertRegex(executable, "^/usr/libexec/moonkeeper/")

    def test_configuration_error_is_logged_as_an_error(self):
        self.host.run(
            """cp /etc/moonkeeper/node.lua /opt; echo 'mistake' >>/etc/moonkeeper/node.lua
            systemctl restart moonkeeper"""
        )
        self.addCleanup(
            self.host.sh, "cp /opt/node.lua /etc/moonkeeper; systemctl start moonkeeper"
        )
        # journald cannot always determine the unit of a process that has already exited.
        self.assertIn("node.lua", self.host.journal("--identifier=moonkeeper", "--priority=err"))
        self.assertEqual(self.host.sh("systemctl show -P SubState moonkeeper"), "failed")

    def test_cleanup_extends_the_stop_timeout(self):
        # The command outlasts the 4 s that the node waits, and the margin of 10 s that the guardian adds.
        self.host.sh(
            "sed -i 's/^return {/& stop_ms = 200,/' /etc/moonkeeper/node.lua; install -d -m 777 /srv/done"
        )
        self.addCleanup(
            self.host.sh,
            "sed -i 's/ stop_ms = 200,//' /etc/moonkeeper/node.lua; systemctl restart moonkeeper",
        )
        self.restart_with("TimeoutStopSec=1s\nReadWritePaths=/srv/done")
        self.defer("[ -e /srv/done/$USER ] || sleep 17; touch /srv/done/$USER")
        self.host.sh("systemctl stop moonkeeper")
        outcome = self.host.sh("systemctl show -P Result moonkeeper; ls /srv/done").split()
        self.host.sh("systemctl start moonkeeper")
        self.assertEqual(outcome, ["success", "moonkeeper", "www-data"])

    def test_cleanup_can_use_the_network_and_polkit_during_a_reboot(self):
        self.host.write("/etc/polkit-1/rules.d/nginx.rules", POLKIT_RULE)
        self.host.sh("systemctl restart polkit")
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
            server.bind(("10.0.0.254", 9000))
            # The delay gives wrongly ordered units time to stop. A failure is not retried.
            self.defer(
                "sleep 0.5; systemctl stop nginx && echo -n $USER >/dev/udp/10.0.0.254/9000 || true"
            )
            self.host.reboot()
            self.assertEqual(
                {server.recv(100, socket.MSG_DONTWAIT) for _ in range(2)},
                {b"moonkeeper", b"www-data"},
            )

    def test_watchdog_restarts_a_stopped_node_and_a_stopped_guardian(self):
        self.assertEqual(self.host.sh("systemctl show -P WatchdogUSec moonkeeper"), "1min")
        self.restart_with("WatchdogSec=2s")
        guardian = self.guardian_pid()
        find_node = f"pgrep -P {guardian} -x moonkeeper"
        node = self.host.sh(find_node)
        self.host.sh(f"kill -STOP {node}")
        self.host.eventually(f"{find_node} | grep -vx {node} && moonkeeper kv set a b")
        self.assertEqual(self.guardian_pid(), guardian)

        self.host.sh(f"kill -STOP {guardian}")
        poll(lambda: self.guardian_pid() not in ("0", guardian), "a new guardian")
        self.host.eventually("moonkeeper kv set a b")
        # The second node process was idle for the whole timeout.
        self.assertEqual(
            self.host.journal("--unit=moonkeeper").count("within the watchdog timeout"), 1
        )

    def commands_in(self, path, indent=3):
        """Returns the indented lines in a file's comments."""
        return re.findall(rf"^# {{{indent}}}(\S.*)", self.host.sh(["cat", path]), re.MULTILINE)

    def follow_comments(self, path):
        """Runs the commands in a file's comments. Lines that are indented further are entered into any editor."""
        lines = self.commands_in(path, indent=5) or ["[Service]", "Environment=EDITED=yes"]
        # The file is the last argument. Newer versions of systemctl pass a line number before it.
        self.host.write(
            "/opt/editor",
            "#!/bin/bash\ncat >${!#} <<END\n" + "\n".join(lines) + "\nEND\n",
            mode="755",
        )
        commands = self.commands_in(path)
        self.assertTrue(commands)
        for command in commands:
            self.host.sh(
                [
                    "env",
                    "EDITOR=/opt/editor",
                    "script",
                    "--quiet",
                    "--return",
                    "--command",
                    command,
                    "/dev/null",
                ]
            )

    def node_privileges(self):
        status = self.host.sh(f"cat /proc/{self.guardian_pid()}/status")
        return {
            name: int(value, 16)
            for name, value in re.findall(r"^(Cap\w+|NoNewPrivs):\s(\w+)", status, re.MULTILINE)
        }

    def test_commands_in_the_comments_of_the_drop_ins_work(self):
        net_admin_and_raw, setuid = 0x3000, 0x80
        self.addCleanup(
            self.host.sh, f"rm -r {DROP_INS}; systemctl daemon-reload; systemctl restart moonkeeper"
        )
        privileges = self.node_privileges()
        self.assertEqual(
            [privileges[name] for name in ("CapPrm", "CapInh", "CapAmb", "NoNewPrivs")],
            [0, 0, 0, 1],
        )
        self.follow_comments(f"{UNITS}/moonkeeper.service.d/hardening.conf")
        self.assertEqual(self.host.sh("systemctl show -P ReadWritePaths moonkeeper"), "/srv/backup")
        self.follow_comments("/usr/share/doc/moonkeeper/conf/systemd/vip.conf")
        privileges = self.node_privileges()
        self.assertEqual((privileges["CapEff"], privileges["NoNewPrivs"]), (net_admin_and_raw, 0))
        self.assertTrue(privileges["CapBnd"] & setuid)

    def test_commands_in_the_comments_of_the_runner_work(self):
        self.follow_comments(f"{UNITS}/moonkeeper-runner@.service")
        self.assertEqual(
            self.host.sh("systemctl show -P Environment moonkeeper-runner@www-data"), "EDITED=yes"
        )
        allow, disallow = self.commands_in(f"{UNITS}/moonkeeper-runner@.socket")
        self.host.sh(allow)
        self.host.eventually("systemctl is-active moonkeeper-runner@www-data")
        self.host.sh(disallow)
        self.assertEqual(
            self.host.sh("pgrep -u www-data || find /run/moonkeeper-runner -type s"), ""
        )

    def test_addresses_work_in_the_sandbox_and_jobs_get_no_capabilities(self):
        self.addCleanup(
            self.host.sh, f"rm -r {DROP_INS}; systemctl daemon-reload; systemctl restart moonkeeper"
        )
        self.follow_comments("/usr/share/doc/moonkeeper/conf/systemd/vip.conf")
        self.deploy(
            "vip",
            "bundled:vip",
            'return { addresses = { { address = "10.0.0.100/24", interface = "eth0" } } }',
        )
        self.host.eventually("ip address show eth0 | grep 10.0.0.100 && moonkeeper status")
        self.deploy(
            "worker",
            "bundled:worker",
            """return { workers = { { name = "capabilities",
            argv = { "sh", "-c", "echo $(grep -E 'Cap(Inh|Prm|Amb)' /proc/self/status); exec sleep infinity" } } } }""",
        )
        poll(lambda: "job=capabilities" in self.host.journal(), "the output")
        self.assertRegex(self.host.journal(), 'msg="CapInh: 0+ CapPrm: 0+ CapAmb: 0+"')

    def test_errors_name_the_sandbox_only_if_it_can_be_the_cause(self):
        def check(**remedies):
            self.host.eventually("moonkeeper kv get errors")
            for name, error in json.loads(
                self.host.sh("moonkeeper kv get -o simple errors")
            ).items():
                with self.subTest(name):
                    if name in remedies:
                        self.assertRegex(error, "systemd sandbox .*" + remedies[name])
                    else:
                        self.assertNotIn("sandbox", error)
            self.host.sh("moonkeeper kv delete errors")

        self.host.sh(
            "systemctl enable --now moonkeeper-runner@www-data.socket moonkeeper-runner@www-data.service"
        )
        self.addCleanup(self.host.sh, "systemctl disable --now moonkeeper-runner@www-data.socket")
        self.host.sh("install -d -o moonkeeper /srv/owned")
        self.deploy("calls", FORBIDDEN_CALLS)
        check(
            write="ReadWritePaths",
            touch="ReadWritePaths",
            backup="ReadWritePaths",
            home="home",
            start="home",
            tmp="private",
            socket="private",
            sudo="option user",
            namespace="option user",
            device="option user",
        )
        self.host.sh(f"mkdir {DROP_INS}; ln -s /dev/null {DROP_INS}/hardening.conf")
        self.restart_with("")
        check()

    def test_status_of_failing_jobs_names_the_sandbox(self):
        argv = 'argv = { "sh", "-c", "until [ -e /srv/go ]; do sleep 0.1; done; touch /etc/a" }'
        self.deploy(
            "worker", "bundled:worker", 'return { workers = { { name = "my-worker", %s } } }' % argv
        )
        self.deploy(
            "cron",
            "bundled:cron",
            'return { jobs = { { name = "my-job", schedule = "@yearly", %s } } }' % argv,
        )
        self.host.sh("touch /srv/go; moonkeeper cron run my-job || true")
        for name in "my-worker", "my-job":
            self.host.eventually(
                f"(moonkeeper status || true) | grep '{name}.*sandbox.*ReadWritePaths'"
            )

    def test_failed_cleanup_names_the_sandbox_unless_it_has_a_user(self):
        self.host.sh("systemctl enable --now moonkeeper-runner@www-data.socket")
        self.addCleanup(
            self.host.sh,
            "systemctl disable --now moonkeeper-runner@www-data.socket; moonkeeper cleanups clear",
        )
        self.deploy(
            "undo",
            """local mk = require "moonkeeper"
            local function undo(...) mk.task.spawn(mk.lock.with, ...) end
            undo("own", function() mk.exec.defer({ "touch", "/etc/a" }, { timeout_ms = 1000 }) end)
            undo("other", function() mk.exec.defer({ "cat", "/tmp/a" }, { timeout_ms = 1000, user = "www-data" }) end)""",
        )
        self.host.eventually(
            "(moonkeeper status || true) | grep 'touch /etc/a.*sandbox.*ReadWritePaths'"
        )
        self.host.eventually(
            "(moonkeeper status || true) | grep 'cat /tmp/a.*apps logs' | grep -v sandbox"
        )
        self.host.sh("moonkeeper apps logs undo | grep '/tmp/a.*No such file'")

    def test_failed_start_names_the_sandbox(self):
        self.addCleanup(
            self.host.sh, f"rm -r {DROP_INS}; systemctl daemon-reload; systemctl restart moonkeeper"
        )
        self.host.sh("systemctl stop moonkeeper; cp -a /var/lib/moonkeeper /srv/moved")
        for flag, error in (
            ("--data-dir /run/user/data", "/run/user/data.*sandbox.*home"),
            ("--data-dir /srv/moved", "/srv/moved.*sandbox.*ReadWritePaths"),
            ("--http 127.0.0.1:80", ":80.*sandbox.*CapabilityBoundingSet"),
        ):
            self.host.write(
                f"{DROP_INS}/test.conf",
                f"[Service]\nRestart=no\nExecStart=\nExecStart=moonkeeper start {flag}\n",
            )
            self.host.sh(
                "systemctl daemon-reload; systemctl restart moonkeeper || systemctl reset-failed moonkeeper"
            )
            with self.subTest(flag):
                self.host.sh("journalctl --sync")
                self.assertRegex(self.host.journal(), error)

    def test_backup_to_the_private_tmp_is_rejected(self):
        self.deploy(
            "save",
            """local mk = require "moonkeeper"
            mk.while_leader("save", function()
              mk.kv.set("saved", mk.exec.run { "moonkeeper", "backup", "/tmp/backup" }.stderr)
            end)""",
        )
        self.host.eventually("moonkeeper kv get -o simple saved | grep -i private")


if __name__ == "__main__":
    main()
