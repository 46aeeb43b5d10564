#!/usr/bin/env python3
"""Tests the recipe "Run a container" with a stand-in for Docker, and the warnings about containers."""
import os
import pathlib
import re
import sys
import tempfile
import unittest
from unittest import mock

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from growing_file import complete_lines  # noqa: E402

PAGE = pathlib.Path(__file__).resolve().parents[3] / "lua/guide/recipes.md"

# A container exists from its line "run" to its line "rm", whatever happens to the client.
DOCKER = """#!/bin/sh
case $1 in
run)
    until [ "$1" = --name ]; do shift; done
    echo "run $2 $MOONKEEPER_NODE" >> "$0.log"
    exec sleep 600 ;;
rm)
    [ "$2" = --force ] && echo "rm $3 $MOONKEEPER_NODE" >> "$0.log" ;;
esac
"""


class Containers(unittest.TestCase):
    def setUp(self):
        self.directory = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.settings = self.directory / "settings.lua"

    def wait_for_container(self, number):
        """Returns the ID of its node, after checking that each earlier one was removed in time."""

        def read_log():
            lines = complete_lines(self.directory / "docker.log")
            return len(lines) >= 2 * number - 1 and lines

        lines = wait_until(read_log, 60, f"container {number}")
        for started, following in zip(lines[::2], lines[1::2]):
            self.assertEqual(following, started.replace("run", "rm"))
        return lines[-1].split()[-1]

    def test_container_is_removed_before_the_next_one_starts(self):
        docker = self.directory / "docker"
        docker.write_text(DOCKER)
        docker.chmod(0o755)
        self.enterContext(
            mock.patch.dict(os.environ, PATH=f"{self.directory}:{os.environ['PATH']}")
        )
        self.settings.write_text(re.search(r"(?s)-- container\.lua\n(.*?)```", PAGE.read_text())[1])
        with Cluster(BINARY) as cluster:
            endpoint = ("-e", cluster.wait_settled().address())
            deploy = ("apps", "deploy", "worker", "bundled:worker", "--trial", "0")
            done = moonkeeper(*deploy, "--config", str(self.settings), *endpoint)
            self.assertEqual(done.returncode, 0, done.stderr)
            self.assertNotIn("docker", done.stderr)
            self.wait_for_container(1)
            wait_until(
                lambda: moonkeeper("singletons", "move", "worker/poller", *endpoint).returncode
                == 0,
                60,
                "the move",
            )
            holder = self.wait_for_container(2)
            next(node for node in cluster.nodes if node.name == holder).kill()
            self.wait_for_container(3)

    def test_container_without_cleanup_causes_one_warning(self):
        argv = 'argv = { "docker", "run", "image" }'
        for script, settings, warning in (
            ("worker", "workers = { { name = 'a', %s } }", "worker a: .*set cleanup"),
            ("cron", "jobs = { { name = 'a', schedule = '@daily', %s } }", "job a: .*set cleanup"),
            ("tasks", "kinds = { a = { %s } }", "kind a: .*set cleanup"),
            ("leader", "programs = { { name = 'a', %s } }", "program a: .*use bundled:worker"),
        ):
            with self.subTest(script):
                self.settings.write_text(f"return {{ {settings % argv} }}")
                done = moonkeeper("lint", f"bundled:{script}", "--config", str(self.settings))
                self.assertEqual(done.returncode, 0, done.stderr)
                self.assertEqual(
                    len(re.findall(f"warning: {warning}", done.stderr)), 1, done.stderr
                )


if __name__ == "__main__":
    main()
