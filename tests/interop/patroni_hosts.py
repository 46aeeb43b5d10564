#!/usr/bin/env python3
"""Tests the files in conf/integrations/patroni on three hosts that each run moonkeeper, Patroni and
PostgreSQL.

No failure of the primary's host may lose an acknowledged write or let two servers accept
writes concurrently. A round ends when the old primary is streaming again.

MK_PATRONI_ROUNDS sets the number of repetitions of each failure. By default only one
switchover and one partition are tested, because the other failures take minutes."""
import collections
import contextlib
import itertools
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY, environment, failure, main  # noqa: E402
from hosts import Hosts, in_namespaces, wait_until  # noqa: E402
from postgres import AS_POSTGRES, BIN, OURS, Server, send, streaming  # noqa: E402

CONF = os.path.join(os.path.dirname(os.path.abspath(__file__)), "../../conf/integrations/patroni")
ROUNDS = int(os.environ.get("MK_PATRONI_ROUNDS", 0))
TTL = 20  # Patroni's minimum


def render_config(name, changes):
    """Returns a file from conf/integrations/patroni with its placeholders replaced."""
    with open(os.path.join(CONF, name), encoding="utf-8") as file:
        text = file.read()
    for old, new in changes.items():
        assert old in text, f"{name} has no {old}"
        text = text.replace(old, new)
    return text


class HostServer(Server):
    """PostgreSQL and Patroni on the host of a moonkeeper node."""

    def __init__(self, host, token):
        self.on, self.token = host, token
        super().__init__(
            host.cluster.directory, "pg" + host.name[1:], host=host.host, ports=(5432, 8008)
        )

    def configure(self):
        with open(self.config, "w", encoding="utf-8") as file:
            file.write(
                render_config(
                    "patroni.yml",
                    {
                        "/var/lib/postgresql/patroni": f"{self.directory}/data",
                        "/usr/lib/postgresql/17/bin": BIN,
                        "name: pg1": f"name: {self.name}",
                        "10.0.0.1:": f"{self.host}:",
                        "/run/patroni/watchdog": self.watchdog,
                        "password: mk_...": f"password: {self.token.split('@')[0]}",
                        "password: ...": "password: secret",
                        "ttl: 30": f"ttl: {TTL}",
                        "loop_wait: 10": "loop_wait: 2",
                        "retry_timeout: 10": "retry_timeout: 5",
                        "  bin_dir:": f"  parameters: {{ unix_socket_directories: {self.directory} }}\n  bin_dir:",
                    },
                )
            )
        with open(os.path.join(self.directory, "token"), "w", encoding="utf-8") as file:
            file.write(self.token)

    def command(self):
        unit = render_config(
            "patroni.service",
            {
                "/etc/patroni/token": f"{self.directory}/token",
                "/etc/patroni/patroni.yml": self.config,
                "/run/patroni/watchdog": self.watchdog,
                "ExecStart=moonkeeper": f"ExecStart={BINARY}",
            },
        )
        start = next(line for line in unit.splitlines() if line.startswith("ExecStart="))
        return self.on.command([*AS_POSTGRES, *shlex.split(start.removeprefix("ExecStart="))])

    def psql(self):
        """Returns a psql command that uses the Unix socket, which works during a partition."""
        return [*AS_POSTGRES, "psql", "-XAtq", "-h", self.directory]

    def sql(self, text):
        return subprocess.run(
            [*self.psql(), "-c", text],
            check=True,
            capture_output=True,
            text=True,
            env=environment(),
        ).stdout


# began: send time; at: acknowledgment time
Write = collections.namedtuple("Write", "number server timeline began at")


class Client(threading.Thread):
    """Writes continuously to one server, regardless of its role and of partitions."""

    numbers = itertools.count(1)

    def __init__(self, server):
        super().__init__(daemon=True)
        self.server, self.stopping, self.process = server, threading.Event(), None
        self.acknowledged = []

    def run(self):
        while not self.stopping.is_set():
            self.process = subprocess.Popen(
                self.server.psql(),
                text=True,
                env=environment(),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
            )
            while self.write():
                time.sleep(0.02)
            self.process.kill()
            self.process.communicate()
            time.sleep(0.1)

    def write(self):
        """Attempts one write. Returns False if the connection was lost."""
        number, began = next(self.numbers), time.monotonic()
        try:
            self.process.stdin.write(
                f"insert into written values ({number}) returning "
                "('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int;\n\\echo .\n"
            )
            self.process.stdin.flush()
        except OSError:
            return False
        reply = self.process.stdout.readline()
        if reply not in ("", ".\n"):
            self.acknowledged.append(
                Write(number, self.server.name, int(reply), began, time.monotonic())
            )
            reply = self.process.stdout.readline()
        return reply != "" and not self.stopping.is_set()


@unittest.skipUnless(
    BIN and shutil.which("patroni"),
    "requires Patroni: apt-get install patroni postgresql python3-etcd",
)
class PatroniHostsTest(unittest.TestCase):
    def setUp(self):
        self.servers, self.clients = [], []
        self.hosts = Hosts(BINARY)
        self.addCleanup(self.end)
        os.chmod(self.hosts.directory, 0o755)
        self.hosts.configure('apps = { { script = "bundled:etcd" } },')
        leader = self.hosts.start()
        with open(os.path.join(CONF, "../README.md"), encoding="utf-8") as page:
            token = leader.moonkeeper(
                *re.search(r"`moonkeeper (users add patroni [^>]*) >", page.read())[1].split()
            ).stdout.strip()
        self.servers = [HostServer(host, token) for host in self.hosts.nodes]
        primary = self.settle()
        primary.sql("create table written (number int primary key)")
        self.clients = [Client(server) for server in self.servers]
        for client in self.clients:
            client.start()

    def end(self):
        error = failure(self)
        for client in self.clients:
            client.stopping.set()
        for server in self.servers:
            if error[0] is not None:
                print(f"\n---- {server.name}\n{server.log()}", file=sys.stderr)
            server.end()
        self.hosts.__exit__(*error)

    def restart_exited(self):
        """Restarts exited servers on running hosts, as systemd would."""
        for server in self.servers:
            if server.on.process.poll() is None and (
                server.process is None or server.process.poll() is not None
            ):
                server.start()

    def settle(self):
        """Waits until all replicas are streaming and returns the primary."""

        def settled():
            self.restart_exited()
            return streaming(self.servers)

        return wait_until(settled, 60, "streaming replicas")

    def wait_writable(self):
        """Waits until the primary accepts writes and returns it."""
        primary = self.settle()
        client = self.clients[self.servers.index(primary)]
        before = len(client.acknowledged)
        wait_until(lambda: len(client.acknowledged) > before + 10, 20, f"writes on {primary.name}")
        return primary

    def gap_since(self, at, old):
        """Waits for a write on a new primary and returns the downtime in seconds."""
        others = [client for client in self.clients if client.server is not old]

        def successor():
            self.restart_exited()
            return next(
                (c for c in others if c.acknowledged and c.acknowledged[-1].began > at), None
            )

        new = wait_until(successor, 120, "a write on another server")
        first = next(write.at for write in new.acknowledged if write.began > at)
        times = sorted(
            [at]
            + [
                write.at
                for client in self.clients
                for write in client.acknowledged
                if at < write.at <= first
            ]
        )
        return max(later - earlier for earlier, later in zip(times, times[1:]))

    def check(self):
        """Checks that no acknowledged write is lost and that timelines never overlap in time."""
        writes = sorted(write for client in self.clients for write in client.acknowledged)
        stored = set(map(int, self.settle().sql("select number from written").split()))
        self.assertEqual(
            [write for write in writes if write.number not in stored],
            [],
            "acknowledged writes were lost",
        )
        began, servers = {}, {}
        for write in writes:
            began[write.timeline] = min(write.at, began.get(write.timeline, write.at))
            self.assertEqual(
                servers.setdefault(write.timeline, write.server),
                write.server,
                "two servers on one timeline",
            )
        late = [
            write
            for write in writes
            if any(write.timeline < other and write.began > at for other, at in began.items())
        ]
        self.assertEqual(late, [], "the old primary acknowledged writes after the failover")
        return len(writes)

    @contextlib.contextmanager
    def switchover(self, primary):
        done = primary.on.run(
            ["patronictl", "-c", primary.config, "switchover", "--force", "--leader", primary.name]
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        yield

    @contextlib.contextmanager
    def cut(self, primary):
        primary.on.cut()
        yield
        primary.on.heal()

    @contextlib.contextmanager
    def host_crash(self, primary):
        primary.on.crash()
        yield
        primary.on.heal()
        primary.on.start()

    @contextlib.contextmanager
    def stop(self, primary, spared=OURS):
        stopped = []
        for pid, name in primary.processes():
            if name not in spared:
                send(pid, signal.SIGSTOP)
                stopped.append(pid)
        yield
        for pid in stopped:
            send(pid, signal.SIGCONT)

    def stop_all(self, primary):
        return self.stop(primary, spared=())

    def stop_all_but_postgres(self, primary):
        return self.stop(primary, spared=["postgres"])

    def test_no_split_brain_or_lost_writes(self):
        rounds = {"a switchover": self.switchover, "the primary's host is partitioned": self.cut}
        if ROUNDS:
            rounds |= {
                "the primary's host crashes": self.host_crash,
                "Patroni and PostgreSQL are stopped": self.stop,
                "moonkeeper run is stopped, too": self.stop_all,
                "all but PostgreSQL are stopped": self.stop_all_but_postgres,
            }
        for name, inject in rounds.items():
            for _ in range(max(1, ROUNDS)):
                old, at = self.wait_writable(), time.monotonic()
                with inject(old):
                    gap = self.gap_since(at, old)
                    time.sleep(2)  # Give a split brain time to appear.
                print(
                    f"\n    {name}: no write for {gap:.1f} s", end="", file=sys.stderr, flush=True
                )
        print(f"\n    {self.check()} writes", file=sys.stderr)


if __name__ == "__main__":
    in_namespaces()
    main()
