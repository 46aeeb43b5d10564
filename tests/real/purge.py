#!/usr/bin/env python3
"""Searches the files of the nodes for what a purged app has left behind."""
import contextlib
import os
import sys
import unittest
from pathlib import Path

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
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
    for path in root.rglob("*"):
        with contextlib.suppress(FileNotFoundError, IsADirectoryError):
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
        for app in apps:
            self.expect_saved(app)
        absent.stop()
        self.cli("remove", "removed")
        self.cli("remove", "purged", "--purge")
        self.cli("remove", "replaced", "--purge")
        self.deploy("replaced", "return")
        absent.start()
        for app in "purged", "replaced":
            for node in self.cluster.nodes:
                wait_until(lambda: not find_places(node, app), TIMEOUT, "the purge of " + app)
            self.assertNotIn("secret-of-" + app, self.cli("logs"))
        self.expect_saved("removed")
        self.assertIn("secret-of-removed", self.cli("logs"))


if __name__ == "__main__":
    main()
