#!/usr/bin/env python3
"""Tests `moonkeeper apps tasks`, `apps trace`, `apps logs` and `apps log-level`."""
import json
import os
import subprocess
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, environment, main, moonkeeper  # noqa: E402

TIMEOUT = 60
APP = """local mk = require "moonkeeper"
local function hang() mk.task.channel():recv() end
mk.task.spawn(function() hang() end)
mk.timer.every(100, function() mk.log.debug "tick" end)
mk.task.spawn(function() mk.exec.run({ "echo", "from a child" }, { stdout = "log" }) end)
mk.log.info("started\\27", { answer = 42 })
"""
NOISY = """local mk = require "moonkeeper"
for _ = 1, 1500 do mk.task.spawn(function() mk.task.sleep(1e9) end) end
for i = 1, 150 do mk.log.info(("x"):rep(20000), { i = i }) end
"""


class AppDebugging(unittest.TestCase):
    def start(self, n):
        self.cluster = self.enterContext(Cluster(BINARY, n=n))
        self.cluster.wait_settled(TIMEOUT)
        self.env = {"MOONKEEPER_DATA_DIR": self.cluster.nodes[0].data}
        self.deploy("app", APP)

    def apps(self, *args, code=0):
        """Retries while a running node is too slow to respond, which happens on an overloaded host."""
        running = [node.name for node in self.cluster.nodes if node.process.poll() is None]

        def attempt():
            done = moonkeeper("apps", *args, "--timeout", "30s", env=self.env, timeout=180)
            return not any(f"cannot inspect {name}" in done.stderr for name in running) and done

        done = wait_until(attempt, TIMEOUT, "a response from every running node")
        self.assertEqual(done.returncode, code, done.stdout + done.stderr)
        return done

    def deploy(self, name, source):
        path = os.path.join(self.cluster.directory, name + ".lua")
        with open(path, "w") as f:
            f.write(source)
        self.apps("deploy", name, path, "--trial", "0")

    def logs(self, *args):
        """Omits the node's warning about a slow task, whose presence depends on the speed of the host."""
        lines = map(json.loads, self.apps("logs", *args, "-o", "json").stdout.splitlines())
        return [line for line in lines if not line["message"].startswith("task is slow to yield")]

    def test_all_nodes_are_inspected_through_one(self):
        self.start(2)
        wait_until(lambda: len(self.logs("app")) == 4, TIMEOUT, "the output of both nodes")
        times = [line["time_ms"] for line in self.logs()]
        self.assertEqual(times, sorted(times))
        text, tasks = self.apps("logs").stdout, self.apps("tasks").stdout
        for node in "n1", "n2":
            self.assertIn(f'{node} app: "started\\27" answer=42', text)
            self.assertIn(f"{node} app: from a child", text)
            self.assertRegex(tasks, rf"{node} +app .* task +\S*app.lua:3 +[\d.]+ \w+ +task.recv")
            self.assertRegex(tasks, rf"{node} +app .* timer +\S*app.lua:4 ")
        self.assertIn("app.lua:2: in 'hang'", tasks)

        actions = self.apps("trace", "app", "--subject", "echo", "-o", "json").stdout.splitlines()
        self.assertEqual(
            sorted((action["node"], action["source"][-9:]) for action in map(json.loads, actions)),
            [("n1", "app.lua:5"), ("n2", "app.lua:5")],
        )
        report = os.path.join(self.cluster.directory, "trace.html")
        self.apps("trace", "app", "--report", report)
        with open(report, encoding="utf-8") as f:
            self.assertIn('"run echo"', f.read())

        follower = self.enterContext(
            subprocess.Popen(
                [BINARY, "apps", "logs", "app", "-f", "-n", "1"],
                text=True,
                env=environment(self.env),
                stdout=subprocess.PIPE,
            )
        )
        self.addCleanup(follower.kill)
        self.assertIn("from a child", follower.stdout.readline())
        self.apps("log-level", "debug", "--node", "n2")
        self.assertIn("debug n2 app: tick", follower.stdout.readline())
        self.assertRegex(self.apps("log-level").stdout, r"n1 +info\s+n2 +debug")

        self.cluster.nodes[1].stop()
        partial = self.apps("logs", code=1)
        self.assertIn("n1 app: from a child", partial.stdout)
        self.assertIn("cannot inspect n2", partial.stderr)

    def test_large_results_are_paged_and_a_noisy_app_displaces_only_its_own_lines(self):
        self.start(1)
        self.deploy("noisy", NOISY)
        tasks = json.loads(self.apps("tasks", "noisy", "-o", "json").stdout)
        self.assertEqual(len({task["id"] for task in tasks}), 1500)
        lines = self.logs("noisy", "-n", "1000")
        self.assertIn(len(lines), range(100, 150))
        self.assertEqual(
            [line["fields"]["i"] for line in lines], list(range(151 - len(lines), 151))
        )
        self.assertTrue(lines[0]["message"].endswith("bytes omitted]"))
        self.assertEqual(self.logs("app")[0]["fields"]["answer"], 42)

    def test_invalid_arguments_are_rejected(self):
        self.start(1)
        for args, message in (
            (("tasks", "other"), "no node runs"),
            (("logs", "other"), "no node runs"),
            (("log-level", "loud"), "must be debug"),
            (("logs", "--node", "n9"), "invalid --node"),
        ):
            done = moonkeeper("apps", *args, env=self.env, timeout=TIMEOUT)
            self.assertNotEqual(done.returncode, 0)
            self.assertIn(message, done.stderr)


if __name__ == "__main__":
    main()
