#!/usr/bin/env python3
"""Checks that a graceful shutdown of the leader causes no client error and no election timeout.

Unlike guardian.py, this test connects clients to every node and stops the leader repeatedly."""
import os
import pathlib
import sys
import threading
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import node_log  # noqa: E402
from cluster import SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from retrying_client import RetryingClient  # noqa: E402

STOPS = 5
WRITERS = 3


class Writer(threading.Thread):
    """Writes keys continuously and records the acknowledgment times in milliseconds."""

    def __init__(self, cluster, number, stop):
        super().__init__(daemon=True)
        self.client = RetryingClient(cluster.nodes, number)
        self.number, self.stopping = number, stop
        self.acknowledged_ms, self.failure = [], None

    def run(self):
        try:
            while not self.stopping.is_set():
                name = f"{self.number}-{len(self.acknowledged_ms)}"
                self.client.call(
                    "propose", "kv", "set", {"key": name, "value": name}, {"idempotency_key": name}
                )
                self.acknowledged_ms.append(time.monotonic() * 1000)
        except Exception as e:  # reported by the main thread
            self.failure = e
        self.client.close()


class GracefulShutdown(unittest.TestCase):
    def setUp(self):
        self.cluster = Cluster(BINARY, election_ms=SHORT_ELECTION_MS)
        self.cluster.__enter__()

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def caught_up(self, node, leader):
        status = node.status()
        return (
            status
            and status["leader"] == leader.name
            and status["last_applied"] + 100
            > (leader.status() or {"last_applied": 1e9})["last_applied"]
        )

    def test_client_fails_over_from_a_node_without_a_leader(self):
        leader = self.cluster.wait_settled()
        with Cluster(BINARY, election_ms=SHORT_ELECTION_MS) as other:
            isolated = other.nodes[0]
            for x in other.nodes[1:]:
                x.kill(guardian=True)
            wait_until(
                lambda: not (isolated.status() or {"leader": 1})["leader"],
                10,
                "a node without a leader",
            )
            for endpoints, code in (
                ((isolated, leader), 0),
                ((isolated,), 3),
                ((isolated, other.nodes[1]), 3),
            ):
                addresses = ",".join(f"127.0.0.1:{x.client}" for x in endpoints)
                done = moonkeeper("transfer", "--timeout", "10s", "-e", addresses)
                self.assertEqual(done.returncode, code, (addresses, done.stderr))

    def test_cli_commands_succeed_during_restarts_and_crashes(self):
        """The CLI retries with an idempotency key, so each command is applied exactly once."""

        def write(number):
            order = self.cluster.nodes[number:] + self.cluster.nodes[:number]
            addresses = ",".join(f"127.0.0.1:{x.client}" for x in order)
            while not stop.is_set():
                done.append(
                    moonkeeper(
                        "propose",
                        "kv",
                        "create",
                        '{"prefix":"once/","value":1}',
                        "-e",
                        addresses,
                        "--timeout",
                        "25s",
                    )
                )

        self.cluster.wait_settled()
        stop, done = threading.Event(), []
        threads = [threading.Thread(target=write, args=(i,)) for i in range(3)]
        for thread in threads:
            thread.start()
        for i in range(8):
            node, before = self.cluster.nodes[i % 3], len(done)
            wait_until(lambda: len(done) > before + 10, 20, "commands")
            node.kill(guardian=True) if i % 2 else node.stop()
            node.start()
            wait_until(lambda: (node.status() or {}).get("leader"), 20, "the node to rejoin")
        stop.set()
        for thread in threads:
            thread.join()
        self.assertEqual([x.stderr for x in done if x.returncode], [])
        listing = moonkeeper(
            "kv", "list", "once/", "-o", "simple", "-e", f"127.0.0.1:{self.cluster.nodes[0].client}"
        )
        self.assertEqual(len(listing.stdout.split()), len(done))

    def test_leader_shutdown_causes_no_timeout_or_error(self):
        c = self.cluster
        leader = c.wait_settled()
        term = leader.status()["term"]
        stop = threading.Event()
        writers = [Writer(c, i, stop) for i in range(WRITERS)]
        for w in writers:
            w.start()
        gaps = []
        for number in range(STOPS):
            begin_ms = time.monotonic() * 1000
            self.assertEqual(leader.stop(), 0)
            before, leader = leader, c.wait_leader(among=[x for x in c.nodes if x is not leader])
            self.assertEqual(leader.status()["term"], term + number + 1)
            before.start()
            wait_until(lambda: self.caught_up(before, leader), 10, f"{before.name} to rejoin")
            gaps.append(self.longest_gap(writers, begin_ms))
        stop.set()
        for w in writers:
            w.join(10)
            self.assertIsNone(w.failure)
        print(
            f"  longest time without a write at each stop: {', '.join(f'{g:.1f}' for g in gaps)} ms;"
            f" {sum(w.client.retries for w in writers)} retries",
            file=sys.stderr,
        )
        # Use the median, because a busy disk can stall single writes. assert_transfers_logged()
        # verifies that no election timeout occurred.
        self.assertLess(sorted(gaps)[STOPS // 2], SHORT_ELECTION_MS[0])
        self.assert_transfers_logged(term)
        self.assert_no_lost_writes(writers)

    def longest_gap(self, writers, since_ms):
        at = sorted(t for w in writers for t in w.acknowledged_ms if t >= since_ms)
        at = [since_ms] + at + [time.monotonic() * 1000]
        return max(b - a for a, b in zip(at, at[1:]))

    def assert_transfers_logged(self, first_term):
        """Checks that, from this term on, every step-down was a transfer and no node detected a
        leader failure."""
        log = [
            line
            for x in self.cluster.nodes
            for line in node_log.lines(x)
            if int(line.get("term", 0)) >= first_term
        ]
        downs = [line for line in log if line["msg"] == "stepped down"]
        self.assertEqual([line["reason"] for line in downs], ["transfer"] * STOPS)
        lost = {line["reason"] for line in log if line["msg"] == "leader lost"}
        self.assertNotIn("timeout", lost)
        self.assertNotIn("exit_proof", lost)

    def assert_no_lost_writes(self, writers):
        self.cluster.wait_settled()  # The reads are local.
        client = RetryingClient(self.cluster.nodes)
        for w in writers:
            for i in range(len(w.acknowledged_ms)):
                name = f"{w.number}-{i}"
                found = client.call("query", "kv", "get", {"key": name}, {"read": "local"})
                self.assertEqual(found["value"], name)
        client.close()


class ClosingScripts(unittest.TestCase):
    def test_node_exits_cleanly_if_close_handlers_send_a_request_or_never_return(self):
        """A preferred standby of a singleton has a handler that revokes its lease."""
        cluster = Cluster(BINARY, n=1)
        script = pathlib.Path(cluster.directory, "lease.lua")
        script.write_text(
            """
            local mk = require "moonkeeper"
            mk.task.spawn(function()
              local endless <close> = setmetatable({}, { __close = function() while true do collectgarbage() end end })
              mk.task.event():wait()
            end)
            mk.on("leader_ready", function()
              mk.task.spawn(function()
                local lease <close> = assert(mk.lease.grant(60000))
                mk.kv.set("granted", lease.id)
                mk.task.event():wait()
              end)
            end)"""
        )
        cluster.set_apps(f'{{ script = "{script}" }}')
        with cluster:
            node = cluster.wait_leader()
            wait_until(
                lambda: moonkeeper("kv", "get", "granted", "-e", node.address()).returncode == 0,
                60,
                "the lease",
            )
            self.assertEqual(node.stop(), 0)


if __name__ == "__main__":
    main()
