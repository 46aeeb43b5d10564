#!/usr/bin/env python3
# Packages: etcd-server nghttp2-client
"""Compares the throughput of etcd and bundled:etcd over gRPC or the JSON gateway.

Both clusters run three nodes on loopback with data on the same disk. h2load sends requests to the
two leaders alternately, with one request in flight per connection. Values are 256 bytes. The etcd
binary is taken from PATH.

The fan-out test measures the time from a put until each of the watchers of its key has the event. The
lease test measures how many leases one keepalive stream can renew. The periodic test measures the CPU
time for clients that each renew one lease per second, and fails if it exceeds etcd's.

    ./do bench etcd_api [--protocol grpc|json] [--clients 32] [--seconds 3] [--turns 5] [--watchers 2000]
                        [--renewers 300] [--ttl 100]"""
import argparse
import contextlib
import json
import os
import pathlib
import re
import select
import statistics
import subprocess
import sys
import time

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
from compare import VALUE, ProductionCluster, Etcd  # noqa: E402
from cluster import raise_file_limit  # noqa: E402
from etcd_gateway import APP  # noqa: E402
from etcd_grpc import METHODS, TO_JSON, EtcdClient, convert, encode  # noqa: E402
from grpc_client import DATA, prefixed  # noqa: E402

KEYS = [b"bench/%06d" % i for i in range(100)]
WATCHED = {"key": b"watched/", "range_end": b"watched0"}
LEASE_ID = 1
REQUESTS = {
    "put": ("Put", {"key": b"written", "value": VALUE}),
    "get": ("Range", {"key": KEYS[0]}),
    "txn": (
        "Txn",
        {
            "compare": [{"key": KEYS[0], "version": 1}],
            "success": [{"request_put": {"key": b"written", "value": VALUE}}],
        },
    ),
    "range": ("Range", {"key": b"bench/", "range_end": b"bench0"}),
    "renew": ("LeaseKeepAlive", {"ID": LEASE_ID}),
}
PERIODIC_RATIO_MAX = 1  # of our CPU time to etcd's
JSON_PATHS = {"LeaseKeepAlive": "/v3/lease/keepalive"}


def cpu_seconds(pids):
    """Returns the CPU time of the processes' current threads."""
    return (
        sum(
            int(stat.read_text().split()[0])
            for pid in pids
            for stat in pathlib.Path(f"/proc/{pid}/task").glob("*/schedstat")
        )
        / 1e9
    )


class Target:
    """The leader of a cluster with the given processes."""

    def __init__(self, port, pids):
        self.port, self.pids = port, pids
        with contextlib.closing(EtcdClient(port)) as client:
            client.call(
                "Txn", success=[{"request_put": {"key": key, "value": VALUE}} for key in KEYS]
            )
            client.call("LeaseGrant", ID=LEASE_ID, TTL=86400)

    def load(self, name, o):
        """Returns requests per second and CPU microseconds per request. Fails if requests fail."""
        method, request = REQUESTS[name]
        path, request_type, _ = METHODS[method]
        if o.protocol == "grpc":
            flags = ["-H", "content-type: application/grpc", "-H", "te: trailers"]
            o.body.write_bytes(prefixed(encode(request_type, request)))
        else:
            flags, path = ["--h1"], JSON_PATHS.get(method, "/v3/kv/" + method.lower())
            o.body.write_text(json.dumps(convert(request_type, request, TO_JSON)))
        command = ["h2load", *flags, "-d", o.body, f"http://127.0.0.1:{self.port}{path}"]
        _, response_bytes = run_h2load([*command, "-n", "1"])
        before = cpu_seconds(self.pids)
        count, total_bytes = run_h2load([*command, "-D", str(o.seconds), "-c", str(o.clients)])
        # A failed gRPC call has status 200 but no data.
        assert total_bytes >= (count - o.clients) * response_bytes > 0, "some requests failed"
        return count / o.seconds, (cpu_seconds(self.pids) - before) / count * 1e6


def run_h2load(command):
    """Returns the number of responses and the total size of their bodies."""
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return (
        int(re.search(r"status codes: (\d+) 2xx, 0 3xx, 0 4xx, 0 5xx", output).group(1)),
        int(re.search(r"\((\d+)\) data", output).group(1)),
    )


def report(name, targets, o):
    turns = [[target.load(name, o) for target in targets] for _ in range(o.turns)]
    (rate, cpu), (our_rate, our_cpu) = (
        map(statistics.median, zip(*results)) for results in zip(*turns)
    )
    ratios = sorted(ours[0] / theirs[0] for theirs, ours in turns)
    print(
        f"{name:7} {rate:8.0f} {our_rate:8.0f} {cpu:9.0f} {our_cpu:9.0f}   "
        f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})",
        flush=True,
    )


def split_frames(data):
    """Returns the joined payloads of the complete DATA frames, and the remaining input."""
    payloads, at = [], 0
    while (end := at + 9 + int.from_bytes(data[at : at + 3], "big")) <= len(data):
        if data[at + 3] == DATA:
            payloads.append(data[at + 9 : end])
        at = end
    return b"".join(payloads), data[at:]


class Watchers(contextlib.ExitStack):
    """Watches of one prefix, spread evenly over connections and their streams."""

    def __init__(self, target, count, connections, streams):
        super().__init__()
        self.count, self.sockets, self.poller = count, {}, self.enter_context(select.epoll())
        self.writer = self.enter_context(contextlib.closing(EtcdClient(target.port)))
        for _ in range(connections):
            client = self.enter_context(contextlib.closing(EtcdClient(target.port)))
            calls = [client.open("Watch") for _ in range(streams)] * (
                count // connections // streams
            )
            for call in calls:
                assert not call.send(create_request=WATCHED).receive().get("canceled")
            self.sockets[client.channel.socket.fileno()] = client.channel.socket
            self.poller.register(client.channel.socket, select.EPOLLIN)
        self.inputs = dict.fromkeys(
            self.sockets, (b"", b"")
        )  # the end of the payloads, and an incomplete frame

    def measure(self, keys=1, value_bytes=len(VALUE)):
        """Returns the sorted delays in milliseconds. To use little CPU time, it only searches the input."""
        mark, delays = os.urandom(16), []
        puts = [
            {"request_put": {"key": b"watched/%d" % i, "value": mark.rjust(value_bytes)}}
            for i in range(keys)
        ]
        start = time.perf_counter()
        put = self.writer.open("Txn").send(end=True, success=puts)
        while len(delays) < self.count * keys:
            ready = self.poller.poll(10)
            assert ready, "some watchers received no event"
            for number, _ in ready:
                tail, rest = self.inputs[number]
                data, rest = split_frames(rest + self.sockets[number].recv(1 << 16))
                data = tail + data
                self.inputs[number] = data[-15:], rest
                delays += [(time.perf_counter() - start) * 1000] * data.count(mark)
        put.receive()
        time.sleep(0.05)  # Lets the server become idle.
        return delays


def report_fan_out(targets, o):
    print(
        f"{o.watchers} watchers: median and last delivery in ms\n"
        "connections  streams each     etcd           ours       ratio of the medians"
    )
    for connections, streams in (1, 1), (10, o.watchers // 10), (o.watchers // 4, 1):
        with contextlib.ExitStack() as stack:
            groups = [
                stack.enter_context(Watchers(target, o.watchers, connections, streams))
                for target in targets
            ]
            turns = [[group.measure() for group in groups] for _ in range(10 * o.turns)]
        medians, lasts = (
            [statistics.median(map(pick, results)) for results in zip(*turns)]
            for pick in (statistics.median, max)
        )
        print(
            f"{connections:11} {streams:13} {medians[0]:6.1f} {lasts[0]:6.1f}  {medians[1]:6.1f} {lasts[1]:6.1f}   "
            f"{medians[1] / medians[0]:.2f}",
            flush=True,
        )


def measure_renewals(target, count):
    """Returns the renewals per second of one keepalive stream that has `count` requests to answer."""
    with contextlib.closing(EtcdClient(target.port)) as client:
        call, ids = client.open("LeaseKeepAlive"), [
            client.call("LeaseGrant", TTL=600)["ID"] for _ in range(100)
        ]
        requests = b"".join(prefixed(encode(call.input, {"ID": each})) for each in ids) * (
            count // 100
        )
        start = time.perf_counter()
        call.stream.write(requests)
        for _ in range(count - 1):
            call.stream.receive()  # Decoding would make the client the bottleneck.
        assert call.receive()["TTL"] == 600
        return count / (time.perf_counter() - start)


def report_leases(targets, o):
    """A client renews a lease three times per TTL."""
    turns = [[measure_renewals(target, 10000) for target in targets] for _ in range(o.turns)]
    rate, our_rate = map(statistics.median, zip(*turns))
    ratios = sorted(ours / theirs for theirs, ours in turns)
    print(
        f"leases with a 10 s TTL per stream: etcd {rate * 10 / 3:.0f}, ours {our_rate * 10 / 3:.0f}, "
        f"ratio {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})",
        flush=True,
    )


def renew_for_one_second(streams, ttl):
    """Spreads one renewal for each stream evenly over a second. Checks the previous responses."""
    start = time.monotonic()
    for i, (stream, lease) in enumerate(streams):
        time.sleep(max(0, start + i / len(streams) - time.monotonic()))
        assert stream.receive().get("TTL") == ttl, "a lease has expired"
        stream.send(ID=lease)
    time.sleep(max(0, start + 1 - time.monotonic()))


def measure_periodic(target, o):
    """Returns the CPU microseconds per renewal. Each client has a connection, a stream and a lease."""
    with contextlib.ExitStack() as stack:
        clients = [
            stack.enter_context(contextlib.closing(EtcdClient(target.port)))
            for _ in range(o.renewers)
        ]
        grants = [client.open("LeaseGrant").send(end=True, TTL=o.ttl) for client in clients]
        leases = [grant.receive()["ID"] for grant in grants]
        streams = [
            (client.open("LeaseKeepAlive").send(ID=lease), lease)
            for client, lease in zip(clients, leases)
        ]
        renew_for_one_second(streams, o.ttl)
        before = cpu_seconds(target.pids)
        for _ in range(o.seconds):
            renew_for_one_second(streams, o.ttl)
        return (cpu_seconds(target.pids) - before) / o.seconds / o.renewers * 1e6


def report_periodic(targets, o):
    """Returns whether the target is met."""
    raise_file_limit()
    turns = [[measure_periodic(target, o) for target in targets] for _ in range(o.turns)]
    cpu, our_cpu = map(statistics.median, zip(*turns))
    ratios = sorted(ours / theirs for theirs, ours in turns)
    ratio = statistics.median(ratios)
    print(
        f"µs per periodic renewal of {o.renewers} clients: etcd {cpu:.0f}, ours {our_cpu:.0f}, "
        f"ratio {ratio:.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f}; target {PERIODIC_RATIO_MAX})",
        flush=True,
    )
    return ratio <= PERIODIC_RATIO_MAX


@contextlib.contextmanager
def start_targets(o):
    """Yields etcd's name and version, and the targets: etcd's first. Sets o.body to a path for requests."""
    with Etcd() as etcd, ProductionCluster(o.binary, apps=APP) as ours:
        o.body = pathlib.Path(ours.directory, "body")
        leader = etcd.wait_leader()
        yield (
            f"etcd {etcd.post(leader, '/v3/maintenance/status', {})['version']}",
            [
                Target(etcd.clients[leader], [process.pid for process in etcd.processes]),
                Target(ours.wait_settled().http, [node.node_pid() for node in ours.nodes]),
            ],
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("binary")
    parser.add_argument("--protocol", choices=["grpc", "json"], default="grpc")
    parser.add_argument("--only", choices=[*REQUESTS, "fan-out", "leases", "periodic"])
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--watchers", type=int, default=2000, help="a multiple of 20")
    parser.add_argument("--renewers", type=int, default=300, help="clients of the periodic test")
    parser.add_argument("--ttl", type=int, default=100, help="seconds; the TTL of their leases")
    o = parser.parse_args()
    with start_targets(o) as (peer, targets):
        print(f"{peer}, {o.protocol}, {o.clients} clients")
        names = [name for name in REQUESTS if o.only in (None, name)]
        if names:
            print("request   etcd/s   ours/s   etcd µs   ours µs   throughput ratio")
        for name in names:
            report(name, targets, o)
        if o.only in (None, "fan-out") and o.protocol == "grpc":
            report_fan_out(targets, o)
        if o.only in (None, "leases") and o.protocol == "grpc":
            report_leases(targets, o)
        if o.only in (None, "periodic") and o.protocol == "grpc":
            return 0 if report_periodic(targets, o) else "periodic renewals exceed their target"
    return 0


if __name__ == "__main__":
    sys.exit(main())
