#!/usr/bin/env python3
"""Tests script reloading by SIGHUP and by `moonkeeper apps reload`. A failed reload must keep the old
generation, and leader tasks of two generations must never overlap."""
import json
import os
import re
import signal
import sys
import unittest
import urllib.error
import urllib.request

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from growing_file import complete_lines  # noqa: E402
from msgpack_rpc import Client  # noqa: E402

TIMEOUT = 60

SCRIPT = """
local mk = require "moonkeeper"
mk.log.info("this is GEN", { generation = mk.info().generation, saved = mk.saved })
mk.on_reload(function() return "from GEN" end)
mk.on("commit", function(ev)
  if ev.cmd == "set" then mk.log.info("observed", { key = ev.args.key }) end
end, { name = "audit" })
"""

FIRST = """
local mk = require "moonkeeper"
mk.while_leader("work", function() mk.log.info("leader task started") end)
mk.on("commit", function(ev)
  if ev.cmd == "set" then mk.log.info("observed", { key = ev.args.key }) end
end)
mk.http.route("GET", "/hello", function() return { body = "hello" } end)
"""

# The child process records its start and exit, which reveals any overlap.
WORKER = """
local mk = require "moonkeeper"
mk.while_leader("worker", function(lead)
  local p = assert(mk.exec.spawn({ "sh", "-c", [[
    trap 'sleep 0.3; echo end GEN >> FILE; exit' TERM; echo begin GEN >> FILE; while :; do sleep 0.05; done]] },
    { stop_signal = "TERM", stop_ms = 5000 }))
  p:wait()
end, { grace_ms = 5000 })
"""


# The same child process, owned by the app instead of a task.
APP_CHILD = """
local mk = require "moonkeeper"
local p = assert(mk.exec.spawn({ "sh", "-c", [[
  trap 'sleep 0.3; echo end GEN >> FILE; exit' TERM; echo begin GEN >> FILE; while :; do sleep 0.05; done]] }))
"""


class Reload(unittest.TestCase):
    def start(self, text, election_ms=SHORT_ELECTION_MS):
        """Starts a cluster with the given script source, or without an app if it is
        None."""
        self.cluster = Cluster(BINARY, n=1, election_ms=election_ms)
        self.addCleanup(self.cluster.__exit__, None, None, None)
        self.script = os.path.join(self.cluster.directory, "app.lua")
        if text is not None:
            self.write(text)
            tree = os.path.join(self.cluster.directory, "tree")
            self.cluster.set_apps(
                f'{{ name = "app", script = "{self.script}", lua_path = "{tree}/?.lua" }}'
            )
        self.cluster.__enter__()
        return self.cluster.wait_settled()

    def write(self, text):
        with open(self.script + ".new", "w") as f:
            f.write(text)
        os.replace(f.name, self.script)  # A reload may be reading the file.

    def write_part(self, text, directory="app"):
        """Writes the module part.lua into the given subdirectory."""
        os.makedirs(os.path.join(self.cluster.directory, directory), exist_ok=True)
        with open(os.path.join(self.cluster.directory, directory, "part.lua"), "w") as f:
            f.write(text)

    def log(self, node):
        with open(node.log) as f:
            return f.read()

    def wait_log(self, node, text):
        wait_until(lambda: text in self.log(node), TIMEOUT, text)

    def cli(self, node, *args):
        return moonkeeper(*args, "-e", f"127.0.0.1:{node.client}")

    def ready(self, node):
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{node.http}/readyz") as r:
                return r.status
        except urllib.error.HTTPError as e:
            return e.code

    def test_sighup_to_guardian_or_node_reloads(self):
        node = self.start(SCRIPT.replace("GEN", "one"))
        self.wait_log(node, "this is one")
        pid = node.node_pid()
        self.write(SCRIPT.replace("GEN", "two"))
        os.kill(node.guardian_pid(), signal.SIGHUP)
        self.wait_log(node, "this is two")
        self.assertIn('generation=2 saved="from one"', self.log(node))
        self.wait_log(node, "app loaded")
        self.write(SCRIPT.replace("GEN", "three"))
        os.kill(pid, signal.SIGHUP)
        self.wait_log(node, 'generation=3 saved="from two"')
        self.assertEqual(node.node_pid(), pid)

    def test_modules_are_found_on_the_lua_path_of_the_configuration(self):
        node = self.start(
            'local _, why = pcall(require, "part") require("moonkeeper").log.info(why)\n'
        )
        # The script's directory is searched first.
        self.wait_log(node, "no file '" + self.cluster.directory + "/part/init.lua'")
        self.assertIn(f"no file '{self.cluster.directory}/tree/part.lua'", self.log(node))
        self.write_part('return "a tree of modules"', "tree")
        self.write('require("moonkeeper").log.info("found: " .. require "part")\n')
        for generation in (2, 3):
            self.assertIn("reloaded", self.cli(node, "apps", "reload", "--force").stdout)
            wait_until(
                lambda: self.log(node).count("found: a tree of modules") == generation - 1,
                TIMEOUT,
                "the module",
            )

    def test_reload_reports_each_outcome(self):
        node = self.start(SCRIPT.replace("GEN", "one"))
        self.wait_log(node, "this is one")
        self.assertRegex(self.cli(node, "apps", "reload").stdout, r"(?m)^n1 +app +unchanged +1$")
        done = self.cli(node, "apps", "reload", "--force")
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        self.assertRegex(done.stdout, r"(?m)^n1 +app +reloaded +2$")
        self.cluster.extra += "heartbeat_ms = 40,"
        self.cluster.set_apps(f'{{ name = "other", script = "{self.script}" }}')
        done = self.cli(node, "apps", "reload", "-o", "json")
        self.assertEqual(done.returncode, 0, done.stderr)
        reply = json.loads(done.stdout)
        self.assertEqual(
            [(x["app"], x["outcome"], x["generation"]) for x in reply["apps"]],
            [("other", "started", 1), ("app", "stopped", 0)],
        )
        self.assertEqual(reply["restart"], ["heartbeat_ms"])
        self.assertIn("setting changed; restart required", self.log(node))

    def test_reload_starts_the_first_app(self):
        node = self.start(None)
        self.assertIn("n1 runs no apps", self.cli(node, "apps", "reload").stdout)
        self.write(FIRST)
        self.cluster.set_apps(f'{{ name = "app", script = "{self.script}" }}')
        done = self.cli(node, "apps", "reload")
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        self.assertRegex(done.stdout, r"(?m)^n1 +app +started +1$")
        self.assertNotIn("restart", done.stdout)
        self.wait_log(node, "leader task started")
        self.assertEqual(self.cli(node, "kv", "set", "k1", "v").returncode, 0)
        self.wait_log(node, "key=k1")
        with urllib.request.urlopen(f"http://127.0.0.1:{node.http}/hello") as r:
            self.assertEqual(r.read(), b"hello")
        self.assertRegex(
            self.cli(node, "apps", "reload", "--force").stdout, r"(?m)^n1 +app +reloaded +2$"
        )
        self.assertEqual(node.stop(), 0)

    def test_modules_are_reloaded_and_named_in_errors(self):
        node = self.start("require('moonkeeper').log.info('no part yet')")
        self.wait_log(node, "no part yet")
        self.write("require('moonkeeper').log.info('part ' .. require 'app.part')")
        self.write_part("return 'one'")
        self.assertEqual(self.cli(node, "apps", "reload").returncode, 0)
        self.wait_log(node, "part one")
        self.write_part("return 'two'")
        self.assertEqual(self.cli(node, "apps", "reload").returncode, 0)
        self.wait_log(node, "part two")
        self.write_part("local x = 1\nreturn x.y.z\n")
        done = self.cli(node, "apps", "reload")
        self.assertEqual(done.returncode, 1)
        self.assertRegex(
            done.stderr,
            r'"app": \S*app/part.lua:2: attempt to index .*; generation 3 is still running',
        )

    def test_failed_reload_keeps_the_old_generation(self):
        node = self.start(SCRIPT.replace("GEN", "one"))
        wait_until(lambda: self.ready(node) == 200, TIMEOUT, "the node to be ready")
        self.write("local mk = require 'moonkeeper'\nlocal x = nil + 1\n")
        done = self.cli(node, "apps", "reload")
        self.assertEqual(done.returncode, 1)
        self.assertRegex(done.stdout, r"(?m)^n1 +app +failed +1$")
        self.assertRegex(
            done.stderr,
            r'app "app": \S*app.lua:2: attempt to perform .*; generation 1 is still running',
        )
        self.assertRegex(
            self.log(node), r"where=reload err=.*app.lua:2: attempt .*generation 1 is still running"
        )
        self.assertEqual(self.ready(node), 200)
        status = self.cli(node, "status").stdout
        self.assertRegex(
            status,
            r'n1: cannot reload app "app", generation 1 is still running: \S*app.lua:2:',
        )
        self.assertEqual(self.cli(node, "kv", "set", "k1", "v").returncode, 0)
        self.wait_log(node, "key=k1")
        with open(node.config, "a") as f:
            f.write("}")
        done = self.cli(node, "apps", "reload")
        self.assertEqual(done.returncode, 1)
        self.assertIn("n1.lua", done.stderr)
        done = self.cli(node, "apps", "reload", "--all")
        self.assertRegex(
            done.stderr, r"(?s)reload: n1: .*n1\.lua:.*cannot restart until the file is valid"
        )

    def test_failed_new_app_is_reported_until_fixed(self):
        node = self.start(None)
        wait_until(lambda: self.ready(node) == 200, TIMEOUT, "the node to be ready")
        self.write(
            "local mk = require 'moonkeeper'\nmk.config.declare { url = { type = 'string' } }\n"
        )
        app = f'{{ name = "app", script = "{self.script}", config = {{ ulr = "x" }} }}'
        self.cluster.set_apps(app)
        self.assertEqual(self.cli(node, "apps", "reload").returncode, 1)
        self.assertEqual(self.ready(node), 503)
        self.assertRegex(self.cli(node, "status").stdout, r'app "app" failed: config: .*ulr')
        self.assertEqual(self.failed_gauge(node), "1")
        self.cluster.set_apps(app.replace("ulr", "url"))
        self.assertEqual(self.cli(node, "apps", "reload").returncode, 0)
        self.assertEqual((self.ready(node), self.failed_gauge(node)), (200, "0"))

    def failed_gauge(self, node):
        with urllib.request.urlopen(f"http://127.0.0.1:{node.http}/metrics", timeout=5) as reply:
            return re.search(
                r'(?m)^moonkeeper_app_failed{app="app"} (\d)$', reply.read().decode()
            ).group(1)

    def test_restarted_node_runs_the_last_good_script(self):
        node = self.start(SCRIPT.replace("GEN", "one"))
        wait_until(lambda: os.path.exists(f"{node.data}/files/.mk-apps/app"), 60, "the saved copy")
        self.write("local = 1")
        node.kill(guardian=True)
        node.start()
        alert = r'app "app" runs its last good source.*app.lua:1:'
        wait_until(lambda: re.search(alert, self.cli(node, "status").stdout), 60, "the alert")
        wait_until(lambda: self.log(node).count("this is one") == 2, 60, "the saved copy to run")
        self.assertEqual(self.cli(node, "kv", "set", "k", "v", "--timeout", "10s").returncode, 0)
        self.write(SCRIPT.replace("GEN", "two"))
        self.assertEqual(self.cli(node, "apps", "reload").returncode, 0)
        self.wait_log(node, "this is two")
        self.assertEqual(self.ready(node), 200)

    def test_fifo_configuration_is_rejected(self):
        node = self.start(SCRIPT.replace("GEN", "one"))
        os.unlink(node.config)
        os.mkfifo(node.config)
        done = self.cli(node, "apps", "reload", "--timeout", "5s")
        self.assertEqual(done.returncode, 1)
        self.assertIn("not a regular file", done.stderr)
        self.assertEqual(self.cli(node, "kv", "set", "k", "v").returncode, 0)

    def test_commits_are_delivered_once_across_reloads(self):
        node = self.start(SCRIPT.replace("GEN", "one"))
        self.cli(node, "apps", "reload")  # Returns after the commit hook is registered.
        client = Client(f"127.0.0.1:{node.client}", 5)
        self.addCleanup(client.close)

        def wait_reloads(count):
            wait_until(
                lambda: self.log(node).count("app loaded") == count,
                TIMEOUT,
                f"{count} reloads",
            )

        for i in range(600):
            client.call("propose", "kv", "set", {"key": f"k{i}", "value": i})
            if i % 60 == 0:
                wait_reloads(i // 60)  # A signal during a reload would be ignored.
                self.write(SCRIPT.replace("GEN", str(i)))
                os.kill(node.guardian_pid(), signal.SIGHUP)
        self.wait_log(node, "key=k599")
        delivered = [
            line.split("key=")[1].split()[0]
            for line in self.log(node).splitlines()
            if "observed" in line
        ]
        self.assertEqual(delivered, [f"k{i}" for i in range(600)])
        wait_reloads(10)

    def start_programs(self):
        # If the lease lapsed on a loaded host, the program would be killed before it records its exit.
        node = self.start("", election_ms=(20000, 21000))
        self.output = os.path.join(self.cluster.directory, "program.out")
        return node

    def reload_with(self, node, script, generation):
        self.write(script.replace("GEN", generation).replace("FILE", self.output))
        self.assertEqual(self.cli(node, "apps", "reload").returncode, 0)

    def wait_lines(self, expected):
        wait_until(
            lambda: len(complete_lines(self.output)) >= len(expected),
            TIMEOUT,
            f"the output {expected}",
        )
        self.assertEqual(complete_lines(self.output), expected)

    def test_leader_tasks_never_overlap(self):
        node, expected = self.start_programs(), []
        for generation in ("a", "b", "c"):
            self.reload_with(node, WORKER, generation)
            expected.append(f"begin {generation}")
            self.wait_lines(expected)
            expected.append(f"end {generation}")
        self.reload_with(node, "", "d")
        self.wait_lines(expected)

    def test_app_children_stop_gracefully(self):
        node = self.start_programs()
        self.reload_with(node, APP_CHILD, "a")
        self.wait_lines(["begin a"])
        self.reload_with(node, "", "b")
        self.wait_lines(["begin a", "end a"])


if __name__ == "__main__":
    main()
