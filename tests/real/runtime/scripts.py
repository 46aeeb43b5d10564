#!/usr/bin/env python3
"""Checks that a runaway script is killed, and that it blocks neither consensus nor other hooks."""
import contextlib
import os
import pathlib
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import node_log  # noqa: E402
from cluster import TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main  # noqa: E402
from msgpack_rpc import Client  # noqa: E402

# The spinning hook runs first and shares its app with the neighbor hook and the timer. It
# is registered again each time, because ten failures would disable it.
SCRIPT = """
local mk = require "moonkeeper"
local function spin()
  mk.log.info("spin begins")
  %s
  mk.log.info("spin returned")
end
mk.timer.every(150, function()
  mk.on("test.spin", spin, { name = "spinner", priority = 1 })
  mk.emit("test.spin")
end)
mk.on("test.spin", function() end, { name = "neighbor" })
"""
BYSTANDER = """
local mk = require "moonkeeper"
mk.timer.every(20, function() mk.emit("test.tick") end)
mk.on("test.tick", function() end, { name = "bystander" })
"""

# An uninterruptible C call that compares strings of one megabyte. The list has the given length.
LONG_CALL = """
  local list, text = {}, ("x"):rep(1 << 20)
  local texts = { text .. "a", text .. "b" }
  for i = 1, %d do
    list[i] = texts[i %% 2 + 1]
    if i %% 50000 == 0 then mk.task.checkpoint() end
  end
  mk.log.info("long call begins")
  table.sort(list)
"""


def call(node, *request):
    with contextlib.closing(Client(node.address(), TIMEOUT)) as client:
        return client.call(*request, timeout=TIMEOUT)


def count_calls(node, name):
    return next(hook["calls"] for hook in call(node, "hooks") if hook["name"] == name)


def lease_expiry_ms(node):
    status = node.status(TIMEOUT)
    return status["uptime_ms"] + status["lease_remaining_ms"]


def was_killed(node):
    return any(
        "exceeded the CPU time limit" in line["err"]
        for line in node_log.lines(node, "script error")
    )


class Spinning(unittest.TestCase):
    def start(self, body, **options):
        cluster = Cluster(
            BINARY, extra="limits = { script_budget_ms = 100 },", settle=False, **options
        )
        apps = []
        for name, text in (("bystander", BYSTANDER), ("hostile", SCRIPT % body)):
            path = pathlib.Path(cluster.directory, name + ".lua")
            path.write_text(text)
            apps.append(f'{{ name = "{name}", script = "{path}" }}')
        cluster.set_apps(", ".join(apps))
        cluster.__enter__()
        self.addCleanup(lambda: cluster.__exit__(*failure(self)))
        return cluster

    def check_killed(self, body):
        (node,) = self.start(body, n=1).nodes
        wait_until(lambda: was_killed(node), TIMEOUT, "the task to be killed")
        for name in "bystander", "neighbor":
            before = count_calls(node, name)
            wait_until(lambda: count_calls(node, name) > before, TIMEOUT, f"the {name} to run")
        self.assertEqual(node_log.lines(node, "spin returned"), [])

    def test_an_endless_loop(self):
        self.check_killed("while true do end")

    def test_an_endless_loop_inside_pcall(self):
        self.check_killed("while true do pcall(function() while true do end end) end")

    def test_an_endless_loop_inside_an_xpcall_handler(self):
        self.check_killed("xpcall(error, function() while true do end end)")

    def test_an_endless_comparator(self):
        self.check_killed("table.sort({ 3, 1, 2 }, function() while true do end end)")

    def test_task_is_killed_when_a_long_c_call_returns(self):
        (node,) = self.start(LONG_CALL % 1500, n=1).nodes
        wait_until(lambda: was_killed(node), TIMEOUT, "the task to be killed")
        self.assertTrue(node_log.lines(node, "long call begins"))
        self.assertEqual(node_log.lines(node, "spin returned"), [])

    def test_heartbeats_and_writes_continue_while_the_scripts_of_all_nodes_are_blocked(self):
        cluster = self.start(LONG_CALL % 400000, n=2)  # The call takes minutes.
        wait_until(
            lambda: all(node_log.lines(node, "long call begins") for node in cluster.nodes),
            TIMEOUT,
            "the calls",
        )
        leader = cluster.wait_leader()
        (follower,) = (node for node in cluster.nodes if node is not leader)
        call(
            follower,
            "propose",
            "kv",
            "set",
            {"key": "k", "value": 1},
            {"timeout_ms": TIMEOUT * 1000},
        )
        self.assertEqual(call(leader, "query", "kv", "get", {"key": "k"})["value"], 1)
        for _ in range(3):  # The cluster is idle, so only heartbeats extend the lease.
            target_ms = lease_expiry_ms(leader) + 300
            wait_until(lambda: lease_expiry_ms(leader) > target_ms, 5, "the lease to be extended")
        self.assertGreater(follower.status()["leader_silence_max_us"], 0)
        for node in cluster.nodes:
            self.assertFalse(
                was_killed(node) or node_log.lines(node, "spin returned"), "the call has returned"
            )


if __name__ == "__main__":
    main()
