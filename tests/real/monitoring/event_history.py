#!/usr/bin/env python3
"""Tests `moonkeeper events` on a cluster with TLS and tokens. See also scenarios/monitoring/event_history.lua."""
import glob
import json
import os
import subprocess
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, environment, main, moonkeeper  # noqa: E402
from secured import SETTINGS, users  # noqa: E402

TIMEOUT = 60
APP = 'require("moonkeeper").history.record("greeting", "hello\\27[2J\\u{9b}")'


class EventHistory(unittest.TestCase):
    def run_events(self, *args):
        return moonkeeper("events", *args, env=self.env)

    def events(self, *args):
        return [
            json.loads(line) for line in self.run_events("-o", "json", *args).stdout.splitlines()
        ]

    def test_history_follows_a_crash_and_survives_without_a_quorum(self):
        cluster = Cluster(BINARY, extra=SETTINGS)
        script = os.path.join(cluster.directory, "app.lua")
        with open(script, "w") as f:
            f.write(APP)
        cluster.set_apps(f'{{ script = "{script}" }}')
        self.enterContext(cluster)
        leader = cluster.wait_settled(TIMEOUT)
        other = next(node for node in cluster.nodes if node is not leader)
        self.env = {"MOONKEEPER_TOKEN": users(other, "add", "viewer", "--observe")}

        wait_until(
            lambda: len(self.events("--app", "app", "--since", "1d")) >= 3,
            TIMEOUT,
            "events of all nodes",
        )
        self.assertEqual({event["app"] for event in self.events("--app", "app")}, {"app"})
        self.assertRegex(self.run_events().stdout, r"Z  n2 +greeting +hello\\x1b\[2J\\xc2\\x9b\n")
        self.assertIn(r'"hello\u001b[2J\u009b"', self.run_events("-o", "json").stdout)
        self.assertEqual(self.events("--since", "2999-01-01 00:00"), [])
        for since in "yesterday", "10", "2026-13-01":
            self.assertEqual(self.run_events("--since", since).returncode, 2, since)

        saved = wait_until(
            lambda: glob.glob(other.data + "/files/.mk-history"), TIMEOUT, "the file"
        )
        self.assertEqual(os.stat(saved[0]).st_mode & 0o777, 0o600)

        path = os.path.join(cluster.directory, "followed")
        with open(path, "w") as out:
            follower = self.enterContext(
                subprocess.Popen([BINARY, "events", "-f"], stdout=out, env=environment(self.env))
            )
        self.addCleanup(follower.kill)

        def followed():
            with open(path) as f:
                return f.read()

        wait_until(followed, TIMEOUT, "the past events")
        leader = cluster.wait_settled(TIMEOUT)
        leader.kill()
        wait_until(
            lambda: f"{leader.name} crashed (cause: crash)" in followed(),
            TIMEOUT,
            "the leader change",
        )
        leader.start()
        cluster.wait_settled()
        lines = followed().splitlines()
        for node in cluster.nodes:
            if node is not leader:
                self.assertEqual(sum(f" {node.name} started" in line for line in lines), 1, lines)

        self.env = {"MOONKEEPER_DATA_DIR": other.data}
        wait_until(
            lambda: "cause: crash" in self.run_events().stdout,
            TIMEOUT,
            "the event to reach the node",
        )
        for node in cluster.nodes:
            node.stop(TIMEOUT)
        other.start()
        wait_until(lambda: "cause: crash" in self.run_events().stdout, TIMEOUT, "the saved history")
        done = self.run_events()
        self.assertEqual(done.returncode, 0)
        self.assertIn(f"{other.name} was shut down", done.stdout)
        self.assertIn(f"{other.name} has no leader", done.stderr)


if __name__ == "__main__":
    main()
