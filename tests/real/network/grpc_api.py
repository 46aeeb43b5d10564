#!/usr/bin/env python3
"""Tests the gRPC API of bundled:etcd. tests/interop/etcdctl.py tests it with etcd's own client."""
import contextlib
import json
import os
import pathlib
import signal
import ssl
import subprocess
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import node_log  # noqa: E402
from cluster import SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from command import BINARY, environment, main, moonkeeper  # noqa: E402
from etcd_gateway import Gateway, text  # noqa: E402
from etcd_grpc import METHODS, EtcdClient, delimited, encode  # noqa: E402
from grpc_client import WINDOW_MAX, GrpcError, prefixed  # noqa: E402
from secured import request as https_request, secured_cluster, users  # noqa: E402

APP = '{ script = "bundled:etcd", config = { progress_interval_ms = 100 } }'


def wait_ready(cluster):
    wait_until(
        lambda: all(node.http_request("GET", "/readyz")[0] == 200 for node in cluster.nodes),
        60,
        "all nodes to be ready",
    )


def revision_of(response):
    return response["header"]["revision"]


class GrpcTest(unittest.TestCase):
    def connect(self, port, **options):
        return self.enterContext(contextlib.closing(EtcdClient(port, **options)))

    def assert_status(self, code, message=""):
        return self.assertRaisesRegex(GrpcError, f"status {code}: .*{message}")

    def accepts_grpc(self, node, **options):
        """Returns whether the node sends the first frame of its handshake."""
        try:
            self.connect(node.http, **options).channel.read_frame()
        except (ConnectionError, ssl.SSLEOFError):
            return False
        return True


class SingleNode(GrpcTest):
    @classmethod
    def setUpClass(cls):
        cluster = cls.enterClassContext(Cluster(BINARY, n=1, apps=APP))
        wait_ready(cluster)
        cls.node = cluster.nodes[0]

    def setUp(self):
        self.client = self.connect(self.node.http)

    def put(self, key, value=b"x"):
        return revision_of(self.client.call("Put", key=key, value=value))

    def send_raw(self, path, data, **metadata):
        stream = self.client.channel.open(path, metadata)
        stream.write(data, end=True)
        return stream.receive()

    def test_concurrent_calls_share_a_connection(self):
        calls = [
            self.client.open("Put").send(end=True, key=b"many/%d" % i, value=b"\0\xff")
            for i in range(200)
        ]
        self.assertEqual(len({revision_of(call.receive()) for call in calls}), 200)
        self.assertIsNone(calls[0].receive())
        found = self.client.call("Range", key=b"many/", range_end=b"many0")
        self.assertEqual([kv["value"] for kv in found["kvs"]], [b"\0\xff"] * 200)

    def test_messages_span_flow_control_windows(self):
        values = [os.urandom(900000) for _ in range(7)]
        for call in [
            self.client.open("Put").send(end=True, key=b"big/%d" % i, value=v)
            for i, v in enumerate(values)
        ]:
            call.receive()
        found = self.client.call("Range", key=b"big/", range_end=b"big0")
        self.assertTrue([kv["value"] for kv in found["kvs"]] == values)

    def test_invalid_requests_fail_only_their_stream(self):
        put = METHODS["Put"][0]
        for data, code, hint in (
            (prefixed(b"\x0a\x05a"), 3, "not a valid PutRequest"),
            (prefixed(b""), 3, "key is not provided"),
            (prefixed(b"\x18\0" * 20000), 3, "too large"),
            (prefixed(b"abc")[:-1], 13, "incomplete"),
            (b"\1\0\0\0\0", 12, "compression"),
            (b"\0\xff\xff\xff\xff", 8, "too large"),
        ):
            with self.assert_status(code, hint):
                self.send_raw(put, data)
        with self.assert_status(13, "only gRPC"):
            self.send_raw("/status", b"", **{"content-type": "text/plain"})
        self.send_raw(put, prefixed(delimited(1, b"key") + delimited(99, b"an unknown field")))

    def test_transaction_nesting_is_bounded(self):
        request, accepted = delimited(2, delimited(2, delimited(1, b"nested"))), []
        for depth in range(1, 10001):
            if depth < 16 or depth == 10000:
                try:
                    self.send_raw(METHODS["Txn"][0], prefixed(request))
                    accepted.append(depth)
                except GrpcError as error:
                    self.assertEqual(error.code, 3, (depth, error))
            request = delimited(2, delimited(4, request))
        self.assertEqual(accepted[:4], [1, 2, 3, 4])
        self.assertLess(accepted[-1], 15)

    def test_unimplemented_methods_name_a_command(self):
        for method, command in (
            ("Auth/UserAdd", "users"),
            ("Maintenance/Snapshot", "backup"),
            ("Cluster/MemberRemove", "members"),
        ):
            with self.assert_status(12, f"moonkeeper {command}"):
                self.send_raw("/etcdserverpb." + method, prefixed(b""))
        for path in "/status", "/kv/a", "/v3/kv/range":
            with self.assert_status(12):
                self.send_raw(path, prefixed(b""))

    def test_maintenance(self):
        status = self.client.call("Status")
        self.assertGreater(status["dbSize"], 0)
        self.assertEqual(
            [member["ID"] for member in self.client.call("MemberList")["members"]],
            [status["leader"]],
        )
        for method in "Alarm", "Defragment":
            self.assertEqual(list(self.client.call(method)), ["header"])

    def test_keepalive_stream_ends_with_its_requests(self):
        lease, call = self.client.call("LeaseGrant", TTL=600)["ID"], self.client.open(
            "LeaseKeepAlive"
        )
        self.assertEqual(call.send(ID=lease).receive()["TTL"], 600)
        self.client.call("LeaseRevoke", ID=lease)
        self.assertNotIn("TTL", call.send(end=True, ID=lease).receive())
        self.assertIsNone(call.receive())

    def test_keepalives_are_answered_in_order_up_to_an_invalid_message(self):
        lease, call = self.client.call("LeaseGrant", TTL=600)["ID"], self.client.open(
            "LeaseKeepAlive"
        )
        ids = [
            lease if i % 3 else -i for i in range(5000)
        ]  # several batches and flow-control windows
        call.stream.write(b"".join(prefixed(encode(call.input, {"ID": each})) for each in ids))
        answers = [
            (response.get("ID", 0), response.get("TTL"))
            for response in (call.receive() for _ in ids)
        ]
        self.assertEqual(answers, [(each, 600 if each == lease else None) for each in ids])
        call.stream.write(prefixed(b"") + b"\1\0\0\0\0")
        with self.assert_status(12, "compression"):
            while call.receive():
                pass

    def test_watches_share_a_stream(self):
        call = self.client.open("Watch")
        for request in (
            {"key": b"w/a", "watch_id": 1},
            {"key": b"w/b", "filters": ["NOPUT"]},
            {"key": b"w/c"},
            {"key": b"w/d", "watch_id": 1},
            {"key": b"b", "range_end": b"a"},
        ):
            call.send(create_request=request)
        self.assertEqual([call.receive().get("watch_id", 0) for _ in range(5)], [1, 0, 2, -1, -1])
        self.assertTrue(call.send(end=True, cancel_request={"watch_id": 1}).receive()["canceled"])
        for key in b"w/a", b"w/b", b"w/c":
            self.put(key)
        self.assertEqual(call.receive()["watch_id"], 2)
        self.client.call("DeleteRange", key=b"w/b")
        self.assertEqual(call.receive()["events"][0]["type"], "DELETE")

    def test_past_revisions_share_a_message(self):
        written = [self.put(b"past") for _ in range(100)]
        call, batches = (
            self.client.open("Watch").send(
                create_request={"key": b"past", "start_revision": written[0]}
            ),
            [],
        )
        call.receive()
        while sum(map(len, batches)) < len(written):
            response = call.receive()
            batches.append([event["kv"]["mod_revision"] for event in response["events"]])
            self.assertEqual(revision_of(response), batches[-1][-1])
        self.assertEqual(sum(batches, []), written)
        self.assertEqual(len(batches), 1)

    def test_message_may_begin_before_the_settings_are_acknowledged(self):
        data = prefixed(encode("PutRequest", {"key": b"early", "value": bytes(30000)}))
        stream = self.client.channel.open(METHODS["Put"][0], {})
        stream.write(data[:20000])
        self.put(
            b"other"
        )  # This reads the settings, which make the window of the first stream negative.
        stream.write(data[20000:], end=True)
        self.assertIsNotNone(stream.receive())

    def test_progress_is_ordered_with_events(self):
        call, writes = self.client.open("Watch"), []
        for key in b"p/0", b"p/1", b"p/idle":
            call.send(create_request={"key": key}).receive()
        for i in range(60):
            writes.append(self.client.open("Put").send(end=True, key=b"p/%d" % (i % 2)))
            call.send(progress_request={})
        written, seen, reports = sorted(revision_of(write.receive()) for write in writes), [], []
        latest = revision_of(self.client.call("LeaseGrant", TTL=600))  # This changes no key.
        call.send(progress_request={})
        while len(reports) < 61:
            response = call.receive()
            seen += [event["kv"]["mod_revision"] for event in response.get("events", [])]
            if response.get("watch_id") == -1:
                reports.append(revision_of(response))
                self.assertEqual(
                    sorted(seen), [revision for revision in written if revision <= reports[-1]]
                )
        self.assertGreaterEqual(reports[-1], latest)

    def test_idle_watch_reports_progress(self):
        call = self.client.open("Watch").send(
            create_request={"key": b"idle", "progress_notify": True}
        )
        call.receive()
        latest = self.put(b"other")
        wait_until(lambda: revision_of(call.receive()) >= latest, 60, "a progress notification")

    def test_many_watches_of_a_stream_receive_each_event_once_and_in_order(self):
        """Small changes are sent without the watches' tasks, unless the window is full or other events precede them."""
        call = self.connect(self.node.http).open("Watch")
        for number in range(100):
            call.send(
                create_request={"key": b"many/", "range_end": b"many0", "prev_kv": number % 2 == 1}
            ).receive()
        pair = [
            {"request_put": {"key": key, "value": b"x" * 500}} for key in (b"many/b", b"many/c")
        ]
        for sizes in (
            [10],
            [3000],
            [3000, 10, 3000],
            [20000, 10],
            [70000],
            [None],
            [10, None, 10, 10],
        ):
            written = [
                revision_of(self.client.call("Txn", success=pair))
                if size is None
                else self.put(b"many/a", b"x" * size)
                for size in sizes
            ]
            seen = {number: [] for number in range(100)}
            for _ in range(100 * len(written)):
                response = call.receive()
                number, event = response.get("watch_id", 0), response["events"][0]
                seen[number].append(event["kv"]["mod_revision"])
                self.assertEqual(
                    len(response["events"]), 1 if event["kv"]["key"] == b"many/a" else 2
                )
                self.assertEqual("prev_kv" in event, number % 2 == 1 and event["kv"]["version"] > 1)
            self.assertEqual(seen, dict.fromkeys(seen, written))
        call.send(end=True, cancel_request={})
        self.assertTrue(call.receive()["canceled"])
        call.stream.cancel()

    def test_slow_watcher_loses_no_event(self):
        slow = self.connect(self.node.http, window=100)
        call = slow.open("Watch").send(create_request={"key": b"slow/", "range_end": b"slow0"})
        call.receive()
        puts = [{"request_put": {"key": b"slow/%d" % i, "value": b"x" * 50}} for i in range(128)]
        written = [
            revision_of(self.client.call("Txn", success=puts)) for _ in range(45)
        ]  # overflows its queue
        slow.channel.extend_window(call.stream.number, WINDOW_MAX - 100)
        for revision in written:
            self.assertEqual(
                [event["kv"]["mod_revision"] for event in call.receive()["events"]],
                [revision] * 128,
            )

    def test_blocked_watches_share_a_large_change(self):
        call = self.client.open("Watch")
        for _ in range(70):  # One copy for each would exceed the script's memory limit.
            call.send(create_request={"key": b"shared"}).receive()
        call.send(progress_request={}).receive()
        self.put(b"shared", b"x" * 1000000)
        for _ in range(70):
            self.assertIn("events", call.receive())

    def test_large_revision_is_fragmented_on_request(self):
        keys = {"key": b"f/", "range_end": b"f0"}
        for i in range(3):
            self.put(b"f/%d" % i, b"x" * 600000)
        call = self.client.open("Watch").send(
            create_request={**keys, "prev_kv": True, "fragment": True}
        )
        call.receive()
        self.client.call("DeleteRange", **keys)
        self.assertEqual(
            [(len(r["events"]), "fragment" in r) for r in (call.receive(), call.receive())],
            [(2, True), (1, False)],
        )

    def test_run_revokes_leases(self):
        wait_until(
            lambda: self.node.status()["members"][0]["http"], 60, "the HTTP address to be known"
        )
        command = [
            BINARY,
            "-e",
            f"127.0.0.1:{self.node.client}",
            "run",
            "--",
            "sh",
            "-c",
            'echo $$ "${MOONKEEPER_HTTP##*:}"; exec sleep 600',
        ]
        run = self.enterContext(
            subprocess.Popen(command, env=environment(), stdout=subprocess.PIPE)
        )
        self.addCleanup(run.kill)
        pid, port = map(int, run.stdout.readline().split())
        proxied = self.connect(port)
        proxied.call("Put", key=b"run", lease=proxied.call("LeaseGrant", TTL=3600)["ID"])
        call = self.client.open("Watch").send(create_request={"key": b"run"})
        call.receive()
        os.kill(pid, signal.SIGKILL)
        self.assertEqual(call.receive()["events"][0]["type"], "DELETE")


class Locks(GrpcTest):
    """tests/interop/etcd.py compares the responses with those of etcd."""

    @classmethod
    def setUpClass(cls):
        cluster = cls.enterClassContext(Cluster(BINARY, n=1, apps=APP))
        wait_ready(cluster)
        cls.node = cluster.nodes[0]

    def setUp(self):
        self.client = self.connect(self.node.http)
        self.name = self.id().rpartition(".")[2].encode()

    def lease(self):
        return self.client.call("LeaseGrant", TTL=600)["ID"]

    def key(self, lease):
        return b"%s/%x" % (self.name, lease)

    def wait_version(self, lease, version):
        """A key that does not exist has the version 0."""
        wait_until(
            lambda: self.client.call("Range", key=self.key(lease))
            .get("kvs", [{}])[0]
            .get("version", 0)
            == version,
            60,
            f"version {version} of the key",
        )

    def enqueue(self, lease, method="Lock", version=1, **fields):
        call = self.client.open(method).send(end=True, name=self.name, lease=lease, **fields)
        self.wait_version(lease, version)
        return call

    def test_waiters_follow_a_client_side_holder_in_order(self):
        holder, *others = leases = [self.lease() for _ in range(4)][::-1]
        self.client.call("Put", key=self.key(holder), lease=holder)
        for lease, successor, call in zip(
            leases, others, [self.enqueue(lease) for lease in others]
        ):
            released = revision_of(self.client.call("Unlock", key=self.key(lease)))
            response = call.receive()
            self.assertEqual(response["key"], self.key(successor))
            self.assertGreaterEqual(revision_of(response), released)

    def test_canceled_waiter_leaves_the_queue(self):
        holder, canceled, last = (self.lease() for _ in range(3))
        _, first, second = (self.enqueue(lease) for lease in (holder, canceled, last))
        first.stream.cancel()
        self.wait_version(canceled, 0)
        released = revision_of(self.client.call("LeaseRevoke", ID=holder))
        self.assertGreaterEqual(revision_of(second.receive()), released)

    def test_call_that_is_canceled_at_once_leaves_no_key(self):
        holder, hasty, marker = (self.lease() for _ in range(3))
        self.enqueue(holder)
        self.client.open("Lock").send(end=True, name=self.name, lease=hasty).stream.cancel()
        self.enqueue(marker)
        self.wait_version(hasty, 0)

    def test_late_cancellation_does_not_release_the_lock_of_a_repeated_call(self):
        holder, waiter, marker = (self.lease() for _ in range(3))
        self.enqueue(holder)
        abandoned, repeated, later = (
            self.enqueue(waiter),
            self.enqueue(waiter, version=2),
            self.enqueue(marker),
        )
        abandoned.stream.cancel()
        later.stream.cancel()
        self.wait_version(marker, 0)
        self.client.call("Unlock", key=self.key(holder))
        self.assertEqual(repeated.receive()["key"], self.key(waiter))
        self.wait_version(waiter, 2)

    def test_new_owner_protects_its_key_from_a_later_writer(self):
        """The Put stands for an abandoned call on a slow node, whose removal requires its own version."""
        holder, waiter = self.lease(), self.lease()
        self.enqueue(holder)
        call = self.enqueue(waiter)
        self.client.call("Put", key=self.key(waiter), lease=waiter)
        self.client.call("Unlock", key=self.key(holder))
        self.assertEqual(call.receive()["key"], self.key(waiter))
        self.assertEqual(self.client.call("Range", key=self.key(waiter))["kvs"][0]["version"], 3)

    def test_waiter_whose_lease_has_ended_gets_an_error(self):
        holder, locker, candidate, browser = (self.lease() for _ in range(4))
        self.enqueue(holder)
        calls = self.enqueue(locker), self.enqueue(candidate, "Campaign")
        connection = self.enterContext(contextlib.closing(Gateway(self.node.http).connection))
        connection.request(
            "POST", "/v3/lock/lock", json.dumps({"name": text(self.name), "lease": browser})
        )
        self.wait_version(browser, 1)
        for lease in locker, candidate, browser, holder:
            self.client.call("LeaseRevoke", ID=lease)
        for call in calls:
            with self.assert_status(2, "session is expired"):
                call.receive()
        self.assertEqual(connection.getresponse().status, 500)
        self.assertEqual(node_log.lines(self.node, "script error"), [])

    def test_observer_receives_each_value_of_each_leader(self):
        first, second, large = self.lease(), self.lease(), b"x" * 300000
        observer = self.client.open("Observe").send(end=True, name=self.name)
        leader = self.enqueue(first, "Campaign", value=b"1").receive()["leader"]
        self.assertEqual(observer.receive()["kv"]["value"], b"1")
        successor = self.enqueue(second, "Campaign", value=large)
        for value in b"2", b"3":
            self.client.call("Proclaim", leader=leader, value=value)
        self.client.call("Resign", leader=leader)
        self.assertEqual([observer.receive()["kv"]["value"] for _ in range(3)], [b"2", b"3", large])
        self.assertEqual(successor.receive()["leader"]["key"], self.key(second))
        with self.assert_status(2, "election: not leader"):
            self.client.call("Proclaim", leader=leader, value=b"4")

    def test_health_service_knows_only_the_whole_server(self):
        wait_until(
            lambda: self.client.call("HealthCheck") == {"status": "SERVING"},
            60,
            "the status SERVING",
        )
        self.assertEqual(
            self.client.call("HealthWatch", service="other"), {"status": "SERVICE_UNKNOWN"}
        )
        with self.assert_status(5, "unknown service"):
            self.client.call("HealthCheck", service="other")

    def test_canceled_health_watch_does_not_block_later_ones(self):
        for _ in range(20):
            self.client.open("HealthWatch").send(end=True).stream.cancel()
        self.assertIn("status", self.client.call("HealthWatch"))


class ShortHistory(GrpcTest):
    def setUp(self):
        cluster = self.enterContext(
            Cluster(BINARY, n=1, apps=APP, extra="limits = { history_bytes = 4 << 20 },")
        )
        wait_ready(cluster)
        self.node = cluster.nodes[0]
        self.writer, self.reader = (
            self.connect(self.node.http, window=window) for window in (WINDOW_MAX, 10000)
        )

    def put(self, key, size):
        return revision_of(self.writer.call("Put", key=key, value=bytes(size)))

    def fill_history(self):
        for _ in range(5):
            self.put(b"unrelated", 1000000)

    def receive_events(self, call, received, total):
        """Adds the revisions of events to `received`, by watch ID, until it has `total` of them."""
        while sum(map(len, received.values())) < total:
            response = call.receive()
            self.assertNotIn("canceled", response)
            received[response.get("watch_id", 0)] += [
                event["kv"]["mod_revision"] for event in response["events"]
            ]

    def test_watches_survive_overflows_of_their_queues(self):
        """While the stream is blocked, more changes arrive than the 4,096 that a queue holds."""
        call, watched = self.reader.open("Watch"), {"key": b"w/", "range_end": b"w0"}
        received = {
            call.send(create_request=watched).receive().get("watch_id", 0): [] for _ in range(2)
        }
        self.fill_history()  # The history no longer has the revision at which the watches started.
        revisions = [self.put(b"w/large", 500000)]
        puts = [{"request_put": {"key": b"w/%d" % i}} for i in range(128)]
        for _ in range(36):
            revisions += [revision_of(self.writer.call("Txn", success=puts))] * len(puts)
        self.reader.channel.extend_window(call.stream.number, WINDOW_MAX // 2)
        self.receive_events(call, received, 2 * len(revisions))
        self.assertEqual(list(received.values()), [revisions] * 2)

    def test_blocked_watches_receive_large_shared_changes(self):
        count, size, call = 80, 500000, self.reader.open("Watch")
        received = {
            call.send(create_request={"key": b"shared"}).receive().get("watch_id", 0): []
            for _ in range(count)
        }
        self.fill_history()  # The history no longer has the revision at which the watches started.
        revisions = [self.put(b"shared", size)]
        self.reader.channel.extend_window(call.stream.number, 37 * size)
        self.receive_events(call, received, 36)  # The remaining watches are blocked again.
        revisions.append(self.put(b"shared", size))
        self.reader.channel.extend_window(call.stream.number, WINDOW_MAX // 2)
        self.receive_events(call, received, 2 * count)
        self.assertEqual(list(received.values()), [revisions] * count)

    def check_resumption(self, discarded):
        keys = {"key": b"r/", "range_end": b"r0"}
        call = self.reader.open("Watch")
        call.send(create_request={**keys, "start_revision": discarded}).receive()
        revision = call.receive()["compact_revision"]
        self.assertGreater(revision, discarded)
        self.writer.call("Range", **keys, revision=revision)
        call.send(create_request={**keys, "start_revision": revision}).receive()
        written = self.put(b"r/next", 1)
        self.assertEqual(call.receive()["events"][0]["kv"]["mod_revision"], written)
        call.stream.cancel()

    def test_canceled_watch_can_read_and_resume_at_its_compact_revision(self):
        old = self.put(b"r/old", 1)
        self.fill_history()
        token = users(self.node, "add", "reader", "--read", "r/")
        self.reader = self.connect(self.node.http, token="Bearer " + token)
        self.check_resumption(old)
        for i in range(5):  # Their deletion is one revision that exceeds the history.
            self.put(b"r/%d" % i, 1000000)
        deletion = self.writer.call("DeleteRange", key=b"r/", range_end=b"r0")
        self.check_resumption(revision_of(deletion))


class LeaderLoss(GrpcTest):
    def test_only_streams_that_require_a_leader_end(self):
        with Cluster(BINARY, n=2, apps=APP, election_ms=SHORT_ELECTION_MS) as cluster:
            wait_ready(cluster)
            strict, patient = (self.connect(cluster.nodes[0].http) for _ in range(2))
            strict.metadata["hasleader"] = "true"
            calls = [
                client.open("Watch").send(create_request={"key": b"a"})
                for client in (strict, patient)
            ]
            for call in calls:
                call.receive()
            health = patient.open("HealthWatch").send(end=True)
            while health.receive() != {"status": "SERVING"}:
                pass
            cluster.nodes[1].kill(guardian=True)
            self.assertEqual(health.receive(), {"status": "NOT_SERVING"})
            for operation in calls[0].receive, lambda: strict.call("Range", key=b"a"):
                with self.assert_status(14, "etcdserver: no leader"):
                    operation()
            self.assertTrue(calls[1].send(create_request={"key": b"b"}).receive()["created"])
            with self.assert_status(3, "too large"):
                calls[1].send(create_request={"key": bytes(5000)}).receive()
            self.assertEqual(cluster.nodes[0].stop(60), 0)
            self.assertNotIn("script error", pathlib.Path(cluster.nodes[0].log).read_text())

    def test_node_does_not_reject_a_token_that_it_cannot_verify(self):
        with secured_cluster(n=2) as cluster:
            leader = cluster.wait_leader()
            node = next(each for each in cluster.nodes if each is not leader)
            token = users(leader, "add", "app", "--read", "a")
            leader.kill()
            wait_until(lambda: not node.status()["leader"], 60, "the loss of the leader")
            client = self.connect(node.http, token="Bearer unknown", tls=True)
            for method, fields in (
                ("Range", {"key": b"a"}),
                ("Authenticate", {"name": "app", "password": "unknown"}),
                ("Put", {"key": b"a", "value": bytes(10000)}),
            ):  # above public_body_bytes
                with self.assert_status(14, "cannot verify the token yet"):
                    client.call(method, **fields)
            node.kill(guardian=True)
            node.start()
            wait_until(
                lambda: node.status() and https_request(node, "GET", "/version")[0] == 200,
                60,
                "the script",
            )
            self.assertFalse(self.accepts_grpc(node, tls=True))
            self.assertEqual(
                https_request(node, "POST", "/v3/kv/range", '{"key": "YQ=="}', token)[0], 503
            )

    def test_restarted_node_lets_a_watch_that_requires_a_leader_retry(self):
        with Cluster(BINARY, n=2, apps=APP) as cluster:
            wait_ready(cluster)
            for node in cluster.nodes:
                node.kill(guardian=True)
            node.start()
            wait_until(
                lambda: node.status() and node.http_request("GET", "/version")[0] == 200,
                60,
                "the script",
            )
            request = json.dumps({"create_request": {"key": "YQ=="}})
            headers = {"grpc-metadata-hasleader": "true"}
            status, body = node.http_request("POST", "/v3/watch", request, headers)
            self.assertEqual(status, 503)
            self.assertIn("electing a leader", body)
            node.kill(guardian=True)


class Startup(GrpcTest):
    def start_with_slow_app(self, other_apps=""):
        cluster = Cluster(
            BINARY, n=1, extra="tokens = true, limits = { script_budget_ms = 60000 },", settle=False
        )
        script = pathlib.Path(cluster.directory, "slow.lua")
        script.write_text("while true do end")
        cluster.set_apps(f'{{ script = "{script}" }}, {other_apps}')
        node = self.enterContext(cluster).wait_leader()
        wait_until(lambda: "catching_up" not in str(node.status()["problems"]), 60, "the log")
        return node

    def test_connections_are_refused_until_the_scripts_have_started(self):
        self.assertFalse(self.accepts_grpc(self.start_with_slow_app()))

    def test_app_that_cannot_start_does_not_block_the_api(self):
        node = self.start_with_slow_app(APP)
        wait_until(lambda: self.accepts_grpc(node), 30, "the API")
        client = self.connect(node.http)
        self.assertIn("members", client.call("MemberList"))
        with self.assert_status(14, "still starting"):
            stream = client.channel.open("/unknown", {})
            stream.write(prefixed(b""), end=True)
            stream.receive()

    def test_connections_are_refused_until_the_deployed_apps_are_known(self):
        with Cluster(BINARY, n=2, election_ms=SHORT_ELECTION_MS) as cluster:
            node = cluster.wait_leader(60)
            deployment = moonkeeper(
                "apps",
                "deploy",
                "etcd",
                "bundled:etcd",
                "--trial",
                "0",
                timeout=120,
                env={"MOONKEEPER_DATA_DIR": node.data},
            )
            self.assertEqual(deployment.returncode, 0, deployment.stderr)
            for each in cluster.nodes:
                each.kill(guardian=True)
            node.start()
            wait_until(
                lambda: (status := node.status()) and "no_quorum" in str(status["problems"]),
                60,
                "the problem",
            )
            self.assertFalse(self.accepts_grpc(node))
            for path, code in ("/metrics", 200), ("/readyz", 503):
                self.assertEqual(node.http_request("GET", path)[0], code)


if __name__ == "__main__":
    main()
