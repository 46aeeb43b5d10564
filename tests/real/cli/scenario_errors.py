#!/usr/bin/env python3
"""Tests that errors in scripts and mock functions fail a scenario."""
import os
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from command import main, moonkeeper  # noqa: E402

SCRIPT = 'require("moonkeeper").task.spawn(function() error "boom" end)'
TEST = """
local t = require "moonkeeper.test"
t.it("case", function()
  local c = t.cluster { n = 1, scripts = { "%s" } }
  c:start()
  c:run_until(function() return c:events({ name = "error" })[1] end, 10000)
  %s
end)
"""


class ScenarioErrors(unittest.TestCase):
    def run_case(self, body, *flags, code=1):
        directory = self.enterContext(tempfile.TemporaryDirectory())
        script, test = os.path.join(directory, "app.lua"), os.path.join(directory, "test.lua")
        for path, text in (script, SCRIPT), (test, TEST % (script, body)):
            with open(path, "w") as f:
                f.write(text)
        done = moonkeeper("test", test, *flags, env={"TMPDIR": directory}, timeout=300)
        self.assertEqual(done.returncode, code, done.stdout + done.stderr)
        return done.stdout

    def test_uncaught_error_fails_the_test(self):
        for body in "", "pcall(c.close, c)", "c:allow_errors 'other'", "t.fail 'consequence'":
            self.assertRegex(
                self.run_case(body), r'uncaught error in app "app" on n1 .*boom\s+stack traceback'
            )

    def test_error_during_the_startup_of_a_real_node_fails_the_test(self):
        self.assertIn(
            'uncaught error in app "app"', self.run_case("", "--real", "--timeout-scale", "6")
        )

    def test_allowed_error_passes(self):
        for body in "c:allow_errors()", "c:allow_errors 'bo+m'":
            self.run_case(body, code=0)

    def test_error_in_a_mock_function_fails_the_test(self):
        body = """local _ <close> = c
                  c:allow_errors()
                  c:program("p", function() %s end)
                  c:node(1):eval "mk.exec.run { 'p' }" """
        self.assertIn("bad arguments", self.run_case(body % "t.fail 'bad arguments'"))
        self.assertIn("program result: unknown option", self.run_case(body % "return { cod = 1 }"))


if __name__ == "__main__":
    main()
