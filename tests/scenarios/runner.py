#!/usr/bin/env python3
"""Tests the arguments, output and exit codes of `moonkeeper test`."""
import os
import pathlib
import re
import shutil
import signal
import string
import subprocess
import sys
import tempfile
import time
import unittest
import xml.etree.ElementTree

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY, environment, main, moonkeeper  # noqa: E402

FIXTURES = pathlib.Path(__file__).resolve().parent / "lib" / "runner"


def fixture(name, **values):
    """Returns the Lua source in lib/runner/NAME.lua.in, with each $KEY replaced by its value.

    The tests expect certain line numbers, and some of the files are invalid on purpose. Their
    extension keeps the formatter and the linter away from them."""
    return string.Template((FIXTURES / f"{name}.lua.in").read_text()).substitute(values)


def with_cluster(nodes, steps, apps="scripts = { 'app.lua' }"):
    """Returns the body of a test that starts a cluster, `c`, and then takes these steps."""
    return fixture("cluster", nodes=nodes, apps=apps, steps=steps)


class Runner(unittest.TestCase):
    def setUp(self):
        self.directory = tempfile.mkdtemp(
            prefix="moonkeeper test "
        )  # Printed commands must quote spaces.

    def tearDown(self):
        shutil.rmtree(self.directory, ignore_errors=True)

    def file(self, text, name="test.lua"):
        path = os.path.join(self.directory, name)
        with open(path, "w") as f:
            f.write(text)
        return path

    def run_text(self, text, *flags, code=0):
        result = moonkeeper("test", self.file(text), *flags, timeout=120)
        self.assertEqual(result.returncode, code, result.stdout + result.stderr)
        return result

    def assert_usage_error(self, words, *arguments):
        """Expects exit code 2, no output and a one-line error message."""
        result = moonkeeper("test", *arguments, timeout=120)
        self.assertEqual((result.returncode, result.stdout), (2, ""), result.stderr)
        self.assertEqual(result.stderr.count("\n"), 1, result.stderr)
        self.assertIn(words, result.stderr)


class Files(Runner):
    """Test files that are missing or fail to load."""

    def assert_load_error(self, where, words, path):
        """Expects one failed test, whatever the filter, and the same error from --list."""
        result = moonkeeper("test", path, "--filter", "other", timeout=120)
        self.assertEqual(result.returncode, 1, result.stderr)
        self.assertRegex(result.stdout, f"(?s)FAIL  loading the file.*{re.escape(words)}")
        self.assertIn(where, result.stdout)
        result = moonkeeper("test", path, "--list", timeout=120)
        self.assertEqual(result.returncode, 1, result.stderr)
        self.assertIn(f"{where}: {words}", result.stderr)

    def test_syntax_error_reports_its_line(self):
        path = self.file(fixture("syntax_error"))
        self.assert_load_error(f"{path}:2", "<name> or '...' expected near 'end'", path)

    def test_error_in_describe_reports_its_line(self):
        path = self.file(fixture("error_in_describe"))
        self.assert_load_error(f"{path}:4", "attempt to index a nil value", path)

    def test_endless_main_chunk_is_killed(self):
        path = self.file(fixture("endless_main_chunk"))
        self.assert_load_error(path, "killed: exceeded the CPU time limit", path)

    def test_missing_file(self):
        path = os.path.join(self.directory, "missing.lua")
        self.assert_load_error(path, "No such file or directory", path)

    def test_load_error_is_in_each_report_and_other_files_run(self):
        self.file('require "moonkeeper.test" require "missing_helper"', "a_test.lua")
        self.file(fixture("passes"), "b_test.lua")
        junit = moonkeeper("test", self.directory, "--format", "junit", timeout=120)
        suites = xml.etree.ElementTree.fromstring(junit.stdout)
        self.assertEqual([junit.returncode, suites.get("failures")], [1, "1"])
        self.assertGreater(int(suites.get("tests")), 1)
        self.assertIn("missing_helper", suites.find(".//failure").get("message"))
        tap = moonkeeper("test", self.directory, "--format", "tap", timeout=120)
        self.assertRegex(tap.stdout, r"(?s)not ok 1 .*missing_helper.*\nok 2 ")

    def test_returned_error_fails_a_test_or_a_setup_function(self):
        returns = 'function() return nil, { code = "conflict", message = "stale" } end'
        for source in (
            f't.it("a", {returns})',
            f't.before_each({returns}) t.it("a", function() end)',
        ):
            output = self.run_text(f'local t = require "moonkeeper.test"\n{source}', code=1).stdout
            self.assertRegex(output, r"test.lua:2: the function has returned the error .*stale")

    def test_file_without_tests(self):
        path = self.file("local _ = 1\n")
        self.assert_usage_error(f"no tests found in {path}", path)

    def test_unknown_test_option(self):
        path = self.file(fixture("unknown_option"))
        self.assert_load_error(
            f"{path}:2", "t.it: unknown option seed; expected modes, seeds or timeout_ms", path
        )


class Flags(Runner):
    def test_invalid_values(self):
        path = self.file(fixture("passes"))
        self.assert_usage_error(
            'invalid --seed "x": must be a non-negative integer', path, "--seed", "x"
        )
        self.assert_usage_error(
            'invalid --seeds "0": must be a positive integer', path, "--seeds", "0"
        )
        self.assert_usage_error('invalid --jobs "0": must be between 1 and', path, "--jobs", "0")
        self.assert_usage_error(
            'invalid --format "xml": must be tap or junit', path, "--format", "xml"
        )
        self.assert_usage_error("did you mean --format?", path, "--fromat", "tap")
        self.assert_usage_error('no test has "nothing" in its name', path, "--filter", "nothing")

    def test_seeds_multiplies_runs_and_seed_selects_one(self):
        self.assertIn("; 3 runs,", self.run_text(fixture("three_seeds")).stdout)
        self.assertIn("; 12 runs,", self.run_text(fixture("three_seeds"), "--seeds", "4").stdout)
        self.assertIn("; 1 run,", self.run_text(fixture("three_seeds"), "--seed", "9").stdout)

    def test_first_seed_can_be_omitted(self):
        output = self.run_text(
            fixture("fails_with_three_seeds"), "--omit-first-seed", "-j", "1", code=1
        ).stdout
        self.assertIn("2 of 2 seeds: 2, 3;", output)
        self.assertIn("0 passed, 1 failed; 2 runs,", output)

    def test_skipping_every_test_is_an_error(self):
        for flags in (), ("--format", "tap"):
            self.assertIn(
                "all tests were skipped: they require a run with --real\n",
                self.run_text(fixture("requires_real"), *flags, code=2).stderr,
            )
        sim = fixture("requires_sim")
        self.assertIn(
            "all tests were skipped: they require a run without --real\n",
            self.run_text(sim, "--real", code=2).stderr,
        )
        self.assertIn(
            "1 passed, 0 failed, 1 skipped", self.run_text(fixture("passes_and_skips")).stdout
        )

    def test_filter_matches_the_qualified_name(self):
        text = fixture("group")
        output = self.run_text(text, "--filter", "group > pass").stdout
        self.assertIn("1 passed, 0 failed; 1 run,", output)

    def test_filters_can_be_repeated(self):
        text = fixture("five_names")
        output = self.run_text(
            text, "--list", "-f", "a", "--filter", "e", "--filter-out", "c", "--filter-out=d"
        ).stdout
        self.assertEqual(re.findall(r": (\w+) \(", output), ["ab", "e"])
        self.assert_usage_error(
            "no test passes the filters", self.file(text), "-f", "e", "--filter-out", "e"
        )

    def test_parallel_results_are_printed_in_order(self):
        text = fixture("long_and_short")
        lines = self.run_text(text, "--jobs", "2").stdout.splitlines()
        self.assertEqual(
            [line.split()[1] for line in lines if line.startswith("  ok")],
            ["long", "short", "third"],
        )


class Conventions(Runner):
    def test_hooks_surround_a_test_even_if_it_fails(self):
        output = self.run_text(
            fixture("surrounding_hooks"),
            code=1,
        ).stdout
        self.assertEqual("".join(re.findall(r"<(\w)>", output)), "abcde")
        self.assertIn("first failure", output)

    def test_failed_hook_fails_the_test(self):
        self.assertNotIn(
            "has run", self.run_text(fixture("failed_hook", hook="before_each"), code=1).stdout
        )
        self.assertIn(
            "has run", self.run_text(fixture("failed_hook", hook="after_each"), code=1).stdout
        )

    def test_pending_tests_are_skipped(self):
        text = fixture("pending")
        self.assertRegex(
            self.run_text(text).stdout, "(?s)pending: no model.*0 passed, 0 failed, 3 skipped"
        )

    def test_assertions_on_raised_errors(self):
        for code, call in (
            (0, "has_error(raise)"),
            (0, 'has_error(raise, "boom")'),
            (0, 'error_matches(raise, "o+m")'),
            (1, "has_error(print)"),
            (1, 'has_error(raise, "boo")'),
            (1, 'error_matches(raise, "bam")'),
            (1, "has_error(nil)"),
            (1, "has_error(function() error { 1 } end, { 2 })"),
        ):
            self.run_text(
                fixture("raised_error", call=call),
                code=code,
            )

    def test_scripts_are_found_next_to_the_test(self):
        os.mkdir(os.path.join(self.directory, "lib"))
        self.file("", "lib/module.lua")
        self.file('require "module"', "user.lua")
        self.file("", "app.lua")
        self.run_text(fixture("relative_scripts"))

    def test_both_forms_of_a_mock_accept_the_same_values(self):
        self.run_text(fixture("mock_forms"))


class Failures(Runner):
    def assert_fails(self, body, words, *flags, options="{}"):
        text = fixture("one_test", body=body, options=options)
        output = self.run_text(text, *flags, code=1).stdout
        self.assertIn(words, output)
        return output

    def test_failure_reports_line_seed_and_rerun_command(self):
        output = self.assert_fails("t.eq({ a = 1 }, { a = 2 })", "test.lua:3: the tables differ")
        self.assertIn(".a: got 1, expected 2", output)
        rerun = re.search(r"to reproduce: (.*)", output).group(1)
        self.assertIn("--filter it --seed 1", rerun)
        again = subprocess.run(
            rerun, shell=True, stdout=subprocess.PIPE, text=True, timeout=60, env=environment()
        )
        self.assertEqual(again.returncode, 1)
        self.assertIn("0 passed, 1 failed; 1 run,", again.stdout)

    def test_only_the_seeds_that_failed_are_named(self):
        output = self.assert_fails(
            "t.ne(math.random(4), 1)", "failed with", options="{ seeds = 40 }"
        )
        first = re.search(r"failed with (\d+) of 40 seeds: .*; showing seed (\d+)", output)
        self.assertGreater(int(first.group(1)), 0)
        self.assertLess(int(first.group(1)), 40)
        path = os.path.join(self.directory, "test.lua")
        again = moonkeeper("test", path, "--seed", first.group(2))
        self.assertEqual(again.returncode, 1)

    def test_failure_prints_recent_cluster_events(self):
        output = self.assert_fails(
            "local c <close> = t.cluster { n = 3, mode = mode } c:start()\n"
            "  t.eq(c:wait_leader(), nil)",
            "test.lua:4: ",
        )
        self.assertRegex(output, r"recent events \(seconds, node, event\)\n(.*\n)* +0\.\d+  n\d ")

    def test_misspelled_option_suggests_a_correction(self):
        self.assert_fails(
            "t.cluster { latancy_ms = 3 }",
            "test.lua:3: t.cluster: unknown option " '"latancy_ms"; did you mean "latency_ms"?',
        )

    def test_unknown_node(self):
        self.assert_fails(
            "t.cluster { n = 3 }:node(4)", "test.lua:3: unknown node 4; expected 1 to 3"
        )

    def test_invalid_action_arguments_report_line_and_hint(self):
        invalid_calls = [
            ('c:delay(1, 2, 10, 20, { typ = "vote" })', "'typ'; did you mean 'type'?"),
            ('c:delay(1, 2, 10, 20, { type = "vot" })', "message type 'vot'; did you mean 'vote'?"),
            (
                'c:rpcs { type = "zzzzzzz" }',
                "expected one of vote, append, snapshot, install_snapshot, timeout_now, ",
            ),
            ("c:delay(1, 2)", "min_ms must be a non-negative duration in ms, got nil"),
            ("c:drop(1, 2)", "p must be a probability between 0 and 1, got nil"),
            ("c:drop(1, 2, 1, { cuont = 1 })", "unknown option 'cuont'"),
            ("c:cut(1, 1)", "cannot link n1 to n1"),
            ("c:leader { amog = { 1 } }", "'amog'; did you mean 'among'?"),
            ("c:wait_leader(100, { amnog = { 1 } })", "'amnog'; expected among"),
            ("c:wait_leader(100, { among = { 4 } })", "unknown node 4"),
            ('c:propose("kv", "get", {}, { timeot_ms = 1 })', "did you mean 'timeout_ms'?"),
            ('c:node(1):query("kv", "get", {}, { raed = 1 })', "unknown option 'raed'"),
            ('c:submit("x", { nod = 1 })', "did you mean 'node'?"),
            ("c:add(1, { votr = false })", "did you mean 'voter'?"),
            ("c:crash(1, { hst = true })", "did you mean 'host'?"),
            ('c:events { name = "leader_electd" }', "did you mean 'leader_elected'?"),
            ("c:events { name = 'leader_elected', node = 4 }", "unknown node 4"),
            ("c:run_for(-5)", "ms must be a non-negative duration in ms, got -5"),
            ("c:partition({1}, 2)", "expected a list of nodes such as {1, 2}, got 2"),
            ("c:partition({1, 2})", "expected a list of nodes"),
            ('t.cluster { mode = "reel" }', "'reel'; did you mean 'real'?"),
            ('t.cluster { mode = "real" }', "mode is 'real', but the test runs in 'sim'"),
        ]
        tests = (fixture("invalid_call", call=call) for call, _ in invalid_calls)
        text = fixture("invalid_calls", tests="".join(tests))
        output = self.run_text(text, code=1).stdout
        self.assertIn(f"0 passed, {len(invalid_calls)} failed", output)
        for number, (call, words) in enumerate(invalid_calls):
            reported = re.search(rf"test\.lua:{4 + 3 * number}: (.*)", output)
            self.assertIsNotNone(reported, call + "\n" + output)
            self.assertIn(words, reported.group(1), call)

    def test_custom_event_names_are_accepted(self):
        self.run_text(fixture("custom_event"))

    def test_endless_loop_fails_only_its_test(self):
        text = fixture("endless_test", test="spins")
        output = self.run_text(text, code=1).stdout
        self.assertIn("killed: exceeded the CPU time limit", output)
        self.assertIn("1 passed, 1 failed", output)

    def test_timeout_uses_simulated_time(self):
        self.assert_fails(
            "local mk = require 'moonkeeper' while true do mk.task.sleep(1000) end",
            "test.lua:2: test timed out after 5000 ms (timeout_ms)",
            options="{ timeout_ms = 5000 }",
        )

    def test_failure_names_the_task_that_keeps_a_function_open(self):
        self.file(fixture("open_lock"), "app.lua")
        for failure in ["c:run_for(1000) t.fail 'no result'", "c:run_for(1e6)"]:
            output = self.assert_fails(
                with_cluster(1, failure), "app.lua:3; if that is not intended"
            )
            self.assertIn("cancel the task before returning", output)

    def test_failure_shows_the_clocks_if_the_script_has_read_one(self):
        skewed = with_cluster(2, fixture("skewed_clocks"))
        for call in "mk.time.wall_ms()", "os.time()", "os.date()":
            self.file(fixture("app", code=f"local _ = {call}"), "app.lua")
            output = self.assert_fails(skewed, "app.lua:2 reads")
            self.assertRegex(output, r"is \+(4999|500[01]) ms on n1, -(1999|200[01]) ms on n2")
        self.file("require('moonkeeper').task.sleep_until(0) os.date('%c', 0)", "app.lua")
        job = "{ name = 'a', schedule = '0 0 1 1 *', argv = { 'a' } }"
        cron = "scripts = { 'bundled:cron' }, config = { jobs = { %s } }" % job
        steps = "c:wait_leader() c:run_for(3000) t.fail 'late'"
        for body in with_cluster(2, steps), with_cluster(2, steps, apps=cron):
            output = self.assert_fails(body, "late")
            self.assertNotIn("reads the wall clock", output)

    def test_failure_omits_the_clocks_if_they_agree_or_the_script_has_a_mistake(self):
        script = "os.time() require('moonkeeper').timer.after(500, function() %s end)"
        for nodes, step, code, is_shown in (
            (2, "", "error 'late'", True),
            (1, "", "error 'late'", True),
            (2, "c:set_wall(nil, 1800000000000)", "error 'late'", False),
            (2, "", "return #nil", False),
        ):
            self.file(script % code, "app.lua")
            output = self.assert_fails(
                with_cluster(nodes, f"{step} c:run_for(1000)"), "uncaught error"
            )
            self.assertEqual("reads the wall clock" in output, is_shown, output)

    def test_repeated_error_is_printed_once_with_a_count_and_its_frames(self):
        self.file(fixture("repeated_error"), "app.lua")
        body = "local c = t.cluster { n = 2, scripts = { 'app.lua' } } c:start() c:run_for(6500)"
        events = self.assert_fails(body, "uncaught error").partition("recent events")[2]
        for line in 3, 4:
            self.assertEqual(len(re.findall(rf'app.lua:{line}: order \d+"\n', events)), 1, events)
            self.assertRegex(events, rf"\n +/.*/app.lua:2: in .*\n +/.*/app.lua:{line}: in ")
        self.assertEqual(events.count("(12 times until 6."), 2, events)
        self.assertEqual(events.count("tick"), 4, events)
        self.assertNotIn("\\n", events)

    def test_output_of_a_passing_test_is_shown_on_request(self):
        text = fixture("prints")
        self.assertNotIn("hello", self.run_text(text).stdout)
        self.assertEqual(self.run_text(text, "--show-output").stdout.count("hello"), 1)
        self.assert_usage_error("--format", self.file(text), "--show-output", "--format", "tap")

    def test_background_task_error_fails_the_test(self):
        self.assert_fails(
            "require 'moonkeeper'.task.spawn(function() error('in a task') end)\n"
            "  require 'moonkeeper'.task.sleep(10)",
            "test.lua:3: in a task",
        )

    def test_memory_exhaustion_fails_only_its_test(self):
        text = fixture("eats_memory")
        output = self.run_text(text, code=1).stdout
        self.assertIn("not enough memory", output)
        self.assertIn("1 passed, 1 failed", output)

    def test_a_process_that_dies_is_reported_with_its_test(self):
        text = fixture("endless_test", test="dies")
        with subprocess.Popen(
            [BINARY, "test", self.file(text), "--jobs", "1"],
            stdout=subprocess.PIPE,
            text=True,
            env=environment(),
        ) as runner:
            os.kill(self.wait_for_child(runner), signal.SIGKILL)
            output = runner.communicate(timeout=60)[0]
        self.assertEqual(runner.returncode, 1, output)
        self.assertIn("FAIL  dies", output)
        self.assertIn("test process was terminated by signal 9", output)
        self.assertIn("1 passed, 1 failed", output)

    def wait_for_child(self, runner):
        end = time.monotonic() + 20
        while time.monotonic() < end:
            with open(f"/proc/{runner.pid}/task/{runner.pid}/children") as f:
                for child in f.read().split():
                    return int(child)
            time.sleep(0.01)
        self.fail("no test process started")


class Strictness(Runner):
    """A test must not pass although it has verified less than its author thinks."""

    def run_app(self, app, body, *flags, code):
        self.file(fixture("app", code=app), "app.lua")
        text = fixture("test_of_app", body=body)
        return self.run_text(text, *flags, code=code).stdout

    def test_task_that_is_still_running_fails_the_test(self):
        output = self.run_app("", "mk.task.spawn(c.run_for, c, 1000)", code=1)
        self.assertRegex(output, r"test.lua:6: this task .* join, .* mk.task.spawn_daemon")
        for ending in (
            "mk.task.spawn(%s):join()",
            "mk.task.spawn(%s):cancel()",
            "mk.task.spawn_daemon(%s)",
        ):
            self.run_app("", ending % "c.run_for, c, 1000", code=0)
        self.run_app("", "local _ <close> = mk.task.spawn(c.run_for, c, 1000)", code=0)

    def test_timer_that_is_still_pending_fails_the_test(self):
        for pending in (
            "mk.timer.after(1000, print)",
            "mk.timer.after(0, function() mk.task.sleep(1000) end) c:run_for(1)",
        ):
            output = self.run_app("", pending, code=1)
            self.assertRegex(output, r"test.lua:6: this timer .* cancel it")
        for ended in (
            "mk.timer.after(1000, print):cancel()",
            "local _ <close> = mk.timer.after(1000, print)",
            "mk.timer.after(10, print) c:run_for(20)",
            "mk.timer.every(1000, print)",
        ):
            self.run_app("", ended, code=0)

    def test_timer_may_end_the_last_wait_of_the_test(self):
        self.run_text(fixture("timer_ends_wait"), code=0)

    def test_timer_of_a_mock_may_be_pending_but_must_not_fail(self):
        body = """c:http_server("http://b/", function() mk.timer.after(%s) return {} end)
          t.ok(c:node(1):eval [[return mk.http.get "http://b/"]]) c:run_for(100)"""
        self.run_app("", body % "5000, print", code=0)
        output = self.run_app("", body % "10, function() t.eq(1, 2) end", code=1)
        self.assertIn("got 1, expected 2", output.split("test output")[0])

    def test_tasks_of_the_framework_may_still_be_running(self):
        body = """c:monitor { working = function() return true end, max_outage_ms = 1000 }
          c:inject { fault = "pause", delay_ms = 5000, for_ms = 10 }
          c:http_server("http://b/", function() c:run_for(5000) end)
          c:node(1):eval [[mk.http.get("http://b/", { timeout_ms = 100 })]]"""
        self.run_app("", body, code=0)

    def test_error_of_a_daemon_fails_the_test(self):
        output = self.run_app("", "mk.task.spawn_daemon(t.eq, 1, 2) c:run_for(1)", code=1)
        self.assertIn("got 1, expected 2", output.split("test output")[0])
        self.run_app("", fixture("daemon_outlives_cluster"), code=0)

    def test_daemon_may_fail_only_because_its_cluster_is_closed(self):
        self.run_app("", fixture("daemon_writes_to_closed_cluster"), code=0)
        mistake = "c:close() mk.task.sleep(1) mk.task.spawn_daemon(t.eq, 1, 2) mk.task.sleep(1)"
        self.run_app("", mistake, code=1)

    def test_programming_error_of_a_queued_function_fails_the_test(self):
        app = 'local q = mk.queue "q" q:define("k", function(args) %s end) mk.task.spawn(q.submit, q, "k")'
        for bug in (
            "return args.x",
            'mk.kv.get("k", { raed = 1 })',
            "mk.lock.with(nil, print)",
            'mk.exec.run { "job", nil, "z" }',
            "mk.exec.run {}",
            'mk.task.scope(function() mk.exec.run { "job", {} } end)',
            "mk.json.encode(print)",
            "mk.msgpack.encode(print)",
            'mk.kv.set("k", print)',
            'mk.metrics.counter "no name"',
        ):
            output = self.run_app(app % bug, "", code=1)
            self.assertRegex(output, r"(?s)app.lua:2: .*This is a programming error")
        output = self.run_app(app % 'return mk.kv.txn { { op = "sett", key = "k" } }', "", code=1)
        self.assertIn("This is a programming error", output)
        self.run_app(app % "return args.x", "c:allow_errors 'attempt to index'", code=0)
        for failure in (
            "error 'refused'",
            "return nil, 'refused'",
            "pcall(function() return args.x end)",
            "pcall(mk.exec.run, {}) error 'refused'",
            'mk.kv.set("k", 1) assert(mk.kv.set("k", 1, { if_version = 0 }))',
            'assert(mk.json.decode "{")',
            "mk.task.scope(function() error 'refused' end)",
        ):
            self.run_app(app % failure, "", code=0)

    def test_programming_error_in_a_reload_fails_the_test(self):
        for registration in "mk.on_reload(%s)", "mk.config.on_change(%s)":
            body = "c:reload(1, { config = { a = 1 } })"
            output = self.run_app(registration % "function() return #nil end", body, code=1)
            self.assertRegex(output, r"(?s)app.lua:2: .*This is a programming error")
            self.run_app(registration % "function() error 'refused' end", body, code=0)

    def test_programming_error_of_a_deposed_hook_fails_the_test(self):
        app = 'mk.on("leader_ready", function() mk.task.sleep(2000) %s end)'
        body = """local other <close> = t.cluster { scripts = { "app.lua" } }
          other:start() other:wait_leader() other:run_for(100) t.ok(other:transfer())
          other:run_for(1950) c:allow_errors()"""
        output = self.run_app(app % "if not mk.raft.is_leader() then return #nil end", body, code=1)
        self.assertIn("This is a programming error", output)
        self.run_app(app % "assert(mk.raft.is_leader())", body, code=0)

    def test_checks_on_one_line_are_told_apart_by_their_filters(self):
        body = """local function check(where) c:check_at_most_once { url = "http://a/", where = where } end
          check(function() return true end)
          check(function() return false end)"""
        self.run_app('mk.task.spawn(mk.http.get, "http://a/")', body, code=1)

    def test_check_that_matches_nothing_fails_and_lists_what_it_has_seen(self):
        app = 'mk.task.spawn(function() mk.http.get "http://a/pay" mk.exec.run { "job", "7" } end)'
        output = self.run_app(app, 'c:check_at_most_once { url = "http://a/payments" }', code=1)
        self.assertRegex(
            output, r"test.lua:6: .* no request for http://a/payments.*\n +GET http://a/pay "
        )
        for check in "check_no_overlap", "check_token_order", "check_at_most_once":
            body = 'c:%s { program = "job", where = function() end, %%s }' % check
            self.assertIn("  job 7\n", self.run_app(app, body % "", code=1))
            self.run_app(app, body % "allow_empty = true", code=0)

    def test_check_must_match_in_one_of_the_runs(self):
        app = 'mk.timer.every(100, function() mk.http.get "http://a/" end)'
        body = 'c:check_at_most_once { url = "http://a/", key = tostring, where = function() return %s end }'
        body_of_seed = body % 'require("moonkeeper.core").config().seed == 2'
        self.run_app(app, body_of_seed, "--seeds", "3", code=0)
        self.run_app(app, body_of_seed, "--seed", "3", code=1)
        searched = f"c:explore {{ for_ms = 500, runs = 8, faults = {{ 'crash' }} }} {body}"
        self.run_app(app, searched % "c:node(1):term() > 1", code=0)
        self.run_app(app, searched % "false", code=1)

    def list_orders(self, expression):
        """Returns the values of an expression in an app, for several seeds that are each run twice."""
        app = 'mk.emit("my.order", %s)' % expression
        orders = []
        for seed in "1122334455":
            body = 't.fail("<" .. c:events({ name = "my.order" })[1].payload .. ">")'
            orders.append(re.search("<(.*)>", self.run_app(app, body, "--seed", seed, code=1))[1])
        self.assertEqual(orders[0::2], orders[1::2])
        return set(orders)

    def test_seed_determines_the_order_of_string_keys_in_an_app(self):
        with_pairs = fixture("key_order", iterator="pairs(t)")
        orders = self.list_orders(with_pairs)
        self.assertGreater(len(orders), 2)
        self.assertEqual({order[:4] + "".join(sorted(order[4:])) for order in orders}, {"-159abcd"})
        self.assertEqual(self.list_orders(fixture("key_order", iterator="next, t")), orders)
        source = f"return {with_pairs}"
        body = f"t.eq({{ load([[{source}]])(), c:node(1):eval [[{source}]] }}, {{ '-159abcd', '-159abcd' }})"
        self.run_app("", body, "--seeds", "3", code=0)

    def test_long_sort_is_reproducible(self):
        # The smallest elements are where Lua looks for its first pivot, so it then picks one at random.
        self.assertEqual(len(self.list_orders(fixture("long_sort"))), 1)

    def test_failure_says_if_an_order_depends_on_addresses(self):
        for iterator in "pairs(%s)", "next, %s":
            loop = "for _ in %s do end " % iterator
            unordered = loop % "{ [print] = 1, [{}] = 2 }"
            self.assertIn("app.lua:2 uses pairs", self.run_app(unordered, "t.fail()", code=1))
            self.assertIn(
                "test.lua:6 uses pairs", self.run_app("", f"{unordered} t.fail()", code=1)
            )
            self.assertNotIn("pairs", self.run_app(loop % "{ 1, a = 2 }", "t.fail()", code=1))


class Formats(Runner):
    def test_tap_output(self):
        output = self.run_text(fixture("three_outcomes"), "--format", "tap", code=1).stdout
        lines = [line for line in output.splitlines() if not line.startswith("  ")]
        path = os.path.join(self.directory, "test.lua")
        self.assertEqual(
            lines,
            [
                "TAP version 13",
                "1..3",
                f"ok 1 - {path}: passes",
                f"not ok 2 - {path}: fails",
                f'ok 3 - {path}: needs processes # SKIP needs mode "real"',
            ],
        )
        self.assertIn(f"  message: |\n    {path}:3: got 1, expected 2\n", output)

    @unittest.skipUnless(shutil.which("prove"), "requires prove")
    def test_prove_accepts_the_tap_output(self):
        path = self.file(self.run_text(fixture("tap_escapes"), "--format", "tap", code=1).stdout)
        output = subprocess.run(["prove", "--exec", "cat", path], capture_output=True, text=True)
        self.assertRegex(output.stdout, r"Tests: 3 Failed: 1\)\n  Failed test:  1\nFiles=1")

    def test_junit_output(self):
        output = self.run_text(fixture("three_outcomes"), "--format", "junit", code=1).stdout
        suites = xml.etree.ElementTree.fromstring(output)
        self.assertEqual([suites.get(k) for k in ("tests", "failures", "skipped")], ["3", "1", "1"])
        cases = suites.findall("./testsuite/testcase")
        self.assertEqual([c.get("name") for c in cases], ["passes", "fails", "needs processes"])
        self.assertIn("got 1, expected 2", cases[1].find("failure").get("message"))
        self.assertIsNotNone(cases[2].find("skipped"))


class Readme(Runner):
    """Runs the examples in lua/guide/testing.md and lua/examples/scenarios, and those of queues."""

    def test_every_example_passes(self):
        tests = self.save_examples(counter="count")
        self.assertGreaterEqual(len(tests), 5)
        self.assertIn(f"{len(tests)} passed, 0 failed", self.run_examples(*tests, code=0))

    def test_the_rollout_example_finds_data_that_the_previous_version_cannot_read(self):
        self.save_examples(counter="count_of_invoices")
        output = self.run_examples("rollout_test.lua", code=1)
        # The search begins only if the run without faults passes.
        self.assertRegex(output, r"explored \d+ schedules with \d+ faults: \d+ failed")
        self.assertIn("was received 2 times", output)

    def test_the_incident_example_finds_the_stale_record(self):
        self.save_examples(counter="count")
        self.file(fixture("stale_dns"), "dns.lua")
        output = self.run_examples("incident_test.lua", code=1)
        self.assertRegex(output, r"n\d was paused before POST http://dns.example/")
        self.assertNotIn("crash", output, "the schedule has a fault that the test does not permit")

    def test_the_queue_example_finishes_its_task(self):
        app = self.file(self.read_queue_examples()[0], "images.lua")
        self.run_text(fixture("queue_example", app=app))

    def test_the_job_system_for_accounts_works_and_fits_in_15_lines(self):
        source = self.read_queue_examples()[1]
        self.assertLessEqual(len(source.splitlines()), 15)
        self.run_text(fixture("accounts_example", app=self.file(source, "accounts.lua")))

    def read_queue_examples(self):
        page = pathlib.Path(__file__).resolve().parents[2] / "lua/reference/io.md"
        return re.findall(r"(?s)```lua\n(.*?)```", page.read_text().split("\n## Queues\n")[1])

    def save_examples(self, counter):
        """Returns the names of the tests. `counter` is the key that the next version of the invoice app uses."""
        self.file(fixture("invoices", key="count", work="invoices"), "invoices_previous.lua")
        self.file(fixture("invoices", key=counter, work="sender"), "invoices.lua")
        self.file(fixture("repeated_dns"), "dns.lua")
        with open(
            os.path.join(os.path.dirname(os.path.abspath(__file__)), "../../lua/guide/testing.md")
        ) as f:
            examples = re.findall(r"```lua\n(-- (\w+\.lua)\n.*?)```", f.read(), re.DOTALL)
        directory = pathlib.Path(__file__).resolve().parents[2] / "lua/examples/scenarios"
        examples += [(path.read_text(), path.name) for path in sorted(directory.glob("*.lua"))]
        for text, name in examples:
            self.file(text, name)
        return [name for _, name in examples if name.endswith("_test.lua")]

    def run_examples(self, *tests, code):
        result = subprocess.run(
            [BINARY, "test", *tests],
            cwd=self.directory,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=300,
            env=environment(),
        )
        self.assertEqual(result.returncode, code, result.stdout)
        return result.stdout


if __name__ == "__main__":
    main()
