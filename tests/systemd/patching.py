#!/usr/bin/env python3
"""Tests that routine administration neither kills nor duplicates the nginx and PostgreSQL of a service."""
import os
import sys
import threading

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from systemd_hosts import Host, HostsTest, main, poll  # noqa: E402
from web_service import ADDRESS, wait_ready  # noqa: E402

APT = "NEEDRESTART_MODE=a apt-get -qy --no-install-recommends -o Dpkg::Use-Pty=0 install"
APT_SECONDS = 300
CONFIG = """return { services = {
  { name = "web", addresses = { { address = "%s/24", interface = "eth0" } }, units = { "%s", "nginx.service" },
    check = { argv = { "%s" }, user = "postgres" }, interval_ms = 2000, ttl_ms = 12000 },
} }"""


class Census(threading.Thread):
    """Collects the units that have processes on several hosts at once."""

    def __init__(self, hosts, units):
        super().__init__(daemon=True)
        self.hosts, self.units, self.duplicated, self.stopping = (
            hosts,
            units,
            set(),
            threading.Event(),
        )
        self.start()

    def run(self):
        while not self.stopping.wait(0.1):
            for unit in self.units:
                running = [x for x in self.hosts.nodes if x.processes(unit)]
                if len(running) > 1 and running[0].processes(
                    unit
                ):  # The unit may have moved meanwhile.
                    self.duplicated.add(unit)


class Patching(HostsTest):
    @classmethod
    def prepare(cls):
        cls.hosts.each(lambda x: x.sh(f"{APT} postgresql needrestart", timeout=APT_SECONDS))
        super().prepare()
        cls.version = cls.hosts.nodes[0].sh("ls /etc/postgresql")
        cls.database = f"postgresql@{cls.version}-main.service"
        cls.hosts.each(
            "systemctl enable --now nginx moonkeeper-runner@root.socket moonkeeper-runner@postgres.socket"
        )
        check = f"/usr/lib/postgresql/{cls.version}/bin/pg_isready"
        cls.hosts.deploy("service", "bundled:service", CONFIG % (ADDRESS, cls.database, check))

    def setUp(self):
        self.holder = wait_ready(self.hosts)
        self.census = Census(self.hosts, [self.database, "nginx.service"])

    def tearDown(self):
        super().tearDown()
        self.census.stopping.set()
        self.assertEqual(self.census.duplicated, set())
        for x in self.hosts.nodes:
            self.assertNotIn("was interrupted", x.sh("cat /var/log/postgresql/*.log"))
            if not x.processes(self.database):
                state = x.sh("/usr/lib/postgresql/*/bin/pg_controldata /var/lib/postgresql/*/main")
                self.assertRegex(state, "cluster state: +shut down")

    def slow_down_stop(self, seconds):
        """PostgreSQL stops after nginx, so it is killed unless the lease outlasts this delay."""
        self.holder.write(
            "/run/systemd/system/nginx.service.d/test.conf",
            f"[Service]\nExecStop=sleep {seconds}\nTimeoutStopSec=60\n",
        )
        self.holder.sh("systemctl daemon-reload")

    def test_reinstalling_packages(self):
        for package in "nginx", f"postgresql-{self.version}", "libc6":
            for x in self.holder, *self.hosts.others(self.holder):
                guardian = x.guardian_pid()
                x.sh(f"{APT} --reinstall {package}", timeout=APT_SECONDS)
                if package == "libc6":
                    self.assertNotEqual(
                        x.guardian_pid(), guardian, "needrestart has not restarted the node"
                    )
                # A service moves only if its node restarts, or if a package stops a unit while it is unpacked.
                may_move = x is self.holder and package != "nginx"
                if may_move and package != "libc6":
                    wait_ready(self.hosts, after_fault=True)
                    x.sh("moonkeeper singletons reset service/web")
                previous, self.holder = self.holder, wait_ready(self.hosts)
                self.assertTrue(
                    may_move or self.holder is previous,
                    f"{package} on {x.name} has moved the service",
                )

    def test_reinstalling_packages_of_an_unmanaged_service(self):
        self.holder.sh("moonkeeper services unmanage web")
        self.holder.sh(f"{APT} --reinstall postgresql-{self.version} libc6", timeout=APT_SECONDS)
        self.assertTrue(self.holder.processes(self.database))
        self.hosts.others(self.holder)[0].sh("moonkeeper services manage web")
        self.assertIs(wait_ready(self.hosts), self.holder)

    def test_restart_completes_in_place(self):
        self.slow_down_stop(5)
        self.holder.sh(f"systemctl restart nginx {self.database}")
        self.assertIs(wait_ready(self.hosts), self.holder)

    def test_shutdown_of_all_hosts(self):
        self.slow_down_stop(13)
        self.hosts.each(Host.power_off)
        self.hosts.each(Host.boot)
        wait_ready(self.hosts)

    def test_uninstalling_lifts_the_guards(self):
        """This test runs last, because it ends the service."""
        guards = "ls /etc/systemd/system/*.d/moonkeeper-guard-*"
        standby = self.hosts.others(self.holder)[0]
        standby.sh(f"{guards}; dpkg --remove moonkeeper")
        self.holder.sh("moonkeeper apps remove service")
        for x in self.hosts.nodes:
            poll(lambda x=x: not x.succeeds(guards), f"the guards of {x.name} to be removed")
            x.eventually("systemctl start nginx; systemctl is-active nginx; systemctl stop nginx")


if __name__ == "__main__":
    main(downloads=("postgresql", "needrestart", "nginx", "libc6"))
