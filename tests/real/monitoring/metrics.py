#!/usr/bin/env python3
"""Tests the format and values of /metrics, and the reporting of failed scripts."""
import http.client
import os
import re
import sys
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402

SCRIPT = """
local mk = require "moonkeeper"
mk.on("test.quick", function() end, { name = 'quo"te' })
mk.on("test.fails", function() error("on purpose") end, { name = "fails" })
mk.on("test.spins", function() while true do end end, { name = "spins" })
mk.on("commit", function() end, { name = "commits" })
-- None of these may duplicate a series or make the page invalid.
mk.metrics.counter("errors_total"):add(7)
mk.metrics.gauge("odd", { text = "\\xff" }, { help = "\\xff" })
mk.metrics.gauge("odd", { text = [[\\xff]] })
mk.metrics.gauge("odd", { text = "" })
mk.metrics.gauge("odd")
mk.metrics.histogram("close", nil, { buckets = { 10000000001, 10000000002 } })
mk.on("test.never", function() end, { name = "twin" })
mk.on("test.never", function() end, { name = "twin" })
mk.timer.every(20, function() mk.emit("test.quick") end)
mk.timer.after(50, function() mk.emit("test.fails"); mk.emit("test.spins") end)
"""

NAME = r"[a-zA-Z_:][a-zA-Z0-9_:]*"
LABEL = rf'({NAME})="((?:[^"\\\n]|\\\\|\\"|\\n)*)"'
SAMPLE = re.compile(rf"({NAME})(?:\{{({LABEL}(?:,{LABEL})*)\}})? (\S+)$")


def parse(page):
    """Parses Prometheus text format 0.0.4 into {(name, sorted labels): value}. Raises ValueError
    if the page is invalid."""
    kinds, samples, closed, family = {}, {}, set(), None
    if not page.endswith("\n"):
        raise ValueError("missing final newline")
    for line in page.splitlines():
        summary = re.match(rf"# (HELP|TYPE) ({NAME}) (.+)$", line)
        if summary:
            if summary[2] != family:
                closed.add(family)
                family = summary[2]
            if family in closed or summary[1] == "TYPE" and family in kinds:
                raise ValueError(f"duplicate family {family}")
            if summary[1] == "TYPE":
                if summary[3] not in ("counter", "gauge", "histogram"):
                    raise ValueError(f"{line}: no such type")
                kinds[family] = summary[3]
            continue
        sample = SAMPLE.match(line)
        if not sample:
            raise ValueError(f"{line}: not a sample")
        name, labels = sample[1], tuple(
            sorted((x[0], x[1]) for x in re.findall(LABEL, sample[2] or "") if x[1])
        )
        base = (
            re.sub("_(bucket|sum|count)$", "", name) if kinds.get(family) == "histogram" else name
        )
        if base != family:
            raise ValueError(f"{line}: not in family {family}")
        if (name, labels) in samples:
            raise ValueError(f"{line}: duplicate sample")
        samples[name, labels] = float(sample[sample.re.groups])
        if kinds[family] == "counter" and samples[name, labels] < 0:
            raise ValueError(f"{line}: a counter below 0")
    for family in (x for x in kinds if kinds[x] == "histogram"):
        check_histogram(samples, family)
    return samples


def check_histogram(samples, family):
    series = {labels for name, labels in samples if name == family + "_count"}
    for labels in series:
        buckets = sorted(
            (float(dict(x)["le"]), v)
            for (name, x), v in samples.items()
            if name == family + "_bucket" and set(labels) < set(x)
        )
        counts = [v for _, v in buckets]
        if counts != sorted(counts) or buckets[-1][0] != float("inf"):
            raise ValueError(f"{family}: the buckets are not cumulative up to +Inf")
        if (
            counts[-1] != samples[family + "_count", labels]
            or (family + "_sum", labels) not in samples
        ):
            raise ValueError(f"{family}: +Inf is not the count, or there is no sum")


def get(node, path):
    connection = http.client.HTTPConnection("127.0.0.1", node.http, timeout=10)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


class Metrics(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster(BINARY)
        path = os.path.join(cls.cluster.directory, "app.lua")
        with open(path, "w") as f:
            f.write(SCRIPT)
        cls.cluster.set_apps(f'{{ name = "app", script = "{path}" }}')
        cls.cluster.__enter__()
        cls.leader = cls.cluster.wait_settled()
        cls.follower = next(x for x in cls.cluster.nodes if x is not cls.leader)

    @classmethod
    def tearDownClass(cls):
        cls.cluster.__exit__(None, None, None)

    def value(self, node, name, **labels):
        """Returns the value of a sample, or None if it is absent."""
        samples = parse(get(node, "/metrics")[1])
        return samples.get(("moonkeeper_" + name, tuple(sorted(labels.items()))))

    def wait_for_value(self, node, name, condition, **labels):
        def is_satisfied():
            value = self.value(node, name, **labels)
            return value is not None and condition(value)

        wait_until(is_satisfied, 20, f"{name} {labels}")

    def put(self, node, *more):
        return moonkeeper("kv", "set", "k", "v", *more, "-e", f"127.0.0.1:{node.client}").returncode

    def test_no_metric_of_an_app_can_have_the_name_of_one_of_the_node(self):
        self.wait_for_value(self.leader, "custom_errors_total", lambda v: v == 7, app="app")
        names = re.findall(r"# TYPE moonkeeper_script_(\w+)", get(self.leader, "/metrics")[1])
        self.assertCountEqual(names, ["errors_total", "close", "odd"])

    def test_proposals_are_counted_on_the_receiving_node(self):
        for node in (self.leader, self.follower):
            before = self.value(node, "raft_proposals_committed_total")
            index = self.value(node, "raft_applied_index")
            fsyncs = self.value(node, "disk_fsync_seconds_count")
            for _ in range(3):
                self.assertEqual(self.put(node), 0)
            self.assertEqual(self.value(node, "raft_proposals_committed_total"), before + 3)
            self.assertGreaterEqual(self.value(node, "raft_applied_index"), index + 3)
            self.assertGreaterEqual(self.value(node, "raft_commit_index"), index + 3)
            self.wait_for_value(node, "disk_fsync_seconds_count", lambda v: v > fsyncs)
            self.assertGreater(self.value(node, "disk_fsync_seconds_sum"), 0)
            self.assertEqual(self.value(node, "raft_proposals_pending"), 0)

    def test_process_and_disk_metrics(self):
        node = self.follower
        status, disk = node.status(), os.statvfs(node.data)
        self.assertEqual(self.value(node, "build_info", version=status["version"]), 1)
        self.wait_for_value(
            node,
            "disk_capacity_bytes",
            lambda v: abs(v / (disk.f_blocks * disk.f_frsize) - 1) < 0.1,
        )
        self.assertTrue(
            0 < self.value(node, "disk_free_bytes") < self.value(node, "disk_capacity_bytes")
        )
        samples = parse(get(node, "/metrics")[1])
        self.assertTrue(
            os.path.getmtime(node.config) - 1
            < samples["process_start_time_seconds", ()]
            < time.time()
        )
        self.assertTrue(
            1 < samples["process_resident_memory_bytes", ()] / 2**20 < 2 * node.peak_mib()
        )

    def test_rejected_proposals_are_counted_by_code(self):
        def rejected():
            return self.value(self.leader, "raft_proposals_rejected_total", code="conflict") or 0

        before = rejected()
        self.assertEqual(self.put(self.leader, "--if-version", "1000000"), 6)
        self.assertEqual(rejected(), before + 1)

    def test_leadership_and_peer_metrics(self):
        self.assertEqual(self.value(self.leader, "raft_is_leader"), 1)
        self.assertEqual(self.value(self.follower, "raft_is_leader"), 0)
        self.assertEqual(self.value(self.follower, "lease_remaining_seconds"), 0)
        self.wait_for_value(self.leader, "lease_remaining_seconds", lambda v: v > 0)
        self.assertGreaterEqual(self.value(self.follower, "raft_leader_changes_total"), 1)
        for node in (self.leader, self.follower):  # Followers measure RTT with pings.
            for peer in self.cluster.nodes:
                if peer is not node:
                    self.wait_for_value(
                        node, "peer_rtt_seconds", lambda v: 0 < v < 1, peer=peer.name
                    )
            self.assertIsNone(self.value(node, "peer_rtt_seconds", peer=node.name))

    def test_only_the_leader_reports_replication_progress(self):
        self.wait_for_value(
            self.follower, "peer_rtt_seconds", lambda v: v > 0, peer=self.leader.name
        )
        for peer in self.follower.status()["peers"]:
            self.assertEqual([peer[x] for x in ("match", "next", "lag", "mode")], [None] * 4)
            self.assertNotEqual(peer["rtt_us"], 0)
        for peer in self.leader.status()["peers"]:
            self.assertGreater(peer["match"], 0)
            self.assertIn(peer["mode"], ("probe", "replicate"))

    def test_hook_durations_and_errors(self):
        node = self.follower
        quick = {"app": "app", "event": "test.quick", "hook": r"quo\"te"}
        fails = {"app": "app", "event": "test.fails", "hook": "fails"}
        spins = {"app": "app", "event": "test.spins", "hook": "spins"}
        self.wait_for_value(node, "hook_duration_seconds_count", lambda v: v >= 3, **quick)
        self.wait_for_value(node, "hook_duration_seconds_sum", lambda v: v > 0, **quick)
        self.wait_for_value(node, "hook_errors_total", lambda v: v == 1, **fails)
        self.wait_for_value(node, "hook_killed_total", lambda v: v == 1, **spins)
        self.wait_for_value(node, "hook_errors_total", lambda v: v == 1, **spins)
        self.wait_for_value(node, "task_killed_total", lambda v: v == 1, app="app")
        self.wait_for_value(node, "script_errors_total", lambda v: v >= 2, app="app")
        self.wait_for_value(node, "lua_memory_bytes", lambda v: v > 10000, app="app")
        self.wait_for_value(node, "task_running", lambda v: v >= 1, app="app")
        self.wait_for_value(
            node, "hook_lag_entries", lambda v: v == 0, app="app", event="commit", hook="commits"
        )
        self.assertEqual(self.value(node, "app_failed", app="app"), 0)
        # The hook ran for its whole CPU budget of 1 s.
        self.assertEqual(self.value(node, "hook_duration_seconds_bucket", le="0.05", **spins), 0)
        self.assertEqual(self.value(node, "hook_duration_seconds_bucket", le="+Inf", **spins), 1)


class Failover(unittest.TestCase):
    def test_leader_changes_are_counted(self):
        with Cluster(BINARY) as cluster:
            leader = cluster.wait_settled()
            node = next(x for x in cluster.nodes if x is not leader)
            name = ("moonkeeper_raft_leader_changes_total", ())

            def changes():
                return parse(get(node, "/metrics")[1])[name]

            wait_until(lambda: changes() >= 1, 10, "a leader")
            before = changes()
            leader.kill()
            wait_until(lambda: changes() > before, 10, "another leader")


class FailedScripts(unittest.TestCase):
    def start(self, text, n=1):
        cluster = Cluster(BINARY, n=n)
        self.addCleanup(cluster.__exit__, None, None, None)
        path = os.path.join(cluster.directory, "app.lua")
        with open(path, "w") as f:
            f.write(text)
        cluster.set_apps(f'{{ name = "app", script = "{path}" }}')
        cluster.__enter__()
        cluster.wait_leader()
        return cluster.nodes[0]

    def cli(self, node, *args):
        return moonkeeper(*args, "-e", f"127.0.0.1:{node.client}")

    def test_main_chunk_failure_is_reported_everywhere(self):
        node = self.start("local mk = require 'moonkeeper'\nlocal x = nil + 1\n")
        wait_until(lambda: "failed" in get(node, "/readyz")[1], 10, "the failure")
        status, text = get(node, "/readyz")
        self.assertEqual(status, 503)
        self.assertRegex(
            text, r'(?m)^app "app" failed: \S*app.lua:2: attempt to perform arithmetic'
        )
        self.assertEqual(get(node, "/livez")[0], 200)
        self.assertIn("app.lua:2:", get(node, "/status")[1])
        self.assertIn('moonkeeper_app_failed{app="app"} 1\n', get(node, "/metrics")[1])
        for subcommand, exit_code in ("status", 1), ("apps hooks", 0):
            done = self.cli(node, *subcommand.split())
            self.assertEqual(done.returncode, exit_code, done.stderr)
            self.assertRegex(done.stdout, r'n1: app "app" failed: \S*app.lua:2:')

    def test_identical_failures_are_merged(self):
        node = self.start("error('no such thing')\n", n=3)
        summary = r'(?m)^n1, n2, n3: app "app" failed: \S*app.lua:1: no such thing$'
        wait_until(
            lambda: re.search(summary, self.cli(node, "status").stdout),
            10,
            "one line for all nodes",
        )
        for subcommand in ("status", "apps hooks"):
            self.assertEqual(self.cli(node, *subcommand.split()).stdout.count("no such thing"), 1)

    def test_repeated_errors_appear_in_status(self):
        node = self.start(
            "local mk = require 'moonkeeper'\nmk.while_leader('w', function() error 'every time' end)\n"
        )
        wait_until(lambda: "every time" in self.cli(node, "status").stdout, 10, "the error")
        self.assertRegex(
            self.cli(node, "status").stdout,
            r'n1: app "app": while_leader w: \S*app.lua:2: every time \(total errors: \d+\)',
        )
        self.assertRegex(
            self.cli(node, "apps", "hooks").stdout,
            r"(?m)^n1 +app +while_leader +w +on +\d+ +\d+ +\d+ +- +0$",
        )

    def test_failure_after_a_yield_is_reported(self):
        node = self.start(
            "local mk = require 'moonkeeper'\nmk.kv.watch('go', { from_index = 1 }):next()\nerror('later')\n"
        )
        wait_until(lambda: get(node, "/readyz")[0] == 200, 10, "readiness after the first yield")
        self.cli(node, "kv", "set", "go", "1")
        wait_until(lambda: "app.lua:3: later" in get(node, "/readyz")[1], 10, "the failure")

    def test_killed_script_is_reported(self):
        node = self.start("while true do end\n")
        wait_until(
            lambda: "killed: exceeded the CPU time limit" in get(node, "/readyz")[1], 20, "the kill"
        )

    def test_hooks_prints_a_hint_when_empty(self):
        node = self.start("local mk = require 'moonkeeper'\n")
        wait_until(lambda: get(node, "/readyz")[0] == 200, 10, "readiness")
        self.assertIn('mk.on("leader_elected"', self.cli(node, "apps", "hooks").stdout)
        with Cluster(BINARY, n=3) as bare:
            bare.wait_settled()
            self.assertEqual(
                self.cli(bare.nodes[0], "apps", "hooks").stdout.count("n1, n2, n3 run no apps."),
                1,
            )
            bare.nodes[2].stop()
            for subcommand in ["apps", "hooks"], ["apps", "reload", "--all"]:
                self.assertIn(
                    f"moonkeeper apps {subcommand[1]}: n3: cannot reach",
                    self.cli(bare.nodes[0], *subcommand).stderr,
                )


if __name__ == "__main__":
    main()
