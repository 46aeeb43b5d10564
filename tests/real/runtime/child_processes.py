#!/usr/bin/env python3
"""Checks that child processes of scripts never outlive their node or its leadership, even when
the node is suspended.

Each worker starts a child and a daemon with its own session and an empty environment. Every
few milliseconds, all three append the node name, fencing token, PID and a monotonic timestamp
to a shared file. The tests check these records for overlap."""
import contextlib
import os
import signal
import sys
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import node_log  # noqa: E402
from cluster import LEASE_ELECTION_MS, SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from growing_file import complete_lines  # noqa: E402
from msgpack_rpc import Client  # noqa: E402
from scheduling import slow  # noqa: E402

SCRIPT = """
local mk = require "moonkeeper"
mk.while_leader("worker", function(lead)
  while true do
    local p = assert(mk.exec.spawn({ %r, %r, %r }, { stdout = "drop", stop_ms = 10000 }))
    p:wait()
    mk.task.sleep(10)
  end
end, { grace_ms = 15000 })
"""

# The equivalent configuration for bundled:leader.
BUNDLED = """{ script = "bundled:leader", config = { programs = {
  { name = "lines", argv = { %r, %r, %r }, stop_ms = 1000 } } } }"""

# Runs workers sequentially, with a sequence number as their token. Half of them exit and orphan
# their child and daemon. The others are stopped, like a cron job that times out.
SEQUENTIAL = """
local mk = require "moonkeeper"
local number = 0
mk.while_leader("in turn", function()
  for i = 1, 6 do
    number = number + 1 -- Unlike i, this stays unique if the task restarts after a lapsed lease.
    local p = assert(mk.exec.spawn({ %r, %r, %r, i %% 2 == 0 and "once" or "on" }, { stdout = "capture", stop_ms = 1000,
      env = { MOONKEEPER_FENCE = number } }))
    p:read_line()
    if i %% 2 == 1 then p:stop() else p:wait() end
  end
  mk.log.info("all workers finished")
end)
"""

# Runs concurrent workers that ignore SIGTERM and have many detached children, so that killing them
# is slow.
UNRESPONSIVE = """
local mk = require "moonkeeper"
mk.while_leader("worker", function(lead)
  for _ = 1, 8 do
    mk.task.spawn(mk.exec.run, { %r, %r, %r, "crowd" }, { stdout = "drop", stop_ms = 5000 })
  end
  mk.task.sleep(1000000)
end, { grace_ms = 100 })
"""
CROWD = 20
UNRESPONSIVE_PIDS = 8 * (3 + CROWD)

# Restarts the worker in a loop. Each run gets a unique token: 10^9 times the fencing token plus its
# start time.
RESTARTING = """
local mk = require "moonkeeper"
mk.while_leader("again", function(lead)
  while true do
    local number = lead.token * 1000000000 + mk.time.now_ms() %% 1000000000
    mk.exec.run({ %r, %r, %r }, { stdout = "drop", stop_ms = 300, env = { MOONKEEPER_FENCE = number } })
    mk.task.sleep(1) -- Ensure a new timestamp.
  end
end, { grace_ms = 500 })
"""

# Blocks all scripts of the node for at least a second in an uninterruptible C call.
SPINNER = """
local mk = require "moonkeeper"
local list, text = {}, ("x"):rep(1 << 20)
local texts = { text .. "a", text .. "b" }
for i = 1, 400000 do
  list[i] = texts[i % 2 + 1]
  if i % 50000 == 0 then mk.task.checkpoint() end -- Stay within the CPU budget.
end
mk.on("spin.now", function()
  mk.log.info("spinning")
  table.sort(list) -- Compares terabytes in one C call, which cannot be preempted.
  mk.log.info("sorted")
end)
mk.while_leader("spinner", function()
  while not mk.kv.get("spin", { read = "local" }) do mk.task.sleep(20) end
  mk.emit("spin.now")
end)
"""

WORKER = (
    f"CROWD = {CROWD}"
    + """
import os, signal, sys, time
if "daemon" in sys.argv:
    name, token, begins = sys.argv[-3:]
    main, begun, begins = None, None, int(begins)
else:
    name, token = os.environ["MOONKEEPER_NODE"], os.environ["MOONKEEPER_FENCE"]
    main, (begun, begins) = os.getpid(), os.pipe()
    os.set_inheritable(begins, True)
    if os.fork() == 0:
        if os.fork() == 0:
            os.setsid()
            if os.fork() > 0:
                os._exit(0)
            os.execve(sys.executable, [sys.executable, *sys.argv, "daemon", name, token, str(begins)], {})
fd = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
stopping = []
signal.signal(signal.SIGTERM, lambda *_: "crowd" in sys.argv or stopping.append(1))
for _ in range(CROWD if main == os.getpid() and "crowd" in sys.argv else 0):
    if os.fork() == 0:
        os.setsid()
        os.write(fd, b"%s %s %d %.3f\\n" % (name.encode(), token.encode(), os.getpid(), time.clock_gettime(time.CLOCK_BOOTTIME) * 1000))
        while True:
            signal.pause()
while not stopping:
    now = time.clock_gettime(time.CLOCK_BOOTTIME) * 1000
    os.write(fd, b"%s %s %d %.3f\\n" % (name.encode(), token.encode(), os.getpid(), now))
    if main is None:
        os.write(begins, b".") if begins else None
        begins = None
    elif main == os.getpid() and begun:
        os.read(begun, 1)
        begun = None
        print("the daemon works", flush=True)
        if "once" in sys.argv:
            os._exit(0)
    time.sleep(0.1 if "crowd" in sys.argv else 0.01)
os.write(fd, b"%s %s stopped 0\\n" % (name.encode(), token.encode()))
"""
)


class Lines:
    """The records that the workers have written."""

    def __init__(self, path):
        self.path = path

    def all(self):
        return [line.split() for line in complete_lines(self.path)]

    def working(self):
        return [
            (node, int(token), int(pid), float(at))
            for node, token, pid, at in self.all()
            if pid != "stopped"
        ]

    def pids(self, token):
        return {pid for _, t, pid, _ in self.working() if t == token}

    def group(self, token):
        """Returns the live PIDs of the worker, child and daemon, or None unless all three have
        written. One token can have several runs if the lease lapsed on a loaded host."""
        pids = {pid for pid in self.pids(token) if is_alive(pid)}
        return pids if len(pids) == 3 else None

    def spans(self):
        """{token: (node, first, last)} in ms."""
        spans = {}
        for node, token, _, at in self.working():
            first, last = spans.get(token, (node, at, at))[1:]
            spans[token] = (node, min(first, at), max(last, at))
        return spans


def is_alive(pid):
    try:
        with open(f"/proc/{pid}/stat") as stat:
            return stat.read().rsplit(")", 1)[1].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


class ChildProcesses(unittest.TestCase):
    def start(
        self,
        bundled=False,
        spinner=False,
        source=SCRIPT,
        n=3,
        flags=(),
        election_ms=LEASE_ELECTION_MS,
    ):
        self.cluster = cluster = Cluster(BINARY, n=n, election_ms=election_ms, auto_restart=True)
        cluster.flags = flags
        worker = os.path.join(cluster.directory, "worker.py")
        script = os.path.join(cluster.directory, "script.lua")
        self.lines = lines = Lines(os.path.join(cluster.directory, "lines"))
        with open(worker, "w") as file:
            file.write(WORKER)
        with open(script, "w") as file:
            file.write(source % (sys.executable, worker, lines.path))
        apps = (
            BUNDLED % (sys.executable, worker, lines.path)
            if bundled
            else f'{{ name = "worker", script = "{script}" }}'
        )
        if spinner:
            path = os.path.join(cluster.directory, "spinner.lua")
            with open(path, "w") as file:
                file.write(SPINNER)
            apps += f', {{ name = "spinner", script = "{path}" }}'
        cluster.set_apps(apps)
        cluster.__enter__()
        return cluster, lines

    def tearDown(self):
        """Kills leftover workers, because Cluster also kills the guardians that would clean them
        up."""
        self.cluster.__exit__(*failure(self))
        for pid in filter(str.isdigit, os.listdir("/proc")):
            try:
                with open(f"/proc/{pid}/cmdline", "rb") as file:
                    if int(pid) != os.getpid() and self.lines.path.encode() in file.read():
                        os.kill(int(pid), signal.SIGKILL)
            except OSError:
                pass

    def wait_for_new_worker(self, lines, tokens):
        """Waits for a record with a newer token and returns it."""
        return wait_until(
            lambda: next(
                (w for w in reversed(lines.working()) if w[1] > max(tokens, default=0)), None
            ),
            30,
            "another worker",
        )

    def next_group(self, lines, tokens):
        """Waits for all processes of a newer worker. Adds its token to `tokens` and returns
        (node, token, PIDs)."""

        def poll():
            name, token, _, _ = self.wait_for_new_worker(lines, tokens)
            group = lines.group(token)
            return group and (name, token, group)

        name, token, group = wait_until(poll, 30, "all processes of a worker")
        tokens.add(token)
        return next(n for n in self.cluster.nodes if n.name == name), token, group

    def assert_no_overlap(self, lines):
        spans = sorted(lines.spans().items())
        for (_, (_, _, last)), (token, (_, first, _)) in zip(spans, spans[1:]):
            print(
                f"\n    {first - last:.1f} ms without a worker before {token}",
                end="",
                file=sys.stderr,
            )
            self.assertLess(last, first, f"the worker of {token} began too early: {spans}")

    def test_bundled_script_follows_leadership(self):
        """Covers a crash, a suspension longer than the lease, and a graceful shutdown."""
        cluster, lines = self.start(bundled=True)
        tokens = set()

        node, _, group = self.next_group(lines, tokens)
        node.kill()
        wait_until(lambda: not any(is_alive(p) for p in group), 10, "the child processes to exit")
        node, _, group = self.next_group(lines, tokens)
        pid = node.node_pid()
        os.kill(pid, signal.SIGSTOP)
        other, _, _ = self.next_group(lines, tokens)
        self.assertFalse(any(is_alive(p) for p in group))
        os.kill(pid, signal.SIGCONT)
        self.assertEqual(other.stop(), 0)
        self.next_group(lines, tokens)
        self.assert_no_overlap(lines)

    def test_worker_dies_at_lease_expiry_while_scripts_are_blocked(self):
        """The deadline must be enforced outside the blocked script thread."""
        cluster, lines = self.start(spinner=True, election_ms=SHORT_ELECTION_MS)
        node, token, _ = self.next_group(lines, set())
        client = Client(f"127.0.0.1:{node.client}", 5)
        client.call("propose", "kv", "set", {"key": "spin", "value": 1})
        client.close()

        def logged(text):
            return next(
                (
                    line
                    for line in node_log.lines(node)
                    if text in line["msg"] + line.get("err", "")
                ),
                None,
            )

        wait_until(lambda: logged("spinning"), 10, "the spinning script")
        others = [n.node_pid() for n in cluster.nodes if n is not node]
        for pid in others:
            os.kill(pid, signal.SIGSTOP)
        frozen_ms = time.clock_gettime(time.CLOCK_BOOTTIME) * 1000
        wait_until(lambda: not any(map(is_alive, lines.pids(token))), 30, "the worker to be killed")
        self.assertIsNone(
            logged("sorted") or logged("script error"), "the scripts are no longer blocked"
        )
        last_ms = lines.spans()[token][2]
        print(
            f"\n    {last_ms - frozen_ms:.1f} ms of work after the followers were frozen",
            end="",
            file=sys.stderr,
        )
        self.assertLess(last_ms, frozen_ms + SHORT_ELECTION_MS[0])

    def test_children_die_with_their_node(self):
        cluster, lines = self.start()
        tokens = set()
        for _ in range(3):
            node, _, group = self.next_group(lines, tokens)
            os.kill(node.node_pid(), signal.SIGKILL)
            wait_until(
                lambda: not any(is_alive(p) for p in group), 10, "the child processes to exit"
            )
        self.wait_for_new_worker(lines, tokens)
        self.assert_no_overlap(lines)

    def check_sequential_runs(self, cluster, lines):
        wait_until(
            lambda: any(
                line["msg"] == "all workers finished" for line in node_log.lines(cluster.nodes[0])
            ),
            120,
            "the last worker to exit",
        )
        for token in sorted(lines.spans())[-6:]:
            self.assertGreaterEqual(
                len({pid for _, t, pid, _ in lines.working() if t == token}), 2, token
            )
        self.assert_no_overlap(lines)
        self.assertFalse(any(is_alive(pid) for _, _, pid, _ in lines.working()))

    def test_descendants_exit_before_the_next_run(self):
        self.check_sequential_runs(*self.start(source=SEQUENTIAL, n=1))

    def test_descendants_exit_without_a_guardian(self):
        self.check_sequential_runs(*self.start(source=SEQUENTIAL, n=1, flags=["--no-guardian"]))

    def test_suspended_leader_loses_its_worker(self):
        cluster, lines = self.start()
        node, token, group = self.next_group(lines, set())
        os.kill(node.node_pid(), signal.SIGSTOP)
        self.wait_for_new_worker(lines, {token})
        self.assertFalse(any(is_alive(p) for p in group))
        span = lines.spans()[token]
        os.kill(node.node_pid(), signal.SIGCONT)
        time.sleep(0.5)  # Give the old worker time to resume incorrectly.
        self.assertEqual(lines.spans()[token], span)
        self.assert_no_overlap(lines)

    def test_transfer_waits_until_unresponsive_workers_are_killed(self):
        """The workers and all their descendants must exit before another node becomes leader."""
        cluster, lines = self.start(source=UNRESPONSIVE)
        node = cluster.wait_leader()
        token = wait_until(
            lambda: next(
                (token for token in lines.spans() if len(lines.pids(token)) >= UNRESPONSIVE_PIDS),
                None,
            ),
            60,
            "all processes",
        )
        with contextlib.closing(Client(node.address(), 30)) as client:
            client.call("transfer", None, 20000, timeout=25.0)
        self.assertEqual([pid for pid in lines.pids(token) if is_alive(pid)], [])
        self.assert_no_overlap(lines)

    @slow
    def test_no_overlap_under_process_failures(self):
        self.check_victims(*self.start(source=RESTARTING))

    @slow
    def test_no_overlap_under_process_failures_on_a_single_node(self):
        """A single node keeps its fencing token after a suspension longer than its lease."""
        self.check_victims(*self.start(source=RESTARTING, n=1))

    def check_victims(self, cluster, lines):
        """Kills or suspends the two supervisors, the node and the guardian, singly and in pairs."""

        def parent(pid):
            with open(f"/proc/{pid}/stat") as stat:
                return int(stat.read().rsplit(")", 1)[1].split()[1])

        def current_worker():
            """Returns the node, PIDs and supervisor PID of the latest worker, or None."""
            name, token, _, _ = (lines.working() or [(None, None, None, None)])[-1]
            group = lines.group(token)
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if group:
                    return (
                        next(n for n in cluster.nodes if n.name == name),
                        group,
                        next(p for p in map(parent, group) if p not in group),
                    )
            return None

        for victims in (
            "supervisor",
            "node",
            "guardian",
            "supervisor node",
            "node supervisor",
            "stopped guardian",
            "stopped node",
            "paused",
            "stopped paused",
            "supervisor paused",
            "paused supervisor",
            "supervisor guardian",
            "guardian supervisor",
            "second",
            "second guardian",
            "second paused",
            "second supervisor",
            "supervisor",
        ) * int(os.environ.get("MK_ROUNDS", "1")):
            node, group, supervisor = wait_until(current_worker, 30, f"a program, before {victims}")
            pids = {
                "node": node.node_pid(),
                "guardian": node.guardian_pid(),
                "supervisor": supervisor,
                "second": parent(supervisor),
            }
            for victim in victims.split():
                with contextlib.suppress(
                    ProcessLookupError
                ):  # It may have exited with the previous victim.
                    if victim == "stopped":
                        os.kill(supervisor, signal.SIGSTOP)
                    elif victim == "paused":  # Suspend the node until its worker has exited.
                        os.kill(pids["node"], signal.SIGSTOP)
                    else:
                        os.kill(pids[victim], signal.SIGKILL)
            if "guardian" in victims:
                node.process.wait()
                node.start()
            wait_until(
                lambda: not any(is_alive(p) for p in group), 10, f"the worker to exit: {victims}"
            )
            if "paused" in victims:
                os.kill(pids["node"], signal.SIGCONT)
        self.assert_no_overlap(lines)

    def test_transfer_waits_for_graceful_worker_exit(self):
        """Covers a shutdown and an explicit transfer, after which the guardian performs no
        cleanup."""
        cluster, lines = self.start()
        tokens = set()
        for transfer in (True, False):
            node, token, group = self.next_group(lines, tokens)
            if transfer:
                done = moonkeeper("transfer", "-e", f"127.0.0.1:{node.client}")
                self.assertEqual(done.returncode, 0, done.stderr)
            else:
                os.kill(node.guardian_pid(), signal.SIGTERM)
            self.wait_for_new_worker(lines, tokens)
            self.assertIn([node.name, str(token), "stopped", "0"], lines.all())
            self.assertFalse(any(is_alive(p) for p in group))
        self.assert_no_overlap(lines)


if __name__ == "__main__":
    main()
