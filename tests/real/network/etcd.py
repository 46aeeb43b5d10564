#!/usr/bin/env python3
"""Tests the bundled:etcd gateway. The comparison with a real etcd server is in tests/interop."""
import http.client
import json
import os
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from etcd_gateway import APP, Gateway, Watch, text  # noqa: E402
from msgpack_rpc import Client  # noqa: E402


class OneKeySpace(unittest.TestCase):
    def setUp(self):
        self.cluster = Cluster(BINARY, apps=APP)
        self.cluster.__enter__()
        self.cluster.wait_settled()
        self.gateways = [Gateway(node.http) for node in self.cluster.nodes]
        for gateway in self.gateways:
            self.addCleanup(gateway.connection.close)

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def post(self, call, request, node=0):
        status, response = self.gateways[node].post(call, request)
        self.assertEqual(status, 200, response)
        return response

    def test_gateway_and_native_api_share_keys(self):
        client = Client(f"127.0.0.1:{self.cluster.nodes[0].client}")
        self.addCleanup(client.close)
        put = self.post("kv/put", {"key": text(b"a"), "value": text(b"from etcd")}, 1)
        record = client.call("query", "kv", "get", {"key": "a"})
        self.assertEqual(
            (record["value"], str(record["version"])), ("from etcd", put["header"]["revision"])
        )
        for value, seen in (7, b"7"), ({"b": [1, True]}, b'{"b":[1,true]}'), ("x", b"x"):
            done = client.call("propose", "kv", "set", {"key": "a", "value": value})
            kv = self.post("kv/range", {"key": text(b"a")}, 2)["kvs"][0]
            self.assertEqual((kv["value"], kv["mod_revision"]), (text(seen), str(done["version"])))

    def test_watch_from_read_revision_after_restart(self):
        """Patroni does this. After the restart the node has only a snapshot that ends at that
        revision."""
        revision = self.post("kv/put", {"key": text(b"a"), "value": text(b"x")})["header"][
            "revision"
        ]
        leader = self.cluster.wait_settled()
        at = next(i for i, node in enumerate(self.cluster.nodes) if node != leader)
        node = self.cluster.nodes[at]
        moonkeeper("snapshot", "save", "-e", f"127.0.0.1:{node.client}")
        node.stop()
        node.start()
        self.gateways[at].connection.close()

        def read():
            try:
                status, response = self.gateways[at].post(
                    "kv/range", {"key": text(b"a"), "serializable": True}
                )
                return status == 200 and response["header"]["revision"]
            except OSError:
                self.gateways[at].connection.close()
                return False

        wait_until(read, 20, "the script")
        watch = Watch(self, self.gateways[at], key=text(b"a"), start_revision=revision)
        put = self.post("kv/put", {"key": text(b"a"), "value": text(b"y")}, at)["header"][
            "revision"
        ]
        for wanted in revision, put:
            self.assertEqual(watch.next()["events"][0]["kv"]["mod_revision"], wanted)

    def test_transaction_events_arrive_in_one_message(self):
        every = {"key": text(b"a"), "range_end": text(b"b")}
        watches = [Watch(self, self.gateways[0], **every) for _ in range(100)]
        for _ in range(5):
            self.post(
                "kv/txn",
                {
                    "success": [
                        {"request_put": {"key": text(b"a%d" % i), "value": text(b"x" * 100)}}
                        for i in range(128)
                    ]
                },
            )
            for watch in watches:
                self.assertEqual(len(watch.next()["events"]), 128)

    def test_read_only_transaction_is_not_logged(self):
        put = self.post("kv/put", {"key": text(b"read"), "value": text(b"x")})
        reads = {"request_range": {"key": text(b"read")}}
        for txn in {"success": [reads, {"request_txn": {"success": [reads]}}]}, {
            "success": [reads],
            "failure": [reads],
        }:
            done = self.post("kv/txn", txn)
            self.assertEqual(done["header"]["revision"], put["header"]["revision"])
            self.assertEqual(done["responses"][0]["response_range"]["kvs"][0]["value"], text(b"x"))

    def test_nodes_report_the_same_membership(self):
        urls = {f"http://127.0.0.1:{node.http}" for node in self.cluster.nodes}

        def members(node):
            listed = self.post("cluster/member/list", {}, node)["members"]
            return {
                url for member in listed for url in member.get("clientURLs", [])
            } == urls and listed

        lists = [wait_until(lambda i=i: members(i), 10, "all addresses") for i in range(3)]
        headers = [self.post("kv/range", {"key": text(b"a")}, i)["header"] for i in range(3)]
        self.assertEqual(lists[0], lists[1])
        self.assertEqual(len({header["cluster_id"] for header in headers}), 1)
        self.assertEqual(
            {header["member_id"] for header in headers}, {member["ID"] for member in lists[0]}
        )

    def test_range_larger_than_the_command_limit(self):
        count = 20000  # Also exceeds the time that a script may run without yielding.
        for first in range(0, count, 100):
            self.post(
                "kv/txn",
                {
                    "success": [
                        {"request_put": {"key": text(b"m/%05d" % i), "value": text(b"x" * 200)}}
                        for i in range(first, first + 100)
                    ]
                },
            )
        every = {"key": text(b"m/"), "range_end": text(b"m0")}
        self.assertEqual(len(self.post("kv/range", every)["kvs"]), count)
        some = self.post("kv/range", {**every, "limit": 1500})
        self.assertEqual((len(some["kvs"]), some["count"], some["more"]), (1500, str(count), True))
        deleted = self.post("kv/deleterange", {**every, "prev_kv": True})
        self.assertEqual((deleted["deleted"], len(deleted["prev_kvs"])), (str(count), count))

    def test_keepalive_accepts_a_stream(self):
        leases = [self.post("lease/grant", {"TTL": 60})["ID"] for _ in range(2)]
        connection = self.gateways[0].connection
        connection.request(
            "POST", "/v3/lease/keepalive", "\n".join(json.dumps({"ID": lease}) for lease in leases)
        )
        responses = connection.getresponse().read().splitlines()
        self.assertEqual([json.loads(response)["result"]["ID"] for response in responses], leases)


class Users(unittest.TestCase):
    def test_a_token_is_the_password(self):
        with Cluster(BINARY, n=1, extra="tokens = true,", apps=APP) as cluster:
            node = cluster.wait_settled()
            token = moonkeeper(
                "users",
                "add",
                "patroni",
                "--write",
                "service/",
                env={"MOONKEEPER_DATA_DIR": node.data},
            ).stdout.strip()
            gateway = Gateway(node.http)
            self.addCleanup(gateway.connection.close)

            def put(key):
                return gateway.post("kv/put", {"key": text(key), "value": text(b"x")})[1].get(
                    "error"
                )

            self.assertEqual(put(b"service/a"), "etcdserver: user name is empty")
            for name, password in ("patroni", token[:-60]), ("patroni", ""), ("other", token):
                self.assertEqual(
                    gateway.post("auth/authenticate", {"name": name, "password": password})[1][
                        "error"
                    ],
                    "etcdserver: authentication failed, invalid user ID or password",
                )
            shown = gateway.post("auth/authenticate", {"name": "patroni", "password": token})[1][
                "token"
            ]
            gateway.headers = {"Authorization": shown}
            self.assertIsNone(put(b"service/a"))
            self.assertEqual(put(b"other"), "etcdserver: permission denied")
            self.assertEqual(put(b"tasks/x"), "etcdserver: permission denied")
            watch = Watch(self, gateway, key=text(b"service/"), range_end=text(b"service0"))
            self.assertTrue(watch.created["created"])
            for range_end in b"service1", b"\0":
                request = {
                    "create_request": {"key": text(b"service/"), "range_end": text(range_end)}
                }
                self.assertEqual(
                    gateway.post("watch", request)[1]["error"], "etcdserver: permission denied"
                )
            for command in ("users", "remove", "patroni"), ("kv", "set", "service/a", "secret"):
                self.assertEqual(
                    moonkeeper(*command, env={"MOONKEEPER_DATA_DIR": node.data}).returncode, 0
                )
            with self.assertRaises(http.client.IncompleteRead) as broken:
                watch.response.read()
            self.assertEqual(broken.exception.partial, b"")


if __name__ == "__main__":
    main()
