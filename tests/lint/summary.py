#!/usr/bin/env python3
"""Checks that tests/run.py and .ci/run never count a skipped, missing or flaky test as passed."""
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest

SOURCE = pathlib.Path(__file__).resolve().parents[2]
RUNNER = SOURCE / "tests" / "run.py"
TESTS = """
add_test(good true)
add_test(bad false)
add_test(missing ./no-such-program)
add_test(partial echo "skipped: requires root")
add_test(whole sh -c "echo skipped: requires etcd && exit 77")
set_tests_properties(whole PROPERTIES SKIP_RETURN_CODE 77)
add_test(flaky sh -c "echo >> runs && test `wc -l < runs` -ne 2")
foreach(label real long unsupported)
    add_test(in_${label} false)
    set_tests_properties(in_${label} PROPERTIES LABELS ${label})
endforeach()
"""
# Replaces ./do for .ci/run.
DO = """#!/bin/sh
case $* in
lint*) exit 1 ;;
model) kill -INT 0 ;;
mutate) echo "older: ${MK_OLDER:-}" ;;
"test --real") echo "2 passed, 3 failed, 0 skipped" && exit 1 ;;
*) echo "10 passed, 0 failed, 1 skipped" ;;
esac
"""


class Summary(unittest.TestCase):
    def check(self, pattern, allowed_skips, status, summary, *options):
        with tempfile.TemporaryDirectory() as directory:
            pathlib.Path(directory, "CTestTestfile.cmake").write_text(TESTS)
            result = subprocess.run(
                [sys.executable, RUNNER, directory, "-R", pattern, *options],
                env={**os.environ, "MK_ALLOWED_SKIPS": allowed_skips},
                capture_output=True,
                text=True,
                check=False,
            )
        self.assertEqual((result.returncode, result.stdout.splitlines()[-1]), (status, summary))
        return result.stdout

    def test_skips_are_listed_with_reasons(self):
        output = self.check("good|partial|whole", ".*", 0, "1 passed, 0 failed, 2 skipped")
        self.assertIn("partial skipped:\n    requires root", output)
        self.assertIn("whole skipped:\n    requires etcd", output)

    def test_unexpected_skip_fails(self):
        self.check("partial|whole", "whole", 1, "0 passed, 1 failed, 1 skipped")

    def test_failing_and_missing_programs_fail(self):
        self.check("bad|missing", ".*", 1, "0 passed, 2 failed, 0 skipped")

    def test_one_failure_among_repetitions_fails(self):
        self.check("flaky", "", 0, "1 passed, 0 failed, 0 skipped")
        self.check("flaky", "", 1, "0 passed, 1 failed, 0 skipped", "--repeat", "3")

    def test_suites_are_selected_by_label(self):
        self.check("good|in_", "", 0, "1 passed, 0 failed, 0 skipped", "--suite", "default")
        self.assertIn(
            "in_real failed", self.check("good|in_", "", 1, "1 passed, 1 failed, 0 skipped")
        )
        self.assertIn(
            "in_long failed",
            self.check("good|in_", "", 1, "0 passed, 1 failed, 0 skipped", "--suite", "long"),
        )


class Steps(unittest.TestCase):
    def run_steps(self, *steps):
        """Returns the exit status and the last line of output. Saves all of it in self.output."""
        with tempfile.TemporaryDirectory() as directory:
            root = pathlib.Path(directory)
            shutil.copytree(SOURCE / ".ci", root / ".ci")
            (root / "do").write_text(DO)
            (root / "do").chmod(0o755)
            result = subprocess.run(
                ["bash", root / ".ci" / "run", *steps],
                env={**os.environ, "MK_OLDER": "left over"},
                capture_output=True,
                text=True,
                check=False,
                start_new_session=True,
                # A shell cannot trap a signal that it has inherited as ignored.
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )
        self.output = result.stdout
        return result.returncode, result.stdout.rstrip().rpartition("\n")[2]

    def test_failed_step_does_not_hide_later_steps(self):
        self.assertEqual(self.run_steps(), (1, "32 passed, 4 failed, 3 skipped"))
        self.assertIn("have not passed: .ci/run lint real\n", self.output)

    def test_interruption_lists_the_remaining_steps(self):
        result = self.run_steps("lint", "test", "model", "slow")
        self.assertEqual(result, (130, "10 passed, 2 failed, 1 skipped"))
        self.assertIn("have not passed: .ci/run lint model slow\n", self.output)

    def test_full_run_resumes_at_a_step(self):
        self.run_steps("--from", "containers")
        self.assertEqual(
            re.findall(r"(?m)^==== (\S+)$", self.output), ["containers", "mutate", "summary"]
        )
        self.assertEqual(self.run_steps("--from", "lnog"), (2, ""))

    def test_full_run_has_every_step(self):
        self.run_steps("--help")
        listed = " ".join(re.findall(r"(?m)^    (.*)", self.output)).split()
        self.assertCountEqual(
            listed, re.findall(r"(?m)^step_(.*)\(", (SOURCE / ".ci/run").read_text())
        )

    def test_variables_of_a_manual_run_are_ignored(self):
        self.run_steps("mutate")
        self.assertIn("older: \n", self.output)

    def test_steps_run_by_name(self):
        self.assertEqual(self.run_steps("long"), (0, "10 passed, 0 failed, 1 skipped"))
        self.assertEqual(self.run_steps("long", "lnog"), (2, ""))


if __name__ == "__main__":
    unittest.main()
