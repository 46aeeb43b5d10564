#!/usr/bin/env python3
"""Searches the files of the nodes for what a purged app has left behind."""
import contextlib
import os
import sys
import unittest
from pathlib import Path

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402

TIMEOUT = 60
APP = """local mk = require "moonkeeper"
mk.on("commit", function() end, { name = "MARKER", machine = "kv" })
mk.kv.get "MARKER"
local process = assert(mk.unstable.job.spawn({ name = "job", argv = { "echo", "MARKER" } }, { tail_bytes = 99 }))
process:wait()
mk.unstable.job.save_output(process)
"""
PLACES = {".mk-trace", ".mk-failure-output", ".mk-hook-positions"}


def find_places(node, app):
    """Returns the entries of files/ that contain the app's marker."""
    root, places = Path(node.data, "files"), set()
    for directory, _, names in os.walk(root):  # Unlike rglob(), it skips a deleted directory.
        for path in (Path(directory, name) for name in names):
            with contextlib.suppress(FileNotFoundError):
                if f"secret-of-{app}".encode() in path.read_bytes():
                    places.add(path.relative_to(root).parts[0])
    return places


class Purge(unittest.TestCase):
    def cli(self, *arguments):
        done = moonkeeper("apps", *arguments, env={"MOONKEEPER_DATA_DIR": self.leader.data})
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def deploy(self, app, source):
        path = Path(self.cluster.directory, "app.lua")
        path.write_text(source.replace("MARKER", "secret-of-" + app))
        self.cli("deploy", app, str(path), "--trial", "0")

    def expect_saved(self, app):
        for node in self.cluster.nodes:
            wait_until(lambda: find_places(node, app) >= PLACES, TIMEOUT, "the files of " + app)

    def test_a_purge_reaches_a_node_that_was_down_and_spares_a_removed_app(self):
        self.cluster = self.enterContext(Cluster(BINARY))
        self.leader = self.cluster.wait_leader()
        absent = next(node for node in self.cluster.nodes if node is not self.leader)
        apps = "removed", "purged", "replaced"
        for app in apps:
            self.deploy(app, APP)
        self.deploy("endless", APP + "mk.task.sleep(math.huge)")
        for app in *apps, "endless":
            self.expect_saved(app)
        absent.stop()
        self.cli("remove", "removed")
        self.cli("remove", "purged", "--purge")
        for app in "replaced", "endless":
            self.cli("remove", app, "--purge")
            self.deploy(app, "return")
        absent.start()
        for app in "purged", "replaced", "endless":
            for node in self.cluster.nodes:
                wait_until(lambda: not find_places(node, app), TIMEOUT, "the purge of " + app)
            self.assertNotIn("secret-of-" + app, self.cli("logs"))
        self.expect_saved("removed")
        self.assertIn("secret-of-removed", self.cli("logs"))

    def test_a_node_that_missed_a_purge_and_a_deployment_deletes_the_output_of_tasks(self):
        self.cluster = self.enterContext(Cluster(BINARY))
        self.leader = self.cluster.wait_leader()
        absent = next(node for node in self.cluster.nodes if node is not self.leader)
        self.cli("deploy", "tasks", "bundled:tasks", "--trial", "0")
        program = "sh", "-c", "echo secret-of-tasks; seq 10000"  # Short output needs no file.
        submit = "tasks", "submit", "--wait", "--nodes", absent.name, "--", *program
        done = moonkeeper(*submit, env={"MOONKEEPER_DATA_DIR": self.leader.data})
        self.assertEqual(done.returncode, 0, done.stderr)
        wait_until(lambda: find_places(absent, "tasks") - PLACES, TIMEOUT, "the output")
        absent.stop()
        self.cli("remove", "tasks", "--purge")
        self.deploy("tasks", "return")
        absent.start()
        wait_until(lambda: not find_places(absent, "tasks"), TIMEOUT, "the purge")

    def test_a_purge_deletes_the_saved_copy_of_a_former_local_app(self):
        kinds = '{ k = { argv = { "secret-of-tasks" } } }'
        local = f'{{ script = "bundled:tasks", config = {{ kinds = {kinds} }} }}'
        self.cluster = self.enterContext(Cluster(BINARY, n=1, apps=local))
        node = self.leader = self.cluster.wait_leader()
        wait_until(lambda: find_places(node, "tasks"), TIMEOUT, "the saved copy")
        node.stop()
        self.cluster.set_apps("")
        node.start()
        self.cluster.wait_leader()
        self.deploy("tasks", "return")
        self.assertTrue(find_places(node, "tasks"))
        self.cli("remove", "tasks", "--purge")
        wait_until(lambda: not find_places(node, "tasks"), TIMEOUT, "the purge")


if __name__ == "__main__":
    main()
