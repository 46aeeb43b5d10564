#!/usr/bin/env python3
"""Tests recovery from a log entry that crashes the nodes that apply it.

With --test-poison TEXT, a command that contains TEXT kills or hangs the applying process."""
import os
import re
import subprocess
import sys
import urllib.error
import urllib.request

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from msgpack_rpc import Client, RpcError  # noqa: E402
from remedy import find_command  # noqa: E402


def put(node, key, value, seconds=2):
    client = Client(f"127.0.0.1:{node.client}", seconds)
    try:
        return client.call("propose", "kv", "set", {"key": key, "value": value}, timeout=seconds)
    finally:
        client.close()


def get(node, key, **options):
    client = Client(f"127.0.0.1:{node.client}", 5.0)
    try:
        found = client.call("query", "kv", "get", {"key": key}, options, timeout=5.0)
        return found.get("value")
    finally:
        client.close()


def command(c, *arguments, node=None):
    endpoints = ",".join(f"127.0.0.1:{x.client}" for x in ([node] if node else c.nodes))
    return subprocess.run(
        [c.binary, *arguments, "--endpoints", endpoints], capture_output=True, text=True
    )


def stuck(node):
    status = node.status()
    return status and status["stuck"]


def propose_poison(c, text):
    """Proposes a poison entry. The connection must fail or the outcome must be unknown."""
    try:
        put(c.wait_leader(), "poison", text, seconds=0.5)
    except (OSError, RpcError, EOFError):
        return
    raise AssertionError("the poison entry was applied")


def all_stuck(c):
    return wait_until(
        lambda: all(stuck(x) for x in c.nodes) and stuck(c.nodes[0]), 90, "all nodes to be stuck"
    )


def test_skip_when_all_nodes_are_stuck(binary):
    c = Cluster(binary, election_ms=SHORT_ELECTION_MS, auto_restart=True)
    c.flags = ["--test-poison", "deadly"]
    with c:
        leader = c.wait_settled()
        for i in range(20):
            put(leader, f"k{i}", f"v{i}", 10)
        propose_poison(c, "deadly")
        entry = all_stuck(c)
        assert entry["times"] == 2 and entry["machine"] == "kv", entry
        assert "moonkeeper log skip" in entry["message"], entry

        # A stuck cluster still elects a leader and serves local reads, but rejects commands
        # immediately.
        leader = c.wait_leader()
        assert get(leader, "k7", read="local") == "v7"
        try:
            put(leader, "a", "b")
            raise AssertionError("a stuck node accepted a command")
        except RpcError as e:
            assert "stuck" in str(e.code if hasattr(e, "code") else e), e

        with urllib.request.urlopen(f"http://127.0.0.1:{leader.http}/metrics") as page:
            assert f"moonkeeper_stuck_entry {entry['index']}" in page.read().decode()
        try:
            urllib.request.urlopen(f"http://127.0.0.1:{leader.http}/readyz")
            raise AssertionError("a stuck node reports that it is ready")
        except urllib.error.HTTPError as e:
            assert e.code == 503 and str(entry["index"]) in e.read().decode()
        report = command(c, "status", "-o", "table")
        assert report.returncode != 0 and re.search(
            f"{leader.name}[, n0-9]*: node is stuck", report.stdout
        ), report

        invalid = command(c, "log", "skip", str(entry["index"] - 1))
        assert invalid.returncode != 0 and "is already applied" in invalid.stderr, invalid
        invalid = command(c, "log", "skip", "999999")
        assert invalid.returncode != 0 and "is not committed" in invalid.stderr, invalid

        # An offline member might have applied the entry, so skipping requires --force.
        offline = next(x for x in c.nodes if x is not leader)
        offline.stop()
        leader = c.wait_leader(among=[x for x in c.nodes if x is not offline])
        wait_until(lambda: stuck(leader), 20, "the leader to be stuck again")
        rejected = command(c, "log", "skip", str(entry["index"]), node=leader)
        assert rejected.returncode != 0 and "--force" in rejected.stderr, rejected
        offline.start()
        wait_until(lambda: stuck(offline), 20, "the stopped node to restart")

        skip = find_command(entry["message"], "log skip")
        wait_until(lambda: command(c, *skip).returncode == 0, 20, "the skip")
        for x in c.nodes:
            wait_until(lambda: x.status() and not stuck(x), 20, f"{x.name} to resume")
            assert put(x, x.name, "after", 10)
        for x in c.nodes:
            assert [get(x, f"k{i}") for i in range(20)] == [f"v{i}" for i in range(20)]
            assert get(x, "poison") is None
        for x in c.nodes:  # Log replay must skip the entry too.
            x.stop()
            x.start()
        for x in c.nodes:
            wait_until(
                lambda: x.status() and x.status()["last_applied"] > entry["index"], 20, x.name
            )
            assert not stuck(x) and get(x, "poison") is None and get(x, "n1") == "after"


def test_resync_when_one_node_is_stuck(binary):
    with Cluster(binary, election_ms=SHORT_ELECTION_MS, auto_restart=True) as c:
        victim = c.nodes[2]
        c.wait_settled()
        victim.stop()
        c.flags = ["--test-poison", "deadly"]
        victim.start()
        wait_until(victim.status, 20, "the node to restart")
        leader = c.wait_leader(among=c.nodes[:2])
        put(leader, "large", "x" * 500000, 10)  # Makes the snapshot span several chunks.
        put(leader, "poison", "deadly", 10)
        wait_until(
            lambda: "state resynchronized" in open(victim.log, encoding="utf-8").read(),
            60,
            "the resync",
        )
        wait_until(
            lambda: victim.status()
            and not stuck(victim)
            and get(victim, "poison", read="local") == "deadly",
            20,
            "the entry's effect",
        )
        hashes = lambda: {x.status()["state"]["hash"] for x in c.nodes}  # noqa: E731
        wait_until(lambda: len(hashes()) == 1, 20, "equal states")


def main():
    binary = sys.argv[1]
    for test in (test_skip_when_all_nodes_are_stuck, test_resync_when_one_node_is_stuck):
        print(test.__name__, flush=True)
        test(binary)


if __name__ == "__main__":
    main()
