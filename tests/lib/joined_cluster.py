"""A cluster that is set up with `init` and `join` and uses TLS, for tests that damage its data directories."""
import contextlib
import os
import pathlib
import re
import select
import shutil
import signal
import tempfile

from cluster import TIMEOUT, Cluster, Node, free_port_base, wait_until
from command import BINARY, moonkeeper
from msgpack_rpc import Client, RpcError

# These tests restart all guardians many times, and do not depend on which node leads.
ELECTION_MS = 500, 700
SETTINGS = """tls = { loopback = true }, tokens = true, limits = { segment_bytes = 65536 },
  snapshot = { keep_entries = 5, hold_bytes = 0 },"""


def find_token(output):
    return re.search(r"mk_[^\s']+", output)[0]


class Host(Node):
    def __init__(self, cluster, name, *_):
        port = free_port_base(1)
        super().__init__(cluster, name, port, port + 1, port + 2)
        self.path = pathlib.Path(self.data)

    def configure(self, apps=""):
        pathlib.Path(self.config).write_text(
            f"""return {{ data_dir = "{self.data}", apps = {{ {apps} }},
  client = "127.0.0.1:{self.client}", peer = "127.0.0.1:{self.peer}", http = "127.0.0.1:{self.http}",
  {self.cluster.extra} }}"""
        )

    def run(self, *arguments):
        return moonkeeper(
            *arguments,
            timeout=2 * TIMEOUT,
            env={"MOONKEEPER_DATA_DIR": self.data, "MOONKEEPER_TIMEOUT": f"{TIMEOUT}s"},
        )

    def cli(self, *arguments):
        done = self.run(*arguments)
        assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
        return done.stdout

    def cli_until_accepted(self, *arguments):
        """For a command that is refused during an election, or until a peer has timed out."""
        errors = set()

        def attempt():
            done = self.run(*arguments)
            errors.add(done.stderr)
            return done.returncode == 0 and done

        return wait_until(attempt, TIMEOUT, (arguments, errors)).stdout

    def set_up(self, *command):
        """Runs `init` or `join`."""
        self.configure()
        return self.cli(
            *command,
            "--name",
            self.name,
            "--address",
            "127.0.0.1",
            "--port",
            str(self.client),
            "-c",
            self.config,
            "--data-dir",
            self.data,
        )

    def try_start(self):
        """Starts the node. Returns None once it responds, or its output if it exits."""
        log = pathlib.Path(self.log)
        offset = log.stat().st_size if log.exists() else 0
        self.start()
        wait_until(
            lambda: not self.is_running() or self.status(), TIMEOUT, f"{self.name} to start or exit"
        )
        return None if self.is_running() else log.read_bytes()[offset:].decode()

    def call(self, *request):
        """Repeats an idempotent request until it succeeds."""

        def attempt():
            assert self.is_running(), f"{self.name} has exited"
            with contextlib.suppress(OSError, RpcError), contextlib.closing(
                Client(self.address())
            ) as client:
                return [client.call(*request)]

        return wait_until(attempt, TIMEOUT, f"{self.name} to answer {request[:3]}")[0]

    def put(self, key, value="x"):
        """Returns the log index of the write."""
        return self.call("propose", "kv", "set", {"key": key, "value": value})["index"]

    def values(self, prefix):
        return {
            x["key"]: x["value"]
            for x in self.call("query", "kv", "list", {"prefix": prefix})["items"]
        }

    def problems(self):
        return {problem["code"]: problem for problem in self.call("status")["problems"]}

    @contextlib.contextmanager
    def suspended(self):
        pid = self.node_pid()
        os.kill(pid, signal.SIGSTOP)
        wait_until(
            lambda: all(
                ") T " in stat.read_text()
                for stat in pathlib.Path(f"/proc/{pid}/task").glob("*/stat")
            ),
            TIMEOUT,
            f"{self.name} to be suspended",
        )
        yield
        os.kill(pid, signal.SIGCONT)

    def move_aside(self):
        shutil.move(self.data, tempfile.mkdtemp(dir=self.cluster.directory))


class JoinedCluster(Cluster):
    def __init__(self, n=3):
        super().__init__(BINARY, n, extra=SETTINGS, node_type=Host, election_ms=ELECTION_MS)
        token = find_token(self.nodes[0].set_up("init"))
        for node in self.nodes[1:]:
            node.set_up("join", token)

    def wait_settled(self, seconds=TIMEOUT, among=None):
        return super().wait_settled(seconds, among, voters=len(self.nodes))

    def crash(self):
        """Kills the guardians and nodes, and waits until the data directories are unlocked."""
        running = [node for node in self.nodes if node.is_running()]
        exits = [os.pidfd_open(pid) for node in running if (pid := node.node_pid())]
        for node in running:
            node.kill(guardian=True)
        for descriptor in exits:
            select.select([descriptor], [], [], TIMEOUT)
            os.close(descriptor)
