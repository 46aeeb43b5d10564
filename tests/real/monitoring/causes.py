#!/usr/bin/env python3
"""Checks that commands name the true cause where a node or its work only appears to be healthy, hung
or authorized."""
import contextlib
import os
import pathlib
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from msgpack_rpc import Client  # noqa: E402
from secured import SETTINGS, rpc, users  # noqa: E402

CONNECTIONS_MAX = 8


def run_locally(node, *arguments):
    return moonkeeper(*arguments, env={"MOONKEEPER_DATA_DIR": node.data})


class Causes(unittest.TestCase):
    def check_full_table(self, cluster, connect, env):
        full, other = cluster.nodes
        with contextlib.ExitStack() as leaked:
            for _ in range(CONNECTIONS_MAX):
                leaked.enter_context(contextlib.closing(connect(full))).call("whoami")
            endpoint = f"127.0.0.1:{full.client}"
            for command in "status", "kv set a 1":
                done = moonkeeper(*command.split(), "-e", endpoint, "--timeout", "500ms", env=env)
                self.assertEqual(done.returncode, 1, done.stderr)
                self.assertRegex(done.stderr, "too many connections: .*limits.clients")
            # The node closes the connection while this request is being written.
            arguments = "kv", "set", "a", "-", "-e", endpoint, "--timeout", "500ms"
            value = pathlib.Path(cluster.directory, "value")
            value.write_text("x" * 1_500_000)
            with value.open() as stdin:
                done = moonkeeper(*arguments, env=env, stdin=stdin)
            self.assertIn("too many connections", done.stderr)
            endpoints = f"{endpoint},127.0.0.1:{other.client}"
            self.assertIn("connections_low", moonkeeper("status", "-e", endpoints, env=env).stdout)
            self.assertIn("connections_low", run_locally(full, "status").stdout)

    def test_full_connection_table_is_named(self):
        limits = f"limits = {{ clients = {CONNECTIONS_MAX} }},"
        with Cluster(BINARY, 2, extra=limits) as cluster:
            self.check_full_table(cluster, lambda node: Client(node.address()), {})
        with Cluster(BINARY, 2, extra=SETTINGS + limits) as cluster:
            token = users(cluster.nodes[0], "add", "ann", "--admin")
            self.check_full_table(
                cluster, lambda node: rpc(node, token), {"MOONKEEPER_TOKEN": token}
            )

    def test_damaged_watermark_revives_no_token(self):
        with Cluster(BINARY, 2, extra=SETTINGS, election_ms=SHORT_ELECTION_MS) as cluster:
            lone, other = cluster.nodes
            kept = {"MOONKEEPER_TOKEN": users(lone, "add", "ann", "--backup")}
            revoked = {"MOONKEEPER_TOKEN": users(lone, "add", "bob", "--backup")}
            self.assertEqual(run_locally(lone, "snapshot", "save").returncode, 0)
            users(lone, "remove", "bob")
            other.stop()
            lone.stop()
            with open(pathlib.Path(lone.data, "watermark"), "r+b") as watermark:
                watermark.seek(4096 + 70)
                watermark.write(b"\xff")
            backup = ("backup", "--local", os.path.join(cluster.directory, "backup"))
            remote = (*backup, "-e", f"127.0.0.1:{lone.client}", "--timeout", "500ms")
            for _ in range(2):  # The first process replaces the damaged slot.
                lone.start()
                wait_until(lone.status, TIMEOUT, "the node to respond")
                self.assertIn("cannot verify the token", moonkeeper(*remote, env=revoked).stderr)
                self.assertIn("watermark was damaged", run_locally(lone, "status").stdout)
                scrub = run_locally(lone, "scrub")
                self.assertEqual(scrub.returncode, 1, scrub.stdout)
                self.assertRegex(scrub.stderr, "watermark was damaged.*Start the other nodes")
                self.assertEqual(run_locally(lone, *backup).returncode, 0)
                lone.stop()
            for node in cluster.nodes:
                node.start()
            cluster.wait_settled()
            self.assertNotIn("watermark", run_locally(lone, "status").stdout)
            self.assertEqual(run_locally(lone, "scrub").returncode, 0)
            self.assertIn("unknown or revoked token", moonkeeper(*remote, env=revoked).stderr)
            self.assertEqual(moonkeeper(*remote, env=kept).returncode, 0)

    def test_status_right_after_a_deployment_has_the_first_results(self):
        sources = {
            "monitor": """mk.health.monitor(function()
                return { x = { cause = "it is broken", severity = "error" } } end)""",
            "singleton": 'mk.singleton("s", function() error "it is broken" end)',
        }
        with Cluster(BINARY, 1) as cluster:
            node, app = cluster.nodes[0], pathlib.Path(cluster.directory, "app.lua")
            for name, source in sources.items():
                app.write_text('local mk = require "moonkeeper" ' + source)
                run_locally(node, "apps", "deploy", name, app, "--trial", "0")
                self.assertRegex(run_locally(node, "status").stdout, f"{name}.*it is broken")

    def test_failed_deployment_of_a_daemon_says_to_keep_it_in_the_foreground(self):
        with Cluster(BINARY, 1) as cluster:
            settings = pathlib.Path(cluster.directory, "db.lua")
            settings.write_text(
                'return { workers = { { name = "db", argv = { "sh", "-c", "sleep 600 &" } } } }'
            )
            done = run_locally(
                cluster.nodes[0], "apps", "deploy", "db", "bundled:worker", "-c", settings
            )
            self.assertEqual(done.returncode, 1)
            self.assertRegex(done.stderr, "exited with code 0; .*left behind .* foreground")


if __name__ == "__main__":
    main()
