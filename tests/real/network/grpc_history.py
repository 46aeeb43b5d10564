#!/usr/bin/env python3
"""Runs concurrent gRPC clients while the leader is killed repeatedly. Their history must be
linearizable, watches must deliver every change exactly once, and large ranges must be snapshots.

MK_KILLS sets the number of crashes, and MK_SEED the seed of the clients."""
import collections
import concurrent.futures
import contextlib
import itertools
import os
import pathlib
import random
import subprocess
import sys
import threading
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, wait_until  # noqa: E402
from command import BINARY, main  # noqa: E402
from etcd_grpc import EtcdClient  # noqa: E402
from grpc_client import GrpcError  # noqa: E402
from scheduling import cpu_bound  # noqa: E402
from secured import secured_cluster, users  # noqa: E402

KILLS = int(os.environ.get("MK_KILLS", "4"))
SEED = int(os.environ.get("MK_SEED") or random.randrange(1 << 32))
CLIENTS, OPERATIONS_PER_TERM, TIMEOUT, UNAVAILABLE = 4, 100, 60, 14
REGISTERS, END = [b"r/0", b"r/1", b"r/2"], b"r/end"
# The range spans three pages. One transaction writes the same value to a key in each of them.
RANGE_KEYS = [b"s/%04d" % i for i in range(2100)]
MARKED_KEYS = RANGE_KEYS[::1000]


def put(key, value):
    return {"request_put": {"key": key, "value": value}}


class Workload:
    def __init__(self, cluster):
        self.cluster = cluster
        self.token = users(cluster.wait_leader(), "add", "client", "--write", "r/", "--write", "s/")
        self.stopping = threading.Event()
        self.history = []  # lines for check_history, in real-time order
        self.acknowledged = []  # (revision, key, value)
        self.rejected = set()  # values of failed comparisons
        self.range_values = set()
        self.process_ids = itertools.count()

    @contextlib.contextmanager
    def connect(self, node):
        with contextlib.closing(EtcdClient(node.http, self.token, tls=True)) as client:
            yield client

    def try_on(self, node, function, *arguments):
        """Returns function(client, *arguments), or None if the node is unavailable."""
        try:
            with self.connect(node) as client:
                return function(client, *arguments)
        except OSError:
            return None
        except GrpcError as error:
            if error.code != UNAVAILABLE:
                raise
            return None

    def call(self, method, **request):
        return wait_until(
            lambda: self.try_on(
                self.cluster.nodes[0], lambda client: client.call(method, **request)
            ),
            TIMEOUT,
            method,
        )

    def repeat(self, function, seed):
        """Runs function(client, random) on random nodes until the workload stops."""
        rng = random.Random(seed)
        while not self.stopping.wait(0.01):
            self.try_on(rng.choice(self.cluster.nodes), function, rng)

    def use_registers(self, client, rng):
        process, seen = next(self.process_ids), dict.fromkeys(REGISTERS, b"")
        for sequence in range(50):
            key, value = rng.choice(REGISTERS), b"%d.%d" % (process, sequence)
            function = rng.choice(["get", "get", "put", "cas"] if seen[key] else ["get", "put"])
            argument = {
                "get": "nil",
                "put": f'"{value.decode()}"',
                "cas": f'["{seen[key].decode()}" "{value.decode()}"]',
            }[function]
            self.record(process, "invoke", function, key, argument)
            outcome = "info"
            try:
                if function == "get":
                    seen[key] = client.call("Range", key=key).get("kvs", [{"value": b""}])[0][
                        "value"
                    ]
                    outcome, argument = "ok", f'"{seen[key].decode()}"'
                else:
                    outcome = self.write(
                        client, key, value, seen[key] if function == "cas" else None
                    )
                    seen[key] = value
            finally:
                self.record(process, outcome, function, key, argument)

    def record(self, process, kind, function, key, value):
        self.history.append(
            f'{{:process {process}, :type :{kind}, :f :{function}, :key "{key.decode()}", :value {value}}}\n'
        )

    def write(self, client, key, value, expected):
        if expected is None:
            response = client.call("Put", key=key, value=value)
        else:
            response = client.call(
                "Txn",
                compare=[{"key": key, "target": "VALUE", "value": expected}],
                success=[put(key, value)],
            )
            if not response.get("succeeded"):
                self.rejected.add(value)
                return "fail"
        self.acknowledged.append((response["header"]["revision"], key, value))
        return "ok"

    def mark_range(self, client, rng):
        for _ in range(50):
            value = rng.randbytes(8)
            client.call("Txn", success=[put(key, value) for key in MARKED_KEYS])

    def read_range(self, client, rng):
        request = {"key": b"s/", "range_end": b"s0"}
        if rng.random() < 0.5:
            response = client.call("Range", **request)
            found = response
        else:
            response = client.call("Txn", success=[put(b"s/0001", b""), {"request_range": request}])
            found = response["responses"][1]["response_range"]
        assert [kv["key"] for kv in found["kvs"]] == RANGE_KEYS and found["count"] == len(
            RANGE_KEYS
        )
        marks = {
            (kv.get("value"), kv["mod_revision"] if "value" in kv else 0)
            for kv in found["kvs"][::1000]
        }
        assert (
            len(marks) == 1
            and max(kv["mod_revision"] for kv in found["kvs"]) <= response["header"]["revision"]
        ), marks
        self.range_values |= marks
        self.stopping.wait(
            0.1
        )  # Decoding a range holds the interpreter lock, which the other clients need.

    def watch(self, first_node, revision):
        """Returns all records written up to END. Resumes on the next node after a disconnect."""
        records = []

        def follow(client):
            start = records[-1]["mod_revision"] + 1 if records else revision
            call = client.open("Watch").send(
                create_request={"key": b"r/", "range_end": b"r0", "start_revision": start}
            )
            while not records or records[-1]["key"] != END:
                response = call.receive()
                assert not response.get("canceled"), response
                records.extend(event["kv"] for event in response.get("events", []))
            return records

        nodes = itertools.islice(itertools.cycle(self.cluster.nodes), first_node, None)
        while not self.stopping.is_set():
            if self.try_on(next(nodes), follow):
                return records
        return wait_until(lambda: self.try_on(next(nodes), follow), TIMEOUT, "the last event")


@cpu_bound
class LeaderCrashes(unittest.TestCase):
    def wait_progress(self, workload, tasks):
        writes, ranges = (
            len(workload.acknowledged) + OPERATIONS_PER_TERM,
            len(workload.range_values) + 1,
        )
        wait_until(
            lambda: any(task.done() for task in tasks)
            or len(workload.acknowledged) >= writes
            and len(workload.range_values) >= ranges,
            TIMEOUT,
            "progress",
        )
        for task in tasks:
            if task.done():
                task.result()

    def run_workload(self, cluster, workload):
        """Returns the records that each watcher received."""
        for first in range(0, len(RANGE_KEYS), 100):
            response = workload.call(
                "Txn", success=[put(key, b"") for key in RANGE_KEYS[first : first + 100]]
            )
        functions = [workload.use_registers] * CLIENTS + [workload.mark_range, workload.read_range]
        with concurrent.futures.ThreadPoolExecutor(len(functions) + len(cluster.nodes)) as pool:
            watchers = [
                pool.submit(workload.watch, i, response["header"]["revision"])
                for i in range(len(cluster.nodes))
            ]
            clients = [
                pool.submit(workload.repeat, function, SEED + i)
                for i, function in enumerate(functions)
            ]
            try:
                for kill in range(KILLS):
                    self.wait_progress(workload, clients + watchers)
                    leader, is_host_failure = cluster.wait_leader(TIMEOUT), kill % 2 == 1
                    leader.kill(guardian=is_host_failure)
                    leader.start()
                self.wait_progress(workload, clients + watchers)
            finally:
                workload.stopping.set()
                concurrent.futures.wait(clients)
                workload.call("Put", key=END)
        for client in clients:
            client.result()
        return [watcher.result() for watcher in watchers]

    def check_events(self, workload, records):
        revisions = [kv["mod_revision"] for kv in records]
        self.assertEqual(revisions, sorted(set(revisions)))
        written = [
            (kv["mod_revision"], kv["key"], kv["value"]) for kv in records if kv["key"] != END
        ]
        self.assertEqual(set(workload.acknowledged) - set(written), set(), "lost events")
        counts = collections.Counter(value for _, _, value in written)
        self.assertEqual(
            [value for value, count in counts.items() if count > 1 or value in workload.rejected],
            [],
        )
        for (
            key
        ) in REGISTERS:  # Consecutive versions also account for the writes with an unknown outcome.
            changes = [kv for kv in records if kv["key"] == key]
            self.assertEqual([kv["version"] for kv in changes], list(range(1, len(changes) + 1)))
            self.assertEqual(workload.call("Range", key=key)["kvs"], changes[-1:])

    def test_history_is_linearizable_and_watches_lose_no_event(self):
        print(f"MK_SEED={SEED}", file=sys.stderr)
        with secured_cluster(election_ms=SHORT_ELECTION_MS) as cluster:
            workload = Workload(cluster)
            for records in self.run_workload(cluster, workload):
                self.check_events(workload, records)
            path = pathlib.Path(cluster.directory, "history.edn")
            path.write_text("".join(workload.history))
            checked = subprocess.run(
                [pathlib.Path(BINARY).with_name("check_history"), path],
                capture_output=True,
                text=True,
                timeout=TIMEOUT,
                check=False,
            )
            self.assertEqual(checked.returncode, 0, checked.stdout + checked.stderr)
            unknown = sum(":type :info" in line for line in workload.history)
            print(
                f"{len(workload.history) // 2} operations, {unknown} with an unknown outcome",
                file=sys.stderr,
            )


if __name__ == "__main__":
    main()
