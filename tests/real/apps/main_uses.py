#!/usr/bin/env python3
"""Tests the three main uses on real processes: hooks, bundled scripts and scenarios.

These cases belong to the default suite, so no result may depend on timing. The apps are deployed to three
nodes with TLS and tokens."""
import json
import os
import pathlib
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import node_log  # noqa: E402
from cluster import TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from growing_file import complete_lines  # noqa: E402
from scheduling import suite  # noqa: E402
from secured import SETTINGS  # noqa: E402

HOOKS = """
local mk = require "moonkeeper"
mk.on("leader_elected", function(ev) mk.log.info("saw leader", { value = ev.leader_id }) end)
mk.on("term_change", function(ev) mk.log.info("saw term", { value = ev.term }) end)
mk.on("commit", function(ev) mk.log.info("saw commit", { value = ev.index }) end)
"""

LEADER_ONLY = """
local mk = require "moonkeeper"
mk.while_leader("counter", function(lead)
  local count, err = mk.kv.get("count", { timeout_ms = 60000 })
  if err then return end
  count = (count or 0) + 1
  if mk.kv.set("count", count, { fence = lead, timeout_ms = 60000 }) then
    mk.log.info("counted", { value = count })
  end
  mk.task.event():wait()
end)
"""

SCENARIO = """
local t = require "moonkeeper.test"
t.it("the next leader continues to count", function(mode)
  local c <close> = t.cluster { n = 3, mode = mode, election_ms = { 10000, 11000 }, scripts = { "%s" } }
  local function wait_above(count)
    return c:run_until(function()
      local value = (c:query("kv", "get", { key = "count" }) or {}).value
      return value and value > count and value
    end, 60000)
  end
  c:start()
  local leader = c:wait_leader(60000)
  local before = wait_above(0)
  c:crash(leader.id)
  wait_above(before)
  %s
end, { timeout_ms = 180000 })
"""


class DeploymentTest(unittest.TestCase):
    def setUp(self):
        self.cluster = Cluster(BINARY, extra=SETTINGS).__enter__()
        self.addCleanup(lambda: self.cluster.__exit__(*failure(self)))
        self.directory = pathlib.Path(self.cluster.directory)
        self.leader = self.cluster.wait_leader()
        self.followers = [node for node in self.cluster.nodes if node is not self.leader]

    def cli(self, *arguments):
        done = moonkeeper(
            "--timeout",
            f"{TIMEOUT}s",
            *arguments,
            timeout=2 * TIMEOUT,
            env={"MOONKEEPER_DATA_DIR": self.followers[0].data},
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return done.stdout

    def write(self, name, text):
        (self.directory / name).write_text(text)
        return self.directory / name


@suite("default")
class Hooks(DeploymentTest):
    def deploy(self, source):
        self.cli("apps", "deploy", "app", self.write("app.lua", source), "--trial", "0")

    def wait_logged(self, nodes, message, value):
        for node in nodes:
            wait_until(
                lambda: any(line["value"] == str(value) for line in node_log.lines(node, message)),
                TIMEOUT,
                f'{node.name} to log "{message}" with the value {value}',
            )

    def test_commit_hook_runs_on_every_node(self):
        self.deploy(HOOKS)
        written = json.loads(self.cli("kv", "set", "color", "blue", "-o", "json"))
        self.wait_logged(self.cluster.nodes, "saw commit", written["version"])

    def test_election_hooks_report_the_successor_of_a_crashed_leader(self):
        self.deploy(HOOKS)
        self.leader.kill()
        successor = self.cluster.wait_leader()
        self.wait_logged(self.followers, "saw leader", successor.name)
        self.wait_logged(self.followers, "saw term", successor.status()["term"])

    def test_leader_only_work_continues_after_a_transfer(self):
        self.deploy(LEADER_ONLY)
        self.wait_logged([self.leader], "counted", 1)
        self.cli("transfer", self.followers[1].name)
        self.wait_logged(self.followers[1:], "counted", 2)
        self.assertEqual(node_log.lines(self.followers[0], "counted"), [])


@suite("default")
class BundledScripts(DeploymentTest):
    def deploy(self, name, settings, then):
        """Replaces ARGV in the settings with a program that records its node and then runs a shell command.
        The program holds a file lock, and records an overlap if another instance has it."""
        program = self.write(
            "program.sh",
            f"""
            cd "$(dirname "$0")" && exec 9>lock >>starts
            flock -n 9 || echo overlap
            echo "$MOONKEEPER_NODE"
            {then}""",
        )
        config = self.write(
            "config.lua", "return " + settings.replace("ARGV", f'argv = {{ "sh", "{program}" }}')
        )
        self.cli("apps", "deploy", name, f"bundled:{name}", "--config", config, "--trial", "0")

    def wait_starts(self, count):
        """Returns the nodes on which the program has started."""
        wait_until(
            lambda: len(complete_lines(self.directory / "starts")) >= count,
            TIMEOUT,
            f"start {count}",
        )
        starts = complete_lines(self.directory / "starts")
        self.assertNotIn("overlap", starts)
        return starts

    def check_worker_moves(self, fault):
        self.deploy("worker", "{ workers = { { name = 'a', ARGV } } }", then="exec sleep 600")
        holder = next(
            node for node in [self.leader, *self.followers] if [node.name] == self.wait_starts(1)
        )
        fault(holder)
        self.assertNotEqual(self.wait_starts(2)[1], holder.name)

    def test_worker_moves_when_its_node_crashes(self):
        self.check_worker_moves(lambda holder: holder.kill())

    def test_worker_moves_when_its_node_stops(self):
        self.check_worker_moves(lambda holder: self.assertEqual(holder.stop(TIMEOUT), 0))

    def test_cron_run_is_retried_on_another_node_after_a_crash(self):
        self.deploy(
            "cron",
            "{ jobs = { { name = 'a', schedule = '@yearly', retries = 1, retry_ms = 0, ARGV } } }",
            then="exec sleep 600",
        )
        self.cli("cron", "run", "a")
        [first] = [
            node for node in (self.leader, *self.followers) if [node.name] == self.wait_starts(1)
        ]
        first.kill()
        self.assertNotEqual(self.wait_starts(2)[1], first.name)

    def test_task_runs_once_and_reports_its_node(self):
        self.deploy("tasks", "{ kinds = { a = { ARGV } } }", then="true")
        task = self.cli("tasks", "submit", "a").strip()

        def show():
            return json.loads(self.cli("tasks", "show", task, "-o", "json"))

        wait_until(lambda: show()["state"] == "done", TIMEOUT, "the task to finish")
        self.assertEqual(self.wait_starts(1), [show()["node"]])


@suite("default")
class Scenarios(unittest.TestCase):
    def run_scenario(self, last_statement, *flags):
        with tempfile.TemporaryDirectory(prefix="moonkeeper-") as directory:
            script, scenario = pathlib.Path(directory, "counter.lua"), pathlib.Path(
                directory, "counter_test.lua"
            )
            script.write_text(LEADER_ONLY)
            scenario.write_text(SCENARIO % (script, last_statement))
            return moonkeeper(
                "test", scenario, *flags, timeout=4 * TIMEOUT, env={"TMPDIR": directory}
            )

    def test_scenario_passes_in_simulation_and_on_real_processes(self):
        for flags in [], ["--real"]:
            done = self.run_scenario("t.ne(c:wait_leader(60000).id, leader.id)", *flags)
            self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def test_failure_on_real_processes_names_its_line(self):
        done = self.run_scenario("t.ok(leader:alive(), 'the crashed node runs')", "--real")
        self.assertEqual(done.returncode, 1, done.stdout + done.stderr)
        self.assertRegex(done.stdout, r"(?s)counter_test\.lua:16.*the crashed node runs")


if __name__ == "__main__":
    main()
