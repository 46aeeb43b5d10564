#!/usr/bin/env python3
"""Checks that a command under `moonkeeper lock` never outlives the lock, under failures of the holder,
the node and the cluster.

Every 10 ms, a worker and its child (in a separate session) append their fencing token, PID and
a monotonic timestamp to a shared file. The tests check these records for overlap."""
import contextlib
import os
import pty
import re
import select
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import STABLE_ELECTION_MS, TIMEOUT, Cluster, free_ports, wait_until  # noqa: E402
from command import BINARY, environment, failure, main, moonkeeper  # noqa: E402
from growing_file import complete_lines  # noqa: E402
from msgpack_rpc import Client, Incomplete, pack, unpack_first  # noqa: E402

LOST, NO_LEADER, UNREACHABLE, CONFLICT = 7, 3, 4, 6
# The command is killed before another holder can start, with a margin of 10% of the TTL.
# No overlap is tolerated.
TTL_MS = 10000

WORKER = """
import os, signal, sys, time
token = os.environ["MOONKEEPER_FENCE"]
if os.fork() == 0:
    os.setsid()
fd = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
stopping = []
signal.signal(signal.SIGTERM, lambda *_: stopping.append(1))
stop_delay = float(sys.argv[2]) if len(sys.argv) > 2 else 0
while not (stopping and stop_delay >= 0):
    now = time.clock_gettime(time.CLOCK_BOOTTIME) * 1000
    os.write(fd, b"%s %d %.3f\\n" % (token.encode(), os.getpid(), now))
    time.sleep(0.01)
time.sleep(stop_delay)
os.write(fd, b"%s stopped %.3f\\n" % (token.encode(), time.clock_gettime(time.CLOCK_BOOTTIME) * 1000))
"""
IGNORE_SIGTERM = "-1"  # A stop delay that makes the worker ignore SIGTERM.


def is_alive(pid):
    try:
        with open(f"/proc/{pid}/stat") as stat:
            return stat.read().rsplit(")", 1)[1].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


class FullNode:
    """A fake node that rejects every request with no_space."""

    ERROR = {"code": "no_space", "message": "this node's disk is full; try another node"}

    def __enter__(self):
        self.asked = 0
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = "127.0.0.1:%d" % self.listener.getsockname()[1]
        self.thread = threading.Thread(target=self.serve, daemon=True)
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.thread.join(10)
        self.listener.close()

    def serve(self):
        with contextlib.suppress(OSError):
            while True:
                self.reject(self.listener.accept()[0])

    def reject(self, client):
        data = b""
        with client, contextlib.suppress(ConnectionError):
            while more := client.recv(1 << 16):
                data += more
                with contextlib.suppress(Incomplete):
                    (_, msgid, _, _), used = unpack_first(data)
                    data = data[used:]
                    self.asked += 1
                    client.sendall(pack([1, msgid, self.ERROR, None]))


class WorkerTest(unittest.TestCase):
    election_ms = STABLE_ELECTION_MS

    def setUp(self):
        self.started = []
        self.cluster = Cluster(BINARY, election_ms=self.election_ms)
        self.cluster.__enter__()
        self.worker = os.path.join(self.cluster.directory, "worker.py")
        self.path = os.path.join(self.cluster.directory, "lines")
        with open(self.worker, "w") as file:
            file.write(WORKER)
        self.all = ",".join(f"127.0.0.1:{node.client}" for node in self.cluster.nodes)
        self.leader = self.cluster.wait_settled()

    def tearDown(self):
        error = failure(self)
        for process in self.started:
            process.kill()
            code = process.wait()
            if error != (None, None, None) and not process.stderr.closed:
                print(
                    f"\n{' '.join(process.args[3:])}: {code}, {process.stderr.read()}",
                    file=sys.stderr,
                )
            process.stderr.close()
        self.cluster.__exit__(*error)

    def spawn(self, *args, endpoints=None, **kwargs):
        """Starts a moonkeeper command in the background."""
        process = subprocess.Popen(
            [BINARY, "-e", endpoints or self.all, *args],
            env=environment(),
            stderr=subprocess.PIPE,
            text=True,
            **kwargs,
        )
        self.started.append(process)
        return process

    def start_worker(self, subcommand, *stop_delay, endpoints=None):
        return self.spawn(
            *subcommand,
            "--",
            sys.executable,
            self.worker,
            self.path,
            *stop_delay,
            endpoints=endpoints,
        )

    def run_command(self, *args, **kwargs):
        done = subprocess.run(
            [BINARY, "-e", self.all, *args],
            env=environment(),
            text=True,
            timeout=60,
            capture_output=True,
            **kwargs,
        )
        return done.returncode, done.stdout, done.stderr

    def lines(self):
        return [line.split() for line in complete_lines(self.path)]

    def working(self):
        return [
            (int(token), int(pid), float(at)) for token, pid, at in self.lines() if pid != "stopped"
        ]

    def find_worker(self, other_than):
        """Returns (token, PIDs) of a live worker and child that have both written, or None."""
        seen = {}
        for token, pid in {
            (token, pid) for token, pid, _ in self.working() if token not in other_than
        }:
            if is_alive(pid):
                seen.setdefault(token, set()).add(pid)
        return next(((token, pids) for token, pids in seen.items() if len(pids) == 2), None)

    def wait_for_worker(self, other_than=()):
        return wait_until(lambda: self.find_worker(other_than), 30, "a worker and its child")

    def assert_no_overlap(self, count):
        spans = {}
        for token, _, at in self.working():
            first, last = spans.get(token, (at, at))
            spans[token] = (min(first, at), max(last, at))
        spans = sorted(spans.items())
        self.assertEqual(len(spans), count, spans)
        for (_, (_, last)), (token, (first, _)) in zip(spans, spans[1:]):
            print(
                f"\n    {first - last:.1f} ms without a worker before {token}",
                end="",
                file=sys.stderr,
            )
            self.assertLess(last, first, f"the worker of {token} began too early: {spans}")


class LockTest(WorkerTest):
    LOCK = ("lock", "job", "--ttl", f"{TTL_MS}ms")

    def test_command_of_a_job_keeps_the_variables_from_its_node(self):
        kept = {f"MOONKEEPER_{name}": "1" for name in ("PROGRAM", "NODE", "TERM", "INDEX", "EVENT")}
        done = moonkeeper("-e", self.all, *self.LOCK, "--", "env", env=kept)
        self.assertLessEqual({f"{name}=1" for name in kept}, set(done.stdout.splitlines()))

    def test_command_receives_token_and_exit_status_is_propagated(self):
        script = "echo $MOONKEEPER_LOCK ${MOONKEEPER_FENCE:-none}; cat; exit 5"
        code, out, _ = self.run_command("lock", "job", "--", "sh", "-c", script, input="from stdin")
        self.assertEqual(code, 5)
        first, rest = out.split("\n", 1)
        self.assertRegex(first, "^job [0-9]+$")
        self.assertEqual(rest, "from stdin")
        self.assertEqual(
            self.run_command("lock", "job", "--", "sh", "-c", "kill -KILL $$")[0], 128 + 9
        )
        code, _, err = self.run_command("lock", "job", "--", "no-such-program")
        self.assertEqual(code, 127)
        self.assertIn("cannot run no-such-program", err)
        self.assertEqual(
            self.run_command("kv", "list", "lock/", "-o", "simple")[1],
            "",
            "all locks must be released",
        )

    def test_processes_that_are_left_behind_are_reported(self):
        for script, is_reported in ("sleep 600 &", True), ("sleep 0 & wait", False):
            code, _, err = self.run_command("lock", "job", "--", "sh", "-c", script)
            self.assertEqual((code, "left behind were stopped" in err), (0, is_reported), err)

    def test_wait_timeout_reports_the_holder(self):
        holder = self.start_worker(self.LOCK)
        self.wait_for_worker()
        for wait in "0", "200ms":
            code, _, err = self.run_command("lock", "job", "--wait", wait, "--", "true")
            self.assertEqual(code, CONFLICT)
            self.assertIn(f"process {holder.pid}", err)
        self.assertEqual(len(self.run_command("kv", "list", "lock/", "-o", "simple")[1].split()), 1)

    def test_wait_timeout_also_bounds_connection_attempts(self):
        dead = ",".join(f"127.0.0.1:{port}" for port in free_ports(3))
        process = self.spawn(
            "lock", "job", "--wait", "300ms", "--timeout", "1h", "--", "true", endpoints=dead
        )
        self.assertEqual(process.wait(60), UNREACHABLE)

    def test_lock_requires_a_leader(self):
        for node in self.cluster.nodes:
            node.kill(guardian=True)
        self.cluster.nodes[0].start()
        wait_until(self.cluster.nodes[0].status, TIMEOUT, "the node to respond")
        for flags in (("--wait", "0"), ("--wait", "700ms")):
            process = self.spawn(
                "lock",
                "job",
                *flags,
                "--",
                "true",
                endpoints=f"127.0.0.1:{self.cluster.nodes[0].client}",
            )
            self.assertEqual(process.wait(30), NO_LEADER, f"{flags}: {process.stderr.read()}")

    def test_request_waits_through_outages(self):
        def list_keys():
            return self.run_command("kv", "list", "lock/", "-o", "simple")[1].split()

        dead = f"127.0.0.1:{free_ports(1)[0]}"
        lock = ("lock", "job", "--timeout", "900ms")
        self.assertEqual(self.spawn(*lock, "--", "true", endpoints=dead).wait(30), UNREACHABLE)
        holder = self.spawn(
            "lock", "job", "--ttl", "1h", stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        holder.stdout.readline()
        queued = self.spawn(*lock, "--ttl", "3s", "--", "true")
        wait_until(lambda: len(list_keys()) == 2, TIMEOUT, "the waiter's key")
        for node in self.cluster.nodes[1:]:
            node.kill(guardian=True)
        late = self.spawn(*lock, "--", "true")
        for waiter in queued, late:
            self.assertIn("; retrying", waiter.stderr.readline())
        for node in self.cluster.nodes[1:]:
            node.start()
        self.cluster.wait_settled()
        holder.communicate(timeout=TIMEOUT)
        self.assertEqual((queued.wait(TIMEOUT), late.wait(TIMEOUT)), (0, 0))

    def test_limit_admits_the_next_waiter_when_any_holder_leaves(self):
        def request(limit):
            count = len(self.run_command("kv", "list", "lock/", "-o", "simple")[1].split())
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            # With this TTL, no renewal makes a waiter scan the queue again.
            process = self.spawn("lock", "job", "--limit", limit, "--ttl", "1h", **pipes)
            wait_until(
                lambda: int(self.run_command("kv", "list", "lock/", "--count")[1]) > count,
                TIMEOUT,
                "the key of the request",
            )
            return process

        def assert_holders(*expected):
            for process in expected:
                self.assertTrue(select.select([process.stdout], [], [], TIMEOUT)[0])
            self.assertEqual(self.run_command(*probe)[0], CONFLICT)
            outputs = [process.stdout for process in queue if process.returncode is None]
            self.assertEqual(len(select.select(outputs, [], [], 0)[0]), len(expected))

        probe = ("lock", "job", "--limit", "1000", "--wait", "0", "--", "true")
        queue = [request(limit) for limit in ["2"] * 26 + ["1", "3", "3"]]
        for process in queue[1:26]:
            assert_holders(queue[0], process)
            process.communicate(timeout=TIMEOUT)
        assert_holders(queue[0])
        queue[0].communicate(timeout=TIMEOUT)
        assert_holders(queue[26])
        queue[26].communicate(timeout=TIMEOUT)
        for process in queue[27:]:
            self.assertTrue(process.stdout.readline())
        self.assertEqual(self.run_command(*probe)[0], 0)
        for process in queue[27:]:
            process.communicate(timeout=TIMEOUT)
        for limit in "0", "1001", "1.5":
            self.assertEqual(self.run_command("lock", "job", "--limit", limit, "--", "true")[0], 2)

    def test_lock_passes_to_the_next_waiter(self):
        """Also prints the handoff latency in an idle and in a busy cluster."""
        took = []
        for busy in False, True:
            with self.writers(busy):
                holder = self.spawn("lock", "job", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
                token = int(holder.stdout.readline())
                for _ in range(5):
                    before, waiter = holder, self.spawn(
                        "lock", "job", stdin=subprocess.PIPE, stdout=subprocess.PIPE
                    )
                    wait_until(
                        lambda: len(
                            self.run_command("kv", "list", "lock/", "-o", "simple")[1].split()
                        )
                        == 2,
                        20,
                        "the waiter's ticket",
                    )
                    released = time.monotonic()
                    before.stdin.close()
                    given = int(waiter.stdout.readline())
                    took.append((time.monotonic() - released) * 1000)
                    self.assertGreater(given, token)
                    self.assertEqual(before.wait(20), 0)
                    before.stdout.close()
                    holder, token = waiter, given
                holder.stdin.close()
                self.assertEqual(holder.wait(20), 0)
                holder.stdout.close()
        print(
            "\n    handoff after",
            ", ".join(f"{ms:.1f}" for ms in took[:5]),
            "ms; in a busy cluster",
            ", ".join(f"{ms:.1f}" for ms in took[5:]),
            "ms",
            end="",
            file=sys.stderr,
        )

    @contextlib.contextmanager
    def writers(self, busy):
        stopping = threading.Event()

        def write():
            client = Client(f"127.0.0.1:{self.leader.client}")
            while not stopping.is_set():
                client.call("propose", "kv", "set", {"key": "busy", "value": 1})
            client.close()

        threads = [threading.Thread(target=write) for _ in range(2 if busy else 0)]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stopping.set()
            for thread in threads:
                thread.join()

    def test_lock_without_command_is_held_until_eof(self):
        holder = self.spawn("lock", "job", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        token = int(holder.stdout.readline())
        self.assertEqual(self.run_command("lock", "job", "--wait", "0", "--", "true")[0], CONFLICT)
        holder.stdin.close()
        self.assertEqual(holder.wait(10), 0)
        holder.stdout.close()
        code, out, _ = self.run_command("lock", "job", "--", "sh", "-c", "echo $MOONKEEPER_FENCE")
        self.assertEqual(code, 0)
        self.assertGreater(int(out), token)

    def test_unusable_stdin_holds_until_signal_or_parent_exit(self):
        """Covers /dev/null (background job), a closed descriptor, and a pipe at EOF (cron)."""
        command = shlex.join([BINARY, "-e", f"127.0.0.1:{self.leader.client}", "lock", "job"])
        for stdin in "</dev/null", "<&-", "< <(:)":
            # The first read waits for EOF on the pipe. The second lets the test end the shell.
            script = (
                f"exec 9<&0; {{ read 2>/dev/null; exec {command}; }} {stdin} & read line <&9; {{}}"
            )
            for end in "kill $!; wait $!; exit 0", "exit 0":
                shell = subprocess.Popen(
                    ["bash", "-c", script.replace("{}", end)],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    env=environment(),
                )
                self.assertGreater(int(shell.stdout.readline()), 0)
                self.assertEqual(
                    self.run_command("lock", "job", "--wait", "0", "--", "true")[0], CONFLICT
                )
                self.assertTrue(any(is_alive(pid) for pid in self.children_of(shell.pid)), stdin)
                shell.stdin.close()
                self.assertEqual(shell.wait(10), 0)
                self.assertEqual(shell.stdout.read(), b"", "the holder must exit too")
                shell.stdout.close()

    def test_all_endpoints_are_tried(self):
        dead = [f"127.0.0.1:{port}" for port in free_ports(3)]
        alive = f"127.0.0.1:{self.leader.client}"
        for place in range(4):
            endpoints = ",".join(dead[:place] + [alive] + dead[place:])
            process = self.spawn(
                "lock", "job", "--timeout", "10s", "--", "true", endpoints=endpoints
            )
            self.assertEqual(process.wait(20), 0, endpoints)

    def test_client_fails_over_when_disk_is_full(self):
        with FullNode() as full:
            endpoints = f"{full.address},127.0.0.1:{self.leader.client}"
            for args in (
                ("kv", "set", "k", "v"),
                ("kv", "get", "k"),
                ("lock", "job", "--timeout", "10s", "--", "true"),
            ):
                asked = full.asked
                process = self.spawn(*args, endpoints=endpoints, stdout=subprocess.DEVNULL)
                self.assertEqual(process.wait(20), 0, args)
                self.assertGreater(full.asked, asked, args)
            process = self.spawn(
                "snapshot", "save", endpoints=endpoints
            )  # Node-specific, so no failover.
            self.assertEqual(process.wait(20), 1)
            self.assertIn("this node's disk is full", process.stderr.read())
            process = self.spawn("kv", "set", "k", "v", endpoints=full.address)
            self.assertEqual(process.wait(20), 1)
            self.assertIn("free some space", process.stderr.read())

    def test_client_fails_over_when_connection_closes(self):
        self.assertEqual(self.spawn("kv", "set", "k", "v", stdout=subprocess.DEVNULL).wait(20), 0)
        with socket.create_server(("127.0.0.1", 0)) as dying:

            def accept_and_close():
                while True:
                    try:
                        client, _ = dying.accept()
                    except OSError:
                        return
                    client.recv(1)
                    client.close()

            threading.Thread(target=accept_and_close, daemon=True).start()
            endpoints = f"127.0.0.1:{dying.getsockname()[1]},127.0.0.1:{self.leader.client}"
            for args in ("set", "k", "v"), ("get", "k"), ("list",):
                process = self.spawn("kv", *args, endpoints=endpoints, stdout=subprocess.DEVNULL)
                self.assertEqual(process.wait(20), 0, args)
            dying.shutdown(socket.SHUT_RDWR)

    def test_mutual_exclusion_during_leader_crashes(self):
        workers = [self.start_worker(self.LOCK) for _ in range(4)]
        tokens = []
        for round_ in range(4):
            token, _ = self.wait_for_worker(tokens)
            tokens.append(token)
            if round_ % 2 == 1:
                leader = self.cluster.wait_settled()
                leader.kill()
                self.cluster.wait_leader()
                leader.start()
            running = next(w for w in workers if any(True for p in self.children_of(w.pid)))
            running.send_signal(signal.SIGTERM)
            self.assertEqual(running.wait(20), 0, "the worker must exit with 0 on SIGTERM")
            workers.remove(running)
        self.assert_no_overlap(4)

    @staticmethod
    def children_of(pid):
        with open(f"/proc/{pid}/task/{pid}/children") as file:
            return [int(child) for child in file.read().split()]

    def test_suspended_holder_loses_the_lock(self):
        holder = self.start_worker(self.LOCK, IGNORE_SIGTERM)
        token, pids = self.wait_for_worker()
        holder.send_signal(signal.SIGSTOP)
        waiter = self.start_worker(self.LOCK)
        self.wait_for_worker({token})
        self.assertFalse(any(is_alive(pid) for pid in pids))
        holder.send_signal(signal.SIGCONT)
        self.assertEqual(holder.wait(TIMEOUT), LOST)
        self.assertIn("lost the lock job", holder.stderr.read())
        self.assertIsNone(waiter.poll())
        self.assert_no_overlap(2)

    def test_deleted_keys_stop_the_holder_and_the_waiter(self):
        def list_keys():
            return re.findall(r"lock/job/\w+", self.run_command("kv", "list", "lock/job/")[1])

        lock = ("lock", "job", "--ttl", "1h")
        holder = self.start_worker(lock)
        _, pids = self.wait_for_worker()
        waiter = self.start_worker(lock)
        wait_until(lambda: len(list_keys()) == 2, TIMEOUT, "the waiter's key")
        for key in reversed(list_keys()):
            self.assertEqual(self.run_command("kv", "delete", key)[0], 0)
        self.assertEqual((holder.wait(TIMEOUT), waiter.wait(TIMEOUT)), (LOST, CONFLICT))
        self.assertIn("lost the lock job", holder.stderr.read())
        self.assertIn("was deleted while waiting", waiter.stderr.read())
        self.assertFalse(any(is_alive(pid) for pid in pids))
        self.assert_no_overlap(1)

    def test_killing_the_holder_kills_the_command(self):
        holder = self.start_worker(("lock", "job", "--ttl", "60s"), IGNORE_SIGTERM)
        _, pids = self.wait_for_worker()
        holder.kill()
        killed = time.monotonic()
        wait_until(lambda: not any(is_alive(pid) for pid in pids), 10, "the command to exit")
        self.assertLess(time.monotonic() - killed, 5, "must not wait for the TTL")

    def test_partitioned_holder_kills_the_command_in_time(self):
        holder = self.start_worker(self.LOCK, IGNORE_SIGTERM)
        token, pids = self.wait_for_worker()
        for node in self.cluster.nodes:
            os.kill(node.guardian_pid(), signal.SIGSTOP)
            os.kill(node.node_pid(), signal.SIGSTOP)
        stopped_ms = time.clock_gettime(time.CLOCK_BOOTTIME) * 1000
        self.assertEqual(holder.wait(TIMEOUT), LOST)
        self.assertFalse(any(is_alive(pid) for pid in pids))
        last_ms = max(at for t, _, at in self.working() if t == token)
        self.assertLess(last_ms - stopped_ms, TTL_MS, "must stop within the TTL")
        for node in self.cluster.nodes:
            os.kill(node.node_pid(), signal.SIGCONT)
            os.kill(node.guardian_pid(), signal.SIGCONT)

    def test_hanging_renewal_does_not_delay_sigterm(self):
        # A renewal that starts at 2/3 of the TTL could otherwise wait until the lease has ended.
        holder = self.start_worker((*self.LOCK, "--stop", "1500ms"))
        self.wait_for_worker()
        with contextlib.ExitStack() as resume:
            for node in self.cluster.nodes:
                for pid in node.guardian_pid(), node.node_pid():
                    os.kill(pid, signal.SIGSTOP)
                    resume.callback(os.kill, pid, signal.SIGCONT)
            self.assertEqual(holder.wait(TIMEOUT), LOST)
        with open(self.path) as lines:
            self.assertTrue("stopped" in lines.read(), "the command got no SIGTERM")

    def test_sigterm_precedes_sigkill(self):
        holder = self.start_worker(self.LOCK)
        self.wait_for_worker()
        for node in self.cluster.nodes:
            os.kill(node.node_pid(), signal.SIGSTOP)
        self.assertEqual(holder.wait(TIMEOUT), LOST)
        self.assertIn("stopped", [line[1] for line in self.lines()])
        for node in self.cluster.nodes:
            os.kill(node.node_pid(), signal.SIGCONT)

    def test_terminal_is_passed_through(self):
        """The command can read from the terminal and receives Ctrl-C exactly once."""
        script = (
            "trap 'n=$((n+1))' INT; echo ready; read line; read line; echo $line interrupted $n"
        )
        pid, terminal = pty.fork()
        if pid == 0:
            signal.signal(signal.SIGINT, signal.SIG_DFL)  # Background jobs inherit SIG_IGN.
            os.execve(
                BINARY,
                [BINARY, "-e", self.all, "lock", "job", "--", "bash", "-c", script],
                environment(),
            )
        seen = b""

        def read_until(what):
            nonlocal seen
            while what not in seen:
                seen += os.read(terminal, 1000)

        read_until(b"ready")
        os.write(terminal, b"\x03")
        read_until(b"^C")
        os.write(terminal, b"first\nhello\nhello\n")
        read_until(b"interrupted")
        self.assertIn(b"hello interrupted 1", seen)
        os.close(terminal)
        os.waitpid(pid, 0)


class DefaultTtl(unittest.TestCase):
    def test_ttl_follows_the_stall_tolerance_of_the_node(self):
        with Cluster(BINARY, 1, extra="stall_tolerance_ms = 90000,") as cluster:
            address = cluster.wait_leader().address()
            client = self.enterContext(contextlib.closing(Client(address)))
            with subprocess.Popen(
                [BINARY, "lock", "--endpoints", address, "a"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env=environment(),
            ) as holder:
                self.assertTrue(holder.stdout.readline(), "the lock is acquired")
                (ticket,) = client.call("query", "kv", "list", {"prefix": "lock/a/"})["items"]
                lease = client.call("query", "kv", "lease", {"id": ticket["lease"]})
            outage_ms = client.call("timing")["outage_ms"]
        self.assertGreater(outage_ms, 90000)
        # A second each to renew and to reconnect, 5 s to stop, and a tenth for clock drift.
        self.assertEqual(lease["ttl_ms"], (outage_ms + 7000) * 10 // 9)


if __name__ == "__main__":
    main()
