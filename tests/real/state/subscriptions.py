#!/usr/bin/env python3
"""Tests `moonkeeper subscriptions` and the reporting of lag in `status` and /metrics."""
import json
import os
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402


class Subscriptions(unittest.TestCase):
    def test_backlog_is_reported_until_it_is_deleted(self):
        with Cluster(BINARY, n=1) as cluster:
            node = cluster.wait_settled()

            def run(*args):
                done = moonkeeper(*args, "-e", f"127.0.0.1:{node.client}")
                self.assertEqual(done.returncode, 0, done.stderr)
                return done.stdout

            run("propose", "kv", "subscribe", '{"name": "orders", "prefix": "o/"}')
            for key in ("o/1", "o/2", "other"):
                run("kv", "set", key, "x")
            self.assertRegex(run("subscriptions", "list"), r'orders +"o/" +2 ')
            self.assertRegex(run("status"), r'orders +"o/" +2 ')
            self.assertIn(
                'moonkeeper_subscription_lag_changes{subscription="orders"} 2\n',
                node.http_request("GET", "/metrics")[1],
            )
            run("subscriptions", "delete", "orders")
            self.assertEqual(json.loads(run("subscriptions", "list", "-o", "json")), [])


if __name__ == "__main__":
    main()
