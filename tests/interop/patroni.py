#!/usr/bin/env python3
"""Runs three Patroni servers under `moonkeeper run` with a continuous writer. Checks that
failover completes and that no acknowledged transaction is lost.

MK_PATRONI_ROUNDS sets the number of repetitions of each failure (default: 1)."""
import os
import shutil
import signal
import sys
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import ProductionCluster, wait_until  # noqa: E402
from command import BINARY, failure, main  # noqa: E402
from postgres import BIN, Etcd, Server, Writer, wait_streaming, wait_successor  # noqa: E402

ROUNDS = int(os.environ.get("MK_PATRONI_ROUNDS", 1))
ALL, LEADER = (), None
FAILURES = (
    ("all primary processes", ALL),
    ("PostgreSQL", ("postgres",)),
    ("Patroni", ("patroni",)),
    ("moonkeeper leader", LEADER),
)


@unittest.skipUnless(
    BIN and shutil.which("patroni"),
    "requires Patroni: apt-get install patroni postgresql python3-etcd",
)
@unittest.skipUnless(os.geteuid() == 0, "requires root to run PostgreSQL as the postgres user")
class PatroniTest(unittest.TestCase):
    def setUp(self):
        self.cluster = ProductionCluster(BINARY, apps='{ script = "bundled:etcd" }')
        self.cluster.__enter__()
        self.cluster.wait_settled()
        os.chmod(self.cluster.directory, 0o755)
        endpoints = ",".join(f"127.0.0.1:{node.client}" for node in self.cluster.nodes)
        self.endpoints = endpoints
        self.servers = [Server(self.cluster.directory, f"pg{i + 1}", endpoints) for i in range(3)]
        self.writer = Writer(self.servers)

    def tearDown(self):
        error = failure(self)
        self.writer.stopping.set()
        for server in self.servers:
            if error[0] is not None:
                print(f"\n---- {server.name}\n{server.log()}", file=sys.stderr)
            server.end()
        self.cluster.__exit__(*error)

    def kill(self, names):
        """Kills the named processes and returns the write downtime in seconds."""
        primary = wait_streaming(self.servers)
        self.writer.wait(5)
        at = time.monotonic()
        if names is LEADER:
            self.cluster.wait_leader().kill()
        else:
            primary.kill(*names)
        gap = self.writer.gap_since(at)
        if names == ALL:
            self.assertEqual(primary.process.wait(60), 128 + signal.SIGKILL)
            wait_successor(self.servers, primary)
            primary.start()  # systemd would restart the unit.
        return gap

    def test_crashes_lose_no_writes(self):
        for server in self.servers:
            server.start()
        wait_streaming(self.servers)
        self.writer.begin()
        for what, names in FAILURES:
            gaps = sorted(self.kill(names) for _ in range(ROUNDS))
            print(
                f"\n    {what} killed: no write for {', '.join(f'{gap:.2f}' for gap in gaps)} s",
                end="",
                file=sys.stderr,
            )
        wait_streaming(self.servers)
        self.assertEqual(self.writer.end(), [], "acknowledged writes were lost")
        print(f"\n    {len(self.writer.acknowledged)} writes", file=sys.stderr)

    def test_replicas_survive_moonkeeper_outage(self):
        for server in self.servers:
            server.ttl = 20
            server.configure()
            server.start()
        primary = wait_streaming(self.servers)
        self.writer.begin()
        self.writer.wait(5)
        replicas = {server: server.postmaster() for server in self.servers if server is not primary}
        for node in self.cluster.nodes:
            node.kill(guardian=True)
        time.sleep(25)  # longer than the ttl
        self.assertNotIn(
            primary.state().get("role"), ("master", "primary"), "the primary must be demoted"
        )
        for server, postmaster in replicas.items():
            self.assertEqual(server.postmaster(), postmaster, f"{server.name} must keep running")
            os.kill(postmaster[0], 0)
        for node in self.cluster.nodes:
            node.start()
        if (
            primary.process.poll() is not None
        ):  # The watchdog killed it; systemd would restart the unit.
            self.assertEqual(primary.process.returncode, 7)
            primary.start()
        wait_streaming(self.servers)
        self.writer.wait(5)
        self.assertEqual(self.writer.end(), [], "acknowledged writes were lost")

    def test_migration_from_etcd(self):
        """Follows the migration procedure in conf/integrations/README.md."""
        etcd = Etcd()
        self.addCleanup(etcd.end)
        for server in self.servers:
            server.etcd, server.endpoints = etcd.address, None
            server.configure()
            server.start()
        primary = wait_streaming(self.servers)
        self.writer.begin()
        self.writer.wait(5)
        for server in sorted(self.servers, key=lambda s: s is primary):
            server.stop()
        for server in sorted(self.servers, key=lambda s: s is not primary):
            server.etcd, server.endpoints = None, self.endpoints
            server.configure()
            server.start()
            wait_until(
                lambda: primary.state().get("role") in ("master", "primary"),
                60,
                "the primary to resume its role",
            )
        wait_streaming(self.servers)
        self.writer.wait(5)
        self.assertEqual(self.writer.end(), [], "acknowledged writes were lost")


if __name__ == "__main__":
    main()
