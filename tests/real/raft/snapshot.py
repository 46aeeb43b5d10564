#!/usr/bin/env python3
"""Tests snapshot transfer, log compaction and restart from a snapshot.

A three-node cluster takes a snapshot every 500 entries under write load. A follower is killed
and restarted after its missing entries are compacted, so it must install a snapshot. It is
then killed repeatedly, and finally all nodes restart. The states must match and the log size
must stay bounded.

    tests/real/raft/snapshot.py build/moonkeeper [--writes 6000]"""
import argparse
import contextlib
import os
import signal
import sys
import threading

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from msgpack_rpc import Client, RpcError  # noqa: E402
from retrying_client import RetryingClient  # noqa: E402
from scheduling import cpu_bound  # noqa: E402

SEGMENT_BYTES = 256 << 10
POLICY = (
    "snapshot = { entries = 500, bytes = 0, keep_entries = 20, hold_bytes = 100000 },\n"
    f"  limits = {{ segment_bytes = {SEGMENT_BYTES} }},"
)


class Writer(threading.Thread):
    """Writes keys until stopped and records the acknowledged values."""

    def __init__(self, nodes, name):
        super().__init__(daemon=True)
        self.nodes, self.client_name = nodes, name
        self.stopping = threading.Event()
        self.written = {}
        self.count = 0
        self.failure = None

    def run(self):
        client = RetryingClient(self.nodes, 0)
        try:
            while not self.stopping.is_set():
                key = f"{self.client_name}/{self.count % 500}"
                value = f"{self.count}:" + "x" * 200
                client.call(
                    "propose",
                    "kv",
                    "set",
                    {"key": key, "value": value},
                    {"idempotency_key": f"{self.client_name}-{self.count}", "timeout_ms": 3000},
                )
                self.written[key] = value
                self.count += 1
        except Exception as e:  # reported by the main thread
            self.failure = e
        client.close()


def check(writers):
    for w in writers:
        if w.failure:
            raise w.failure


def state(node):
    status = node.status()
    return status and (status["last_applied"], status["state"]["hash"])


def wait_for_equal_states(nodes):
    """Waits until all nodes have the same applied index and state hash."""

    def same():
        states = [state(n) for n in nodes]
        return None not in states and len(set(states)) == 1

    wait_until(same, 30, "all nodes to hold the same state")


def log_bytes(node):
    """Returns the disk usage of the log, including spare segments."""
    total = 0
    for directory, _, files in os.walk(node.data):
        if os.path.basename(directory) != "snapshot":
            for name in files:
                with contextlib.suppress(
                    FileNotFoundError
                ):  # The node may still be compacting its log.
                    total += os.path.getsize(os.path.join(directory, name))
    return total


def installs(node):
    with open(node.log, errors="replace") as f:
        return sum("snapshot installed" in line for line in f)


def write_more(writers, count):
    before = sum(w.count for w in writers)
    wait_until(
        lambda: check(writers) or sum(w.count for w in writers) >= before + count,
        120,
        f"{count} writes",
    )


EMPTY_LOOP = 'return { name = "slow", version = 1, init = function() end, apply = { go = function() while true do end end } }'


def check_apply_time_triggers_snapshot(binary):
    """Slow commands must trigger a snapshot even if the log is short, to bound the replay time."""
    with Cluster(binary, n=1, extra="snapshot = { apply_ms = 100 },") as c:
        node = c.wait_leader()
        client = Client(f"127.0.0.1:{node.client}", 5.0)
        client.call("load", EMPTY_LOOP)
        for _ in range(1000):
            try:
                client.call("propose", "slow", "go")
            except RpcError as rejection:
                assert "instruction limit" in str(rejection), rejection
            if node.status()["snapshot"]["index"] > 0:
                break
        else:
            raise AssertionError("no snapshot was taken")
        client.close()


@cpu_bound
def main():
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("binary")
    p.add_argument("--writes", type=int, default=6000)
    args = p.parse_args()
    check_apply_time_triggers_snapshot(args.binary)
    with Cluster(args.binary, extra=POLICY, election_ms=SHORT_ELECTION_MS, auto_restart=True) as c:
        leader = c.wait_leader()
        client = Client(f"127.0.0.1:{leader.client}", 5.0)
        wait_until(lambda: leader.status()["state"]["entries"] > 0, 10, "the kv machine")
        client.close()
        writers = [Writer(c.nodes, f"w{i}") for i in range(4)]
        for w in writers:
            w.start()

        # Keep a follower down until its missing entries are compacted.
        victim = next(n for n in c.nodes if n is not c.wait_leader())
        write_more(writers, 1000)
        at = victim.status()["last_index"]
        os.kill(victim.guardian_pid(), signal.SIGKILL)
        victim.process.wait()
        write_more(writers, args.writes // 2)
        leader = c.wait_leader(among=[n for n in c.nodes if n is not victim])
        wait_until(
            lambda: leader.status()["snapshot"]["first_index"] > at + 1,
            30,
            "the leader to compact its log",
        )
        victim.start()
        wait_until(lambda: installs(victim) > 0, 60, "the victim to install a snapshot")

        # Kill the follower repeatedly while it catches up.
        for _ in range(8):
            victim.kill()
            write_more(writers, 300)
        wait_until(lambda: victim.status(), 30, "the victim")
        write_more(writers, args.writes // 2)
        for w in writers:
            w.stopping.set()
        for w in writers:
            w.join(30)
        check(writers)
        wait_for_equal_states(c.nodes)
        largest = max(log_bytes(n) for n in c.nodes)

        # Restart all nodes from their snapshots.
        before = state(c.nodes[0])
        for n in c.nodes:
            assert n.stop() == 0, f"{n.name} did not exit cleanly"
        for n in c.nodes:
            n.start()
        c.wait_settled()
        wait_for_equal_states(c.nodes)
        assert state(c.nodes[0])[0] >= before[0]
        for node in c.nodes:
            reader = Client(f"127.0.0.1:{node.client}", 5.0)
            for w in writers:
                for key, value in list(w.written.items())[::25]:
                    got = reader.call("query", "kv", "get", {"key": key}, {"read": "local"})
                    assert got["value"] == value, f"{node.name}: {key} is {got}, not {value[:20]}"
            reader.close()
            s = node.status()["snapshot"]
            assert s["index"] > 0 and s["first_index"] > 1, f"{node.name}: {s}"
        total = sum(w.count for w in writers)
        bound = 10 * SEGMENT_BYTES
        assert largest <= bound, f"the log takes {largest} bytes, more than {bound}"
        print(
            f"snapshot: {total} writes, {installs(victim)} snapshots installed by {victim.name}; at most "
            f"{largest >> 10} KiB of log per node; states match before and after a restart"
        )


if __name__ == "__main__":
    main()
