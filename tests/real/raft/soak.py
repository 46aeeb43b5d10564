#!/usr/bin/env python3
"""Soak test: runs mixed workloads and faults concurrently on three nodes.

Clients write values of all sizes and types, state machine commands exceed their limits, other
clients stall or send garbage, log readers block, and nodes are killed, restarted and
suspended. Every request must complete in bounded time. At the end, all nodes must have the
same state and every acknowledged write.

    tests/real/raft/soak.py build/moonkeeper [--for SECONDS] [--seed 1]"""
import argparse
import os
import random
import signal
import socket
import struct
import subprocess
import sys
import threading
import time

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
import journal  # noqa: E402
from cluster import ProductionCluster, Node, wait_until  # noqa: E402
from msgpack_rpc import Client, RpcError, pack  # noqa: E402
from retrying_client import RetryingClient  # noqa: E402
from scheduling import cpu_bound  # noqa: E402

LATENCY_MAX = 60  # seconds per request, including retries
PAUSE_MAX = 3.0  # seconds that a node is suspended
HANG_MAX = 4.0  # seconds that a log reader blocks
STALLED_MAX = 150  # connections that are held open
KEYS = 12  # per client

# Logs fast enough to fill the pipe whenever its reader blocks.
NOISY_SCRIPT = """
local mk = require "moonkeeper"
mk.while_leader("talk", function(lead)
  while true do
    mk.log.info("progress", { valid_for = lead:remaining_ms(), padding = ("x"):rep(200) })
    mk.task.sleep(2)
  end
end)
"""

# Commands that exceed a limit or fail in some other way. None may crash the node.
FAULTY = """
local LONG = 4000000
return {
  name = "odd", version = 1,
  apply = {
    spin = function() while true do end end,
    caught = function() while true do pcall(error, {}) end end,
    deep = function() local function f() return 1 + f() end return f() end,
    hoard = function(st) local t = {} while true do t[#t + 1] = { #t, {}, "x" .. #t } end end,
    double = function() local s = "x" while true do s = s .. s end end,
    compare = function() local a, b = ("x"):rep(LONG), ("x"):rep(LONG) while a == b do end end,
    fill = function(st) for i = 1, math.huge do st[i] = ("x"):rep(1000) end end,
    raise = function() error({ code = "conflict", message = ("m"):rep(100000), t = { 1, 2, { 3 } } }) end,
    strange = function() return { [true] = 1, [{}] = 2 } end,
    find = function() return (("a"):rep(5000)):find(("a?"):rep(30) .. ("a"):rep(5000) .. "b") end,
    count = function(st) st.n = (st.n or 0) + 1 return st.n end,
  },
  query = { spin = function() while true do end end, n = function(st) return st.n or 0 end },
}
"""
FAULTY_COMMANDS = [
    "spin",
    "caught",
    "deep",
    "hoard",
    "double",
    "compare",
    "fill",
    "raise",
    "strange",
    "find",
]


def sorted_pack(value):
    """Returns a canonical encoding that ignores map order and treats strings as bytes."""
    if isinstance(value, dict):
        return (
            b"{"
            + b"".join(sorted(sorted_pack(k) + sorted_pack(v) for k, v in value.items()))
            + b"}"
        )
    if isinstance(value, list):
        return b"[" + b"".join(map(sorted_pack, value)) + b"]"
    return pack(value.encode() if isinstance(value, str) else value)


class PipedLogNode(Node):
    """A node whose log reader blocks at random."""

    def start(self):
        self.process = subprocess.Popen(
            [self.cluster.binary, "start", "-c", self.config, *self.cluster.flags],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        threading.Thread(target=self.copy_log, args=(self.process.stdout,), daemon=True).start()

    def copy_log(self, pipe):
        with open(self.log, "ab") as log:
            while data := os.read(pipe.fileno(), 65536):
                log.write(data)
                log.flush()
                if self.cluster.stopping.is_set():
                    continue
                if random.random() < 0.02:
                    time.sleep(random.random() * HANG_MAX)


class Actor(threading.Thread):
    """Calls act() repeatedly until stopped. An exception fails the test."""

    def __init__(self, cluster, seed):
        super().__init__(daemon=True)
        self.cluster, self.rng = cluster, random.Random(seed)
        self.failure, self.done, self.connection = None, 0, None
        self.slowest = (0, "")  # (latency in seconds, request)

    def run(self):
        try:
            while not self.cluster.stopping.is_set():
                self.act()
                self.done += 1
        except Exception as e:  # reported by the main thread
            self.failure = e

    def request(self, method, *params):
        """Retries a call until it completes. Returns the result or the permanent RpcError."""
        client = self.connection = RetryingClient(self.cluster.nodes, self.rng.randrange(3))
        start_time = time.monotonic()
        try:
            return client.call(method, *params, timeout=15.0)
        except RpcError as e:
            return e
        finally:
            client.close()
            took = time.monotonic() - start_time
            self.slowest = max(self.slowest, (took, f"{method} {str(params)[:60]}"))
            if took > LATENCY_MAX:
                raise AssertionError(f"{method} {str(params)[:80]} took {took:.0f} s")


class KvClient(Actor):
    """Writes private keys with idempotent retries and checks reads against a local model."""

    def __init__(self, cluster, seed, name):
        super().__init__(cluster, seed)
        self.name, self.model, self.rejected = name, {}, 0

    def value(self):
        """Returns a value of random size and type."""
        rng = self.rng
        kind = rng.randrange(9)
        if kind == 0:
            return rng.choice(
                [0, -1, 2**53, -(2**63), 2**63 - 1, 1.5, -0.25, 1e300, True, False]
            )
        if kind == 1:
            return "x" * int(10 ** (rng.random() * 5.9))
        if kind == 2:
            return os.urandom(int(10 ** (rng.random() * 5)))
        if kind == 3:
            return [rng.randrange(200)] * rng.randrange(1, 100000)
        if kind == 4:  # nested lists of random length
            size = rng.randrange(1, 40)
            return [[1] * size] * rng.randrange(1, 400000 // (size + 3))
        if kind == 5:
            return {f"field {i}": i for i in range(rng.randrange(1, 3000))}
        if kind == 6:
            nested = 1
            for _ in range(rng.randrange(1, 30)):
                nested = {"in": [nested]}
            return nested
        return f"small {rng.randrange(1000)}"

    def act(self):
        key = f"{self.name}/{self.rng.randrange(KEYS)}"
        once = {"idempotency_key": f"{self.name} {self.done}", "timeout_ms": 3000}
        if self.rng.random() < 0.15:
            reply = self.request("propose", "kv", "delete", {"key": key}, once)
            value = None
        else:
            value = self.value()
            reply = self.request("propose", "kv", "set", {"key": key, "value": value}, once)
        if isinstance(reply, RpcError):
            if reply.code not in ("too_large", "rejected", "invalid"):
                raise reply
            self.rejected += 1
        else:
            self.model[key] = value
        if self.rng.random() < 0.3:
            self.compare(self.rng.randrange(KEYS))

    def compare(self, number):
        key = f"{self.name}/{number}"
        reply = self.request("query", "kv", "get", {"key": key}, {"timeout_ms": 3000})
        if isinstance(reply, RpcError):
            raise reply
        got, want = sorted_pack(reply.get("value")), sorted_pack(self.model.get(key))
        if got != want:
            raise AssertionError(f"{key}: expected {want[:60]!r}, got {got[:60]!r}")


class FaultyCaller(Actor):
    """Checks that faulty commands are rejected and do not affect a counter."""

    counted = 0

    def act(self):
        command = self.rng.choice(FAULTY_COMMANDS)
        reply = self.request("propose", "odd", command, {}, {"timeout_ms": 10000})
        if not isinstance(reply, RpcError) and command != "find":
            raise AssertionError(f"odd.{command} was accepted: {str(reply)[:100]}")
        reply = self.request(
            "propose",
            "odd",
            "count",
            {},
            {"idempotency_key": f"count {self.done}", "timeout_ms": 10000},
        )
        self.counted += 1
        if reply != self.counted:
            raise AssertionError(f"odd.count is {reply}, not {self.counted}")
        if self.rng.random() < 0.2:
            self.request("query", "odd", "spin", {}, {"read": "local", "timeout_ms": 10000})


class StallingClient(Actor):
    """Connects to a random port and sends an incomplete request or garbage."""

    held = ()

    def act(self):
        node = self.rng.choice(self.cluster.nodes)
        half = pack([0, 1, "propose", ["kv", "set", {"key": "rude", "value": "x" * 300000}]])[
            :-1000
        ]
        port, data = self.rng.choice(
            [
                (node.client, b""),
                (node.client, half),
                (node.client, os.urandom(100)),
                (node.http, b"GET /healthz HTTP/1.1\r\nHost: a\r\nX: "),
                (node.http, b"GET /changes HTTP/1.1\r\nHost: localhost\r\n\r\n"),
                (
                    node.http,
                    b"PUT /kv/rude HTTP/1.1\r\nHost: localhost\r\nContent-Length: 900000\r\n\r\n"
                    + b"x" * 100000,
                ),
                (node.peer, b""),
                (node.peer, struct.pack(">I", 1 << 20) + b"x" * 1000),
            ]
        )
        try:
            s = socket.create_connection(("127.0.0.1", port), 1)
            s.settimeout(0.2)
            self.held = [*self.held[-STALLED_MAX:], s]
            s.sendall(data)
        except OSError:
            pass  # The node may refuse or close the connection.
        time.sleep(0.02)


def inject_fault(cluster, rng):
    """Injects and ends one random fault, without waiting for recovery. Returns its description."""
    node = rng.choice(cluster.nodes)
    kind = rng.choice(["kill", "kill", "kill both", "stop", "pause", "pause guardian"])
    if kind == "kill":
        node.kill()
    elif kind == "kill both":
        node.kill(guardian=True)
        node.start()
    elif kind == "stop":
        code = node.stop(30)
        if code != 0:
            raise AssertionError(f"{node.name} exited with {code} on SIGTERM")
        node.start()
    else:
        pid = node.node_pid() if kind == "pause" else node.guardian_pid()
        if pid is not None:
            os.kill(pid, signal.SIGSTOP)
            time.sleep(rng.random() * PAUSE_MAX)
            os.kill(pid, signal.SIGCONT)
    return f"{kind} {node.name}"


def same_state(cluster):
    """Checks and returns the common state hash, or None while the applied indexes differ."""
    seen = [x.status() for x in cluster.nodes]
    if not all(seen) or len({s["last_applied"] for s in seen}) > 1:
        return None
    hashes = {s["state"]["hash"] for s in seen}
    assert (
        len(hashes) == 1
    ), f"the nodes have different states at index {seen[0]['last_applied']}: {hashes}"
    return hashes.pop()


@cpu_bound
def main():
    p = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    p.add_argument("binary")
    p.add_argument("--for", dest="seconds", type=float, default=15)
    p.add_argument("--seed", type=int, default=int(time.time()))
    args = p.parse_args()
    rng = random.Random(args.seed)
    print(f"soak: {args.seconds:.0f} s, seed {args.seed}", flush=True)

    cluster = ProductionCluster(args.binary, node_type=PipedLogNode)
    cluster.stopping = threading.Event()
    talk = os.path.join(cluster.directory, "talk.lua")
    with open(talk, "w") as f:
        f.write(NOISY_SCRIPT)
    cluster.set_apps(f'{{ script = "{talk}" }}')
    with cluster as c:
        journal.load(c.wait_leader())
        client = Client(f"127.0.0.1:{c.wait_leader().client}", 10.0)
        client.call("load", FAULTY, timeout=10.0)
        client.close()
        writers = [journal.Writer(c, f"c{i}", c.stopping) for i in range(2)]
        kv_clients = [KvClient(c, rng.random(), f"k{i}") for i in range(3)]
        odd = FaultyCaller(c, rng.random())
        actors = [*writers, *kv_clients, odd, StallingClient(c, rng.random())]
        for actor in actors:
            actor.start()

        faults = []
        end = time.monotonic() + args.seconds
        while time.monotonic() < end:
            faults.append(inject_fault(c, rng))
            wait_until(
                lambda: all(x.status() for x in c.nodes),
                60,
                f'all nodes to respond after "{faults[-1]}"',
            )
            failed = [a.failure for a in actors if a.failure]
            if failed:
                raise failed[0]
            time.sleep(rng.random() * 2)

        c.stopping.set()
        for actor in actors:
            actor.join(LATENCY_MAX + 30)
            if actor.failure or actor.is_alive():
                raise actor.failure or AssertionError(
                    f"{actor.name} has no reply after {actor.connection.retries} attempts: {actor.connection.last_error!r}"
                )
        c.stopping.clear()  # All actors have stopped; only the final checks remain.
        total = journal.check(c, writers, 60)
        for kv_client in kv_clients:
            for number in range(KEYS):
                kv_client.compare(number)
        state = wait_until(lambda: same_state(c), 60, "equal applied indexes")
        slowest = max(a.slowest for a in actors if isinstance(a, Actor))
        print(f"soak: the slowest request took {slowest[0]:.1f} s: {slowest[1]}")
        print(
            f"soak: {len(faults)} faults, {total} items in order, {sum(k.done for k in kv_clients)} writes of all kinds "
            f"({sum(k.rejected for k in kv_clients)} rejected), {odd.counted} faulty commands: nothing lost, state hash {state}"
        )


if __name__ == "__main__":
    main()
