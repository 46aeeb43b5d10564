#!/usr/bin/env python3
"""A user who does not read its replies stays within its memory budget and delays no other user."""
import base64
import contextlib
import json
import os
import pathlib
import select
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import raise_file_limit, wait_until  # noqa: E402
from command import main  # noqa: E402
from etcd_grpc import EtcdClient  # noqa: E402
from grpc_client import GrpcError  # noqa: E402
from msgpack_rpc import RpcError  # noqa: E402
from scheduling import cpu_bound  # noqa: E402
from secured import TIMEOUT, bearer, https, request, rpc, secured_cluster, users  # noqa: E402

BUDGET_MIB, SCRIPT_MIB = 32, 16  # bundled:etcd gets twice the configured heap.
LIMITS = f"limits = {{ client_bytes = {BUDGET_MIB} << 20, script_memory_bytes = {SCRIPT_MIB // 2} << 20 }},"
# The allowance is for connections, the copies of one reply, and the allocator.
GROWTH_MAX_MIB = BUDGET_MIB + SCRIPT_MIB + 64
SEND_QUEUE_BYTES_MAX = 256 << 10  # 32 KiB and the segments in transit. The default is several MiB.
MEGABYTE = "x" * 1000000
DELETED_KEYS = 4
OK = 0


def with_large_budget(test):
    """For a test of the script's heap, whose client would be disconnected if it fell behind in reading."""
    test.limits = (
        f"limits = {{ client_bytes = 1 << 30, script_memory_bytes = {SCRIPT_MIB // 2} << 20 }},"
    )
    return test


class ClientMemory(unittest.TestCase):
    def setUp(self):
        raise_file_limit()
        limits = getattr(getattr(self, self._testMethodName), "limits", LIMITS)
        self.node = self.enterContext(secured_cluster(limits, n=1)).wait_leader()
        self.token = users(self.node, "add", "greedy", "--write", "app/")
        self.other_token = users(self.node, "add", "other", "--write", "svc/")
        self.observer = users(self.node, "add", "observer", "--observe")
        self.client, self.other = self.keep(rpc(self.node, self.token)), self.keep(
            rpc(self.node, self.other_token)
        )
        for i in range(DELETED_KEYS):
            self.client.call("propose", "kv", "set", {"key": f"app/old/{i}", "value": MEGABYTE})
        self.deletion = self.client.call("propose", "kv", "delete_range", {"prefix": "app/old/"})[
            "index"
        ]
        self.other.call("propose", "kv", "set", {"key": "svc/large", "value": MEGABYTE})
        self.lease = self.other.call("propose", "kv", "lease_grant", {"ttl_ms": 600000})["id"]
        self.before_mib = self.node.peak_mib()

    def keep(self, connection):
        return self.enterContext(contextlib.closing(connection))

    def metric(self, name):
        metrics = request(self.node, "GET", "/metrics", token=self.observer)[1].decode()
        return next(
            float(line.split()[1])
            for line in metrics.splitlines()
            if line.startswith("moonkeeper_" + name)
        )

    def used_mib(self):
        return self.metric("client_memory_bytes") / (1 << 20)

    def await_spent_budget(self):
        wait_until(
            lambda: self.used_mib() >= BUDGET_MIB / 3, TIMEOUT, "the user to use up its budget"
        )

    def largest_send_queue_bytes(self):
        rows = [line.split() for line in pathlib.Path("/proc/net/tcp").read_text().splitlines()[1:]]
        return max(
            int(row[4].split(":")[0], 16)
            for row in rows
            if int(row[1].split(":")[1], 16) in (self.node.client, self.node.http)
        )

    def assert_other_user_is_served(self):
        self.other.call("propose", "kv", "lease_keep", {"id": self.lease})
        self.assertEqual(
            self.other.call("query", "kv", "get", {"key": "svc/large"})["value"], MEGABYTE
        )
        self.assertEqual(request(self.node, "GET", "/kv/svc/large", token=self.other_token)[0], 200)
        etcd = self.keep(EtcdClient(self.node.http, self.other_token, tls=True))
        self.assertEqual(etcd.call("Range", key=b"svc/large")["kvs"][0]["value"], MEGABYTE.encode())
        self.assertLess(self.node.peak_mib() - self.before_mib, GROWTH_MAX_MIB)
        self.assertLess(self.largest_send_queue_bytes(), SEND_QUEUE_BYTES_MAX)

    def run_transactions(self, transactions):
        """Runs etcd transactions concurrently and returns the set of their gRPC statuses."""
        etcd = self.keep(EtcdClient(self.node.http, self.token, tls=True, timeout=TIMEOUT))
        statuses = set()
        for call in [
            etcd.open("Txn").send(end=True, success=operations) for operations in transactions
        ]:
            try:
                call.receive()
                statuses.add(OK)
            except GrpcError as error:
                statuses.add(error.code)
        return statuses

    def test_unread_rpc_replies(self):
        for _ in range(60):
            self.keep(rpc(self.node, self.token)).send("changes", "app/", self.deletion, 60000)
        self.await_spent_budget()
        self.assert_other_user_is_served()
        self.client.call("propose", "kv", "set", {"key": "app/small", "value": 1})

    def test_unread_change_streams(self):
        for _ in range(60):
            self.keep(https(self.node)).request(
                "GET",
                f"/changes?prefix=app/&from_index={self.deletion}",
                headers=bearer(self.token),
            )
        self.await_spent_budget()
        self.assert_other_user_is_served()
        warning = "user=greedy client=127.0.0.1:"
        wait_until(
            lambda: warning in pathlib.Path(self.node.log).read_text(),
            TIMEOUT,
            "the log to name the client",
        )
        problems = {
            problem["code"]: problem["cause"] for problem in self.node.status(TIMEOUT)["problems"]
        }
        self.assertIn("user greedy", problems["clients_evicted"])
        self.assertGreater(self.metric("clients_evicted_total"), 0)

    def test_unread_etcd_watches_at_a_past_revision(self):
        etcd = self.keep(EtcdClient(self.node.http, self.token, tls=True, window=1000))
        watch = {
            "key": b"app/",
            "range_end": b"app0",
            "start_revision": self.deletion,
            "prev_kv": True,
        }
        for _ in range(100):
            etcd.open("Watch").send(create_request=watch)
        self.await_spent_budget()
        self.assert_other_user_is_served()

    @cpu_bound
    def test_streams_do_not_retain_decoded_requests(self):
        create = {"create_request": {"key": base64.b64encode(b"app/x").decode()}}
        padding = {
            "create_request": {"key": base64.b64encode(b"denied").decode(), "filters": [0] * 1800}
        }
        body = json.dumps(create) + json.dumps(padding, separators=(",", ":"))
        query = "&".join(f"{i:03}{'x' * 40}" for i in range(256))
        for _ in range(400):
            connection = self.keep(https(self.node))
            connection.request("POST", "/v3/watch?" + query, body, bearer(self.token))
            self.assertEqual(self.keep(connection.getresponse()).status, 200)
        self.assert_other_user_is_served()

    def test_watches_with_long_keys_leave_room_in_the_heap_of_the_script(self):
        stream = self.keep(EtcdClient(self.node.http, self.token, tls=True, timeout=TIMEOUT)).open(
            "Watch"
        )
        key = b"app/" + b"k" * 1000
        while (
            not stream.send(create_request={"key": key, "range_end": key + b"z" * 2000})
            .receive()
            .get("canceled")
        ):
            pass
        self.assert_other_user_is_served()

    @with_large_budget
    def test_concurrent_etcd_calls_fit_in_the_heap_of_the_script(self):
        self.client.call("propose", "kv", "set", {"key": "app/table", "value": ["\1" * 900000]})
        self.client.call("propose", "kv", "set", {"key": "app/text", "value": "x" * 900000})
        table, text = ({"request_range": {"key": key}} for key in (b"app/table", b"app/text"))
        count = {"request_range": {"key": b"app/a", "range_end": b"app/b", "count_only": True}}
        # The first waits during a conversion to JSON. The second waits for a cursor while it holds a value.
        self.assertEqual(self.run_transactions([[table]] * 24), {OK})
        self.assertEqual(self.run_transactions([[text, count]] * 24), {OK})
        self.assertNotIn("not enough memory", pathlib.Path(self.node.log).read_text())

    def test_etcd_calls_that_wait_for_the_heap_do_not_block_the_call_that_runs(self):
        self.client.call("propose", "kv", "set", {"key": "app/text", "value": "x" * 900000})
        text = {"request_range": {"key": b"app/text"}}
        count = {"request_range": {"key": b"app/a", "range_end": b"app/b", "count_only": True}}
        # The replies of the later calls use up the budget before the first one reads its value.
        etcd = self.keep(EtcdClient(self.node.http, self.token, tls=True, timeout=TIMEOUT))
        first, *_ = (
            etcd.open("Txn").send(end=True, success=operations)
            for operations in [[count] * 20 + [text]] + [[text, count]] * 40
        )
        # The later responses exceed the budget, so a client that reads them slowly is rightly disconnected.
        self.assertEqual(len(first.receive()["responses"]), 21)

    def test_watches_on_one_stream_hold_one_batch_at_a_time(self):
        watches, revisions = 100, 100
        indexes = [
            self.client.call("propose", "kv", "set", {"key": "app/k", "value": "x" * 1000})["index"]
            for _ in range(revisions)
        ]
        stream = self.keep(EtcdClient(self.node.http, self.token, tls=True, timeout=TIMEOUT)).open(
            "Watch"
        )
        for _ in range(watches):
            stream.send(create_request={"key": b"app/k", "start_revision": indexes[0]})
        events = 0
        for goal in (watches * revisions // 4, watches * revisions):
            while events < goal:
                events += len(stream.receive().get("events", []))
            self.assertLess(self.used_mib(), 2)

    def test_large_requests_wait_outside_the_heap_of_the_script(self):
        def put(token, key):
            body = {
                "key": base64.b64encode(key).decode(),
                "value": base64.b64encode(MEGABYTE.encode()).decode(),
            }
            return request(self.node, "POST", "/v3/kv/put", json.dumps(body), token)[0]

        with ThreadPoolExecutor(16) as pool:
            flood = [pool.submit(put, self.token, b"app/k") for _ in range(48)]
            self.assertEqual([put(self.other_token, b"svc/k") for _ in range(5)], [200] * 5)
        statuses = {call.result() for call in flood if not call.exception()}
        self.assertIn(200, statuses)
        self.assertLessEqual(statuses, {200, 429, 503})

    def test_deferred_reads_complete_once_the_user_reads_again(self):
        clients = [self.keep(rpc(self.node, self.token)) for _ in range(8)]
        calls = {
            client.sock: (client, client.send("changes", "app/", self.deletion, 60000))
            for client in clients
        }
        self.await_spent_budget()
        while calls:
            ready = select.select(list(calls), [], [], TIMEOUT)[0]
            self.assertTrue(ready, "a deferred read did not resume")
            for client, sent in map(calls.pop, ready):
                self.assertEqual(len(client.wait(sent)["changes"]), DELETED_KEYS)
        wait_until(lambda: self.used_mib() < 1, TIMEOUT, "the memory to be released")

    def test_a_read_that_times_out_waiting_for_memory_names_the_setting(self):
        for _ in range(8):
            self.keep(rpc(self.node, self.token)).send("changes", "app/", self.deletion, 60000)
        self.await_spent_budget()
        # The read can still overtake the last of those that fit in the budget.
        with self.assertRaisesRegex(RpcError, "limits.client_bytes"):
            wait_until(
                lambda: not self.client.call("changes", "app/", self.deletion, 100),
                TIMEOUT,
                "a read to fail",
            )


if __name__ == "__main__":
    main()
