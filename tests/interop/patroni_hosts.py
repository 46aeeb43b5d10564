#!/usr/bin/env python3
"""Three hosts as conf/patroni/README.md has them set up, with its own files: a node of moonkeeper, Patroni and PostgreSQL on each.
Whatever becomes of the primary's host, nothing that was acknowledged is lost, and two servers never take writes at the same time. Each
round ends when the old primary streams again.

MK_PATRONI_ROUNDS: how often each of them happens. Without it a switchover and a cut happen, once: the others take minutes."""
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
from cluster import ELECTION  # noqa: E402
from command import BINARY, environment, failure, main  # noqa: E402
from hosts import Hosts, in_namespaces, wait_until  # noqa: E402
from postgres import AS_POSTGRES, BIN, OURS, Server, send, streaming  # noqa: E402

CONF = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "conf", "patroni")
ROUNDS = int(os.environ.get("MK_PATRONI_ROUNDS", 0))
TTL = 20  # the shortest that Patroni takes


def shipped(name, changes):
    """A file of conf/patroni, with what its reader is to fill in."""
    with open(os.path.join(CONF, name), encoding="utf-8") as file:
        text = file.read()
    for old, new in changes.items():
        assert old in text, f"{name} has no {old}"
        text = text.replace(old, new)
    return text


class HostServer(Server):
    """PostgreSQL and Patroni beside a node of moonkeeper."""

    def __init__(self, host, token):
        self.on, self.token = host, token
        super().__init__(host.cluster.folder, "pg" + host.name[1:], host=host.host, ports=(5432, 8008))

    def configure(self):
        with open(self.config, "w", encoding="utf-8") as file:
            file.write(shipped("patroni.yml", {
                "/var/lib/postgresql/patroni": f"{self.folder}/data", "/usr/lib/postgresql/17/bin": BIN,
                "name: pg1": f"name: {self.name}", "10.0.0.1:": f"{self.host}:", "/run/patroni/watchdog": self.watchdog,
                "password: mk_...": f"password: {self.token.split('@')[0]}", "password: ...": "password: secret",
                "ttl: 30": f"ttl: {TTL}", "loop_wait: 10": "loop_wait: 2", "retry_timeout: 10": "retry_timeout: 5",
                "  bin_dir:": f"  parameters: {{ unix_socket_directories: {self.folder} }}\n  bin_dir:"}))
        with open(os.path.join(self.folder, "token"), "w", encoding="utf-8") as file:
            file.write(self.token)

    def command(self):
        unit = shipped("patroni.service", {
            "/etc/patroni/token": f"{self.folder}/token", "/etc/patroni/patroni.yml": self.config,
            "/run/patroni/watchdog": self.watchdog, "/usr/bin/moonkeeper": BINARY})
        start = next(line for line in unit.splitlines() if line.startswith("ExecStart="))
        return self.on.command([*AS_POSTGRES, *shlex.split(start.removeprefix("ExecStart="))])

    def psql(self):
        """By its socket, which needs no network."""
        return [*AS_POSTGRES, "psql", "-XAtq", "-h", self.folder]

    def sql(self, text):
        return subprocess.run([*self.psql(), "-c", text], check=True, capture_output=True, text=True, env=environment()).stdout


Write = collections.namedtuple("Write", "number server timeline began at")  # began: before it was sent; at: acknowledged


class Client(threading.Thread):
    """Writes to one server all the time, whatever its role and whatever becomes of the network."""
    numbers = itertools.count(1)

    def __init__(self, server):
        super().__init__(daemon=True)
        self.server, self.over, self.process = server, threading.Event(), None
        self.acknowledged = []

    def run(self):
        while not self.over.is_set():
            self.process = subprocess.Popen(self.server.psql(), text=True, env=environment(), stdin=subprocess.PIPE,
                                            stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
            while self.write():
                time.sleep(0.02)
            self.process.kill()
            self.process.communicate()
            time.sleep(0.1)

    def write(self):
        """False: the connection is lost."""
        number, began = next(self.numbers), time.monotonic()
        try:
            self.process.stdin.write(f"insert into written values ({number}) returning "
                                     "('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int;\n\\echo .\n")
            self.process.stdin.flush()
        except OSError:
            return False
        answer = self.process.stdout.readline()
        if answer not in ("", ".\n"):
            self.acknowledged.append(Write(number, self.server.name, int(answer), began, time.monotonic()))
            answer = self.process.stdout.readline()
        return answer != "" and not self.over.is_set()


@unittest.skipUnless(BIN and shutil.which("patroni"), "there is no Patroni: apt-get install patroni postgresql python3-etcd")
class PatroniHostsTest(unittest.TestCase):
    def setUp(self):
        self.servers, self.clients = [], []
        self.hosts = Hosts(BINARY)
        self.addCleanup(self.end)
        os.chmod(self.hosts.folder, 0o755)
        self.hosts.configure(f'{ELECTION} apps = {{ {{ script = "bundled:etcd" }} }},')
        leader = self.hosts.start()
        with open(os.path.join(CONF, "README.md"), encoding="utf-8") as page:
            token = leader.moonkeeper(*re.search(r"`moonkeeper (users add patroni [^>]*) >", page.read())[1].split()).stdout.strip()
        self.servers = [HostServer(host, token) for host in self.hosts.nodes]
        primary = self.settle()
        primary.sql("create table written (number int primary key)")
        self.clients = [Client(server) for server in self.servers]
        for client in self.clients:
            client.start()

    def end(self):
        error = failure(self)
        for client in self.clients:
            client.over.set()
        for server in self.servers:
            if error[0] is not None:
                print(f"\n---- {server.name}\n{server.log()}", file=sys.stderr)
            server.end()
        self.hosts.__exit__(*error)

    def keep_up(self):
        """As systemd does, on the hosts that live."""
        for server in self.servers:
            if server.on.process.poll() is None and (server.process is None or server.process.poll() is not None):
                server.start()

    def settle(self):
        """The primary, once all others follow it."""
        def settled():
            self.keep_up()
            return streaming(self.servers)
        return wait_until(settled, 60, "replicas that stream")

    def writing(self):
        """The primary, once it takes writes and the others follow it."""
        primary = self.settle()
        client = self.clients[self.servers.index(primary)]
        before = len(client.acknowledged)
        wait_until(lambda: len(client.acknowledged) > before + 10, 20, f"writes on {primary.name}")
        return primary

    def gap_since(self, at, old):
        """How long nobody could write, until another server than the old primary could."""
        others = [client for client in self.clients if client.server is not old]

        def successor():
            self.keep_up()
            return next((c for c in others if c.acknowledged and c.acknowledged[-1].began > at), None)
        new = wait_until(successor, 120, "a write on another server")
        first = next(write.at for write in new.acknowledged if write.began > at)
        times = sorted([at] + [write.at for client in self.clients for write in client.acknowledged if at < write.at <= first])
        return max(later - earlier for earlier, later in zip(times, times[1:]))

    def check(self):
        """What is acknowledged is there; and once a later timeline takes writes, an earlier one takes none."""
        writes = sorted(write for client in self.clients for write in client.acknowledged)
        there = set(map(int, self.settle().sql("select number from written").split()))
        self.assertEqual([write for write in writes if write.number not in there], [], "acknowledged, and lost")
        began, servers = {}, {}
        for write in writes:
            began[write.timeline] = min(write.at, began.get(write.timeline, write.at))
            self.assertEqual(servers.setdefault(write.timeline, write.server), write.server, "two servers on one timeline")
        late = [write for write in writes if any(write.timeline < other and write.began > at for other, at in began.items())]
        self.assertEqual(late, [], "acknowledged by an old primary beside a new one")
        return len(writes)

    @contextlib.contextmanager
    def switchover(self, primary):
        done = primary.on.run(["patronictl", "-c", primary.config, "switchover", "--force", "--leader", primary.name])
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        yield

    @contextlib.contextmanager
    def cut(self, primary):
        primary.on.cut()
        yield
        primary.on.heal()

    @contextlib.contextmanager
    def host_death(self, primary):
        primary.on.die()
        yield
        primary.on.heal()
        primary.on.start()

    @contextlib.contextmanager
    def stop(self, primary, spared=OURS):
        stopped = []
        for pid, name in primary.family():
            if name not in spared:
                send(pid, signal.SIGSTOP)
                stopped.append(pid)
        yield
        for pid in stopped:
            send(pid, signal.SIGCONT)

    def stop_all(self, primary):
        return self.stop(primary, spared=())

    def leave_postgres_alone(self, primary):
        return self.stop(primary, spared=["postgres"])

    def test_no_two_primaries_and_nothing_lost(self):
        rounds = {"a switchover": self.switchover, "the primary's host is cut off": self.cut}
        if ROUNDS:
            rounds |= {"the primary's host dies": self.host_death, "Patroni and PostgreSQL are stopped": self.stop,
                       "moonkeeper run is stopped, too": self.stop_all, "all but PostgreSQL are stopped": self.leave_postgres_alone}
        for name, happen in rounds.items():
            for _ in range(max(1, ROUNDS)):
                old, at = self.writing(), time.monotonic()
                with happen(old):
                    gap = self.gap_since(at, old)
                    time.sleep(2)  # both may show now what they take
                print(f"\n    {name}: no write for {gap:.1f} s", end="", file=sys.stderr, flush=True)
        print(f"\n    {self.check()} writes", file=sys.stderr)


if __name__ == "__main__":
    in_namespaces()
    main()
