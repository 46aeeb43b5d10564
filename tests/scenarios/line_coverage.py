#!/usr/bin/env python3
"""Tests `moonkeeper test --coverage`."""
import os
import re
import subprocess
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY, environment, main  # noqa: E402

TEST = """local t = require "moonkeeper.test"
t.it("a test", function()
  local c <close> = t.cluster {{ n = 1, {options} }}
  c:start()
  c:wait_leader()
  c:run_for(500)
  {body}
end, {{ seeds = {seeds} }})
"""

# The long comment makes the compiler store an absolute line number.
APP = (
    """#!/usr/bin/env moonkeeper
local mk = require "moonkeeper"
local util = require "util"
local function unused(...)
  print(...)

  return 1
end
local counter = assert(mk.machine.load "counter.sm.lua")
for _ = 1, 3 do
  util.add(counter)
end
"""
    + "--\n" * 200
    + """if not counter then
  unused()
end
"""
)
UTIL = """return {
  add = function(counter)
    counter:propose "add"
  end,
}
"""
MACHINE = """-- version VERSION
return { name = "counter", version = VERSION, apply = {
  add = function(st)
    st.n = (st.n or 0) + #"x"
  end,
  reset = function(st)
    st.n = 0
  end,
} }
"""

# Each loop is preempted many times, and the log lines add the simulated time to the trace hash.
BUSY = """local mk = require "moonkeeper"
local function spin(count)
  local sum = 0
  for i = 1, count do
    sum = sum + i
  end
  mk.log.info("spun", { clock = os.clock() })
end
spin(1000003)
mk.task.sleep(1)
coroutine.wrap(spin)(1000003)
local machine = assert(mk.machine.load "spin.sm.lua")
mk.log.info("rejected", { err = tostring(select(2, machine:propose "spin")) })
"""
SPIN = """return { name = "spin", version = 1, apply = { spin = function(st)
  for i = 1, math.maxinteger do
    st.n = i
  end
end } }
"""


class Coverage(unittest.TestCase):
    def setUp(self):
        temporary = tempfile.TemporaryDirectory(prefix="moonkeeper-")
        self.addCleanup(temporary.cleanup)
        self.directory = os.path.realpath(temporary.name)

    def write(self, name, text):
        path = os.path.join(self.directory, name)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w") as f:
            f.write(text)

    def write_app(self, directory, version=1):
        self.write(f"{directory}/main.lua", APP + f"-- version {version}\n")
        self.write(f"{directory}/util.lua", UTIL + f"-- version {version}\n")
        self.write(f"{directory}/counter.sm.lua", MACHINE.replace("VERSION", str(version)))

    def run_test(self, *flags, options="", body="", seeds=1, code=0):
        self.write("test.lua", TEST.format(options=options, body=body, seeds=seeds))
        result = subprocess.run(
            [BINARY, "test", "test.lua", *flags],
            cwd=self.directory,
            text=True,
            capture_output=True,
            timeout=120,
            env=environment(),
        )
        self.assertEqual(result.returncode, code, result.stdout + result.stderr)
        return result

    def counts(self):
        """Returns {relative path: {line: count}} from the tracefile, whose sources must exist."""
        with open(os.path.join(self.directory, "lcov.info")) as f:
            records = re.findall(
                r"TN:\nSF:(.*)\n((?:DA:.*\n)+)LF:(\d+)\nLH:(\d+)\nend_of_record\n", f.read()
            )
        files = {}
        for path, data, found, hit in records:
            lines = {int(line): int(count) for line, count in re.findall(r"DA:(\d+),(\d+)", data)}
            self.assertEqual((len(lines), sum(map(bool, lines.values()))), (int(found), int(hit)))
            self.assertTrue(os.path.isabs(path) and os.path.isfile(path), path)
            files[os.path.relpath(path, self.directory)] = lines
        return files

    def test_counts_are_summed_over_runs_that_crash_and_fail(self):
        self.write_app("app")
        result = self.run_test(
            "--coverage",
            options='scripts = { "./app/main.lua" }',
            seeds=2,
            body='c:crash(1, { host = true }); t.fail "on purpose"',
            code=1,
        )
        files = self.counts()
        self.assertEqual(list(files), ["app/counter.sm.lua", "app/main.lua", "app/util.lua"])
        self.assertEqual(
            files["app/main.lua"], {2: 2, 3: 2, 5: 0, 7: 0, 9: 2, 10: 8, 11: 6, 213: 2, 214: 0}
        )
        self.assertEqual(files["app/util.lua"][3], 6)
        self.assertEqual(
            [files["app/counter.sm.lua"].get(line) for line in (1, 4, 7)], [None, 6, 0]
        )
        self.assertRegex(result.stdout, r"\napp/main.lua +9 +6 +66%  5-7, 214\n")

    def test_versions_of_a_deployed_app_resolve_to_their_own_files(self):
        self.write_app("v1", 1)
        self.write_app("v2", 2)
        self.write("v2/unused.lua", "return 1\n")
        self.run_test(
            "--coverage",
            body="""
          t.ok(c:deploy("app", "v1/main.lua", { trial_ms = 100 }))
          t.ok(c:deploy("app", "v2", { trial_ms = 100 }))
          c:propose("counter", "reset")""",
        )
        files = self.counts()
        for version, resets in ("v1", 0), ("v2", 1):
            self.assertEqual(files[f"{version}/util.lua"][3], 3)
            self.assertEqual(
                [files[f"{version}/counter.sm.lua"][line] for line in (4, 7)], [3, resets]
            )
        self.assertEqual(files["v2/unused.lua"], {1: 0})

    def test_lua_modules_are_omitted(self):
        self.write_app("app")
        self.write("rocks/share/lua/5.4/util.lua", UTIL)
        os.remove(os.path.join(self.directory, "app/util.lua"))
        os.symlink("../rocks", os.path.join(self.directory, "app/lua_modules"))
        deploy = 't.ok(c:deploy("app", "app/main.lua", { trial_ms = 100 }))'
        for arguments in {"options": 'scripts = { "app/main.lua" }'}, {"body": deploy}:
            self.run_test("--coverage", **arguments)
            self.assertEqual(set(self.counts()), {"app/main.lua", "app/counter.sm.lua"})

    def test_embedded_files_are_copied_and_the_library_is_optional(self):
        cron = 'scripts = { "bundled:cron" }, config = { jobs = {} }'
        self.run_test("--coverage", options=cron)
        self.assertEqual(
            {os.path.dirname(path) for path in self.counts()},
            {"lcov.info.sources/scripts", "lcov.info.sources/scripts/cron"},
        )
        result = self.run_test("--coverage-builtin", "--format", "tap", options=cron)
        self.assertNotIn("never ran", result.stdout)
        self.assertIn("never ran", result.stderr)
        files = self.counts()
        for path in (
            "scripts/cron.lua",
            "scripts/cron/plan.lua",
            "lua/moonkeeper/apps/manager.lua",
            "lua/moonkeeper/init.lua",
            "lua/moonkeeper/machines/kv.sm.lua",
        ):
            self.assertTrue(any(files["lcov.info.sources/" + path].values()), path)

    def test_preemption_and_metering_are_unchanged(self):
        self.write("busy.lua", BUSY)
        self.write("spin.sm.lua", SPIN)
        traces = []
        for flags in [], ["--coverage"]:
            result = self.run_test(
                "--trace", "trace.txt", *flags, options='scripts = { "busy.lua" }'
            )
            with open(os.path.join(self.directory, "trace.txt")) as f:
                traces.append((re.search(r"trace hash (\w+)", result.stdout)[1], f.read()))
        self.assertIn("exceeded the instruction limit", traces[0][1])
        self.assertEqual(traces[0], traces[1])
        self.assertEqual(self.counts()["busy.lua"][5], 2 * 1000003)

    def test_usage_errors(self):
        for flags, message in (
            (["--coverage", "--real"], "remove --real"),
            (["--coverage-file", "test.lua"], "cannot use test.lua as an output file"),
            (["--coverage-file", "missing/lcov.info"], "missing/lcov.info: No such file"),
        ):
            result = self.run_test(*flags, code=2)
            self.assertIn(message, result.stderr)
            self.assertEqual(result.stdout, "")


if __name__ == "__main__":
    main()
