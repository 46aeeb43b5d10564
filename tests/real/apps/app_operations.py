#!/usr/bin/env python3
"""`apps call`, `apps console` and `apps restart` on a deployed app, with TLS and tokens."""
import contextlib
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import wait_until  # noqa: E402
from command import BINARY, environment, main  # noqa: E402
from msgpack_rpc import RpcError  # noqa: E402
from secured import TIMEOUT, rpc, secured_cluster, users  # noqa: E402

APP = """local mk = require "moonkeeper"
local state, limit, starts = { sessions = {} }, 5, (mk.saved or 0) + 1
assert(mk.config.get "password" ~= "broken", "cannot start")
mk.on_reload(function() return starts end)
mk.command("grow", function(args, caller)
  for i = 1, tonumber(args[1]) do state.sessions["s" .. i] = { caller.user } end
  return { limit = limit, user = caller.user }
end, { help = "Add sessions", permission = "operate", arguments = "COUNT [REASON]" })
mk.command("rows", function(args)
  local rows = {}
  for i = 1, tonumber(args[1] or 2) do rows[i] = { id = i, password = mk.config.get "password" } end
  return rows
end, { help = "List rows", permission = "observe", arguments = "[COUNT]", read_only = true })
mk.command("fail", function(args)
  if args[1] == "raise" then error(mk.config.get "password") end
  return nil, "no luck with " .. mk.config.get("password"):upper()
end, { help = "Fail", permission = "write a/", arguments = "HOW..." })
for _, twin in ipairs { "a", "b" } do mk.on("my.event", function() print(twin) end) end
mk.task.spawn(function()
  local pending = { "job" }
  mk.task.event():wait()
  print(pending)
end)
"""


class AppTest(unittest.TestCase):
    NODES, SETTINGS = 3, "limits = { script_memory_bytes = 16 << 20, script_budget_ms = 60000 },"

    @classmethod
    def setUpClass(cls):
        cls.cluster = cls.enterClassContext(secured_cluster(cls.SETTINGS, n=cls.NODES))
        cls.leader = cls.cluster.wait_settled()
        cls.admin = users(cls.leader, "add", "root", "--admin")
        files = pathlib.Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cls.secret = files / "secret"
        cls.secret.write_text("hunter2")
        (files / "shop.lua").write_text(APP)
        (files / "config.lua").write_text(
            f'return {{ password = {{ from_file = "{cls.secret}" }} }}'
        )
        cls.apps(
            "deploy", "shop", files / "shop.lua", "--config", files / "config.lua", "--trial", "0s"
        )

    @classmethod
    def apps(cls, *arguments, token=None, code=0, stdin="", timeout=f"{TIMEOUT}s"):
        """Returns the output or, if the command is expected to fail, the error."""
        done = subprocess.run(
            [BINARY, "--timeout", timeout, "apps", *arguments],
            input=stdin,
            text=True,
            timeout=90,
            capture_output=True,
            env=environment({"MOONKEEPER_TOKEN": token or cls.admin}),
        )
        assert done.returncode == code, done
        return done.stderr if code else done.stdout

    def console(self, *arguments, **options):
        return self.apps("console", "shop", *arguments, **options)

    def wait_audit(self, text):
        """Returns the event history once it contains the text."""
        with contextlib.closing(rpc(self.leader, self.admin)) as client:
            wait_until(lambda: text in str(client.call("events")), TIMEOUT, text)
            return str(client.call("events"))

    def assert_unharmed(self):
        self.assertEqual(
            self.console("mk.task.sleep(300) return starts"), "1\n"
        )  # The status lags by 250 ms.
        with contextlib.closing(rpc(self.leader, self.admin)) as client:
            status = client.call("status")
        self.assertEqual(
            [(app["state"], app["errors"]) for app in status["apps"]], [("running", 0)] * 2
        )


class Commands(AppTest):
    def test_results_are_printed_as_tables_or_json(self):
        self.assertRegex(
            self.apps("call", "shop"), r"grow +COUNT \[REASON\] +operate +Add sessions"
        )
        self.assertRegex(self.apps("call", "shop", "rows"), r"ID +PASSWORD\n +1 +<file \S+>\n +2 ")
        self.assertRegex(self.apps("call", "shop", "grow", "1"), r"limit +5\nuser +root")
        self.assertEqual(
            len(json.loads(self.apps("call", "shop", "rows", "2000", "-o", "json"))), 2000
        )
        replies = json.loads(self.apps("call", "shop", "rows", "--all", "-o", "json"))
        self.assertEqual(sorted(reply["node"] for reply in replies), ["n1", "n2", "n3"])

    def test_mistakes_and_failures_reach_only_the_caller(self):
        for arguments, message in (
            (["shop", "rowz"], "did you mean rows"),
            (["shop", "grow"], "takes COUNT"),
            (["shop", "rows", "1", "2"], "takes [COUNT]"),
            (["shoe"], "no app named"),
            (["etcd", "rows"], "has no command"),
            (["shop", "rows", "20000"], "the limit"),
            (["shop", "fail", "a", "b"], "with <secret>"),
            (["shop", "fail", "raise"], "shop.lua:15"),
        ):
            self.assertIn(message, self.apps("call", *arguments, code=1))
        self.assert_unharmed()
        self.assertRegex(
            self.apps("trace", "shop"), r"failed .* command fail +v1 shop/shop.lua:14\n"
        )
        self.assertIn('14  mk.command("fail"', self.apps("show", "shop", "--file", "shop.lua"))

    def test_a_command_needs_its_permission_and_is_audited(self):
        viewer = users(self.leader, "add", "viewer", "--observe")
        writer = users(self.leader, "add", "writer", "--write", "a/")
        self.apps("call", "shop", "rows", token=viewer)
        self.assertIn('"operate"', self.apps("call", "shop", "grow", "1", token=viewer, code=1))
        self.assertEqual(self.apps("call", "shop", "-o", "simple", token=writer), "fail\n")
        self.assertNotIn(
            "hunter2", self.apps("call", "shop", "fail", "raise", token=writer, code=1)
        )
        self.assertNotIn(
            "no luck", self.apps("call", "shop", "fail", "return", token=writer, code=1)
        )
        self.assertNotIn(
            "viewer requested", self.wait_audit("writer requested app_call shop fail on n")
        )
        with contextlib.closing(rpc(self.leader, self.admin)) as client:
            self.assertRaisesRegex(
                RpcError, "not read-only", client.call, "app_read", None, "shop", "grow", ["1"]
            )
            self.assertRaisesRegex(
                RpcError, "takes", client.call, "app_call", None, "shop", "grow", [1]
            )

    def test_an_error_masks_a_secret_in_another_form(self):
        self.assertIn("no luck with <secret>", self.apps("call", "shop", "fail", "return", code=1))

    def test_both_methods_conceal_the_secrets_of_a_read_only_command(self):
        with contextlib.closing(
            rpc(self.leader, users(self.leader, "add", "monitor", "--observe"))
        ) as client:
            for method in "app_read", "app_call":
                reply = client.call(method, "n1", "shop", "rows", ["1"])
                self.assertEqual(
                    reply,
                    {"node": "n1", "result": [{"id": 1, "password": f"<file {self.secret}>"}]},
                )

    def test_a_forbidden_command_is_not_audited_when_it_times_out(self):
        busy = "local until_ms = mk.time.now_ms() + 1500 while mk.time.now_ms() < until_ms do end"
        with contextlib.closing(
            rpc(self.leader, users(self.leader, "add", "reader", "--read", "a/"))
        ) as client:
            self.console(f"mk.timer.after(0, function() {busy} end)", "--node", "n1")
            with self.assertRaises(RpcError) as raised:
                client.call("app_call", "n1", "shop", "grow", ["1"], 1)
        self.assertIn(raised.exception.code, ("busy", "denied"))
        self.apps("call", "shop", "grow", "0", "--node", "n1")
        self.assertNotIn(
            "reader requested", self.wait_audit("root requested app_call shop grow on n1")
        )

    def test_a_script_cannot_reach_a_console_through_a_message(self):
        forged = 'mk.cluster.call("n1", "moonkeeper.inspect.console.shop", "1")'
        self.assertIn("reserved", self.console(forged, code=1))


class Console(AppTest):
    NODES = 1

    def test_a_session_keeps_globals_and_continues_incomplete_input(self):
        session = 'x = { 1, a = "b" }\nx.x = x\nfor i = 1, 2 do\nprint(i)\nend\nx\n1 +\n2\n(mk.kv.get "none")\n'
        self.assertRegex(
            self.console(stdin=session), r'^1\n2\n{ 1, a = "b", x = <cycle> }\n3\nnil\n'
        )
        sparse = "{ 1, [1.5] = 2, [3] = 3 }"
        self.assertEqual(self.console(sparse), sparse + "\n")
        self.assertEqual(
            json.loads(self.console("{ 1 }, nil, false, type", "-o", "json"))["values"],
            [[1], None, False, "<function>"],
        )

    def test_a_daemon_that_outlives_its_program_is_reported(self):
        run = 'mk.exec.run({ "sh", "-c", "%s" }).leftovers'
        self.assertEqual(self.console(run % "sleep 0 & wait"), "nil\n")
        for _ in range(2):
            self.assertRegex(
                self.console(run % "while :; do sleep 1; done &"), "sh was stopped .* foreground"
            )
        self.assertEqual(self.apps("logs", "shop").count("stopped leftover processes"), 1)

    def test_local_variables_are_read_by_name_and_set_explicitly(self):
        self.assertEqual(self.console("limit, pending"), '5\n{ "job" }\n')
        self.assertRegex(self.console("locals()"), r"limit +shop/shop.lua:5 +5")
        self.assertIn("setlocal", self.console("limit = 6", code=1))
        self.assertIn("2 local variables", self.console("twin", code=1))
        self.console('setlocal("limit", 7)')
        self.assertRegex(self.apps("call", "shop", "grow", "1"), r"limit +7")

    def test_a_growing_table_is_traced_to_its_line(self):
        self.apps("call", "shop", "grow", "30000")
        self.assertRegex(
            self.console("largest(1)"), r"30000 +state.sessions +shop/shop.lua:2 shop/shop.lua:6"
        )
        self.assertIn("...", self.console("state"))
        self.assertIn("omitted", self.console('for _ = 1, 2000 do print(("x"):rep(1000)) end'))

    def test_errors_and_endless_loops_do_not_fail_the_app(self):
        for source, message in (
            ('error "oops"', "console:1: oops"),
            ("1 +", "console:1"),
            ("type = 1", "part of Lua"),
            ("while true do pcall(error) end", "CPU time limit of 250 ms"),
            ('hog = {} while true do hog[#hog + 1] = ("x"):rep(99999) end', "memory"),
        ):
            self.assertIn(message, self.console(source, code=1))
        self.assertEqual(self.console("hog"), "nil\n")
        self.console("while true do mk.task.sleep(10) end", timeout="200ms", code=5)
        self.console('mk.task.spawn(function() error "later" end)')
        self.assert_unharmed()
        self.assertIn("later", self.apps("logs", "shop"))

    def test_the_input_is_logged_but_kept_out_of_the_event_history(self):
        self.console('error "confidential"', "--node", "n1", code=1)
        self.assertNotIn("confidential", self.wait_audit("root requested app_console shop on n1"))
        log = pathlib.Path(self.leader.log)
        wait_until(lambda: "confidential" in log.read_text(), TIMEOUT, "the audit record")


class IncompleteSearch(AppTest):
    NODES = 1

    def test_locals_says_when_it_may_have_omitted_variables(self):
        notice = "variables may be missing"
        self.assertNotIn(notice, self.console("locals()"))
        self.console("handlers = {} for i = 1, 600 do handlers[i] = print end")
        self.assertIn(notice, self.console("locals()"))
        self.console("handlers = nil")
        self.assertNotIn(notice, self.console("locals()"))
        self.console(
            "local function descend(n) if n > 0 then descend(n - 1) end mk.task.sleep(1e9) end "
            "mk.task.spawn_daemon(descend, 100)"
        )
        self.assertIn(notice, self.console("locals()"))


class RunawayConsole(AppTest):
    NODES = 1

    def test_the_app_keeps_room_for_its_work(self):
        self.console("hog = {}")
        self.console(
            'while true do hog[#hog + 1] = ("x"):rep(9999) mk.task.checkpoint() end', code=1
        )
        self.apps("call", "shop", "grow", "10000")
        self.assert_unharmed()


class DisabledConsole(AppTest):
    NODES, SETTINGS = 1, "app_console = false,"

    def test_only_the_console_is_disabled(self):
        self.assertIn("app_console", self.console("1", code=1))
        self.apps("call", "shop", "rows")


class Restart(AppTest):
    def list_starts(self):
        return [int(self.console("starts", "--node", node.name)) for node in self.cluster.nodes]

    def test_a_deployed_app_restarts_unless_it_cannot_start(self):
        self.assertRegex(self.apps("restart", "shop"), rf"{self.leader.name} +restarted\n$")
        self.apps("restart", "shop", "--fresh", "--node", "n2")
        self.assertEqual(self.list_starts(), [2, 1, 2])
        self.secret.write_text("broken")
        self.assertEqual(self.apps("restart", "shop", code=1).count("cannot restart"), 1)
        self.assertEqual(self.list_starts(), [2, 1, 2])

    def test_a_local_app_restarts(self):
        self.apps("console", "etcd", "scratch = 1")
        with contextlib.closing(
            rpc(self.leader, self.admin)
        ) as client:  # An invitation is not a target.
            client.call("members_add", "a", "127.0.0.1:1")
        self.apps("restart", "etcd")
        self.assertEqual(self.apps("console", "etcd", "scratch"), "nil\n")


if __name__ == "__main__":
    main()
