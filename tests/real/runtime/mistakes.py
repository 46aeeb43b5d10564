#!/usr/bin/env python3
"""Deploys ordinary mistakes beside a healthy app. No node may exit, the healthy app must keep its singleton
and be able to write and to start programs, and `status` must name the faulty app and its line."""
import os
import pathlib
import re
import socket
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from mistake_table import MACHINE, MISTAKES  # noqa: E402
from scheduling import serial, suite  # noqa: E402
from stopwatch import Stopwatch  # noqa: E402

RECOVERY_SECONDS = 5
REQUEST_SECONDS = 5  # the default time limit of a script's request

HEALTHY = """
local mk = require "moonkeeper"
mk.singleton("service", function()
  mk.exec.run { "sh", "-c", "echo $$ >> DIRECTORY/starts; exec sleep 3600" }
  error "the service has exited"
end)
-- The test limits the time of these requests, because it can tell when the host is busy.
local PATIENT = { timeout_ms = 50000 }
mk.command("write", function() assert(mk.kv.set("probe", 1, PATIENT)) end, { help = "Write a key" })
mk.command("read", function() assert(mk.kv.get("probe", PATIENT)) end, { help = "Read it" })
mk.command("probe", function()
  assert(mk.fs.write("DIRECTORY/probe-" .. mk.info().id, ""))
  assert(select(2, mk.http.get("SILENT_URL", { timeout_ms = 1 })).code == "timeout")
  return assert(mk.exec.run { "true" }).code
end, { help = "Use each other resource of the node" })
"""

# The mistake runs once the app has been deployed, as if an unusual input had arrived.
FAULTY = """local mk, task = require "moonkeeper", require("moonkeeper").task
local function times(n, fn) for i = 1, n do task.spawn(fn, i) end end
local function machine() return assert(mk.machine.load "faulty.sm.lua") end
mk.command("fail", function() mk.timer.after(0, function() task.spawn(_G.mistake) task.sleep(1e9) end) end,
  { help = "Make the mistake" })
function _G.mistake()
%s
end
"""
FIRST_LINE = FAULTY[: FAULTY.index("%s")].count("\n") + 1


class Mistakes(unittest.TestCase):
    def start(self, n):
        self.cluster = self.enterContext(Cluster(BINARY, n=n))
        self.directory = pathlib.Path(self.cluster.directory)
        silent = self.enterContext(socket.create_server(("127.0.0.1", 0), backlog=4096))
        self.silent_url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        self.pids = [node.node_pid() for node in self.cluster.nodes]
        (self.directory / "faulty.sm.lua").write_text(MACHINE)
        self.deploy("healthy", HEALTHY)
        self.starts = self.directory / "starts"
        self.service = wait_until(
            lambda: self.starts.exists() and self.starts.read_text(), TIMEOUT, "the service"
        )

    def cli(self, *arguments):
        done = moonkeeper(
            *arguments,
            "--timeout",
            f"{TIMEOUT}s",
            timeout=2 * TIMEOUT,
            env={"MOONKEEPER_DATA_DIR": self.cluster.nodes[0].data},
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def deploy(self, name, source):
        path = self.directory / f"{name}.lua"
        path.write_text(
            source.replace("DIRECTORY", str(self.directory)).replace("SILENT_URL", self.silent_url)
        )
        self.cli("apps", "deploy", name, path, "--trial", "0")

    def problems(self):
        return [
            f"{p['code']}: {p['cause']}"
            for node in self.cluster.nodes
            for p in node.status()["problems"]
        ]

    def wait_reported(self, mistake):
        lines = "|".join(str(FIRST_LINE + i) for i in range(mistake.source.count("\n") + 1))
        location = rf"faulty\.lua:({lines})\b|faulty:\d"

        def is_reported():
            return any(
                re.search(mistake.report, text) and re.search(location, text)
                for text in self.problems()
            )

        try:
            wait_until(is_reported, TIMEOUT, "the report")
        except (AssertionError, TimeoutError):
            self.fail(f"no problem has {mistake.report!r} and the line: {self.problems()}")

    def check(self, mistake):
        self.deploy("faulty", FAULTY % mistake.source)
        try:
            self.cli("apps", "call", "faulty", "fail", "--all")
            if mistake.report:
                self.wait_reported(mistake)
            else:
                wait_until(
                    lambda: (self.directory / mistake.name).exists(),
                    TIMEOUT,
                    "the end of the script",
                )
            for request in "write", "read":
                stopwatch = Stopwatch(self.pids)
                self.cli("apps", "call", "healthy", request, "--all")
                stopwatch.assert_below(REQUEST_SECONDS, f"the healthy app's {request}")
            self.cli("apps", "call", "healthy", "probe", "--all")
        finally:
            stopwatch = Stopwatch(self.pids)
            self.cli("apps", "remove", "faulty", "--purge")
        wait_until(
            lambda: not any(node_has_app(node, "faulty") for node in self.cluster.nodes),
            TIMEOUT,
            "the removal",
        )
        stopwatch.assert_below(RECOVERY_SECONDS, "the removal")
        self.assertEqual(
            [text for text in self.problems() if "healthy" in text or "faulty.lua" in text], []
        )
        self.assertEqual([node.node_pid() for node in self.cluster.nodes], self.pids)
        self.assertEqual(self.starts.read_text(), self.service)
        os.kill(int(self.service), 0)

    def check_all(self, mistakes):
        only = os.environ.get("MK_MISTAKES", "")
        for mistake in mistakes:
            if re.search(only, mistake.name):
                with self.subTest(mistake.name):
                    self.check(mistake)

    @serial
    def test_sample(self):
        self.start(n=1)
        self.check_all(mistake for mistake in MISTAKES if mistake.is_sample)

    @serial
    @suite("long")
    def test_all_on_three_nodes(self):
        self.start(n=3)
        self.check_all(MISTAKES)


def node_has_app(node, name):
    return any(app["app"] == name for app in node.status()["apps"])


if __name__ == "__main__":
    main()
