#!/usr/bin/env python3
"""A read-only user, a user with one write prefix and unauthenticated clients attack every listener of the
leader and a follower. There must be no election, restart, lost singleton or script error, and memory and disk
usage must stay within the documented limits. Every request of an administrator and of a fourth user must succeed.

MK_ATTACK_SECONDS sets the duration (default: 60)."""
import base64
import collections
import contextlib
import functools
import http.client
import itertools
import json
import multiprocessing
import os
import socket
import sys
import tempfile
import threading
import time
import unittest
import warnings
from concurrent.futures import ThreadPoolExecutor

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import hostile_tls  # noqa: E402
import node_log  # noqa: E402
from certificates import Key, TokenKey, client_context, subject, write  # noqa: E402
from cluster import raise_file_limit, wait_until  # noqa: E402
from command import main  # noqa: E402
from etcd_grpc import EtcdClient  # noqa: E402
from grpc_client import GrpcError  # noqa: E402
from msgpack_rpc import RpcError, pack  # noqa: E402
from scheduling import serial, suite  # noqa: E402
from secured import (
    ENDLESS_QUERY,
    TIMEOUT,
    TLS,
    bearer,
    https,
    request,
    rpc,
    secured_cluster,
    users,
)  # noqa: E402

SECONDS = float(os.environ.get("MK_ATTACK_SECONDS", 60))
# See "State quota" in conf/guide/limits.md. The last terms are for bundled:etcd and handshakes.
MEMORY_MAX_MIB = 3 * 64 + 280 + 128 + 50
DISK_MAX_MIB = 1024  # See "Disk usage".
LEASE_SECONDS = 10
MEGABYTE = "x" * 1000000
SINGLETON = """
local mk = require "moonkeeper"
mk.singleton("work", function(held) assert(mk.kv.set("holder", held.token)) end)
"""


def etcd_key(key):
    return {"key": base64.b64encode(key).decode()}


def certified(issuer, name):
    """Returns a TLS context with a client certificate."""
    key = Key(issuer.directory)
    return client_context(write(issuer.directory, issuer.issue(key, subject(name))), key.path)


# An attack is a function of a node that opens a connection, sends something, and returns the connection.


def over_rpc(token, method, params, count=1):
    data = pack([0, 0, method, params]) * count

    def attack(node):
        client = rpc(node, token)
        client.sock.sendall(data)
        return client

    return attack


def over_http(token, path, body=None, context=TLS):
    def attack(node):
        connection = https(node, context)
        connection.request("POST" if body else "GET", path, body, bearer(token))
        return connection

    return attack


def over_grpc(token, method, count, **message):
    def attack(node):
        client = EtcdClient(node.http, token, tls=True, window=100, timeout=TIMEOUT)
        for _ in range(count):
            client.open(method).send(end=method != "Watch", **message)
        return client

    return attack


def over_tcp(port, data):
    def attack(node):
        connection = socket.create_connection(("127.0.0.1", getattr(node, port)), TIMEOUT)
        connection.sendall(data)
        connection.recv(1)
        return connection

    return attack


def from_other_host(port, data):
    """Does not wait for the node, and so keeps the budget for handshakes exhausted."""

    def attack(node):
        connection = socket.create_connection(
            ("127.0.0.1", getattr(node, port)), TIMEOUT, ("127.0.0.2", 0)
        )
        connection.sendall(data)
        return connection

    return attack


def in_turn(*attacks):
    turns = itertools.cycle(attacks)
    return lambda node: next(turns)(node)


# These functions return pairs of an attack and the number of its connections to keep open.


def reader_attacks(token, deletion, certificate):
    """`deletion` is the revision of a large entry in the history. The certificate must share the token's limits."""
    old_changes = {
        "key": b"app/",
        "range_end": b"app0",
        "start_revision": deletion,
        "prev_kv": True,
    }
    blocking = {"changed_from": 0, "read": "local", "timeout_ms": 600000}
    listing = {"prefix": "app/key/", "limit": 1000}
    wide = json.dumps({"machine": "kv", "query": "get", "args": {str(i): 1 for i in range(300000)}})
    return [
        (over_rpc(token, "query", ENDLESS_QUERY, 4000), 20),
        (over_rpc(token, "query", ["kv", "list", listing], 2000), 10),
        (over_rpc(token, "query", ["kv", "get", {"key": "app/numbers"}], 100), 20),
        (
            over_rpc(
                token, "propose", ["kv", "txn", {"ops": [{"op": "list", **listing}] * 20}], 200
            ),
            5,
        ),
        (over_rpc(token, "members", []), 600),
        (over_http(token, "/query", wide), 10),
        (over_http(None, "/kv/app/numbers", context=certificate), 50),
        (over_http(token, "/changes?prefix=app/&from_index=1"), 200),
        (
            over_http(
                token, "/v3/watch", json.dumps({"create_request": etcd_key(b"app/probe/n1")})
            ),
            1100,
        ),
        (over_http(token, "/v3/kv/range", json.dumps(etcd_key(b"app/numbers"))), 50),
        (over_http(token, "/v3/lease/keepalive", "{" * 20000), 50),
        (
            over_rpc(
                token,
                "query",
                ["kv", "txn", {"ops": [{"op": "list", **listing, "limit": 1}]}, blocking],
                2000,
            ),
            5,
        ),
        (over_rpc(token, "changes", ["app/", deletion, 60000], 10), 50),
        (over_grpc(token, "Watch", 100, create_request=old_changes), 10),
        (
            in_turn(
                over_grpc(token, "Range", 50, key=b"app/", range_end=b"app0"),
                over_grpc(token, "Observe", 50, name=b"app"),
                over_grpc(token, "Leader", 50, name=b"app"),
            ),
            10,
        ),
    ]


def writer_attacks(token):
    def put(i):
        return {"op": "set", "key": f"tenant/many/{i}".ljust(1000, "k"), "value": ""}

    large = {**etcd_key(b"tenant/etcd"), "value": base64.b64encode(MEGABYTE.encode()).decode()}
    return [
        (
            over_rpc(
                token, "propose", ["kv", "set", {"key": "tenant/large", "value": MEGABYTE}], 10
            ),
            5,
        ),
        (over_rpc(token, "propose", ["kv", "txn", {"ops": [put(i) for i in range(100)]}], 10), 5),
        (over_rpc(token, "propose", ["kv", "delete_range", {"prefix": "tenant/many/"}]), 5),
        (
            over_rpc(
                token,
                "propose",
                ["kv", "txn", {"ops": [put(0), {"op": "get", "key": "tenant/large"}]}],
                100,
            ),
            10,
        ),
        (over_rpc(token, "propose", ["kv", "lease_grant", {"ttl_ms": 1000}], 500), 5),
        (over_http(token, "/changes?prefix=tenant/"), 300),
        (over_http(token, "/v3/kv/put", json.dumps(large)), 30),
        (
            in_turn(
                over_grpc(token, "Put", 5, key=b"tenant/grpc", value=MEGABYTE.encode()),
                over_grpc(token, "Lock", 50, name=b"tenant/lock"),
                over_grpc(
                    token, "Campaign", 2, name=b"tenant/election", value=MEGABYTE[:100000].encode()
                ),
            ),
            5,
        ),
        (
            over_grpc(
                token, "Watch", 100, create_request={"key": b"tenant/", "range_end": b"tenant0"}
            ),
            10,
        ),
    ]


def anonymous_attacks(untrusted_certificate):
    return [
        (over_rpc(None, "members_join", [None] * 500000), 20),
        (over_rpc(None, "login", ["guess"], 5000), 100),
        (over_http(None, "/v3/lease/keepalive", "{" * 8000), 300),
        (over_http(None, "/v3/kv/put", " " * 4000000, untrusted_certificate), 100),
        (over_tcp("client", hostile_tls.client_hello()), 1100),
        (over_tcp("http", hostile_tls.client_hello()), 1100),
        (over_tcp("peer", hostile_tls.client_hello()), 300),
        (
            in_turn(
                over_grpc(None, "Authenticate", 200, name="x", password="y" * 7000),
                over_grpc(None, "HealthWatch", 100),
            ),
            50,
        ),
    ]


def handshake_attacks(directory):
    hellos = [
        hostile_tls.UNFINISHED_HELLO,
        hostile_tls.client_hello(hostile_tls.authorities(250)),
    ] * 4
    hellos += [
        hostile_tls.client_hello(hostile_tls.authorities(16000)),
        *hostile_tls.REJECTED_HELLOS.values(),
    ]
    certificates = [hostile_tls.context_with_names(directory, count) for count in (1400, 5000)]
    return [
        *(
            (in_turn(*(from_other_host(port, hello) for hello in hellos)), 1100)
            for port in ("peer", "client", "http")
        ),
        (in_turn(*(over_http(None, "/livez", context=context) for context in certificates)), 300),
    ]


def repeat(attack, keep, node, started):
    connections = collections.deque()
    started.wait()
    while True:
        with contextlib.suppress(OSError, RpcError, GrpcError, http.client.HTTPException):
            connections.append(attack(node))
        if len(connections) > keep:
            connections.popleft().close()


def run_attacks(plan, started):
    warnings.simplefilter("ignore", ResourceWarning)  # A failed attack abandons its socket.
    os.nice(10)  # A real attacker does not compete with the nodes for processors.
    threads = [threading.Thread(target=repeat, args=(*step, started)) for step in plan]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


@contextlib.contextmanager
def under_attack(nodes, attackers):
    """Runs each list of attacks in its own process."""
    context = multiprocessing.get_context("fork")
    plans = [
        [(attack, keep, node) for attack, keep in attacks for node in nodes]
        for attacks in attackers
    ]
    started = context.Barrier(sum(map(len, plans)) + 1)
    processes = [context.Process(target=run_attacks, args=(plan, started)) for plan in plans]
    for process in processes:
        process.start()
    try:
        started.wait(TIMEOUT)
        yield
    finally:
        for process in processes:
            process.kill()
            process.join()


def disk_mib(node):
    total = 0
    for directory, _, names in os.walk(node.data):
        for name in names:
            with contextlib.suppress(FileNotFoundError):  # The node deletes segments at any time.
                total += os.stat(os.path.join(directory, name)).st_blocks * 512
    return total >> 20


class Bystander:
    """A user who keeps a lease alive and stores values, without retries. Each method has its own connection."""

    def __init__(self, node, token):
        self.node, self.token = node, token
        self.native, self.etcd = rpc(node, token), EtcdClient(node.http, token, tls=True)
        self.lease = self.etcd.call("LeaseGrant", TTL=LEASE_SECONDS)["ID"]

    def close(self):
        self.native.close()
        self.etcd.close()

    def renew(self):
        renewal = self.native.call(
            "propose", "kv", "lease_keep", {"id": self.lease}, timeout=TIMEOUT
        )
        assert not renewal["ended"], "the lease has expired"

    def work(self):
        key, value = f"svc/{self.node.name}", os.urandom(10000).hex().encode()
        assert (
            self.etcd.call("LeaseKeepAlive", ID=self.lease).get("TTL") == LEASE_SECONDS
        ), "the lease has expired"
        self.etcd.call("Put", key=key.encode(), value=value, lease=self.lease)
        assert self.etcd.call("Range", key=key.encode())["kvs"][0]["value"] == value
        status, body = request(self.node, "GET", f"/kv/{key}", token=self.token)
        assert status == 200, body


def repeat_until(is_done, action):
    """Repeats an action, ten times per second at most. Returns the seconds that the slowest run took."""
    slowest = 0
    while not is_done():
        start = time.monotonic()
        action()
        slowest = max(slowest, time.monotonic() - start)
        time.sleep(0.1)
    return slowest


def repeat_concurrently(actions, renewals, seconds):
    """Repeats each function in its own thread. The renewals continue until the last action has ended, because
    that action may still need its lease."""
    end = time.monotonic() + seconds
    with ThreadPoolExecutor(len(actions) + len(renewals)) as pool:
        runs = [
            pool.submit(repeat_until, lambda: time.monotonic() >= end, action) for action in actions
        ]
        renewers = [
            pool.submit(repeat_until, lambda: all(run.done() for run in runs), renew)
            for renew in renewals
        ]
        return max(run.result() for run in renewers + runs)  # Raises the first failure.


@suite("long")
@serial
class Attack(unittest.TestCase):
    def populate(self, node, token):
        """Returns the revision of a large deletion."""
        with contextlib.closing(rpc(node, token)) as client:
            values = {
                "app/numbers": [i / 7 for i in range(50000)],
                **{f"app/key/{i}": i for i in range(1000)},
            }
            for sent in [
                client.send("propose", "kv", "set", {"key": k, "value": v})
                for k, v in values.items()
            ]:
                client.wait(sent, TIMEOUT)
            for i in range(6):
                client.call("propose", "kv", "set", {"key": f"app/old/{i}", "value": MEGABYTE})
            return client.call("propose", "kv", "delete_range", {"prefix": "app/old/"})["index"]

    def administer(self, node, token):
        """Writes and reads through every interface, on new connections and without retries."""
        key, value = f"app/probe/{node.name}", time.time_ns()
        with contextlib.closing(rpc(node, token)) as client:
            client.call("propose", "kv", "set", {"key": key, "value": value}, timeout=TIMEOUT)
            self.assertEqual(
                client.call("query", "kv", "get", {"key": key}, timeout=TIMEOUT)["value"], value
            )
        for call in (
            ("PUT", "/kv/probe", "x" * 20000),
            ("GET", "/kv/probe", None),
            ("GET", "/status", None),
            ("POST", "/v3/kv/put", json.dumps(etcd_key(b"probe"))),
        ):
            status, body = request(node, *call, token)
            self.assertEqual(status, 200, body)

    def test_attackers_disturb_neither_the_cluster_nor_other_users(self):
        raise_file_limit()
        script = self.enterContext(tempfile.NamedTemporaryFile("w", suffix=".lua"))
        script.write(SINGLETON)
        script.flush()
        cluster = self.enterContext(
            secured_cluster(apps=f'{{ name = "work", script = "{script.name}" }}', election_ms=None)
        )
        leader = cluster.wait_settled()
        admin = users(leader, "add", "boss", "--admin")
        reader = users(leader, "add", "reader", "--read", "app/")
        writer = users(leader, "add", "writer", "--write", "tenant/")
        service = users(leader, "add", "service", "--write", "svc/")
        certificate = certified(TokenKey(cluster.directory, reader), "reader")
        attackers = [
            reader_attacks(reader, self.populate(leader, admin), certificate),
            writer_attacks(writer),
            anonymous_attacks(certified(Key(cluster.directory), "boss")),
            handshake_attacks(cluster.directory),
        ]
        leader = cluster.wait_settled()
        targets = [leader, next(node for node in cluster.nodes if node is not leader)]

        def singleton_token():
            with contextlib.closing(rpc(leader, admin)) as client:
                return client.call("query", "kv", "get", {"key": "holder"}, timeout=TIMEOUT).get(
                    "value"
                )

        def terms_and_pids():
            return [(node.status(TIMEOUT)["term"], node.node_pid()) for node in cluster.nodes]

        wait_until(singleton_token, TIMEOUT, "a node to acquire the singleton")
        before, disk_samples_mib = (singleton_token(), terms_and_pids()), []
        actions = [lambda: disk_samples_mib.extend(map(disk_mib, cluster.nodes))]
        renewals = []
        for node in targets:
            bystander = self.enterContext(contextlib.closing(Bystander(node, service)))
            renewals.append(bystander.renew)
            actions += [bystander.work, functools.partial(self.administer, node, admin)]
        with under_attack(targets, attackers):
            slowest = repeat_concurrently(actions, renewals, SECONDS)
        disk_peak_mib = max(disk_samples_mib)
        memory_peak_mib = max(node.peak_mib() for node in cluster.nodes)
        print(
            f"at most {memory_peak_mib} MiB of memory and {disk_peak_mib} MiB of disk; "
            f"the slowest sequence of calls took {slowest:.1f} s"
        )
        self.assertEqual((singleton_token(), terms_and_pids()), before)
        self.assertLess(memory_peak_mib, MEMORY_MAX_MIB)
        self.assertLess(disk_peak_mib, DISK_MAX_MIB)
        for node in cluster.nodes:
            self.assertEqual(node_log.lines(node, "script error"), [])
            problems = {problem["code"] for problem in node.status(TIMEOUT)["problems"]}
            self.assertFalse(
                problems & {"script_error", "scripts_blocked", "task_died", "app_failed"}
            )


if __name__ == "__main__":
    main()
