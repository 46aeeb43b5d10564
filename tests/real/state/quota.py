#!/usr/bin/env python3
"""The state quota, the leases of removed users, and the protected keys of bundled scripts."""
import json
import os
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import node_log  # noqa: E402
from cluster import SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from msgpack_rpc import Client, RpcError  # noqa: E402

CRON = """{ script = "bundled:cron", config = { prefix = "jobs",
  jobs = { { name = "j", schedule = "@yearly", argv = { "true" } } } } }"""


def propose(client, command, machine="kv", **args):
    """Returns "ok" or the error code."""
    try:
        client.call("propose", machine, command, args)
        return "ok"
    except RpcError as error:
        return error.code


class Quota(unittest.TestCase):
    def setUp(self):
        self.cluster = Cluster(BINARY, n=1, extra="tokens = true,", election_ms=SHORT_ELECTION_MS)
        self.cluster.set_apps(CRON)
        self.cluster.__enter__()
        self.node = self.cluster.wait_settled()
        wait_until(
            lambda: node_log.lines(self.node, "cron: scheduler started"), 20, "cron to start"
        )

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def cli(self, *args, code=0):
        done = moonkeeper(*args, env={"MOONKEEPER_DATA_DIR": self.node.data})
        self.assertEqual(done.returncode, code, done.stderr)
        return done.stdout.strip()

    def login(self, name, *permissions):
        token = self.cli("users", "add", name, *permissions)
        client = Client(f"127.0.0.1:{self.node.client}")
        self.addCleanup(client.close)
        client.call("login", token)
        return client

    def test_cluster_remains_usable_at_the_quota(self):
        self.cli("kv", "set", "a/large", "x" * 70000)
        self.cli("quota", "set", "64KiB")
        user = self.login("app", "--write", "a/", "--command", "")
        self.assertEqual(propose(user, "set", key="a/1", value=1), "quota_exceeded")
        self.assertEqual(propose(user, "lease_grant", ttl_ms=1000), "quota_exceeded")
        self.assertEqual(propose(user, "set", key="a/1", value=1, reserve=True), "denied")
        self.assertEqual(propose(user, "set", "mk.quota", bytes=1 << 30), "denied")
        self.assertIn("of its quota, and writes are refused", self.cli("status", code=1))
        self.cli("lock", "deploy", "--", "true")
        self.assertEqual(propose(user, "delete", key="a/large"), "ok")
        self.assertEqual(propose(user, "set", key="a/1", value=1), "ok")
        self.assertNotIn("of its quota", self.cli("status"))

    def test_quota_survives_a_restart_from_a_snapshot(self):
        self.cli("quota", "set", "1TiB")
        self.cli("snapshot", "save")
        self.node.stop()
        self.node.start()
        self.cluster.wait_settled()
        quota = json.loads(self.cli("quota", "show", "-o", "json"))
        self.assertEqual(quota["limit_bytes"], 1 << 40)
        self.assertIn("Add memory", self.cli("status"))

    def test_removing_a_user_revokes_its_leases(self):
        for permissions in ("--write", "a/"), ("--admin",):
            user = self.login("app", *permissions)
            self.assertEqual(propose(user, "lease_grant", id=7, ttl_ms=10**9), "ok")
            self.assertEqual(propose(user, "set", key="a/leased", value=1, lease=7), "ok")
            self.cli("users", "remove", "app")
            self.assertNotIn("a/leased", self.cli("kv", "list", "a/"))

    def test_script_records_require_the_programs_permission(self):
        writer, operator = self.login("app", "--write", ""), self.login("ops", "--programs")
        for prefix in "cron/", "worker/", "tasks/", "notify/", "backup/", "jobs/":
            self.assertEqual(propose(writer, "set", key=prefix + "x", value=1), "denied")
            self.assertEqual(propose(writer, "delete_range", prefix=prefix[:2]), "denied")
            self.assertEqual(propose(operator, "set", key=prefix + "x", value=1), "ok")
        self.assertEqual(propose(writer, "set", key="workers/1", value=1), "ok")
        self.assertEqual(propose(writer, "protect", prefix="jobs/", remove=True), "denied")
        self.cli("propose", "kv", "protect", '{"prefix": "jobs/", "remove": true}')
        self.assertEqual(propose(writer, "set", key="jobs/x", value=1), "ok")


if __name__ == "__main__":
    main()
