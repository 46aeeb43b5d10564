#!/usr/bin/env python3
"""Tests what a local app receives if its node catches up with the log before the app has loaded."""
import os
import pathlib
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import node_log  # noqa: E402
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main  # noqa: E402
from retrying_client import RetryingClient  # noqa: E402

BACKLOG = 500

# Computes until the node has applied a given index. Each receiver logs the values of the key "k".
SCRIPT = """
local mk = require "moonkeeper"
repeat until mk.raft.status().last_applied >= %d

local function hook(name)
  mk.on("commit", function(ev)
    if ev.args.key == "k" then mk.log.info(name, { value = ev.args.value }) end
  end, { machine = "kv", cmd = "set" })
end

local function read(name, watch)
  for ev in watch do mk.log.info(name, { value = ev.value or ev.type }) end
end

mk.task.spawn(read, "first_watch", mk.kv.watch "k")
mk.task.spawn(read, "second_watch", mk.kv.watch "k")
mk.task.spawn(read, "watch_from", mk.kv.watch("k", { from_index = 1 }))
hook "main_hook"
mk.task.spawn(function()
  hook "task_hook"
  read("task_watch", mk.kv.watch "k")
end)

mk.task.sleep(1)
hook "late_hook"
mk.task.spawn(function()
  local watch = mk.kv.watch "k"
  mk.log.info "registered"
  read("late_watch", watch)
end)
"""
EARLY = ("main_hook", "task_hook", "first_watch", "second_watch", "task_watch")
LATE = ("late_hook", "late_watch")


def received(node, name):
    """Waits for the last value, and returns all values that a receiver has logged."""

    def complete():
        values = [line["value"] for line in node_log.lines(node, name)]
        return "last" in values and values

    return wait_until(complete, 30, f"the last value in {name}")


class SlowAppStart(unittest.TestCase):
    def test_app_receives_what_was_committed_while_its_node_was_down(self):
        cluster = Cluster(BINARY, extra="limits = { script_budget_ms = 60000 },")
        script = pathlib.Path(cluster.directory, "slow.lua")
        script.write_text("")
        cluster.set_apps(f'{{ name = "slow", script = "{script}" }}')
        with cluster:
            leader = cluster.wait_settled()
            node = next(x for x in cluster.nodes if x is not leader)
            client = RetryingClient([x for x in cluster.nodes if x is not node])
            self.addCleanup(client.close)

            def write(value):
                return client.call(
                    "propose", "kv", "set", {"key": "k", "value": value}, {"idempotency_key": value}
                )["index"]

            write("replayed")
            cluster.wait_applied(cluster.wait_leader())
            node.stop()
            backlog = [f"v{i}" for i in range(BACKLOG)]
            script.write_text(SCRIPT % max(write(value) for value in backlog))
            node.start()
            wait_until(lambda: node_log.lines(node, "registered"), 60, "the app to load")
            write("last")
            expected = dict.fromkeys(EARLY, backlog) | dict.fromkeys(LATE, [])
            expected["watch_from"] = ["replayed", *backlog]
            for name, values in expected.items():
                self.assertEqual(received(node, name), [*values, "last"], name)


if __name__ == "__main__":
    main()
