"""Patroni-managed PostgreSQL servers on moonkeeper or etcd, and a continuous writer."""
import json
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import threading
import time
import urllib.error
import urllib.request

from cluster import free_ports, wait_until
from command import BINARY, environment

VERSIONS = "/usr/lib/postgresql"
BIN = (
    next(
        (
            os.path.join(VERSIONS, version, "bin")
            for version in sorted(os.listdir(VERSIONS), reverse=True)
        ),
        None,
    )
    if os.path.isdir(VERSIONS)
    else None
)

CONFIG = """
scope: demo
name: {name}
restapi: {{ listen: "127.0.0.1:{rest}", connect_address: "127.0.0.1:{rest}" }}
bootstrap:
  dcs:
    ttl: {ttl}
    loop_wait: 2
    retry_timeout: 5
    synchronous_mode: true
    postgresql:
      use_pg_rewind: true
      parameters: {{ max_connections: 50, wal_keep_size: 512MB, wal_log_hints: "on", unix_socket_directories: "" }}
  initdb: [ encoding: UTF8, locale: C ]
postgresql:
  listen: "127.0.0.1:{port}"
  connect_address: "127.0.0.1:{port}"
  data_dir: {data}
  bin_dir: {bin}
  pgpass: {data}.pass
  pg_hba: [ "host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust" ]
  authentication:
    superuser: {{ username: postgres, password: secret }}
    replication: {{ username: replicator, password: secret }}
"""
WATCHDOG = (
    'watchdog: {{ mode: required, driver: testing, device: "{watchdog}", safety_margin: -1 }}\n'
)
OURS = ("moonkeeper", "mk-supervisor")
AS_POSTGRES = ["setpriv", "--reuid", "postgres", "--regid", "postgres", "--init-groups"]


def is_ok(url):
    try:
        with urllib.request.urlopen(url, timeout=2) as response:
            return response.status == 200
    except OSError:
        return False


class Server:
    """PostgreSQL with Patroni. Runs under `moonkeeper run` if endpoints is set, otherwise uses
    etcd."""

    def __init__(
        self, directory, name, endpoints=None, etcd=None, ttl=30, host="127.0.0.1", ports=None
    ):
        self.name, self.endpoints, self.etcd, self.process = name, endpoints, etcd, None
        self.host, (self.port, self.rest) = host, ports or free_ports(2)
        self.directory = os.path.join(directory, name)
        os.mkdir(self.directory)
        user = pwd.getpwnam("postgres")
        os.chown(self.directory, user.pw_uid, user.pw_gid)
        self.watchdog = os.path.join(self.directory, "watchdog")
        self.config = os.path.join(self.directory, "patroni.yml")
        self.ttl = ttl
        self.configure()

    def configure(self):
        with open(self.config, "w") as file:
            file.write(
                (CONFIG + (WATCHDOG if self.endpoints else "")).format(
                    name=self.name,
                    port=self.port,
                    rest=self.rest,
                    data=os.path.join(self.directory, "data"),
                    bin=BIN,
                    watchdog=self.watchdog,
                    ttl=self.ttl,
                )
            )

    def stop(self):
        self.process.terminate()
        self.process.wait(60)

    def command(self):
        run = (
            [
                BINARY,
                "-e",
                self.endpoints,
                "run",
                "--watchdog",
                self.watchdog,
                "--stop",
                "20s",
                "--",
            ]
            if self.endpoints
            else []
        )
        return [
            *AS_POSTGRES,
            *run,
            "env",
            f"PATRONI_ETCD3_HOST={self.etcd or '{http}'}",
            "/usr/bin/patroni",
            self.config,
        ]

    def start(self):
        with open(os.path.join(self.directory, "log"), "ab") as log:
            self.process = subprocess.Popen(
                self.command(),
                stdout=log,
                stderr=log,
                cwd=self.directory,
                env=environment({"HOME": self.directory}),
            )

    def postmaster(self):
        """Returns the postmaster PID as a list of zero or one items. Without `run`, the
        postmaster is not a descendant of self.process."""
        try:
            with open(os.path.join(self.directory, "data", "postmaster.pid")) as file:
                return [int(file.readline())]
        except (FileNotFoundError, ValueError):
            return []

    def processes(self):
        """Yields (pid, name) for each process, including `run`. Children are listed after their
        parent is yielded, so a caller that stops each process misses none."""
        left = [self.process.pid, *self.postmaster()]
        while left:
            pid = left.pop()
            try:
                with open(f"/proc/{pid}/comm") as file:
                    yield pid, file.read().strip()
                with open(f"/proc/{pid}/task/{pid}/children") as file:
                    left += [int(child) for child in file.read().split()]
            except (FileNotFoundError, ProcessLookupError):
                pass

    def kill(self, *names):
        """Sends SIGKILL to the named processes (default: all Patroni and PostgreSQL processes)."""
        for pid, name in list(self.processes()):
            if name in names or (not names and name not in OURS):
                send(pid, signal.SIGKILL)

    def end(self):
        if self.process is not None:
            self.kill()
            self.process.kill()
            self.process.wait()

    def log(self):
        with open(os.path.join(self.directory, "log"), errors="replace") as log:
            return "".join(log.readlines()[-25:])

    def is_synchronous(self):
        return is_ok(f"http://{self.host}:{self.rest}/sync")

    def state(self):
        """Returns the state reported by Patroni, or {} if it is unreachable."""
        try:
            with urllib.request.urlopen(
                f"http://{self.host}:{self.rest}/patroni", timeout=2
            ) as response:
                return json.loads(response.read())
        except urllib.error.HTTPError as response:
            return json.loads(response.read())
        except OSError:
            return {}


def send(pid, number):
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        pass


class Writer(threading.Thread):
    """Inserts consecutive numbers on the current primary and records the acknowledged ones."""

    def __init__(self, servers):
        super().__init__(daemon=True)
        self.hosts = ",".join("127.0.0.1" for _ in servers)
        self.ports = ",".join(str(server.port) for server in servers)
        self.acknowledged, self.times, self.stopping = [], [], threading.Event()

    def query(self, sql):
        """Runs SQL on a writable server. Returns the output, or None on failure."""
        target = (
            f"host={self.hosts} port={self.ports} user=postgres dbname=postgres connect_timeout=2 "
            "target_session_attrs=read-write"
        )
        done = subprocess.run(
            ["psql", "-XAtq", "-v", "ON_ERROR_STOP=1", target, "-c", sql],
            capture_output=True,
            text=True,
            timeout=60,
            env=environment(),
        )
        return done.stdout.strip() if done.returncode == 0 else None

    def run(self):
        number = 0
        while not self.stopping.is_set():
            number += 1
            if self.query(f"insert into written values ({number})") is not None:
                self.acknowledged.append(number)
                self.times.append(time.monotonic())

    def begin(self):
        assert self.query("create table written (number int primary key)") is not None
        self.start()

    def wait(self, count):
        """Waits for count more writes."""
        before = len(self.times)
        wait_until(lambda: len(self.times) >= before + count, 60, "writes")

    def end(self):
        """Stops writing and returns the acknowledged numbers that were lost."""
        self.stopping.set()
        self.join()
        stored = {int(number) for number in self.query("select number from written").split()}
        return [number for number in self.acknowledged if number not in stored]

    def gap_since(self, at):
        """Waits for writes to resume and returns the longest gap between writes since `at`."""
        wait_until(lambda: self.times and self.times[-1] > at + 0.2, 120, "a write")
        times = [at] + [t for t in self.times if t > at]
        return max(later - earlier for earlier, later in zip(times, times[1:]))


def primary(servers):
    found = [s for s in servers if s.state().get("role") in ("master", "primary")]
    return found[0] if len(found) == 1 else None


class Etcd:
    """A single etcd node."""

    def __init__(self):
        client, peer = free_ports(2)
        self.address = f"127.0.0.1:{client}"
        self.directory = tempfile.mkdtemp(prefix="moonkeeper-etcd-")
        with open(os.path.join(self.directory, "log"), "wb") as log:
            self.process = subprocess.Popen(
                [
                    "etcd",
                    "--data-dir",
                    os.path.join(self.directory, "etcd"),
                    "--listen-client-urls",
                    f"http://{self.address}",
                    "--advertise-client-urls",
                    f"http://{self.address}",
                    "--listen-peer-urls",
                    f"http://127.0.0.1:{peer}",
                    "--initial-advertise-peer-urls",
                    f"http://127.0.0.1:{peer}",
                    "--initial-cluster",
                    f"default=http://127.0.0.1:{peer}",
                ],
                stdout=log,
                stderr=log,
            )
        wait_until(self.is_healthy, 20, "etcd to respond")

    def is_healthy(self):
        return is_ok(f"http://{self.address}/health")

    def end(self):
        self.process.kill()
        self.process.wait()
        shutil.rmtree(self.directory, ignore_errors=True)


def streaming(servers):
    """Returns the primary if all replicas are streaming and one is synchronous, otherwise None.
    Patroni does not fail over without a synchronous replica."""
    leader = primary(servers)
    replicas = leader.state().get("replication", []) if leader else []
    return (
        leader
        if len([r for r in replicas if r["state"] == "streaming"]) == len(servers) - 1
        and any(s.is_synchronous() for s in servers)
        else None
    )


def wait_streaming(servers):
    return wait_until(lambda: streaming(servers), 120, "streaming replicas")


def wait_successor(servers, dead):
    def successor():
        now = primary(servers)
        return now if now is not dead else None

    return wait_until(successor, 120, "another primary")
