#!/usr/bin/env python3
"""Tests that bundled:service fails over nginx, a mount and an address, and never runs them on two hosts.

With MK_ALL_SUBSETS=1, every subset of moonkeeper's processes is killed and stopped, instead of a selection.
That takes about ten minutes."""
import contextlib
import itertools
import os
import re
import signal
import sys
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
import web_service  # noqa: E402
from remedy import find_command, wait_advice  # noqa: E402
from systemd_hosts import SOURCE, HostsTest, main, poll  # noqa: E402
from virtual_ip import ArpProber, kill_together, send_signal  # noqa: E402
from web_service import (
    ADDRESS,
    MOUNT_POINT,
    MOUNT_UNIT,
    RUNNER,
    PortProber,
    find_holder,
    find_processes,
    is_mounted,  # noqa: E402
    wait_moved,
    wait_ready,
)

TTL_SECONDS = 19
CARRIER_LOSS_SECONDS = 5  # longer than the checks need to fail
KINDS = ("guardian", "node", "proxies", "runner", "supervisors")
SELECTION = [
    (signal.SIGKILL, ("node",)),
    (signal.SIGKILL, ("guardian",)),
    (signal.SIGKILL, ("runner",)),
    (signal.SIGKILL, KINDS),
    (signal.SIGSTOP, KINDS),
]
COPROCESSES = "pgrep -f '^[^ ]* runner notify$'; pgrep -fx 'ip -brief -batch -'"
DROP_IN = "/run/systemd/system/nginx.service.d/test.conf"
# nginx reloads its configuration on SIGHUP, and keeps serving.
IGNORES_STOP = "[Service]\nExecStop=\nKillSignal=SIGHUP\nExecStopPost=sleep 60\nTimeoutStopSec=60\nRestart=always\n"


class Service(HostsTest):
    @classmethod
    def prepare(cls):
        super().prepare()
        cls.hosts.each(web_service.install)
        cls.hosts.each("systemctl enable --now moonkeeper-runner@root.socket")
        web_service.deploy(cls.hosts)

    def setUp(self):
        self.holder = wait_ready(self.hosts, after_fault=True)
        self.arp = self.enterContext(ArpProber(self.hosts, [ADDRESS]))
        self.ports = self.enterContext(PortProber([x.host for x in self.hosts.nodes]))
        poll(
            lambda: self.arp.responders(ADDRESS) and self.ports.responders(self.holder.host),
            "the probes",
        )

    def tearDown(self):
        super().tearDown()
        self.check_exclusive()

    def check_exclusive(self):
        self.assertEqual(self.arp.duplicated_seconds(ADDRESS), 0, "the address was on two hosts")
        self.assertEqual(
            self.ports.count_overlaps([x.host for x in self.hosts.nodes]),
            0,
            "nginx ran on two hosts",
        )

    def wait_problem(self, host, text):
        poll(
            lambda: text in str((host.status() or {}).get("problems")),
            f"{host.name} to report: {text}",
        )

    def expect_move(self):
        """Waits for another host to serve requests, by which time nothing may remain on the holder."""
        successor = wait_moved(self.hosts, self.holder)
        self.assertEqual(self.holder.processes("nginx.service"), [])
        self.assertFalse(is_mounted(self.holder))
        self.assertTrue(is_mounted(successor))

    @contextlib.contextmanager
    def slow_unit(self):
        host = self.holder
        host.write(DROP_IN, IGNORES_STOP)
        host.sh("systemctl daemon-reload")
        try:
            yield
        finally:
            host.sh(f"rm {DROP_IN}; systemctl daemon-reload")

    def test_drain_stops_the_units_gracefully(self):
        self.holder.sh(f"moonkeeper drain {self.holder.name}")
        self.expect_move()
        self.assertEqual(self.holder.sh("systemctl show -P Result nginx.service"), "success")
        self.holder.sh(f"moonkeeper undrain {self.holder.name}")

    def test_busy_mount_fails_an_ordered_move(self):
        host = self.holder
        host.sh(f"systemd-run --unit=shell -p Type=forking sh -c 'cd {MOUNT_POINT}; sleep 600 &'")
        for command in (
            "singletons move service/web",
            f"members remove {host.name}",
            f"drain {host.name}",
        ):
            self.assertIn("data.mount has not stopped", host.run(f"moonkeeper {command}").stderr)
            self.assertIs(poll(lambda: find_holder(self.hosts), "nginx to start again"), host)
            self.assertEqual([x for x in self.hosts.nodes if is_mounted(x)], [host])
        host.sh(f"systemctl stop shell; moonkeeper drain {host.name}")
        self.expect_move()
        host.sh(f"moonkeeper undrain {host.name}")

    def test_busy_mount_keeps_the_service_through_restarts(self):
        host = self.holder
        host.sh(f"systemd-run --unit=shell -p Type=forking sh -c 'cd {MOUNT_POINT}; sleep 600 &'")
        self.addCleanup(host.sh, "systemctl stop shell")
        for command in "moonkeeper services restart web", "systemctl restart moonkeeper":
            before = host.processes("nginx.service")
            host.sh(command)
            self.assertIs(poll(lambda: find_holder(self.hosts), "nginx to start again"), host)
            self.assertNotEqual(host.processes("nginx.service"), before)
            self.assertEqual([x for x in self.hosts.nodes if is_mounted(x)], [host])
        self.assertIn("data.mount has not stopped", host.sh("moonkeeper events"))

    def test_service_that_can_neither_stop_nor_start_is_moved_by_hand(self):
        host = self.holder
        host.sh(f"systemd-run --unit=shell -p Type=forking sh -c 'cd {MOUNT_POINT}; sleep 600 &'")
        host.write(DROP_IN, "[Service]\nExecStartPre=false\n")
        self.addCleanup(host.sh, f"rm {DROP_IN}; systemctl daemon-reload")
        host.sh("systemctl daemon-reload")
        self.assertFalse(host.succeeds("moonkeeper singletons move service/web"))
        advice = wait_advice(host, "app_report", "neither stop nor start")
        host.sh(f"systemctl stop shell '{MOUNT_UNIT}'")
        host.sh(["moonkeeper", *find_command(advice, "singletons move")])
        self.expect_move()

    def test_commands_stop_start_and_restart_the_service(self):
        host = self.holder
        self.assertEqual(host.sh("moonkeeper services stop web"), "web is stopped")
        self.assertFalse(is_mounted(host))
        self.assertRegex(host.sh("moonkeeper services list"), r"web\s+stopped \(by ")
        self.assertIn("services start web", host.sh("moonkeeper status"))
        self.assertIn("has stopped it", host.run("moonkeeper services restart web").stderr)
        self.assertIn("no such service", host.run("moonkeeper services start www").stderr)
        running = host.sh("moonkeeper services start web")
        host = wait_ready(self.hosts, after_fault=True)  # A stopped service can start on any host.
        self.assertEqual(running, f"web is running on {host.name}")
        before = host.processes("nginx.service")
        self.assertEqual(host.sh("moonkeeper services restart web"), running)
        self.assertNotEqual(host.processes("nginx.service"), before)
        host.sh("echo invalid >>/etc/nginx/nginx.conf")
        self.assertIn(
            f"it has failed on {host.name}", host.run("moonkeeper services restart web").stderr
        )
        web_service.install(host)
        host.sh("moonkeeper singletons reset service/web")

    def test_coprocesses_keep_the_parts_but_are_dispensable(self):
        host, nginx = self.holder, self.holder.processes("nginx.service")

        def outlast_lifetimes():
            resets = set()
            poll(
                lambda: resets.add(
                    host.sh("systemctl show -P WatchdogTimestampMonotonic moonkeeper-lease-web")
                )
                or len(resets) > TTL_SECONDS,
                "resets of the watchdog timer",
            )
            self.assertIs(find_holder(self.hosts), host)
            self.assertEqual(host.processes("nginx.service"), nginx)

        host.eventually(COPROCESSES)
        pids = host.sh(COPROCESSES).split()
        outlast_lifetimes()
        host.sh(["kill", "-STOP", *pids])  # This fails if a coprocess has been given up.
        outlast_lifetimes()

    def test_failed_unit_moves_the_group(self):
        self.holder.sh("systemctl kill --signal=KILL nginx.service")
        self.expect_move()
        self.holder.eventually("moonkeeper events | grep 'nginx.service is failed'")

    def test_killed_or_stopped_processes(self):
        cases = SELECTION
        if os.environ.get("MK_ALL_SUBSETS"):
            cases = [
                (number, kinds)
                for number in (signal.SIGKILL, signal.SIGSTOP)
                for size in range(1, len(KINDS) + 1)
                for kinds in itertools.combinations(KINDS, size)
            ]
        for number, kinds in cases:
            with self.subTest(signal=number.name, kinds=kinds):
                self.signal_holder(number, kinds)
                self.holder = wait_ready(self.hosts, after_fault=True)
                self.check_exclusive()

    def signal_holder(self, number, kinds):
        """Some faults need not move the service, so their effects are observed until the lease has expired."""
        host, nginx = self.holder, self.holder.processes("nginx.service")
        host.eventually(COPROCESSES, 60)
        stopped = find_processes(host, kinds) if number == signal.SIGSTOP else []
        send_signal(stopped, signal.SIGSTOP)
        if number == signal.SIGKILL:
            kill_together(lambda: find_processes(host, kinds))
        until = time.monotonic() + TTL_SECONDS + 2

        def has_settled():
            restarted = find_holder(self.hosts) and host.processes("nginx.service") != nginx
            return restarted or "node" not in kinds and time.monotonic() > until

        try:
            poll(has_settled, "nginx to start again")
        finally:
            send_signal(stopped, signal.SIGCONT)

    def test_systemd_alone_kills_a_slow_unit(self):
        """Unlike a stopped process, a frozen one cannot be woken by its timer."""
        switches = [
            next(self.holder.cgroup.glob(f"system.slice/**/{unit}")) / "cgroup.freeze"
            for unit in ("moonkeeper.service", RUNNER)
        ]
        with self.slow_unit():
            for switch in switches:
                switch.write_text("1")
            try:
                self.expect_move()
            finally:
                for switch in switches:
                    with contextlib.suppress(
                        FileNotFoundError
                    ):  # systemd's watchdog has restarted the unit.
                        switch.write_text("0")

    def test_partition_with_a_slow_unit(self):
        with self.slow_unit():
            self.holder.partition()
            try:
                self.expect_move()
            finally:
                self.holder.heal()

    def test_short_loss_of_the_carrier_stops_nothing(self):
        host, nginx = self.holder, self.holder.processes("nginx.service")
        for unplugged in [host], self.hosts.nodes:
            for x in unplugged:
                x.cut()
            time.sleep(CARRIER_LOSS_SECONDS)
            host.sh(f"ip address flush to {ADDRESS}")  # as a network manager may do
            for x in unplugged:
                x.heal()
            self.assertIs(wait_ready(self.hosts, after_fault=True), host)
            self.assertEqual(host.processes("nginx.service"), nginx)

    def test_lasting_loss_of_the_carrier_moves_the_group(self):
        self.holder.cut()
        try:
            self.expect_move()
        finally:
            self.holder.heal()

    def test_power_cut(self):
        self.holder.power_cut()
        wait_moved(self.hosts, self.holder)
        self.holder.boot()

    def test_reboot_hands_over_the_group(self):
        earlier_tests = self.holder.journal("--boot")
        self.holder.reboot()
        self.expect_move()
        journal = self.holder.journal("--boot=-1").removeprefix(earlier_tests)
        self.assertRegex(
            journal, r"(?s)Stopped nginx.*Unmounted srv-web.*singleton released.*shutting down"
        )
        self.assertNotRegex(
            journal, "Failed unmounting|Watchdog timeout|killing the units|ordering cycle"
        )

    def test_package_upgrade(self):
        self.holder.install()
        self.expect_move()

    def test_standby_starts_a_unit_only_with_the_override(self):
        standby = self.hosts.others(self.holder)[0]
        standby.sh(f"systemctl start '{MOUNT_UNIT}'; systemctl enable --now nginx.service")
        self.assertFalse(is_mounted(standby))
        standby.reboot()
        self.assertEqual(standby.processes("nginx.service"), [])
        wait_ready(self.hosts, after_fault=True)
        standby.sh(
            f"mkdir -p /run/moonkeeper-permit/srv-web+x2ddata.mount; systemctl start '{MOUNT_UNIT}'"
        )
        self.wait_problem(
            standby, "ddata.mount is running on this node, which does not hold the service web"
        )
        advice = wait_advice(standby, "app_report", "is running on this node")
        standby.sh(re.search(r"on that host: (.*?)\. ", advice)[1])
        self.assertFalse(is_mounted(standby))
        standby.sh(f"systemctl start '{MOUNT_UNIT}'")
        self.assertTrue(is_mounted(standby))
        standby.sh("systemctl disable nginx.service; systemctl restart moonkeeper")
        poll(lambda: not is_mounted(standby), "the leftover to be stopped")
        self.assertIs(wait_ready(self.hosts, after_fault=True), self.holder)

    def test_standby_without_watchdogs_takes_the_service_after_the_remedy(self):
        standby = self.hosts.others(self.holder)[0]
        standby.sh("systemctl service-watchdogs no; systemctl restart moonkeeper")
        self.wait_problem(standby, "systemd ignores watchdog timers")
        standby.sh(re.search(r"timers; run ([\w -]+)", str(standby.status()["problems"]))[1])
        standby.eventually(f"moonkeeper singletons move service/web {standby.name}")
        self.assertIs(wait_moved(self.hosts, self.holder), standby)

    def test_unmanaged_service_needs_no_node(self):
        # An earlier test may have just interrupted a cleanup. The service clears that problem within
        # seconds, but cannot do so once this test has restarted the node.
        self.hosts.each("moonkeeper cleanups clear")
        host, other = self.holder, self.hosts.others(self.holder)[0]
        nginx, address = host.processes("nginx.service"), f"ip -o address show to {ADDRESS}"
        self.assertEqual(
            other.sh("moonkeeper services unmanage web"), f"web is unmanaged on {host.name}"
        )
        self.wait_problem(other, "the service web is unmanaged")
        self.assertIn("it is unmanaged", other.run("moonkeeper services stop web").stderr)
        self.hosts.each("systemctl stop moonkeeper")
        self.assertIn("valid_lft forever", host.sh(address))
        self.assertFalse(host.succeeds("systemctl is-active moonkeeper-lease-web"))
        self.assertEqual(host.processes("nginx.service"), nginx)
        self.hosts.each("systemctl restart nginx")
        self.assertIs(poll(lambda: find_holder(self.hosts), "nginx to serve requests"), host)
        nginx = host.processes("nginx.service")
        self.hosts.each("systemctl start moonkeeper")
        other.eventually("moonkeeper status && moonkeeper services list | grep unmanaged")
        self.assertEqual(
            other.sh("moonkeeper services manage web"), f"web is running on {host.name}"
        )
        self.assertEqual(host.processes("nginx.service"), nginx)
        self.assertIn("dynamic", host.sh(address))
        host.sh("test ! -e /run/moonkeeper-unmanaged-web; moonkeeper services unmanage web")
        host.power_off()
        self.assertIn("web is running on", other.sh("moonkeeper services manage web --force"))
        host.boot()
        wait_ready(self.hosts, after_fault=True)


class MountUsers(HostsTest):
    """Runs the recipe of scripts/service.md that ends the other users of a mount."""

    @classmethod
    def prepare(cls):
        super().prepare()
        section = (SOURCE / "scripts/service.md").read_text().split("## Ending the other users")[1]
        script, unit, config = re.findall(r"```\w+\n(.*?)```", section, re.S)[:3]
        for x in cls.hosts.nodes:
            x.write("/usr/local/bin/end-mount-users", script, mode="755")
            x.write("/etc/systemd/system/mount-users@.service", unit)
            x.write(
                "/etc/systemd/system/srv.mount", "[Mount]\nWhat=tmpfs\nWhere=/srv\nType=tmpfs\n"
            )
            x.sh("systemctl daemon-reload; systemctl enable --now moonkeeper-runner@root.socket")
        cls.hosts.deploy("service", "bundled:service", config)

    def setUp(self):
        self.holder = self.wait_holder(self.hosts.nodes)
        self.holder.eventually("moonkeeper services start files")

    def wait_holder(self, candidates):
        return poll(
            lambda: next((x for x in candidates if x.succeeds("mountpoint -q /srv")), None),
            "the mount",
        )

    def start_user(self, directory):
        """Starts a process that has its working directory there. Returns the name of its unit."""
        unit = f"user-{time.monotonic_ns()}.service"
        self.holder.sh(
            f"systemd-run --unit={unit} -p Type=exec -p WorkingDirectory={directory} sleep 600"
        )
        return unit

    @contextlib.contextmanager
    def expect_move_despite_a_user(self):
        user, bystander = self.start_user("/srv"), self.start_user("/")
        yield
        self.wait_holder(self.hosts.others(self.holder))
        self.assertFalse(self.holder.succeeds("mountpoint -q /srv"))
        self.assertEqual(self.holder.processes(user), [])
        self.assertTrue(self.holder.processes(bystander))

    def test_move_without_users(self):
        self.holder.sh("moonkeeper singletons move service/files")

    def test_move(self):
        with self.expect_move_despite_a_user():
            self.holder.sh("moonkeeper singletons move service/files")

    def test_killed_node(self):
        with self.expect_move_despite_a_user():
            kill_together(lambda: find_processes(self.holder, ["node"]))

    def test_lost_lease(self):
        self.addCleanup(self.holder.heal)
        with self.expect_move_despite_a_user():
            self.holder.partition()

    def test_nothing_is_killed_without_a_file_system_of_its_own(self):
        host = self.holder
        host.sh("mkdir -p /mnt/disk /mnt/path; mount -t tmpfs tmpfs /mnt/disk; mkdir /mnt/disk/a")
        users = [self.start_user(path) for path in ("/mnt/path", "/mnt/disk/a")]
        for setup in (
            "true",
            "mount --bind /mnt/disk /mnt/path",
            "umount /mnt/path; mount --bind /mnt/disk/a /mnt/path",
            "umount --lazy /mnt/disk",
        ):
            with self.subTest(setup=setup):
                host.sh(setup)
                host.sh("systemctl start mount-users@mnt-path; systemctl stop mount-users@mnt-path")
                self.assertFalse(host.succeeds("systemctl is-failed mount-users@mnt-path"))
                self.assertTrue(all(map(host.processes, users)))


ROLE_SCRIPT = """#!/bin/sh
sleep 0.2
echo $(date +%s%N) NODE ${0##*/} $(ip -o address show to 10.0.0.101 | wc -l) >>/run/roles
[ ! -e /run/${0##*/}-fails ]
"""


def deploy_promotion_scripts(hosts):
    section = (SOURCE / "scripts/service.md").read_text().split("## Running promotion")[1]
    unit, config = re.findall(r"```\w+\n(.*?)```", section, re.S)[:2]
    for x in hosts.nodes:
        x.write("/etc/systemd/system/primary.service", unit)
        for name in "promote", "demote":
            x.write(f"/usr/local/bin/{name}", ROLE_SCRIPT.replace("NODE", x.name))
        x.write("/usr/local/bin/db-alive", "#!/bin/sh\n[ ! -e /run/db-down ]\n", mode="755")
        x.sh(
            "chmod +x /usr/local/bin/*mote; touch /run/roles; systemctl daemon-reload; "
            "systemctl enable --now moonkeeper-runner@root.socket"
        )
    hosts.deploy("service", "bundled:service", config)


class PromotionScripts(HostsTest):
    """Runs the example of scripts/service.md."""

    def read_calls(self):
        """Returns the calls on all hosts in order, each as the host, the script and the number of addresses."""
        return [
            line.split(" ", 1)[1]
            for line in sorted("\n".join(self.hosts.each("cat /run/roles")).split("\n"))
            if line
        ]

    def expect_calls(self, *patterns):
        """Checks the next calls, and returns the host of the last one once the service has stayed up."""
        poll(lambda: len(self.read_calls()) >= len(patterns), f"the calls {patterns}")
        self.assertRegex("\n".join(self.read_calls()), "^" + "\n".join(patterns) + "$")
        host = next(x for x in self.hosts.nodes if self.read_calls()[-1].startswith(x.name))
        self.hosts.each(": >/run/roles")
        host.sh("moonkeeper services start primary")
        return host

    def test_a_host_is_demoted_before_the_next_is_promoted(self):
        deploy_promotion_scripts(self.hosts)
        holder = self.expect_calls("n. promote 1")

        other = next(x for x in self.hosts.nodes if x is not holder)
        holder.sh("touch /run/demote-fails")
        self.assertIn(
            "primary.service has failed",
            holder.run("moonkeeper singletons move service/primary").stderr,
        )
        holder.sh("rm /run/demote-fails")
        self.expect_calls(f"{holder.name} demote 1", f"{holder.name} promote 1")

        other.sh("touch /run/promote-fails")
        self.assertFalse(
            holder.succeeds(f"moonkeeper singletons move service/primary {other.name}")
        )
        other.sh("rm /run/promote-fails")
        holder = self.expect_calls(
            f"{holder.name} demote 1",
            f"{other.name} promote 1",
            f"{other.name} demote 1",
            f"{holder.name} promote 1",
        )

        kill_together(lambda: find_processes(holder, ["node"]))
        holder = self.expect_calls(f"{holder.name} demote 1", "n. promote 1")

        broken, healthy = self.hosts.others(holder)
        broken.sh("touch /run/db-down")
        poll(lambda: "host_check" in str(broken.status()["problems"]), "the failed check")
        holder.sh("touch /run/db-down")
        holder = self.expect_calls(f"{holder.name} demote 1", f"{healthy.name} promote 1")
        poll(lambda: "no_standby" in str(broken.status()["problems"]), "the lack of a standby")
        self.hosts.each("rm -f /run/db-down")

        # Only systemd is left to run the script.
        switches = [
            next(holder.cgroup.glob(f"system.slice/**/{name}")) / "cgroup.freeze"
            for name in ("moonkeeper.service", RUNNER)
        ]
        for switch in switches:
            switch.write_text("1")
            self.addCleanup(switch.write_text, "0")
        self.expect_calls(f"{holder.name} demote .", "n. promote 1")


class FailingPromotion(HostsTest):
    """Runs the same example with more failures than systemd's start limit allows."""

    host_count = 1

    def test_host_is_promoted_once_the_script_succeeds(self):
        (host,) = self.hosts.nodes
        deploy_promotion_scripts(self.hosts)
        host.eventually("systemctl is-active primary")
        host.sh("touch /run/promote-fails; : >/run/roles")
        self.assertFalse(host.succeeds("moonkeeper services restart primary"))
        host.eventually("[ $(grep -c promote /run/roles) -gt 5 ]", seconds=180)
        self.assertIn("primary.service", host.run("moonkeeper status").stdout)
        host.sh("rm /run/promote-fails")
        host.eventually("systemctl is-active primary", seconds=180)


if __name__ == "__main__":
    main()
