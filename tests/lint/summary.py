#!/usr/bin/env python3
"""Checks that tests/run.py never counts a skipped or missing test as passed."""
import os
import pathlib
import subprocess
import sys
import tempfile
import unittest

RUNNER = pathlib.Path(__file__).resolve().parent.parent / "run.py"
TESTS = """
add_test(good true)
add_test(bad false)
add_test(missing ./no-such-program)
add_test(partial echo "skipped: requires root")
add_test(whole sh -c "echo skipped: requires etcd && exit 77")
set_tests_properties(whole PROPERTIES SKIP_RETURN_CODE 77)
"""


class Summary(unittest.TestCase):
    def check(self, pattern, allowed_skips, status, summary):
        with tempfile.TemporaryDirectory() as directory:
            pathlib.Path(directory, "CTestTestfile.cmake").write_text(TESTS)
            result = subprocess.run([sys.executable, RUNNER, directory, "-R", pattern],
                                    env={**os.environ, "MK_ALLOWED_SKIPS": allowed_skips},
                                    capture_output=True, text=True, check=False)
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


if __name__ == "__main__":
    unittest.main()
