#!/usr/bin/env python3
"""Checks that mk.while_leader tasks run only on the leader, continuously and without overlap.

Each task logs a monotonic timestamp when it starts, every few milliseconds while it runs, and
when it is canceled."""
import os
import signal
import sys
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import node_log  # noqa: E402
from cluster import SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main  # noqa: E402
from msgpack_rpc import Client  # noqa: E402

KILLS = 5
ELECTION_MIN_MS, ELECTION_MAX_MS = SHORT_ELECTION_MS
UNDISTURBED_MS = 2 * ELECTION_MIN_MS  # Requires the lease to be renewed.
TICK_MS = 10

# A leadership transfer waits for this task to finish.
SCRIPT = (
    """
local mk = require "moonkeeper"
mk.while_leader("work", function(lead)
  local function say(what, at_ms)
    mk.log.info("work " .. what, { token = lead.token, lead_term = lead.term, at_ms = at_ms })
  end
  say("begins", mk.time.now_ms())
  mk.task.defer(function() say("ends", mk.time.now_ms()) end)
  while true do
    mk.task.sleep(%d)
    local at_ms = mk.time.now_ms() -- The process can be suspended directly after the check.
    mk.unstable.lead.check(lead)
    say("continues", at_ms)
  end
end)
"""
    % TICK_MS
)


def now_ms():
    """Returns the time of the clock that mk.time.now_ms() uses."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) * 1000


class Span:
    """One execution of the task, reconstructed from the log."""

    def __init__(self, node, line):
        self.node, self.token, self.term = node.name, int(line["token"]), int(line["lead_term"])
        self.begin = self.last_tick = float(line["at_ms"])
        self.max_gap = 0.0
        self.end = None

    def __repr__(self):
        return (
            f"<{self.node} token {self.token}: {self.begin:.1f} to {self.last_tick:.1f} ms, "
            f"end {self.end}>"
        )


def spans(cluster):
    """Returns all executions, ordered by start time."""
    out = []
    for node in cluster.nodes:
        now = None
        for line in node_log.lines(node):
            what = line.get("msg")
            if what == "work begins":
                now = Span(node, line)
                out.append(now)
            elif what in ("work continues", "work ends"):
                assert now and now.token == int(line["token"]) and now.end is None, (now, line)
                at = float(line["at_ms"])
                if what == "work ends":
                    now.end = at
                else:
                    now.max_gap, now.last_tick = max(now.max_gap, at - now.last_tick), at
    return sorted(out, key=lambda s: s.begin)


class WhileLeader(unittest.TestCase):
    def start(self, nodes=3):
        self.cluster = Cluster(BINARY, n=nodes, election_ms=SHORT_ELECTION_MS)
        path = os.path.join(self.cluster.directory, "work.lua")
        with open(path, "w") as f:
            f.write(SCRIPT)
        self.cluster.set_apps(f'{{ name = "work", script = "{path}" }}')
        self.cluster.__enter__()
        self.first_term = self.cluster.wait_settled().status()["term"]

    def setUp(self):
        self.start()

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def spans(self):
        """Returns the executions since the cluster settled."""
        return [s for s in spans(self.cluster) if s.term >= self.first_term]

    def wait_for_task(self, name, after=0):
        """Waits for an execution on the named node with a token greater than `after`."""
        return wait_until(
            lambda: next((s for s in self.spans() if s.node == name and s.token > after), None),
            10,
            f"work on {name}",
        )

    def assert_no_overlap(self):
        seen = spans(self.cluster)
        for earlier, later in zip(seen, seen[1:]):
            self.assertLess(earlier.last_tick, later.begin, f"{earlier} and {later} overlap")
            self.assertLess(earlier.token, later.token, "fencing tokens must increase")
            if earlier.node != later.node:
                self.assertLess(earlier.term, later.term)
        return self.spans()

    def test_task_runs_uninterrupted(self):
        self.assert_uninterrupted()

    def test_task_runs_uninterrupted_on_a_single_node(self):
        self.cluster.__exit__(None, None, None)
        self.start(nodes=1)
        self.assert_uninterrupted()

    def assert_uninterrupted(self):
        leader = self.cluster.wait_leader()
        self.wait_for_task(leader.name)
        wait_until(
            lambda: any(s.last_tick - s.begin > UNDISTURBED_MS for s in self.spans()),
            60,
            "the task to keep running",
        )
        seen = self.assert_no_overlap()
        self.assertEqual([s.node for s in seen], [leader.name])
        self.assertIsNone(seen[0].end)
        # The task was never canceled or starved.
        self.assertLess(seen[0].max_gap, ELECTION_MIN_MS)

    def test_task_restarts_after_leader_crash(self):
        token = 0
        for kill in range(KILLS):
            leader = self.leader_after(token)
            token = self.wait_for_task(leader.name, token).token
            leader.kill(guardian=kill % 2 == 1)
            self.leader_after(token)
            leader.start()
            self.cluster.wait_settled()
        self.wait_for_task(self.leader_after(token).name, token)
        seen = self.assert_no_overlap()
        self.assertGreaterEqual(len({s.node for s in seen}), 2)
        self.assertGreaterEqual(len(seen), KILLS + 1)

    def leader_after(self, token):
        """Waits for an execution with a newer token and returns its node."""
        newest = wait_until(
            lambda: [s for s in self.spans() if s.token > token], 10, "work under a newer token"
        )[-1]
        return next(x for x in self.cluster.nodes if x.name == newest.node)

    def test_shutdown_stops_the_task_before_the_successor_starts(self):
        leader = self.cluster.wait_leader()
        first = self.wait_for_task(leader.name)
        self.assertEqual(leader.stop(), 0)
        others = [x for x in self.cluster.nodes if x is not leader]
        successor = self.cluster.wait_leader(among=others)
        self.wait_for_task(successor.name, first.token)
        seen = self.assert_no_overlap()
        self.assertEqual([s.node for s in seen], [leader.name, successor.name])
        self.assertIsNotNone(seen[0].end, "the task was not canceled")
        self.assertLess(seen[0].end, seen[1].begin)

    def test_transfer_stops_the_task_before_the_successor_starts(self):
        leader = self.cluster.wait_leader()
        token = self.wait_for_task(leader.name).token
        for _ in range(3):
            target = next(x for x in self.cluster.nodes if x is not leader)
            client = Client(f"127.0.0.1:{leader.client}", 5)
            self.assertEqual(client.call("transfer", target.name), target.name)
            client.close()
            leader, token = target, self.wait_for_task(target.name, token).token
        seen = self.assert_no_overlap()
        self.assertEqual(len(seen), 4)
        for earlier, later in zip(seen, seen[1:]):
            self.assertLess(earlier.end, later.begin)

    def test_task_does_not_run_without_a_lease(self):
        leader = self.cluster.wait_leader()
        self.wait_for_task(leader.name)
        pids = [x.node_pid() for x in self.cluster.nodes if x is not leader]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        frozen_ms = now_ms()
        # The lease expires before the leader steps down, which takes two election timeouts.
        time.sleep(ELECTION_MAX_MS / 1000)
        seen = self.assert_no_overlap()
        self.assertEqual([s.node for s in seen], [leader.name])
        self.assertLess(seen[0].last_tick, frozen_ms + ELECTION_MIN_MS)
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
        wait_until(lambda: len(self.spans()) > 1, 10, "the task to restart")
        self.assert_no_overlap()

    def test_suspended_leader_does_not_resume_its_task(self):
        leader = self.cluster.wait_leader()
        first = self.wait_for_task(leader.name)
        pid = leader.node_pid()
        os.kill(pid, signal.SIGSTOP)
        others = [x for x in self.cluster.nodes if x is not leader]
        successor = self.cluster.wait_leader(among=others)
        self.wait_for_task(successor.name, first.token)
        os.kill(pid, signal.SIGCONT)
        wait_until(lambda: (leader.status() or {}).get("role") == "follower", 10, "a follower")
        seen = self.assert_no_overlap()
        self.assertEqual([s.node for s in seen], [leader.name, successor.name])


if __name__ == "__main__":
    main()
