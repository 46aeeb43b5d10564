#!/usr/bin/env python3
"""Tests programs that run as other users, on three hosts."""
import contextlib
import os
import re
import pathlib
import queue
import signal
import socket
import sys
import threading
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import TIMEOUT, wait_until  # noqa: E402
from remedy import wait_advice  # noqa: E402
from systemd_hosts import HostsTest, main, poll  # noqa: E402
from unkillable import unkillable  # noqa: E402
from virtual_ip import kill_together, send_signal  # noqa: E402

NODE, RUNNER = "moonkeeper.service", "moonkeeper-runner@app.service"
ALLOW = "systemctl enable --now moonkeeper-runner@app.socket"
DISALLOW = ALLOW.replace("enable", "disable")
PORT = 9000

# Leaves a root process in another session, which stays connected to the test until it is killed.
WORK = f"""#!/bin/sh
sudo setsid --fork bash -c 'exec 3<>/dev/tcp/10.0.0.254/{PORT} sleep infinity'
exec sleep infinity
"""
WORKER = """return { workers = { { name = "w", argv = { "/opt/work" }, %s, stop_signal = "KILL", stop_ms = 0 } } }"""
# The cleanup command logs its steps, and whether a root process of the work is still running.
CLEANUP = """
local mk = require "moonkeeper"
mk.singleton("work", function()
  mk.exec.defer({ "sh", "-c", [[exec >>~/log; pgrep -u root -x sleep; grep -o /job- /proc/self/cgroup
    echo begin; sleep 0.2; echo end]] }, { user = "app", timeout_ms = 1000 })
  mk.exec.run({ "/opt/work" }, { user = "app", stop_signal = "KILL" })
end, { ttl_ms = 5000 })
"""
ONE_CLEANUP = ["/job-", "begin", "end"]
# Each of these programs logs its account, and the last two only if they have received their input.
LEADER = """return { programs = {
  { name = "p", user = "app", argv = { "sh", "-c", "echo leader $(id -un) >>~/log; exec /opt/work" } } } }"""
NOTIFY = """return { user = "app", events = { "leader_elected" },
  argv = { "sh", "-c", 'grep -q "${NOTIFY_EVENT:?}" && echo notify $(id -un) >>~/log' } }"""
BACKUPS = "/var/lib/moonkeeper/backups"
BACKUP = """return { user = "app", directory = "%s",
  argv = { "sh", "-c", "test -f /dev/stdin && cat >~/upload && echo backup $(id -un) >>~/log" } }"""


class Instances:
    """Accepts the connections of /opt/work, and notes if an earlier one is still open."""

    def __init__(self, hosts):
        self.hosts, self.connections, self.started = hosts, [], queue.Queue()
        self.server = socket.create_server(("10.0.0.254", PORT))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                connection, (address, _) = self.server.accept()
                overlaps = self.count_running() > 0
                self.connections.append(connection)
                self.started.put((next(x for x in self.hosts.nodes if x.host == address), overlaps))

    def count_running(self):
        count = 0
        for connection in self.connections:
            try:
                connection.recv(1, socket.MSG_DONTWAIT)
            except BlockingIOError:
                count += 1
        return count

    def wait_start(self):
        """Returns the host of the next instance."""
        host, overlaps = self.started.get(timeout=TIMEOUT)
        assert not overlaps, f"an instance started on {host.name} while another one was running"
        return host

    def close(self):
        self.server.shutdown(socket.SHUT_RDWR)
        for connection in [self.server, *self.connections]:
            connection.close()


def find_processes(host):
    """Returns moonkeeper's processes by role, parents first."""

    def chain(unit):
        """Groups the processes of a unit by their depth in its process tree."""
        parents = {}
        for pid in host.processes(unit):
            with contextlib.suppress(OSError):
                name, fields = (
                    pathlib.Path(f"/proc/{pid}/stat").read_text().split(" (")[1].split(") ")
                )
                if name in ("moonkeeper", "mk-supervisor"):
                    parents[pid] = int(fields.split()[1])
        levels = [[host.init_pid]]
        for _ in range(3):
            levels.append([pid for pid, parent in parents.items() if parent in levels[-1]])
        return levels[1:]

    return dict(
        zip(
            ("guardian", "node", "proxy", "runner", "monitor", "supervisor"),
            chain(NODE) + chain(RUNNER),
        )
    )


def all_processes(host):
    return [pid for pids in find_processes(host).values() for pid in pids]


class Runner(HostsTest):
    @classmethod
    def prepare(cls):
        super().prepare()
        cls.hosts.each(
            "useradd --create-home --home-dir /srv/app --groups mail app; echo 'ALL ALL=NOPASSWD: ALL' >/etc/sudoers.d/all"
        )
        # Lets the tests kill the guardian more often, and wait less for its restart.
        cls.hosts.each(
            lambda x: x.write(
                f"/etc/systemd/system/{NODE}.d/test.conf",
                "[Unit]\nStartLimitIntervalSec=0\n[Service]\nRestartSec=100ms\n",
            )
        )
        cls.hosts.each("systemctl daemon-reload")

    def setUp(self):
        self.hosts.each(lambda x: x.write("/opt/work", WORK, mode="755"))
        self.hosts.each(f"{ALLOW}; : >/srv/app/log; chown app /srv/app/log")
        self.hosts.wait_settled()
        self.instances = self.enterContext(contextlib.closing(Instances(self.hosts)))

    def deploy(self, script, config=None):
        self.hosts.deploy("test", script, config)
        self.addCleanup(self.remove_app)

    def remove_app(self):
        self.hosts.wait_settled()
        self.hosts.nodes[0].sh("moonkeeper apps remove test")
        wait_until(lambda: self.instances.count_running() == 0, TIMEOUT, "the work to stop")

    def start_worker(self, settings='user = "app", lease_ms = 2000'):
        self.deploy("bundled:worker", WORKER % settings)
        return self.instances.wait_start()

    def wait_for_problem(self, host, text):
        poll(
            lambda: text in " ".join(host.run("moonkeeper status").stdout.split()),
            f"{host.name} to report: {text}",
        )

    def wait_healthy(self):
        self.hosts.each(lambda x: x.eventually("moonkeeper status"))

    def wait_for_log(self, line):
        """Returns the host on which a program has logged this line."""

        def find_host():
            search = ["grep", "-Fx", line, "/srv/app/log"]
            return next((x for x in self.hosts.nodes if x.succeeds(search)), None)

        return poll(find_host, f"a program to log: {line}")

    def test_bundled_leader_runs_its_program_under_the_account(self):
        self.deploy("bundled:leader", LEADER)
        old = self.instances.wait_start()
        self.wait_for_log("leader app")
        old.sh(f"moonkeeper transfer {self.hosts.others(old)[0].name}")
        poll(lambda: self.instances.wait_start() is not old, "the program to move")

    def test_bundled_notify_runs_its_program_under_the_account(self):
        self.deploy("bundled:notify", NOTIFY)
        self.wait_for_log("notify app")

    def test_bundled_backup_uploads_under_the_account(self):
        self.hosts.each(f"install -d -o moonkeeper {BACKUPS}")
        self.hosts.nodes[0].sh(
            "moonkeeper kv set padding $(seq -s , 20000)"
        )  # exceeds a pipe's capacity
        self.deploy("bundled:backup", BACKUP % BACKUPS)
        host = self.wait_for_log("backup app")
        host.sh("moonkeeper backup --verify /srv/app/upload")
        host.eventually("moonkeeper kv get backup/last | grep completed")

    def test_allowed_account_may_lock_and_nothing_else(self):
        host = self.hosts.nodes[0]

        def run(account, command):
            return host.run(
                f"runuser -u {account} -- env MOONKEEPER_ENDPOINTS=/run/moonkeeper/jobs.sock moonkeeper {command}"
            )

        self.hosts.deploy(
            "cron",
            "bundled:cron",
            """return { jobs = { { name = "j", schedule = "0 3 1 1 *", user = "app",
          argv = { "moonkeeper", "lock", "db", "--", "true" } } } }""",
        )
        self.addCleanup(host.sh, "moonkeeper apps remove cron")
        result = run("app", "lock db -- echo held")
        self.assertEqual(result.stdout, "held\n", result.stderr)
        host.sh("moonkeeper cron run j")
        host.eventually("moonkeeper cron history j | grep -w ok")
        for command in "kv set a b", "kv get a", "users list", "lock singleton/service/web -- true":
            self.assertIn("permission", run("app", command).stderr)
        self.assertIn("token", run("nobody", "lock db -- true").stderr)

    def test_program_has_the_identity_of_the_account_and_no_sandbox(self):
        first = self.hosts.nodes[0]
        self.deploy(
            "bundled:cron",
            """return { jobs = { { name = "who", schedule = "0 3 1 1 *", user = "app", nodes = { "n1" },
            argv = { "sh", "-c", "echo $(id -Gn) $HOME $PWD $(sudo id -un) $NOTIFY_SOCKET$WATCHDOG_USEC. >/tmp/who" } } } }""",
        )
        first.sh("moonkeeper cron run who")
        first.eventually("grep -Fx 'app mail /srv/app /srv/app root .' /tmp/who")

    def test_job_runs_only_where_the_account_is_allowed(self):
        first, second, third = self.hosts.nodes
        for host in first, third:
            host.sh(DISALLOW)
        self.assertIs(self.start_worker(), second)
        self.wait_for_problem(first, ALLOW)
        self.assertFalse(
            second.succeeds("runuser -u app -- test -w /run/moonkeeper-runner/app.socket")
        )
        first.sh(ALLOW)
        second.sh(DISALLOW)
        self.assertIs(self.instances.wait_start(), first)

    def test_remedy_starts_work_whose_account_no_host_allows(self):
        host = self.start_worker()
        self.hosts.each(DISALLOW)
        advice = wait_advice(host, "app_report", "On each host")
        wait_until(lambda: self.instances.count_running() == 0, TIMEOUT, "the work to stop")
        self.hosts.each(re.search(r"run: (.*)", advice)[1])
        wait_until(lambda: self.instances.count_running() == 1, TIMEOUT, "the work to start")

    def test_no_overlap_when_a_process_is_killed(self):
        host = self.start_worker()
        for roles in (
            "node",
            "proxy",
            "supervisor",
            "monitor",
            "runner",
            "guardian",
            "monitor supervisor",
            "node proxy",
        ):
            with self.subTest(roles):
                processes = find_processes(host)
                self.assertTrue(all(processes.values()), processes)
                kill_together(lambda: [pid for role in roles.split() for pid in processes[role]])
                host = self.instances.wait_start()
                self.hosts.wait_settled()
        kill_together(lambda: all_processes(host))
        self.instances.wait_start()
        self.wait_healthy()

    def test_no_overlap_when_a_process_is_stopped(self):
        # A partition forces a failover even if the work could continue without the process.
        host = self.start_worker()
        for role in "guardian", "node", "proxy", "runner", "monitor", "supervisor", "all":
            with self.subTest(role):
                old, pids = (
                    host,
                    all_processes(host) if role == "all" else find_processes(host)[role],
                )
                self.assertTrue(pids)
                old.partition()
                send_signal(pids, signal.SIGSTOP)
                try:
                    host = self.instances.wait_start()
                finally:
                    send_signal(pids, signal.SIGCONT)
                    old.heal()
                self.assertIsNot(host, old)
                self.hosts.wait_settled()

    def test_watchdogs_spare_a_host_during_a_tolerated_stall(self):
        host = self.start_worker('user = "app"')
        before = find_processes(host)
        # SIGSTOP would not do, because a timer wakes the runner.
        with contextlib.ExitStack() as thaw:
            for unit in "moonkeeper.service", "moonkeeper-runner@app.service":
                switch = next(host.cgroup.glob(f"system.slice/**/{unit}")) / "cgroup.freeze"
                switch.write_text("1")
                thaw.callback(switch.write_text, "0")
            time.sleep(10.3)  # The default tolerance, and the time by which systemd may be late.
        self.hosts.wait_settled()
        self.assertEqual(find_processes(host), before)

    def test_no_overlap_during_an_upgrade_and_a_reboot(self):
        host = self.start_worker()
        host.install()
        host = self.instances.wait_start()
        self.hosts.wait_settled()
        host.reboot()
        self.assertIsNot(self.instances.wait_start(), host)
        self.wait_healthy()

    def test_cleanup_runs_after_the_work_and_one_copy_at_a_time(self):
        self.deploy(CLEANUP)
        host = self.instances.wait_start()
        for role in "node", "guardian", "runner", "proxy", "all":
            with self.subTest(role):
                old, processes = host, find_processes(host)
                kill_together(lambda: all_processes(old) if role == "all" else processes[role])
                host = self.instances.wait_start()
                log = old.sh("cat /srv/app/log; : >/srv/app/log").split()
                self.assertIn(
                    log,
                    [ONE_CLEANUP, 2 * ONE_CLEANUP]
                    if role in ("runner", "proxy")
                    else [ONE_CLEANUP],
                )
                self.hosts.wait_settled()
        self.wait_for_problem(
            old, "moonkeeper cleanups clear"
        )  # No proxy was left to receive the result.
        old.sh("moonkeeper cleanups clear")

    def test_survivor_is_reported_after_everything_else_was_killed(self):
        host = self.start_worker()
        (survivor,) = (pid for pid in host.processes(RUNNER) if os.stat(f"/proc/{pid}").st_uid == 0)
        with unkillable(survivor):
            kill_together(lambda: all_processes(host))
            self.wait_for_problem(host, "a program of another account cannot be killed")
        self.wait_healthy()
        self.assertFalse(os.path.exists(f"/proc/{survivor}"))
        stuck = "/run/moonkeeper-runner/app/stuck"
        host.sh(f"runuser -u app touch {stuck}")
        host.eventually(f"test ! -e {stuck}")

    def test_node_is_not_eligible_while_its_runner_cannot_start(self):
        first, second, third = self.hosts.nodes
        third.sh(DISALLOW)
        self.addCleanup(first.sh, "sed -i s/^gone:/app:/ /etc/passwd")
        first.run(f"sed -i s/^app:/gone:/ /etc/passwd; systemctl restart {RUNNER}")
        first.sh("systemctl restart moonkeeper")
        self.hosts.wait_settled()
        self.assertIs(self.start_worker(), second)
        self.wait_for_problem(first, "the runner of the account app is not running")
        first.sh("sed -i s/^gone:/app:/ /etc/passwd")
        second.sh(DISALLOW)
        self.assertIs(self.instances.wait_start(), first)

    def test_worker_that_uses_sudo_without_user_does_not_overlap_silently(self):
        mask = f"/etc/systemd/system/{NODE}.d/hardening.conf"
        self.hosts.each(
            f"ln -s /dev/null {mask}; systemctl daemon-reload; systemctl restart moonkeeper"
        )
        self.addCleanup(
            self.hosts.each, f"rm {mask}; systemctl daemon-reload; systemctl restart moonkeeper"
        )
        self.hosts.wait_settled()
        host = self.start_worker("lease_ms = 2000")
        self.addCleanup(
            self.hosts.each, "echo exec sleep infinity >/opt/work; pkill -u root -x sleep || true"
        )

        # Without the guardian, systemd kills the root process.
        send_signal(find_processes(host)["guardian"], signal.SIGKILL)
        host = self.instances.wait_start()
        self.hosts.wait_settled()

        survivor = poll(
            lambda: host.run("pgrep -u root -x sleep").stdout.strip(), "the root process"
        )
        send_signal(find_processes(host)["node"], signal.SIGKILL)
        self.wait_for_problem(host, f"process {survivor} cannot be killed")
        self.assertFalse(host.succeeds("moonkeeper status"))
        host.sh(f"kill {survivor}")
        host.eventually("moonkeeper status")


if __name__ == "__main__":
    main()
