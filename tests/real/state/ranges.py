#!/usr/bin/env python3
"""Tests large and historical ranges through the etcd gateway, HTTP and the command line."""
import json
import os
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from etcd_gateway import APP, Gateway, Watch, text  # noqa: E402

ALL = {"key": text(b"k/"), "range_end": text(b"k0")}
LARGEST_VALUE = b"x" * (1536 << 10)


def key(number):
    return text(b"k/%04d" % number)


def put(number, value):
    return {"request_put": {"key": key(number), "value": text(value)}}


def read(**options):
    return {"request_range": {**ALL, **options}}


def ranges_of(response):
    return [item["response_range"] for item in response["responses"] if "response_range" in item]


class Ranges(unittest.TestCase):
    def setUp(self):
        self.cluster = Cluster(
            BINARY, n=1, apps=APP, extra="limits = { script_budget_ms = 10000 },"
        )
        self.cluster.__enter__()
        self.node = self.cluster.wait_leader()
        self.gateway = Gateway(self.node.http)
        self.addCleanup(self.gateway.connection.close)
        wait_until(lambda: self.gateway.post("kv/range", ALL)[0] == 200, 20, "the script")

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def post(self, call, **request):
        status, response = self.gateway.post("kv/" + call, request)
        self.assertEqual(status, 200, response)
        return response

    def fill(self, count, value, batch=100):
        """Writes keys 0 to count - 1 and returns the last revision."""
        for first in range(0, count, batch):
            response = self.post(
                "txn", success=[put(i, value) for i in range(first, first + batch)]
            )
        return int(response["header"]["revision"])

    def assert_rejected_without_effect(self, operations, message):
        _, response = self.gateway.post("kv/txn", {"success": [put(9999, b""), *operations]})
        self.assertIn(message, response["message"])
        self.assertNotIn("kvs", self.post("range", key=key(9999)))
        self.assertTrue(self.post("txn", success=[put(9998, b"")], failure=operations)["succeeded"])

    def test_range_in_a_transaction_sees_only_earlier_writes(self):
        old = self.fill(1200, b"old")
        delete = {"request_delete_range": {"key": key(100), "range_end": key(200), "prev_kv": True}}
        newest = read(sort_target="MOD", sort_order="DESCEND", limit=2)
        response = self.post(
            "txn",
            success=[read(), put(5, b"new"), delete, newest, put(0, b"new"), read(revision=old)],
        )
        before, between, historical = ranges_of(response)
        self.assertEqual(
            [(kv["key"], kv["value"]) for kv in before["kvs"]],
            [(key(i), text(b"old")) for i in range(1200)],
        )
        self.assertEqual(
            ([kv["key"] for kv in between["kvs"]], between["count"], between["more"]),
            ([key(5), key(1100)], "1100", True),
        )
        self.assertEqual(historical, before)
        self.assertEqual(
            response["responses"][2]["response_delete_range"]["prev_kvs"], before["kvs"][100:200]
        )

    def test_comparison_over_too_many_keys_is_rejected_without_effect(self):
        self.fill(9000, b"a")

        def comparison(count):
            return {"key": key(0), "range_end": key(count), "target": "VALUE", "value": text(b"a")}

        self.assertTrue(self.post("txn", compare=[comparison(1000)])["succeeded"])
        write = [put(9999, b"")]
        _, response = self.gateway.post(
            "kv/txn", {"compare": [comparison(9000)] * 4, "success": write, "failure": write}
        )
        self.assertIn("instruction limit", response["message"])
        self.assertNotIn("kvs", self.post("range", key=key(9999)))

    def test_range_is_sorted_and_filtered_before_the_limit(self):
        last = self.fill(5000, b"b")
        self.post("txn", success=[put(4000, b"aa"), put(7, b"c")])
        for options, expected in (
            ({"sort_order": "DESCEND"}, range(4999, 3899, -1)),
            ({"sort_target": "VALUE"}, [4000, 0, 1]),
            ({"sort_target": "VALUE", "revision": last}, range(10)),
            ({"min_mod_revision": last}, [7, 4000, 4900]),
        ):
            found = self.post("range", **ALL, **options, limit=len(expected), keys_only=True)
            self.assertEqual(
                ([kv["key"] for kv in found["kvs"]], found["count"], found["more"]),
                ([key(i) for i in expected], "5000", True),
                options,
            )

    def test_unavailable_revision_is_rejected(self):
        old, new = self.fill(100, b"old"), self.fill(100, b"new")
        self.post("compaction", revision=new)
        self.assert_rejected_without_effect(
            [read(revision=old)], "required revision has been compacted"
        )
        self.assert_rejected_without_effect(
            [read(revision=new + 1000)], "required revision is a future revision"
        )
        self.assertEqual(
            Watch(self, self.gateway, **ALL, start_revision=old).next()["compact_revision"],
            str(new),
        )
        self.assertEqual(
            len(Watch(self, self.gateway, **ALL, start_revision=new).next()["events"]), 100
        )

    def test_large_values(self):
        self.fill(3, LARGEST_VALUE, batch=1)
        gets = ranges_of(
            self.post(
                "txn",
                success=[put(3, b""), *({"request_range": {"key": key(i)}} for i in range(3))],
            )
        )
        self.assertTrue([found["kvs"][0]["value"] for found in gets] == [text(LARGEST_VALUE)] * 3)
        self.assert_rejected_without_effect([read()] * 30, "its response could exceed")
        deleted = self.post("deleterange", **ALL, prev_kv=True)["prev_kvs"]
        self.assertTrue(deleted[:3] == [found["kvs"][0] for found in gets])

    def test_native_clients_read_one_revision(self):
        def kv(*args):
            return moonkeeper("kv", *args, "-e", f"127.0.0.1:{self.node.client}").stdout

        def get(query):
            self.gateway.connection.request("GET", "/kv?prefix=k/&limit=1000" + query)
            response = self.gateway.connection.getresponse()
            return response.status, json.load(response)

        old = self.fill(1200, b"old")
        _, first = get("")
        new = self.fill(1300, b"new")
        continuation = f"&after={first['next']}&revision={first['index']}"
        items = first["items"] + get(continuation)[1]["items"]
        self.assertEqual([item["value"] for item in items], ["old"] * 1200)
        self.assertEqual(
            json.loads(kv("list", "k/", "--revision", str(old), "-o", "json")),
            {"index": old, "items": items},
        )
        self.assertEqual(kv("get", "k/0000", "--revision", str(old)), "old")
        self.post("compaction", revision=new)
        self.assertEqual(get(continuation)[0], 410)


if __name__ == "__main__":
    main()
