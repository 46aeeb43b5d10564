#!/usr/bin/env python3
"""Tests the search of c:explore through `moonkeeper test`."""
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest
import xml.etree.ElementTree

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY, environment, main  # noqa: E402

HERE = os.path.dirname(os.path.abspath(__file__))
SETTINGS = os.path.join(HERE, "recipes", "settings")
FAULT_LINES = re.compile(r"faults \(seconds, fault\)\n((?:.+\n)+)")
TIMING = re.compile(r"simulated in [\d.]+ s")
# For the searches that must find nothing. Finding a known bug can take the full number of runs.
RUNS_LIMIT = "--max-runs", os.environ.get("MK_MAX_RUNS", "0")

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
end, { %s })
"""
PAID_ONCE = '\nc:check_at_most_once { url = "http://bank.example/" }'
SHIPPED = '\nc:run_for(3000)\nt.ge(#c:programs(), 1, "shipments")'


def run(*arguments, cwd=None):
    """Returns the result with all output in `stdout`, except for the progress lines."""
    result = subprocess.run(
        [BINARY, "test", *arguments],
        cwd=cwd,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=3000,
        env=environment(),
    )
    result.stdout = re.sub(r"(?m)^  exploring .*\n", "", result.stdout)
    return result


def list_schedules(output):
    """Returns the descriptions of the faults of each reported failure."""
    return [
        [line.split(None, 1)[1] for line in block.splitlines()]
        for block in FAULT_LINES.findall(output)
    ]


class ScriptTest(unittest.TestCase):
    OPTIONS = "timeout_ms = 300000"

    def setUp(self):
        self.directory = tempfile.mkdtemp(prefix="moonkeeper-")
        self.addCleanup(shutil.rmtree, self.directory)

    def run_test(self, body, *flags, code, script=SCRIPT):
        self.write("pay.lua", script)
        self.write("test.lua", TEST % (body, self.OPTIONS))
        result = run("test.lua", *flags, cwd=self.directory)
        self.assertEqual(result.returncode, code, result.stdout)
        return result.stdout

    def write(self, name, text):
        with open(os.path.join(self.directory, name), "w") as f:
            f.write(text)


class Search(ScriptTest):
    OPTIONS = "seeds = 2, timeout_ms = 5000"

    def test_distinct_failures_are_minimal_reproducible_and_independent_of_jobs(self):
        body = 'c:explore { for_ms = 1000, runs = 40, faults = { "crash" } }' + PAID_ONCE + SHIPPED
        output = self.run_test(body, "--jobs", "1", code=1)
        self.assertEqual(
            TIMING.sub("", output), TIMING.sub("", self.run_test(body, "--jobs", "3", code=1))
        )
        self.assertIn("was received 2 times", output)
        self.assertIn("shipments: 0 is not at least 1", output)
        self.assertIn("explored 40 schedules", output)
        schedules = list_schedules(output)
        self.assertEqual([len(faults) for faults in schedules], [1, 1], output)
        for command, faults in zip(re.findall(r"to reproduce: (.*)", output), schedules):
            self.assertRegex(faults[0], r"^n\d crashed .* \(pay.lua:[5-8]\), for 1 s$")
            replay = subprocess.run(
                command, shell=True, cwd=self.directory, capture_output=True, text=True
            )
            self.assertEqual(
                (replay.returncode, list_schedules(replay.stdout)), (1, [faults]), replay.stdout
            )

    def test_passing_search_states_its_extent(self):
        """A lost reply raises an error in the script, and lasts longer than the test's timeout."""
        body = 'c:explore { for_ms = 1000, runs = 5, faults = { "lose_reply" }, max_faults = 1 }'
        output = self.run_test(body, code=0)
        self.assertRegex(output, r"explored \d schedules with \d faults: none failed .*not a proof")
        self.assertRegex(output, r"faults hit \d of the 4 lines that made calls")
        self.assertNotIn("tolerated", output)

    def test_max_runs_only_shortens_a_search(self):
        for limit, runs in ("2", 2), ("9", 3), ("0", 3):
            output = self.run_test(
                "c:explore { for_ms = 1000, runs = 3 }", "--max-runs", limit, code=0
            )
            self.assertIn(f"explored {runs} schedules", output)

    def test_lines_that_were_not_hit_are_listed(self):
        body = 'c:explore { for_ms = 1000, runs = 1, faults = { "http_error" } }'
        self.assertRegex(
            self.run_test(body, code=0),
            r"; not hit: pay.lua:4, pay.lua:6, pay.lua:8\n +to hit more lines, increase `runs`",
        )

    def test_search_that_hits_no_call_is_inconclusive(self):
        """The only fault that is permitted is needed to cause the call."""
        script = """local mk = require "moonkeeper"
          mk.on("step_down", function() mk.http.post "http://bank.example/" end)"""
        body = 'c:run_for(1000) c:explore { for_ms = 1000, runs = 2, max_faults = 1, faults = { "transfer" }, %s }'
        self.assertRegex(
            self.run_test(body % "", code=1, script=script),
            r"(?s)inconclusive, because no fault hit a call.*`max_faults`.*allow_inconclusive",
        )
        self.run_test(body % "allow_inconclusive = true", code=0, script=script)
        self.run_test(body % "", "--schedule", '{fault="transfer"}', code=0, script=script)
        self.assertIn("no app made a call", self.run_test(body % "", code=0, script=""))

    def test_each_interval_needs_a_possible_fault(self):
        impossible = 'c:explore { for_ms = 500, runs = 4, faults = { "file_error" }, %s } '
        body = 'c:explore { for_ms = 1000, runs = 4, faults = { "http_error" } } ' + impossible
        self.assertIn("none of the faults was possible", self.run_test(body % "", code=1))
        self.run_test(body % "allow_inconclusive = true", code=0)
        self.run_test(impossible % "allow_inconclusive = true" + impossible % "", code=1)

    def test_broken_mock_hits_the_calls_that_it_spoils(self):
        """Four faults cannot be aimed at ten lines, but each spoils the calls of all."""
        line = '\nmk.timer.every(100, function() mk.http.get "http://bank.example/" end)'
        script = 'local mk = require "moonkeeper"' + 10 * line
        options = 'for_ms = 1000, runs = 4, max_faults = 1, faults = { "dependency_down" }'
        output = self.run_test("c:explore { %s }" % options, code=0, script=script)
        self.assertIn("faults hit 10 of the 10 lines", output)

    def test_short_search_aims_at_the_hooks_of_a_settled_cluster(self):
        script = """local mk = require "moonkeeper"
          mk.on("%s", function() mk.http.post "http://bank.example/" end)"""
        body = """c:run_for(2000)
          c:explore { for_ms = 5000, runs = %d }
          for _, request in ipairs(c:http_requests()) do t.ne(request.status, 503) end"""
        for event, runs in (
            ("leader_ready", 2),
            ("step_down", 2),
            ("quorum_lost", 4),
            ("node_offline", 8),
        ):
            with self.subTest(event):
                output = self.run_test(body % runs, "--seed", "1", code=1, script=script % event)
                self.assertRegex(list_schedules(output)[0][-1], r"error status .*pay.lua:2")

    def test_short_search_aims_at_the_start_of_a_singleton_on_a_follower(self):
        script = """local mk = require "moonkeeper"
          mk.singleton("s", function() mk.http.post "http://bank.example/" mk.task.sleep(1e9) end)"""
        body = """c:run_for(2000)
          local holder = c:http_requests()[1].node
          if c:leader().id == holder then t.ok(c:transfer()) end
          c:explore { for_ms = 2000, runs = 4, faults = { "crash", "http_error" } }
          for _, request in ipairs(c:http_requests()) do t.ne(request.status, 503) end"""
        self.assertIn("error status", self.run_test(body, "--seed", "1", code=1, script=script))

    def test_failure_without_faults_is_not_searched(self):
        output = self.run_test('c:explore { for_ms = 1000 } t.fail "always"', code=1)
        self.assertIn("failed with 2 of 2 seeds", output)
        self.assertNotIn("explored", output)

    def test_faults_of_a_later_interval_are_found_and_reported_in_junit(self):
        options = 'runs = 12, faults = { "crash" }, max_faults = 1'
        body = f"c:explore {{ for_ms = 1, {options} }} c:explore {{ for_ms = 1000, {options} }} c:run_for(2000)"
        root = xml.etree.ElementTree.fromstring(
            self.run_test(body + PAID_ONCE, "--format", "junit", code=1)
        )
        self.assertRegex(
            root.find(".//failure").text, r"(?s)n\d crashed .* --schedule .*interval=2"
        )

    def test_closing_the_cluster_ends_a_pending_call_as_in_a_replay(self):
        body = """local mk = require "moonkeeper"
          c:explore { for_ms = 500, runs = 2 }
          local leader = c:wait_leader()
          c:isolate(leader.id)
          local call = mk.task.spawn(pcall, leader.propose, leader, "kv", "delete", { key = "a" })
          c:run_for(5)
          c:close()
          for _ = 1, 20 do mk.task.sleep(0) end
          t.ok(call:is_done())"""
        self.run_test(body, code=0)

    def test_cluster_is_healed_when_explore_returns(self):
        body = """c:explore { for_ms = 1000 }
          t.ge(c:now_ms(), 20000)
          for _, node in ipairs(c:nodes()) do t.eq(node:last_applied(), c:leader():commit_index()) end"""
        schedule = ", ".join(
            f'{{fault="{fault}", target={node}, delay_ms=900, for_ms=20000}}'
            for node, fault in enumerate(["power_loss", "pause", "partition"], 1)
        )
        self.run_test(body, "--schedule", schedule, code=0)

    def test_replay_fails_if_a_fault_does_not_occur(self):
        output = self.run_test(
            "c:explore { for_ms = 1000 }", "--schedule", '{fault="crash", at="pay.lua:99"}', code=1
        )
        self.assertIn('the fault {fault="crash", at="pay.lua:99"} did not occur', output)

    def test_transient_error_is_allowed_only_after_a_fault(self):
        body = 'c:inject { fault = "lose_reply", at = "pay.lua:6" } c:explore { for_ms = 7000, runs = 1 }'
        self.run_test(body, code=0)
        body = """c:explore { for_ms = 1, runs = 1 }
          c:wait_leader():eval 'do mk.while_leader("x", function() error("timeout: no fault", 0) end) end'
          c:run_for(100)"""
        self.assertIn("timeout: no fault", self.run_test(body, code=1))

    def test_default_search_takes_a_server_away_from_all_nodes(self):
        script = """local mk = require "moonkeeper"
          mk.timer.every(1000, function() mk.http.get "http://bank.example/" end)"""
        body = """local last_ms = 0
          c:http_server("http://bank.example/", function()
            t.ok(c:now_ms() - last_ms < 30000, "a long outage")
            last_ms = c:now_ms()
          end)
          c:explore { for_ms = 2000, runs = 48, max_faults = 1 }
          c:run_for(1500)"""
        output = self.run_test(body, "--seed", "1", code=1, script=script)
        self.assertRegex(
            list_schedules(output)[0][0], "^all nodes got only errors from http://bank.example/"
        )

    def test_report_omits_internal_calls_and_ends_with_the_last_actions(self):
        script = """local mk = require "moonkeeper"
          mk.singleton("pay", function()
            for i = 1, 20 do mk.lock.with("l", function() mk.kv.set("step/" .. i, true) end) end
            for i = 1, 1000 do mk.http.get("http://bank.example/" .. math.min(i, 15)) mk.task.sleep(100) end
          end)"""
        body = """c:inject { fault = "slow_reply", kind = "http", nth = 3, for_ms = 1 }
          c:inject { fault = "transfer", subject = "^step/1$" }
          c:run_for(3000)
          c:http_server("http://bank.example/", { status = 502 })
          c:wait_action { kind = "http" }
          t.fail "stop" """
        output = self.run_test(body, "--seed", "1", code=1, script=script)
        actions = re.search(r"(?s)script actions .*?\n(.*?)\n\n", output)[1]
        self.assertIn("kv set step/1 ", actions)
        self.assertNotRegex(actions, r"lock/|lease_|mk\.cluster")
        self.assertRegex(actions.splitlines()[-1], r"GET http://bank.example/15 -> status 502")

    def test_mocks_limit_their_faults(self):
        body = """c:http_server("http://bank.example/", { faults = { %s } })
          c:program("ship", { run_ms = 10, faults = {} })
          c:explore { for_ms = 1000, runs = 4, faults = { "refuse", "host_error", "crash" }, exclude = { "crash" } }
          t.eq(#c:http_requests(), 1)"""
        self.assertIn(
            "inconclusive, because none of the faults was possible",
            self.run_test(body % '"http_error"', code=1),
        )
        self.assertIn("was refused a connection", self.run_test(body % '"refuse"', code=1))

    def test_call_of_a_library_names_the_line_of_a_deployed_app(self):
        self.write(
            "client.lua",
            """local function post(depth)
            if depth == 0 then require("moonkeeper").http.post "http://bank.example/" else post(depth - 1) end
          end
          return post""",
        )
        self.write(
            "app.lua",
            """local mk, post = require "moonkeeper", require "client"
          mk.while_leader("x", function() mk.task.sleep(500) post(30)
            post(30) end)""",
        )
        body = """t.ok(c:deploy("app", "app.lua", { trial_ms = 0 }))
          c:explore { for_ms = 1000, runs = 8, faults = { "http_error" } }
          t.eq(c:http_requests()[2].status, 200)"""
        self.assertIn(
            "(app/client.lua:2 from app/app.lua:3)",
            list_schedules(self.run_test(body, code=1, script=""))[0][0],
        )

    def test_deployment_succeeds_during_faults(self):
        self.write(
            "app.lua",
            """local mk = require "moonkeeper"
          mk.while_leader("x", function() assert(mk.http.post("http://bank.example/", { body = mk.config.get "v" })) end)""",
        )
        body = """local function deploy(v) t.ok(c:deploy("app", "app.lua", { config = { v = v }, trial_ms = 1000 })) end
          deploy "1"
          local operator = require("moonkeeper").task.spawn(function() c:run_for(100) deploy "2" end)
          c:explore { for_ms = 4000 }
          operator:join()
          t.eq(table.remove(c:http_requests()).body, "2")"""
        for schedule in (
            '{fault="redeploy"}',
            '{fault="redeploy", delay_ms=500}',
            '{fault="refuse", kind="http"}',
            '{fault="pause", for_ms=9000}, {fault="power_loss", target="other", for_ms=20000}',
        ):
            self.run_test(body, "--schedule", schedule, code=0, script="")

    def test_invalid_schedules_are_rejected(self):
        body = "c:explore { for_ms = 1 }"
        self.assertIn("--schedule:1: ", self.run_test(body, "--schedule", "{", code=1))
        for schedule in 'fault="crash"', '"crash"', 'first={fault="crash"}':
            self.assertIn(
                "expected faults such as", self.run_test(body, "--schedule", schedule, code=1)
            )
        self.assertIn(
            "did you mean 'crash'", self.run_test(body, "--schedule", '{fault="crush"}', code=1)
        )
        self.assertIn(
            "no selected test calls c:explore", self.run_test("", "--schedule", "", code=2)
        )


class Interrupts(ScriptTest):
    OPTIONS = "seeds = 1"
    EXPLORE = 'c:explore { for_ms = 1000, runs = 1000000, faults = { "crash" } }'

    def start(self, body, *flags, **streams):
        self.write("pay.lua", SCRIPT)
        self.write("test.lua", TEST % (body, self.OPTIONS) + 't.it("later", function() end)')
        process = subprocess.Popen(
            ["env", "--default-signal", BINARY, "test", "test.lua", "--jobs", "2", *flags],
            cwd=self.directory,
            stdout=subprocess.PIPE,
            text=True,
            env=environment(),
            start_new_session=True,
            **streams,
        )
        self.addCleanup(process.kill)
        return process

    def interrupt(self, process, kill, number):
        kill(process.pid, number)
        output = process.communicate(timeout=60)[0]
        self.assertEqual(process.returncode, -number, output)
        self.assertNotIn("terminated by signal", output)
        return output

    def search_until(self, progress, body, *flags):
        """Only a terminal gets a progress line for each batch."""
        terminal, stderr = os.openpty()
        self.addCleanup(os.close, terminal)
        process, shown = self.start(body, *flags, stderr=stderr), ""
        os.close(stderr)
        while not re.search(progress, shown):
            shown += os.read(terminal, 4096).decode()
        return process

    def test_search_reports_the_failures_so_far(self):
        process = self.search_until(
            r", [1-9]\d* failed", self.EXPLORE + PAID_ONCE, "--report", "report.html"
        )
        output = self.interrupt(process, os.killpg, signal.SIGINT)
        self.assertRegex(
            output, r"(?s)was received 2 times.*interrupted after \d+ schedules.*1 passed, 1 failed"
        )
        command = re.search(r"to reproduce: (.*)", output)[1]
        replay = subprocess.run(
            command, shell=True, cwd=self.directory, capture_output=True, text=True
        )
        self.assertIn("was received 2 times", replay.stdout)
        self.assertEqual(list_schedules(replay.stdout)[0], list_schedules(output)[0])

    def test_unfinished_search_does_not_pass(self):
        output = self.interrupt(
            self.search_until("schedules", self.EXPLORE), os.kill, signal.SIGTERM
        )
        self.assertRegex(output, r"skip  pays +interrupted")

    def test_failed_seeds_are_reported(self):
        self.write("trace", "")
        process = self.start('t.fail "always"', "--seeds", "1000000", "--trace", "trace")
        # The third run starts when the runner has the result of another.
        while subprocess.call(["grep", "-q", "pays, seed 3$", "trace"], cwd=self.directory):
            self.assertIsNone(process.poll())
            time.sleep(0.02)
        output = self.interrupt(process, os.kill, signal.SIGTERM)
        self.assertRegex(
            output, r"(?s)always.*to reproduce: .*interrupted after \d+ of 1000000 seeds"
        )
        self.assertIn("0 passed, 1 failed, 1 skipped", output)


class ScriptErrors(ScriptTest):
    WORK = """local mk = require "moonkeeper"
      local function poll()
        local response = mk.http.get "http://bank.example/"
        if response.status ~= 200 or is_stuck then %s end
      end
      local function loop() while true do mk.task.sleep(500) poll() end end
      %s"""

    def run_work(self, reaction, start='mk.while_leader("w", loop)', fault="http_error", code=1):
        return self.run_test(
            "c:explore { for_ms = 1000 }",
            "--schedule",
            f'{{fault="{fault}", kind="http"}}',
            script=self.WORK % (reaction, start),
            code=code,
        )

    def test_any_wording_is_tolerated_and_listed(self):
        self.assertIn(
            "tolerated: pay.lua:4: no luck (while_leader w)\n",
            self.run_work('error "no luck"', code=0),
        )
        self.run_work("error {}", 'mk.singleton("s", loop)', code=0)
        self.run_work("assert(false)", "mk.timer.every(500, poll)", code=0)
        self.run_work(
            "assert(false)",
            "function tick() mk.timer.after(500, tick) poll() end mk.timer.after(1, tick)",
            code=0,
        )
        self.run_work(
            'error "no"', 'mk.while_leader("w", function() mk.lock.with("l", loop) end)', code=0
        )

    def test_programming_errors_fail(self):
        for mistake in (
            "print(response.json.id)",
            'error("failed: " .. response.reason)',
            "string.rep()",
            "mk.http.get()",
            "mk.kv.get('a', { timout_ms = 1 })",
            "error('wrapped: ' .. select(2, pcall(nil)))",
        ):
            self.assertIn("This is a programming error", self.run_work(mistake))

    def test_work_must_recover(self):
        self.assertIn(
            "still failing",
            self.run_work(
                'is_stuck = (is_stuck or "timeout: ") .. "x" error(is_stuck)',
                "mk.timer.every(500, poll)",
            ),
        )
        self.assertIn(
            "still failing",
            self.run_work(
                'mk.fs.write("f", "") error "timeout: no"',
                'is_stuck = mk.fs.read "f" mk.task.sleep(500) poll()',
            ),
        )
        for start in "mk.task.spawn(loop)", "mk.timer.after(500, poll)":
            self.assertIn("Nothing runs this code again", self.run_work('error "no"', start))

    def search_hook(self, call, mocks, code):
        script = 'local mk = require "moonkeeper"\nmk.on("node_offline", function() %s end)' % call
        body = (
            mocks + ' c:explore { for_ms = 12000, runs = 16, faults = { "crash", "http_error" } }'
        )
        return self.run_test(body, script=script, code=code)

    def test_call_that_never_succeeds_fails_a_search(self):
        post = 'mk.http.post("http://pager/", { check = true })'
        missing = 'c:http_server("http://pager/", { status = 404 })'
        for call, mocks in (
            (post, missing),
            ('assert(mk.http.post("http://pager/").status == 200)', missing),
            (
                'mk.exec.run({ "page" }, { check = true })',
                'c:program("page", { run_ms = 1, code = 2 })',
            ),
        ):
            self.assertRegex(self.search_hook(call, mocks, 1), "pay.lua:2: .* not succeeded in any")
        self.assertIn("has no such server", self.search_hook(post, "", 1))
        self.search_hook(post, missing + " c:allow_errors '404'", 0)
        self.search_hook('mk.http.post "http://pager/"', missing, 0)

    def test_call_that_succeeds_in_some_schedule_passes_a_search(self):
        flaky = """local count = 0
          c:http_server("http://pager/", function()
            count = count + 1
            return { status = count == 1 and 503 or 200 }
          end)"""
        self.search_hook('mk.http.post("http://pager/", { check = true })', flaky, 0)

    def test_rejected_settings_fail(self):
        body = 'c:inject { fault = "reconfigure", target = 1, delay_ms = 100, settings = { pay = { unknown = 1 } } }:wait()'
        self.assertIn(
            "rejected the option",
            self.run_test(body, script='require("moonkeeper").config.declare {}', code=1),
        )

    def test_assertion_after_successful_calls_fails(self):
        start = (
            'mk.while_leader("w", function(lead) assert(lead.term == 1, "invariant") loop() end)'
        )
        self.assertIn("No call of the app had failed", self.run_work("", start, "crash"))


class Monitors(ScriptTest):
    def monitor(self, options, steps, code):
        return self.run_test(
            f"""local is_up = false
          local function on_n1(code) t.ok(c:node(1):eval(code .. " return true")) end
          c:wait_leader()
          local monitor = c:monitor {{ working = function() return is_up end, {options} }}
          {steps}""",
            code=code,
            script="",
        )

    def test_outage_is_measured_and_limited(self):
        output = self.monitor(
            "max_outage_ms = 3000", "c:run_for(2050) is_up = true monitor:stop()", 0
        )
        self.assertIn("longest outage of the work: 2.0 s", output)
        self.assertIn(
            "test.lua:10: the work was down for more than 3.0 s",
            self.monitor("max_outage_ms = 3000", "monitor:stop()", 1),
        )

    def test_monitor_does_not_pass_vacuously(self):
        self.monitor(
            "",
            "c:monitor { max_outage_ms = 2000, working = function() c:run_for(30000) end } c:run_for(5000)",
            1,
        )
        self.assertIn(
            "no node is eligible",
            self.monitor("max_outage_ms = 1, nodes = function() end", "monitor:stop()", 1),
        )
        self.assertIn("a boolean or a number", self.monitor("", 'is_up = "17" monitor:stop()', 1))

    def test_brief_recoveries_do_not_end_an_outage(self):
        steps = "for _ = 1, 10 do is_up = not is_up c:run_for(500) end"
        self.monitor("max_outage_ms = 3000", steps, 1)
        self.monitor("max_outage_ms = 3000, stable_ms = 200", steps, 0)

    def test_outage_needs_a_quorum_and_a_healthy_eligible_node(self):
        for code, steps in (
            (0, "c:crash(2) c:pause(3)"),
            (0, "c:isolate(1)"),
            (0, "c:drain(1, 0)"),
            (0, "c:run_for(1000) t.ok(c:remove(1))"),
            (0, 'c:inject { fault = "host_hang", mock = "ship", target = 1, for_ms = 9000 }'),
            (0, 'c:inject { fault = "crash", target = 2, delay_ms = 2500 }'),
            (1, "c:crash(2)"),
        ):
            with self.subTest(steps):
                self.monitor(
                    "max_outage_ms = 3000, nodes = { 1 }", steps + " c:run_for(5000)", code
                )

    def test_status_must_report_an_outage_throughout_and_then_clear(self):
        options = "max_unreported_ms = 2000, clear_ms = 2000"
        report, clear = (
            """on_n1 "mk.health.report('x', { cause = 'down' })" c:run_for(5000) """,
            """on_n1 "mk.health.clear 'x'" """,
        )
        self.monitor(options, report + clear + "is_up = true monitor:stop()", 0)
        self.monitor(options, "c:crash(2) c:run_for(5000)", 0)
        self.assertIn(
            "status reported no error", self.monitor(options, report + clear + "c:run_for(3000)", 1)
        )
        self.assertIn(
            "status reported an error",
            self.monitor(options, report + "is_up = true monitor:stop()", 1),
        )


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
        "short_lease_stubborn_holder": '{fault="host_error", kind="program", point="effect", for_ms=30000}',
        "short_lease_no_timeout": '{fault="host_hang", kind="program", for_ms=30000}',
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
                self.assertEqual(
                    re.findall(r"(?m)^  (ok|FAIL) +(\w+)", output),
                    [("FAIL", "buggy"), ("ok", "corrected")],
                    output,
                )
                self.assertNotIn("did not occur", output)


class KnownBugs(unittest.TestCase):
    """Explores the scripts in bugs/ with the default options."""

    FILE = os.path.join(HERE, "bugs", "all.lua")
    FAULTS_NEEDED = {"faulty_recovery": 2, "stale_cache": 2, "stale_problem": 2, "watch_gap": 2}
    # If the first leader's clock is the furthest behind, only a second election sets the time back.
    FAULTS_NEEDED["wall_clock"] = 2

    def list_bugs(self):
        names = re.findall(r": buggy (\w+)", run(self.FILE, "--list").stdout)
        self.assertGreaterEqual(len(names), 34)
        return names

    def test_every_bug_is_found_with_a_short_schedule(self):
        for name in self.list_bugs():
            with self.subTest(name):
                output = run(self.FILE, "--filter", f"buggy {name}").stdout
                self.assertRegex(output, r"explored \d+ schedules with \d+ faults: \d+ failed")
                self.assertLessEqual(
                    len(list_schedules(output)[0]), self.FAULTS_NEEDED.get(name, 1), output
                )

    def test_every_corrected_script_passes(self):
        result = run(self.FILE, "--filter", "corrected", *RUNS_LIMIT)
        self.assertEqual(result.returncode, 0, result.stdout)
        self.assertEqual(result.stdout.count("none failed"), len(self.list_bugs()))


class HookBugs(unittest.TestCase):
    """Explores the scripts in bugs/hooks/ with 32 schedules, and with each seed in MK_SEEDS."""

    FILE = os.path.join(HERE, "bugs", "hooks.lua")
    SEEDS = os.environ.get("MK_SEEDS", "1").split()

    def test_95_percent_of_the_searches_find_their_bug(self):
        searches, misses = 0, []
        for seed in self.SEEDS:
            output = run(self.FILE, "--filter", "buggy", "--seed", seed).stdout
            for result in re.split(r"(?m)^  (?=ok |FAIL )", output)[1:]:
                self.assertIn("explored 32 schedules", result)
                searches += 1
                if "BUG: " not in result:
                    misses.append(f"seed {seed}: {result}")
        print(f"{searches - len(misses)} of {searches} searches found their bug")
        self.assertGreaterEqual(searches, 45)
        self.assertLessEqual(len(misses), 0.05 * searches, "".join(misses))

    def test_every_corrected_script_passes(self):
        for seed in self.SEEDS:
            result = run(self.FILE, "--filter", "corrected", "--seed", seed)
            self.assertEqual(result.returncode, 0, result.stdout)


class ExampleTest(ScriptTest):
    def save_examples(self, *sources):
        """Saves the named Lua blocks of each page, and the Lua files of each directory."""
        for source in sources:
            path = pathlib.Path(HERE, "..", "..", "lua", source)
            if path.is_dir():
                examples = [(file.read_text(), file.name) for file in path.glob("*.lua")]
            else:
                examples = re.findall(r"(?s)```lua\n(-- (\S+\.lua)\n.*?)```", path.read_text())
            for text, name in examples:
                self.write(name, text)
                if name == "audit.lua":
                    variant = text.replace("{ name =", "{ from_index = 1, name =")
                    self.write("audit_from_index.lua", variant)

    def explore(self, name):
        """Runs a copy of recipes/NAME, which can then require the examples that are settings."""
        shutil.copytree(
            os.path.join(HERE, "lib"), os.path.join(self.directory, "lib"), dirs_exist_ok=True
        )
        shutil.copy(os.path.join(HERE, "recipes", name), os.path.join(self.directory, "test.lua"))
        result = run("test.lua", *RUNS_LIMIT, cwd=self.directory)
        self.assertEqual(result.returncode, 0, result.stdout)


class Together(ExampleTest):
    def test_the_outage_of_one_app_spares_the_others(self):
        guides = ["guide/at-a-glance.md", "guide/recipes.md"]
        self.save_examples(*guides, SETTINGS, "../scripts/backup.md")
        self.explore("together.lua")


class Recipes(ExampleTest):
    def test_recipes_survive_faults(self):
        self.save_examples("examples/discovery", "reference/events.md", "reference/kv.md")
        self.explore("explore.lua")

    def test_each_choice_of_mechanism_survives_faults(self):
        examples = ["examples/audit", "examples/mirror", "examples/role_file", "examples/sweep"]
        self.save_examples("guide/at-a-glance.md", SETTINGS, *examples)
        self.explore("choices.lua")

    def test_the_scenario_of_the_role_file_passes(self):
        self.save_examples("examples/role_file")
        result = run("role_file_test.lua", cwd=self.directory)
        self.assertEqual(result.returncode, 0, result.stdout)

    def test_only_the_leader_stays_promoted(self):
        self.save_examples("guide/at-a-glance.md")
        self.explore("role.lua")


if __name__ == "__main__":
    main()
