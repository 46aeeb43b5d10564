#!/usr/bin/env python3
"""Tests `moonkeeper run`: lease revocation after the last process exits, proxy failover, and the
watchdog."""
import fcntl
import json
import os
import signal
import subprocess
import sys
import time
import unittest
import urllib.error
import urllib.request

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, raise_file_limit, wait_until  # noqa: E402
from command import BINARY, environment, failure, main, moonkeeper  # noqa: E402
from scheduling import serial  # noqa: E402
from unkillable import unkillable  # noqa: E402

LOST = 7
TLS = 'secret = "0123456789abcdef", tls = { loopback = true }, tokens = true,'
TTL = 60  # Seconds; long enough that no lease expires during a test.

# Writes the key argv[1] with a new lease, then executes the code in argv[2].
SERVICE = (
    r"""
import base64, json, os, signal, sys, time, urllib.request

def ask(path, **request):
    body = json.dumps(request).encode()
    with urllib.request.urlopen(f"http://{os.environ['MOONKEEPER_HTTP']}/v3/{path}", body, 20) as answer:
        return json.loads(answer.read())

def put(key, **more):
    return ask("kv/put", key=base64.b64encode(key.encode()).decode(), value="MQ==", **more)

name, then = sys.argv[1:3]
lease = ask("lease/grant", TTL=%d)["ID"]
put(name, lease=lease)
urls = [url for member in ask("cluster/member/list")["members"] for url in member["clientURLs"]]
print(os.getpid(), " ".join(urls), flush=True)
exec(then)
"""
    % TTL
)


AUTHENTICATE = r"""
import json, os, urllib.request

body = json.dumps({"name": "service", "password": os.environ["PASSWORD"]}).encode()
with urllib.request.urlopen(f"http://{os.environ['MOONKEEPER_HTTP']}/v3/auth/authenticate", body, 20) as answer:
    opener = urllib.request.build_opener()
    opener.addheaders = [("Authorization", json.loads(answer.read())["token"])]
    urllib.request.install_opener(opener)
"""


def child_of(pid):
    """Returns the PID of the only child."""
    with open(f"/proc/{pid}/task/{pid}/children") as file:
        return int(file.read())


def is_running(pid):
    try:
        with open(f"/proc/{pid}/stat") as file:
            return file.read().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


class RunTest(unittest.TestCase):
    def setUp(self):
        self.started = []
        # The timeouts of the proxy are chosen for the default election timeout.
        self.cluster = Cluster(BINARY, apps='{ script = "bundled:etcd" }', election_ms=None)
        self.cluster.__enter__()
        self.cluster.wait_settled()
        self.all = ",".join(f"127.0.0.1:{node.client}" for node in self.cluster.nodes)

    def tearDown(self):
        error = failure(self)
        for process in self.started:
            process.kill()
            process.wait()
            process.stdout.close()
        self.cluster.__exit__(*error)

    def run_service(self, name, then, *flags, by=(), **more):
        """Starts SERVICE under `run`, prefixed by the command `by`. Returns the `run` process,
        the service PID and the member URLs."""
        process = subprocess.Popen(
            [
                *by,
                BINARY,
                "-e",
                self.all,
                "run",
                *flags,
                "--",
                sys.executable,
                "-c",
                SERVICE,
                name,
                then,
            ],
            env=environment(),
            stdout=subprocess.PIPE,
            text=True,
            **more,
        )
        self.started.append(process)
        pid, *urls = process.stdout.readline().split()
        return process, int(pid), urls

    def has(self, key):
        return moonkeeper("-e", self.all, "kv", "get", key).returncode == 0

    def test_leases_end_with_the_last_process(self):
        # While a detached child survives, the service is restarted and keeps its lease.
        process, pid, _ = self.run_service(
            "a",
            """
if os.fork() == 0:
    os.setsid()
    print(os.getpid(), flush=True)
time.sleep(1000)""",
        )
        child = int(process.stdout.readline())
        os.kill(pid, signal.SIGKILL)
        again = int(process.stdout.readline().split()[0])
        self.assertNotEqual(again, pid)
        next_child = int(process.stdout.readline())
        self.assertTrue(self.has("a"))
        self.assertIsNone(process.poll())
        at = time.monotonic()
        for left in again, child, next_child:
            os.kill(left, signal.SIGKILL)
        wait_until(lambda: not self.has("a"), TTL / 3, "the lease to be revoked")
        print(
            f"\n    the key was gone after {(time.monotonic() - at) * 1000:.0f} ms",
            end="",
            file=sys.stderr,
        )
        self.assertEqual(process.wait(20), 128 + signal.SIGKILL)

    def test_leases_end_when_run_itself_is_killed(self):
        for first in None, 1, 2:  # Also kill no supervisor, the outer one or the inner one.
            with self.subTest(first=first):
                process, pid, _ = self.run_service("a", "time.sleep(1000)")
                outer = child_of(process.pid)
                if first:
                    os.kill(outer if first == 1 else child_of(outer), signal.SIGKILL)
                process.kill()
                wait_until(lambda: not self.has("a"), TTL / 3, "the lease to be revoked")
                self.assertFalse(is_running(pid))

    def test_leases_end_when_killed_processes_are_slow_to_exit(self):
        process, pid, _ = self.run_service("a", "time.sleep(1000)")
        monitor = child_of(process.pid)
        with unkillable(monitor):
            os.kill(monitor, signal.SIGKILL)
            with unkillable(process.pid):
                os.kill(process.pid, signal.SIGKILL)
                os.kill(pid, signal.SIGKILL)
                wait_until(
                    lambda: not os.path.exists(f"/proc/{pid}"), 20, "the service to be reaped"
                )
            wait_until(lambda: not self.has("a"), TTL / 3, "the lease to be revoked")

    @unittest.skipIf(os.geteuid() != 0, "requires root to switch users")
    def test_unkillable_process_keeps_its_lease(self):
        """`run` lacks CAP_KILL, and the service starts a process as another user."""
        errors = os.path.join(self.cluster.directory, "errors")
        with open(errors, "w") as file:
            process, pid, _ = self.run_service(
                "a",
                """
import subprocess
child = subprocess.Popen(["setpriv", "--reuid", "65534", "--clear-groups", "sleep", "1000"])
while open(f"/proc/{child.pid}/comm").read() != "sleep\\n":
    time.sleep(0.01)
print(child.pid, flush=True)
time.sleep(1000)""",
                by=("setpriv", "--bounding-set", "-kill", "--inh-caps", "-kill"),
                stderr=file,
            )
        child = int(process.stdout.readline())
        self.addCleanup(lambda: is_running(child) and os.kill(child, signal.SIGKILL))
        os.kill(child_of(child_of(process.pid)), signal.SIGKILL)

        def error_text():
            with open(errors) as file:
                return file.read()

        wait_until(error_text, 20, "a message")
        self.assertIn(
            f"descendant process {child} (sleep) cannot be killed by this user", error_text()
        )
        self.assertFalse(is_running(pid))
        self.assertTrue(self.has("a"))
        self.assertIsNone(process.poll())
        os.kill(child, signal.SIGKILL)
        self.assertEqual(process.wait(20), 128 + signal.SIGKILL)
        self.assertFalse(self.has("a"))

    def test_full_stderr_pipe_does_not_block(self):
        reader, writer = os.pipe()
        self.addCleanup(os.close, reader)
        os.set_blocking(writer, False)
        try:
            while True:
                os.write(writer, b"x" * 4096)
        except BlockingIOError:
            os.set_blocking(writer, True)
        process, _, _ = self.run_service(
            "a",
            """
with open(os.environ["MOONKEEPER_WATCHDOG"], "w") as pipe:
    pipe.write("nonsense\\nCnonsense\\nCtimeout=1\\n1")
time.sleep(1000)""",
            "--watchdog",
            os.path.join(self.cluster.directory, "watchdog"),
            stderr=writer,
        )
        os.close(writer)
        self.assertEqual(process.wait(20), LOST)
        self.assertFalse(self.has("a"))

    def test_unrelated_leases_survive(self):
        """Ownership is not stored in a writable key and does not depend on the API that granted
        the lease."""
        other = json.loads(
            moonkeeper(
                "-e", self.all, "propose", "kv", "lease_grant", '{"ttl_ms": 60000}', "-o", "json"
            ).stdout
        )
        process, _, _ = self.run_service(
            "a",
            """
def post(path, body=b""):
    try:
        with urllib.request.urlopen(f"http://{os.environ['MOONKEEPER_HTTP']}{path}", body, 20) as answer:
            return json.loads(answer.read())
    except urllib.error.HTTPError as error:
        return error.code
command = {"machine": "kv", "command": "lease_grant", "args": {"ttl_ms": 60000}}
print(post("/lease?ttl_ms=60000")["id"], post("/propose", json.dumps(command).encode()), flush=True)
sys.stdin.read()""",
            stdin=subprocess.PIPE,
        )
        _, status = process.stdout.readline().split()
        self.assertEqual(status, "400", "a lease that cannot be tracked must be rejected")
        keys = moonkeeper("-e", self.all, "kv", "list", "-o", "json")
        self.assertEqual([item["key"] for item in json.loads(keys.stdout)["items"]], ["a"])
        process.stdin.close()
        self.assertEqual(process.wait(20), 0)
        left = json.loads(
            moonkeeper("-e", self.all, "query", "kv", "leases", "{}", "-o", "json").stdout
        )
        self.assertEqual(left["ids"], [other["id"]])

    def test_sigterm_stops_all_processes(self):
        # If a signal arrives just before a blocking call, Python defers the handler until the call
        # returns. sigwait() has no such race.
        process, _, _ = self.run_service(
            "a",
            """
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
if os.fork() == 0:
    os.setsid()
print("ready", flush=True)
signal.sigwait({signal.SIGTERM})
sys.exit(3)""",
        )
        for _ in range(2):
            process.stdout.readline()
        process.send_signal(signal.SIGTERM)
        self.assertEqual(process.wait(20), 3)
        self.assertFalse(self.has("a"))

    def test_idle_connections_do_not_block_the_proxy(self):
        raise_file_limit()
        self.run_service(
            "crowded",
            """
import socket
host, port = os.environ["MOONKEEPER_HTTP"].split(":")
idle = [socket.create_connection((host, int(port))) for _ in range(2000)]
put("served")
time.sleep(600)""",
        )
        wait_until(lambda: self.has("served"), 30, "a request behind the idle connections")

    def test_proxy_fails_over_when_a_node_crashes(self):
        process, _, urls = self.run_service(
            "a",
            """
for number in range(1000000):
    while True: # Retry, like a real client.
        try:
            put("w", lease=lease)
            break
        except OSError:
            time.sleep(0.05)
    print(number, os.environ["MOONKEEPER_HTTP"], flush=True)""",
        )
        address = process.stdout.readline().split()[1]
        self.assertEqual(
            set(urls), {"http://" + address}, "all member URLs must point to the proxy"
        )
        for node in self.cluster.nodes:
            node.kill()
            self.cluster.wait_leader()
            for _ in range(20):
                self.assertTrue(process.stdout.readline(), f"after killing {node.name}")
            node.start()
            self.cluster.wait_settled()

    @serial
    def test_proxy_fails_over_when_a_node_hangs(self):
        """A suspended node keeps its connections open. Requests must fail over and watches must
        close."""
        process, _, _ = self.run_service(
            "a",
            """
import threading
body = json.dumps({"create_request": {"key": "YQ=="}}).encode()
watch = urllib.request.urlopen(f"http://{os.environ['MOONKEEPER_HTTP']}/v3/watch", body, 60)
watch.readline()
def watch_on():
    try:
        watch.read()
    except Exception:
        pass
    os.write(1, b"ended 0\\n")  # The lines of the two threads must not interleave.
threading.Thread(target=watch_on, daemon=True).start()
while True:
    begin = time.monotonic()
    ask("lease/keepalive", ID=lease)
    os.write(1, b"%f %f\\n" % (begin, time.monotonic()))
    time.sleep(0.02)""",
        )
        words = []
        for node in self.cluster.nodes:
            pid, at = node.node_pid(), time.monotonic()
            os.kill(pid, signal.SIGSTOP)
            try:
                replies = 0
                while replies < 3:
                    begin, end = process.stdout.readline().split()
                    words.append(begin)
                    if begin != "ended" and float(end) > at:
                        self.assertLess(float(end) - float(begin), 5)
                        replies += float(begin) > at
            finally:
                os.kill(pid, signal.SIGCONT)
            wait_until(node.status, 10, "the node to resume")
        end = time.monotonic() + 30
        while "ended" not in words:
            self.assertLess(time.monotonic(), end, "the watch is still open")
            words.append(process.stdout.readline().split()[0])

    def test_proxy_does_not_resend_a_write_whose_path_resembles_a_read(self):
        process, _, _ = self.run_service(
            "a",
            """
import http.client
def connect():
    connection = http.client.HTTPConnection(os.environ["MOONKEEPER_HTTP"], timeout=30)
    connection.request("GET", "/status")
    return connection, json.load(connection.getresponse())["id"]
requests = ("PUT", "/kv/app/status"), ("DELETE", "/kv/v3/kv/range"), ("POST", "/v3/kv/range")
connections, ids = zip(*(connect() for _ in requests))
print(*set(ids), flush=True)
input()
for connection, request in zip(connections, requests):
    connection.request(*request, '{"key": "YQ=="}')
for connection in connections:
    try:
        print(connection.getresponse().status, flush=True)
    except OSError:
        print("closed", flush=True)""",
            stdin=subprocess.PIPE,
        )
        name = process.stdout.readline().strip()
        pid = next(node for node in self.cluster.nodes if node.name == name).node_pid()
        os.kill(pid, signal.SIGSTOP)
        try:
            outcomes = process.communicate("\n", 60)[0].split()
        finally:
            os.kill(pid, signal.SIGCONT)
        self.assertEqual(outcomes[:2], ["closed", "closed"])
        self.assertNotEqual(outcomes[2], "closed")

    def test_proxied_reads_are_never_stale(self):
        """A partitioned node rejects even `serializable` reads, which Patroni uses."""
        node, *others = self.cluster.nodes

        def read(headers):
            request = urllib.request.Request(
                f"http://127.0.0.1:{node.http}/v3/kv/range",
                b'{"key": "YQ==", "serializable": true}',
                headers,
            )
            try:
                with urllib.request.urlopen(request, timeout=20) as response:
                    return response.status
            except urllib.error.HTTPError as response:
                return response.code

        wait_until(lambda: read({}) == 200, 10, "the node to catch up")
        for other in others:
            other.kill(guardian=True)
        self.assertEqual(read({}), 200)
        self.assertEqual(read({"Moonkeeper-Run": "a"}), 503)

    def test_watchdog_timeout_kills_the_service(self):
        pipe = os.path.join(self.cluster.directory, "watchdog")
        process, pid, _ = self.run_service(
            "a",
            """
pipe = os.open(os.environ["MOONKEEPER_WATCHDOG"], os.O_WRONLY)
os.write(pipe, b"Ctimeout=3\\n")
for _ in range(10):
    os.write(pipe, b"1")
    time.sleep(0.5)
print("silent", flush=True)
time.sleep(1000)""",
            "--watchdog",
            pipe,
        )
        self.assertEqual(
            process.stdout.readline(), "silent\n", "keepalives must extend the timeout"
        )
        self.assertEqual(process.wait(20), LOST)
        self.assertFalse(self.has("a"))
        self.assertFalse(os.path.exists(f"/proc/{pid}"))
        self.assertFalse(os.path.exists(pipe))

    def test_magic_close_disarms_the_watchdog(self):
        pipe = os.path.join(self.cluster.directory, "watchdog")
        process, _, _ = self.run_service(
            "a",
            """
with open(os.environ["MOONKEEPER_WATCHDOG"], "w") as pipe:
    pipe.write("Ctimeout=3\\n1V")
time.sleep(4)""",
            "--watchdog",
            pipe,
        )
        self.assertEqual(process.wait(20), 0)

    def test_magic_character_without_close_does_not_disarm(self):
        process, _, _ = self.run_service(
            "a",
            """
pipe = os.open(os.environ["MOONKEEPER_WATCHDOG"], os.O_WRONLY)
os.write(pipe, b"Ctimeout=1\\n1V")
time.sleep(1000)""",
            "--watchdog",
            os.path.join(self.cluster.directory, "watchdog"),
        )
        self.assertEqual(process.wait(20), LOST)

    def test_tls_with_a_token(self):
        """The service authenticates like an etcd client, with a name and a password."""
        with Cluster(BINARY, apps='{ script = "bundled:etcd" }', extra=TLS) as own:
            own.wait_settled()
            here = {"MOONKEEPER_DATA_DIR": own.nodes[0].data}
            token = moonkeeper("users", "add", "service", "--write", "a", env=here).stdout.strip()
            own.wait_applied(own.nodes[0])
            process = subprocess.Popen(
                [
                    BINARY,
                    "run",
                    "--",
                    sys.executable,
                    "-c",
                    AUTHENTICATE + SERVICE,
                    "a",
                    "sys.stdin.read()",
                ],
                env=environment({"MOONKEEPER_TOKEN": token, "PASSWORD": token.split("@")[0]}),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            self.started.append(process)
            self.assertTrue(process.stdout.readline())
            self.assertEqual(moonkeeper("kv", "get", "a", env=here).returncode, 0)
            process.stdin.close()
            self.assertEqual(process.wait(20), 0)
            self.assertNotEqual(moonkeeper("kv", "get", "a", env=here).returncode, 0)

    def test_invalid_arguments(self):
        file = os.path.join(self.cluster.directory, "no-pipe")
        with open(file, "w") as text:
            text.write("precious")
        lease = os.open(
            file, os.O_RDWR
        )  # A file lease detects any open(), which would arm a real watchdog device.
        self.addCleanup(os.close, lease)
        signal.signal(signal.SIGIO, signal.SIG_IGN)
        fcntl.fcntl(lease, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        for args, words in (
            (("--http", "0.0.0.0:0"), "must be a loopback address"),
            (("--watchdog", file), "is not a FIFO"),
            (("--watchdog", "/nowhere/pipe"), "cannot create FIFO"),
        ):
            done = moonkeeper("run", *args, "--", "true")
            self.assertNotEqual(done.returncode, 0)
            self.assertIn(words, done.stderr)
        self.assertEqual(os.pread(lease, 100, 0), b"precious", "the file must be unchanged")
        self.assertTrue(os.path.exists(file))
        done = moonkeeper("run", "--", "echo", "{watchdog}")
        self.assertEqual(done.returncode, 2)
        self.assertIn("--watchdog", done.stderr)


if __name__ == "__main__":
    main()
