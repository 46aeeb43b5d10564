#!/usr/bin/env python3
"""Tests that a member with a corrupt state withdraws from all interfaces until it is repaired."""
import json
import os
import pathlib
import re
import sys
import unittest
import urllib.request

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from msgpack_rpc import Client, RpcError  # noqa: E402

# The value is computed, so that it occurs in the Lua heap but not in the log or the state.
MACHINE = """local VALUE = ("original value"):upper() return { name = "m", version = 1,
  apply = { set = function(st) st.v = VALUE end }, query = { get = function(st) return st.v end } }"""
ORIGINAL, MODIFIED = "ORIGINAL VALUE", "MODIFIED VALUE"
APP = """local mk, directory = require "moonkeeper", "%s/"
mk.on("node_offline", function(event)
  for _, peer in ipairs(mk.raft.status().peers) do -- Rollouts wait for the peers that are online here.
    if peer.id == event.id and not peer.online then mk.exec.run { "touch", directory .. peer.id .. ".offline" } end
  end
end)
mk.task.spawn(function()
  mk.exec.spawn({ "sh", "-c", 'echo $$ >"$0"; exec sleep 600', directory .. mk.info().id .. ".pid" }):wait()
end)"""
READS = [
    ("GET", "/kv/key?read=local", None),
    ("POST", "/v3/kv/range", json.dumps({"key": "a2V5", "serializable": True})),
]


def call(node, *request):
    client = Client(node.address(), TIMEOUT)
    try:
        return client.call(*request)
    finally:
        client.close()


def read_value(node):
    return call(node, "query", "m", "get", {}, {"read": "local"})


def runs_program(node):
    path = pathlib.Path(node.cluster.directory, node.name + ".pid")
    return path.exists() and os.path.exists(f"/proc/{path.read_text().strip()}/status")


def corrupt_memory(node):
    process = pathlib.Path(f"/proc/{node.node_pid()}")
    with open(process / "mem", "r+b", buffering=0) as memory:
        for bounds in re.findall(r"^(\w+)-(\w+) rw-p", (process / "maps").read_text(), re.M):
            start, end = (int(bound, 16) for bound in bounds)
            if end - start > 64 << 20:  # a sanitizer's shadow memory
                continue
            try:
                content = os.pread(memory.fileno(), end - start, start)
            except OSError:  # unmapped in the meantime
                continue
            for match in re.finditer(ORIGINAL.encode(), content):
                os.pwrite(memory.fileno(), MODIFIED.encode(), start + match.start())


class Divergence(unittest.TestCase):
    def run_command(self, *args):
        result = moonkeeper(*args)
        self.assertEqual(result.returncode, 0, result.stderr)

    def assert_serves(self, node):
        wait_until(lambda: runs_program(node), TIMEOUT, "the deployed app")
        for request in READS:
            wait_until(
                lambda request=request: node.http_request(*request)[0] == 200, TIMEOUT, request[1]
            )

    def assert_withdrawn(self, node):
        wait_until(lambda: (node.status() or {}).get("quarantine"), TIMEOUT, "the quarantine")
        self.assertRaisesRegex(RpcError, "diverged", read_value, node)
        for request in [*READS, ("GET", "/changes", None), ("GET", "/readyz", None)]:
            self.assertEqual(node.http_request(*request)[0], 503, request)
        wait_until(lambda: not runs_program(node), TIMEOUT, "the end of the program")
        wait_until(lambda: node.cluster.leader() not in (None, node), TIMEOUT, "another leader")

    def test_diverged_leader_withdraws_until_the_named_command_repairs_it(self):
        with Cluster(BINARY, apps='{ script = "bundled:etcd" }') as cluster:
            leader = cluster.wait_leader()
            victim = next(node for node in cluster.nodes if node is not leader)
            app = pathlib.Path(cluster.directory, "app.lua")
            app.write_text(APP % cluster.directory)
            self.run_command(
                "apps", "deploy", "app", str(app), "--trial", "0", "--endpoints", leader.address()
            )
            call(victim, "load", MACHINE)
            call(victim, "propose", "kv", "set", {"key": "key", "value": "value"})
            self.assert_serves(victim)
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            url = f"http://127.0.0.1:{victim.http}"
            watches = [
                opener.open(url + "/changes", timeout=TIMEOUT),
                opener.open(url + "/v3/watch", b'{"create_request":{"key":"a2V5"}}', TIMEOUT),
            ]

            try:
                corrupt_memory(victim)
            except PermissionError:
                self.skipTest("requires permission to trace the node")
            call(victim, "propose", "m", "set", {})
            self.assertEqual(read_value(victim), MODIFIED)
            call(victim, "snapshot")
            # A new leader compares the states at once.
            moonkeeper("transfer", victim.name, "--endpoints", leader.address())
            self.assert_withdrawn(victim)
            for watch in watches:
                with watch:
                    while watch.fp is not None and watch.fp.readline() not in (b"", b"0\r\n"):
                        pass
            wait_until(
                pathlib.Path(cluster.directory, victim.name + ".offline").exists,
                TIMEOUT,
                "node_offline",
            )
            victim.stop()
            victim.start()
            self.assert_withdrawn(victim)

            status = moonkeeper("status", "--endpoints", victim.address())
            repair = re.search(
                r"moonkeeper\s+(snapshot\s+resync\s+--endpoints\s+[\d.]+:\d+)", status.stdout
            )
            self.assertIsNotNone(repair, status)
            self.run_command(*repair[1].split())
            self.assert_serves(victim)
            self.assertEqual(read_value(victim), ORIGINAL)


if __name__ == "__main__":
    main()
