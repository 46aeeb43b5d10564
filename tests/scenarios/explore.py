#!/usr/bin/env python3
"""Tests the search of c:explore through `moonkeeper test`."""
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
import xml.etree.ElementTree

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY, environment, main  # noqa: E402

FAULT_LINES = re.compile(r"faults \(seconds, fault\)\n((?:.+\n)+)")
TIMING = re.compile(r"simulated in [\d.]+ s")

SCRIPT = """local mk = require "moonkeeper"
mk.while_leader("pay", function()
  mk.task.sleep(500)
  if not mk.kv.get "paid" then
    mk.http.post "http://bank.example/pay"
    assert(mk.kv.set("paid", true))
  end
  if mk.kv.set("shipped", true, { if_version = 0 }) then mk.exec.run { "ship" } end
end)
"""
TEST = """local t = require "moonkeeper.test"
t.it("pays", function()
  local c <close> = t.cluster { scripts = { "pay.lua" } }
  c:http_server("http://bank.example/", {})
  c:program("ship", { run_ms = 10 })
  c:start()
  %s
end, { seeds = 2, timeout_ms = 5000 })
"""
PAID_ONCE = '\nc:check_at_most_once { url = "http://bank.example/" }'
SHIPPED = '\nc:run_for(3000)\nt.ge(#c:programs(), 1, "shipments")'


def run(*arguments, cwd=None):
    """Returns the result with all output in `stdout`, except for the progress lines."""
    result = subprocess.run([BINARY, "test", *arguments], cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                            text=True, timeout=900, env=environment())
    result.stdout = re.sub(r"(?m)^  exploring .*\n", "", result.stdout)
    return result


def list_schedules(output):
    """Returns the descriptions of the faults of each reported failure."""
    return [[line.split(None, 1)[1] for line in block.splitlines()] for block in FAULT_LINES.findall(output)]


class Search(unittest.TestCase):
    def setUp(self):
        self.directory = tempfile.mkdtemp(prefix="moonkeeper-")
        self.addCleanup(shutil.rmtree, self.directory)

    def run_test(self, body, *flags, code):
        for name, text in ("pay.lua", SCRIPT), ("test.lua", TEST % body):
            with open(os.path.join(self.directory, name), "w") as f:
                f.write(text)
        result = run("test.lua", *flags, cwd=self.directory)
        self.assertEqual(result.returncode, code, result.stdout)
        return result.stdout

    def test_distinct_failures_are_minimal_reproducible_and_independent_of_jobs(self):
        body = 'c:explore { for_ms = 1000, runs = 40, faults = { "crash" } }' + PAID_ONCE + SHIPPED
        output = self.run_test(body, "--jobs", "1", code=1)
        self.assertEqual(TIMING.sub("", output), TIMING.sub("", self.run_test(body, "--jobs", "3", code=1)))
        self.assertIn("was received 2 times", output)
        self.assertIn("shipments: 0 is not at least 1", output)
        self.assertIn("explored 40 schedules", output)
        schedules = list_schedules(output)
        self.assertEqual([len(faults) for faults in schedules], [1, 1], output)
        for command, faults in zip(re.findall(r"to reproduce: (.*)", output), schedules):
            self.assertRegex(faults[0], r"^n\d crashed .* \(pay.lua:[5-8]\), for 1 s$")
            replay = subprocess.run(command, shell=True, cwd=self.directory, capture_output=True, text=True)
            self.assertEqual((replay.returncode, list_schedules(replay.stdout)), (1, [faults]), replay.stdout)

    def test_passing_search_states_its_extent(self):
        """A lost reply raises an error in the script, and lasts longer than the test's timeout."""
        body = 'c:explore { for_ms = 1000, runs = 5, faults = { "lose_reply" }, max_faults = 1 }'
        output = self.run_test(body, code=0)
        self.assertRegex(output, r"explored \d schedules with \d faults: none failed .*not a proof")
        self.assertRegex(output, r"faults hit \d of the 4 lines that made calls")

    def test_lines_that_were_not_hit_are_listed(self):
        output = self.run_test("c:explore { for_ms = 1000, runs = 1, max_faults = 1 }", code=0)
        self.assertRegex(output, r"; not hit: pay.lua:\d, pay.lua:\d, pay.lua:\d")

    def test_failure_without_faults_is_not_searched(self):
        output = self.run_test('c:explore { for_ms = 1000 } t.fail "always"', code=1)
        self.assertIn("failed with 2 of 2 seeds", output)
        self.assertNotIn("explored", output)

    def test_faults_of_a_later_interval_are_found_and_reported_in_junit(self):
        options = 'runs = 12, faults = { "crash" }, max_faults = 1'
        body = f"c:explore {{ for_ms = 1, {options} }} c:explore {{ for_ms = 1000, {options} }} c:run_for(2000)"
        root = xml.etree.ElementTree.fromstring(self.run_test(body + PAID_ONCE, "--format", "junit", code=1))
        self.assertRegex(root.find(".//failure").text, r"(?s)n\d crashed .* --schedule .*interval=2")

    def test_cluster_is_healed_when_explore_returns(self):
        body = """c:explore { for_ms = 1000 }
          t.ge(c:now_ms(), 20000)
          for _, node in ipairs(c:nodes()) do t.eq(node:last_applied(), c:leader():commit_index()) end"""
        schedule = ", ".join(f'{{fault="{fault}", target={node}, delay_ms=900, for_ms=20000}}'
                             for node, fault in enumerate(["power_loss", "pause", "partition"], 1))
        self.run_test(body, "--schedule", schedule, code=0)

    def test_replay_fails_if_a_fault_does_not_occur(self):
        output = self.run_test("c:explore { for_ms = 1000 }", "--schedule", '{fault="crash", at="pay.lua:99"}', code=1)
        self.assertIn('the fault {fault="crash", at="pay.lua:99"} did not occur', output)

    def test_transient_error_is_allowed_only_after_a_fault(self):
        body = 'c:inject { fault = "lose_reply", at = "pay.lua:6" } c:explore { for_ms = 7000, runs = 1 }'
        self.run_test(body, code=0)
        body = """c:explore { for_ms = 1, runs = 1 }
          c:wait_leader():eval 'mk.while_leader("x", function() error("timeout: no fault", 0) end)'
          c:run_for(100)"""
        self.assertIn("timeout: no fault", self.run_test(body, code=1))

    def test_invalid_schedules_are_rejected(self):
        body = "c:explore { for_ms = 1 }"
        self.assertIn("--schedule:1: ", self.run_test(body, "--schedule", "{", code=1))
        self.assertIn("expected faults such as", self.run_test(body, "--schedule", 'fault="crash"', code=1))
        self.assertIn("did you mean 'crash'", self.run_test(body, "--schedule", '{fault="crush"}', code=1))
        self.assertIn("no selected test calls c:explore", self.run_test("", "--schedule", "", code=2))


class EachFault(unittest.TestCase):
    """Each fault of a dependency or an operator exposes a script in bugs/, but not its corrected version."""
    SCHEDULES = {
        "ignored_status": '{fault="http_error", kind="http", status=429}',
        "dropped_refusal": '{fault="refuse", kind="http"}',
        "missing_program": '{fault="start_error", kind="program"}',
        "ignored_exit": '{fault="exit_error", kind="program"}',
        "truncated_output": '{fault="partial_output", kind="program"}',
        "unsaved_file": '{fault="file_error", kind="file"}',
        "overlapping_polls": '{fault="slow_reply", kind="http"}',
        "late_write": '{fault="late_request", kind="http", for_ms=5000}',
        "stubborn_holder": '{fault="host_error", kind="program", point="effect", for_ms=30000}',
        "no_timeout": '{fault="host_hang", kind="program", for_ms=30000}',
        "hidden_outage": '{fault="host_error", kind="http", for_ms=30000}',
        "stale_problem": '{fault="refuse", kind="http"}, {fault="transfer", kind="http"}',
        "endless_drain": '{fault="drain", delay_ms=2000, for_ms=3000}',
        "stale_flag": '{fault="move", kind="program"}',
        "doubled_timer": '{fault="reconfigure", kind="program"}',
    }

    def test_only_the_buggy_version_fails(self):
        for name, schedule in self.SCHEDULES.items():
            with self.subTest(name):
                output = run(KnownBugs.FILE, "--filter", name, "--schedule", schedule).stdout
                self.assertEqual(re.findall(r"(?m)^  (ok|FAIL) +(\w+)", output),
                                 [("FAIL", "buggy"), ("ok", "corrected")], output)
                self.assertNotIn("did not occur", output)


class KnownBugs(unittest.TestCase):
    """Explores the scripts in bugs/ with the default options."""
    FILE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "bugs", "all.lua")
    FAULTS_NEEDED = {"faulty_recovery": 2, "stale_cache": 2, "stale_problem": 2, "watch_gap": 2}

    def list_bugs(self):
        names = re.findall(r": buggy (\w+)", run(self.FILE, "--list").stdout)
        self.assertGreaterEqual(len(names), 29)
        return names

    def test_every_bug_is_found_with_a_short_schedule(self):
        for name in self.list_bugs():
            with self.subTest(name):
                output = run(self.FILE, "--filter", f"buggy {name}").stdout
                self.assertRegex(output, r"explored \d+ schedules with \d+ faults: \d+ failed")
                self.assertLessEqual(len(list_schedules(output)[0]), self.FAULTS_NEEDED.get(name, 1), output)

    def test_every_corrected_script_passes(self):
        result = run(self.FILE, "--filter", "corrected")
        self.assertEqual(result.returncode, 0, result.stdout)
        self.assertEqual(result.stdout.count("none failed"), len(self.list_bugs()))


if __name__ == "__main__":
    main()
