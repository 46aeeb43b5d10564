#!/usr/bin/env python3
"""A read-only user and an unauthenticated client attack the leader and a follower. There must be no
election, and every request of an administrator must succeed.

MK_ATTACK_SECONDS sets the duration (default: 5)."""
import base64
import collections
import contextlib
import http.client
import json
import multiprocessing
import os
import socket
import ssl
import sys
import threading
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import raise_file_limit  # noqa: E402
from command import main  # noqa: E402
from msgpack_rpc import RpcError, pack  # noqa: E402
from secured import ENDLESS_QUERY, TIMEOUT, TLS, bearer, https, request, rpc, secured_cluster, users  # noqa: E402

SECONDS = float(os.environ.get("MK_ATTACK_SECONDS", 5))


def etcd_key(key):
    return {"key": base64.b64encode(key).decode()}


def client_hello():
    output = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        TLS.wrap_bio(ssl.MemoryBIO(), output).do_handshake()
    return output.read()


# An attack is a function of a node that opens a connection, sends something, and returns the connection.

def over_rpc(token, method, params, count=1):
    data = pack([0, 0, method, params]) * count

    def attack(node):
        client = rpc(node, token)
        client.sock.sendall(data)
        return client
    return attack


def over_http(token, path, body=None):
    def attack(node):
        connection = https(node)
        connection.request("POST" if body else "GET", path, body, bearer(token))
        return connection
    return attack


def over_tcp(port, data):
    def attack(node):
        connection = socket.create_connection(("127.0.0.1", getattr(node, port)), TIMEOUT)
        connection.sendall(data)
        connection.recv(1)
        return connection
    return attack


def attacks(token):
    """Returns pairs of an attack and the number of its connections to keep open."""
    listing = {"prefix": "app/key/", "limit": 1000}
    wide = json.dumps({"machine": "kv", "query": "get", "args": {str(i): 1 for i in range(300000)}})
    return [
        (over_rpc(token, "query", ENDLESS_QUERY, 4000), 20),
        (over_rpc(token, "query", ["kv", "list", listing], 2000), 10),
        (over_rpc(token, "query", ["kv", "get", {"key": "app/numbers"}], 100), 20),
        (over_rpc(token, "propose", ["kv", "txn", {"ops": [{"op": "list", **listing}] * 20}], 200), 5),
        (over_rpc(token, "members", []), 600),
        (over_http(token, "/query", wide), 10),
        (over_http(token, "/kv/app/numbers"), 50),
        (over_http(token, "/changes?prefix=app/&from=1"), 200),
        (over_http(token, "/v3/watch", json.dumps({"create_request": etcd_key(b"app/probe")})), 1100),
        (over_http(token, "/v3/kv/range", json.dumps(etcd_key(b"app/numbers"))), 50),
        (over_http(token, "/v3/lease/keepalive", "{" * 20000), 50),
        (over_rpc(None, "members_join", [None] * 500000), 20),
        (over_rpc(None, "login", ["guess"], 5000), 100),
        (over_http(None, "/v3/lease/keepalive", "{" * 8000), 300),
        (over_http(None, "/v3/kv/put", " " * 4000000), 100),
        (over_tcp("client", client_hello()), 1100),
        (over_tcp("http", client_hello()), 1100),
    ]


def repeat(attack, keep, node, started):
    connections = collections.deque()
    started.wait()
    while True:
        with contextlib.suppress(OSError, RpcError, http.client.HTTPException):
            connections.append(attack(node))
        if len(connections) > keep:
            connections.popleft().close()


def run_attacks(plan, started):
    os.nice(5)  # A real attacker does not compete with the nodes for processors.
    threads = [threading.Thread(target=repeat, args=(*step, started)) for step in plan]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


@contextlib.contextmanager
def under_attack(nodes, token):
    context = multiprocessing.get_context("fork")
    plan = [(attack, keep, node) for attack, keep in attacks(token) for node in nodes]
    started = context.Barrier(len(plan) + 1)
    attacker = context.Process(target=run_attacks, args=(plan, started))
    attacker.start()
    try:
        started.wait(TIMEOUT)
        yield
    finally:
        attacker.kill()
        attacker.join()


class Attack(unittest.TestCase):
    def populate(self, node, token):
        with contextlib.closing(rpc(node, token)) as client:
            values = {"app/numbers": [i / 7 for i in range(50000)], **{f"app/key/{i}": i for i in range(1000)}}
            for sent in [client.send("propose", "kv", "set", {"key": k, "value": v}) for k, v in values.items()]:
                client.wait(sent, TIMEOUT)

    def administer(self, node, token, value):
        """Writes and reads through every interface, on new connections and without retries."""
        with contextlib.closing(rpc(node, token)) as client:
            client.call("propose", "kv", "set", {"key": "app/probe", "value": value}, timeout=TIMEOUT)
            self.assertEqual(client.call("query", "kv", "get", {"key": "app/probe"}, timeout=TIMEOUT)["value"], value)
        for call in (("PUT", "/kv/probe", "x" * 20000), ("GET", "/kv/probe", None), ("GET", "/status", None),
                     ("POST", "/v3/kv/put", json.dumps(etcd_key(b"probe")))):
            status, body = request(node, *call, token)
            self.assertEqual(status, 200, body)

    def test_no_election_occurs_and_an_administrator_is_served(self):
        raise_file_limit()
        with secured_cluster() as cluster:
            leader = cluster.wait_settled()
            admin = users(leader, "add", "boss", "--admin")
            reader = users(leader, "add", "reader", "--read", "app/")
            self.populate(leader, admin)
            leader = cluster.wait_settled()
            targets = [leader, next(node for node in cluster.nodes if node is not leader)]

            def terms_and_pids():
                return [(node.status(TIMEOUT)["term"], node.node_pid()) for node in cluster.nodes]
            before, rounds = terms_and_pids(), 0
            with under_attack(targets, reader):
                end = time.monotonic() + SECONDS
                while time.monotonic() < end:
                    rounds += 1
                    self.administer(targets[rounds % 2], admin, rounds)
                print(f"{rounds} rounds of requests; the leader uses {leader.private_kib() // 1024} MiB")
            self.assertEqual(terms_and_pids(), before)


if __name__ == "__main__":
    main()
