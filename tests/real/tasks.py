#!/usr/bin/env python3
"""Tests the `moonkeeper tasks` subcommands: validation, listing, retry and cancellation."""
import json
import os
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main, moonkeeper  # noqa: E402

FIRST, LISTED = 0xf0000000, 700  # more than one page of unused IDs

# Keeps modifying every running task to provoke version conflicts. The pause grows with the time that
# a write takes, because no retry can succeed if the next write is always queued before it.
UPDATER = """
local mk = require "moonkeeper"
mk.task.spawn(function()
  while true do
    local write_ms = 0
    for _, item in ipairs(mk.kv.list("tasks/task/") or {}) do
      if item.value.state == "running" and not item.value.cancel then
        local start_ms = mk.time.now_ms()
        item.value.noise = (item.value.noise or 0) + 1
        mk.kv.set(item.key, item.value, { if_version = item.version })
        write_ms = mk.time.now_ms() - start_ms
      end
    end
    mk.task.sleep(2 + 2 * write_ms)
  end
end)
"""


class Tasks(unittest.TestCase):
    def start(self, more="", **options):
        self.cluster = Cluster(BINARY, n=1, **options)
        self.addCleanup(lambda: self.cluster.__exit__(*failure(self)))
        script = os.path.join(self.cluster.directory, "updater.lua")
        with open(script, "w") as f:
            f.write(UPDATER)
        self.cluster.set_apps("{ script = 'bundled:tasks', config = { nodes = { n1 = { labels = { 'gpu' } } }, "
                              "slots = 20, stop_ms = 100, kinds = { nap = { argv = { 'sleep', '600' } } } } }, "
                              + more.format(script=script))
        self.cluster.__enter__()
        self.node = self.cluster.wait_leader()
        wait_until(lambda: json.loads(self.kv("list", "tasks/node/", "-o", "json").stdout)["items"], 10, "the node to register")

    def kv(self, subcommand, *args):
        return moonkeeper("kv", subcommand, "-e", f"127.0.0.1:{self.node.client}", *args)

    def tasks(self, subcommand, *args):
        return moonkeeper("tasks", subcommand, "-e", f"127.0.0.1:{self.node.client}", *args)

    def submit(self, *args):
        done = self.tasks("submit", *args)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout.strip()

    def state(self, task):
        return json.loads(self.tasks("show", task, "-o", "json").stdout)["state"]

    def test_unknown_kind_or_label_is_rejected(self):
        self.start()
        for args, message in ((("nop",), 'unknown kind "nop"; did you mean "nap"?'),
                           (("--label", "disk", "nap"), 'no node has the label "disk"; available: gpu')):
            done = self.tasks("submit", *args)
            self.assertEqual(done.returncode, 1)
            self.assertIn(message, done.stderr)

    def test_list_shows_the_failure_reason(self):
        self.start()
        for command, message in (("exit 3", "exit code 3"), ("kill -9 $$", "terminated by signal KILL")):
            task = self.submit("--", "sh", "-c", command)
            wait_until(lambda: self.state(task) == "failed", 10, "the task to finish")
            self.assertRegex(self.tasks("list").stdout, f"{task} +failed +n1 +1 .* {message}\n")

    def test_task_that_kills_its_node_is_retried_only_manually(self):
        self.start(auto_restart=True)
        pid = os.path.join(self.cluster.directory, "node.pid")

        def write_pid():
            with open(pid + "~", "w") as f:
                f.write(str(self.node.node_pid()))
            os.rename(pid + "~", pid)
        write_pid()
        task = self.submit("--", "sh", "-c", f"kill -9 $(cat {pid}); sleep 600")
        for attempt in (1, 2):
            wait_until(lambda: self.show(task).get("state") == "failed", 20, "the task to fail")
            self.assertEqual(self.show(task)["attempt"], attempt)
            self.assertIn("n1 crashed while running the task", self.tasks("list").stdout)
            write_pid()
            if attempt == 1:
                done = self.tasks("retry", task)
                self.assertEqual((done.returncode, done.stdout), (0, "queued\n"), done.stderr)
        nap = self.submit("nap")
        done = self.tasks("retry", nap)
        self.assertEqual(done.returncode, 6)
        self.assertRegex(done.stderr, f"task {nap} is already (queued|assigned|running)")

    def show(self, task):
        done = self.tasks("show", task, "-o", "json")
        return json.loads(done.stdout) if done.returncode == 0 else {}

    def test_json_list_includes_all_pages(self):
        self.start()
        record = {"state": "done", "kind": "nap", "attempt": 1}
        ops = [{"op": "set", "key": f"tasks/task/{FIRST + i:016x}", "value": record} for i in range(LISTED)]
        for i in range(0, LISTED, 100):
            done = moonkeeper("propose", "-e", f"127.0.0.1:{self.node.client}", "kv", "txn",
                              json.dumps({"ops": ops[i:i + 100]}))
            self.assertEqual(done.returncode, 0, done.stderr)
        self.submit("nap")
        listed = json.loads(self.tasks("list", "-o", "json", "--state", "done").stdout)
        self.assertEqual([task["id"] for task in listed], [f"{FIRST + i:x}" for i in range(LISTED)])
        self.assertEqual({task["kind"] for task in listed}, {"nap"})

    def test_cancel_despite_concurrent_updates(self):
        self.start("{{ name = 'updater', script = '{script}' }}")
        for task in [self.submit("--label", "gpu", "nap") for _ in range(10)]:
            wait_until(lambda: self.state(task) == "running", 10, "the task to start")
            done = self.tasks("cancel", task)
            self.assertEqual(done.returncode, 0, done.stderr)
            wait_until(lambda: self.state(task) == "canceled", 10, "the task to finish")
            self.assertEqual(self.tasks("cancel", task).returncode, 0, "cancel must be idempotent")


if __name__ == "__main__":
    main()
