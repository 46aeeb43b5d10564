#!/usr/bin/env python3
"""Checks the budget of the default suite: budget.py MOONKEEPER_TYPED"""
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY, main  # noqa: E402

TESTS = pathlib.Path(__file__).resolve().parents[1]
HEAD = """local t = require "moonkeeper.test"
local function run(clusters, ms)
  for _ = 1, clusters do
    local c <close> = t.cluster { n = 3 }
    c:start()
    c:run_for(ms)
  end
end
"""


def scenario(name, body):
    return f't.it("{name}", function() {body} end, {{ timeout_ms = 2000000 }})\n'


class Budget(unittest.TestCase):
    def run_suite(self, suite, *scenarios, other_tests=""):
        """Returns the exit status and the output of run.py."""
        with tempfile.TemporaryDirectory() as directory:
            pathlib.Path(directory, "a.lua").write_text(HEAD + "".join(scenarios))
            pathlib.Path(directory, "CTestTestfile.cmake").write_text(
                f"set(binary [[{BINARY}]])\nset(root [[{directory}]])\nset(directories [[{directory}]])\n"
                f"set(timeout 600)\ninclude([[{TESTS}/scenarios/one_seed.cmake]])\n{other_tests}"
            )
            result = subprocess.run(
                [sys.executable, TESTS / "run.py", directory, "--suite", suite],
                capture_output=True,
                text=True,
                check=False,
            )
        return result.returncode, result.stdout

    def test_long_runs_and_many_starts_exceed_the_limit(self):
        status, output = self.run_suite(
            "default",
            scenario("short", "run(1, 1000)"),
            scenario("long", "run(1, 1000000)"),
            scenario("many", "run(20, 1)"),
        )
        self.assertEqual(status, 1, output)
        self.assertRegex(output, r'long: [\d,]+ steps\n.*many: [\d,]+ steps\n.*add "\[slow\]"')
        self.assertNotIn("short:", output)

    def test_steps_do_not_depend_on_the_other_scenarios(self):
        # The runner fills the bytecode cache in advance if it has many scenarios.
        outputs = [
            self.run_suite(
                "default", scenario("many", "run(20, 1)"), *count * [scenario("empty", "")]
            )[1]
            for count in (0, 10)
        ]
        alone, among_others = (re.search(r"many: [\d,]+ steps", output)[0] for output in outputs)
        self.assertEqual(alone, among_others)

    def test_marked_scenarios_have_no_limit(self):
        status, output = self.run_suite("slow", scenario("long [slow]", "run(1, 1000000)"))
        self.assertEqual(status, 0, output)

    def test_long_mark_overrides_the_slow_mark_of_a_group(self):
        scenarios = (
            scenario("a", ""),
            scenario("b [slow]", ""),
            scenario("[slow] c [long]", "error()"),
        )
        for suite, status in ("default", 0), ("slow", 0), ("long", 1):
            self.assertEqual(self.run_suite(suite, *scenarios)[0], status, suite)

    def test_each_scenario_runs_in_one_suite(self):
        for fails, passes, mark, other_mark in ("slow", "default", "[slow]", ""), (
            "default",
            "slow",
            "",
            "[slow]",
        ):
            scenarios = scenario(f"bad {mark}", "error()"), scenario(f"good {other_mark}", "")
            self.assertEqual(self.run_suite(fails, *scenarios)[0], 1)
            self.assertEqual(self.run_suite(passes, *scenarios)[0], 0)

    def test_total_of_all_tests_is_limited(self):
        half = 'sh -c "yes steps: 40000 b.lua | head -n 400"'
        status, output = self.run_suite(
            "default", scenario("empty", ""), other_tests=f"add_test(b {half})"
        )
        self.assertEqual(status, 0, output)
        status, output = self.run_suite(
            "default", scenario("empty", ""), other_tests=f"add_test(b {half})\nadd_test(c {half})"
        )
        self.assertEqual((status, output.splitlines()[-1]), (1, "3 passed, 1 failed, 0 skipped"))


if __name__ == "__main__":
    main()
