#!/usr/bin/env python3
# Packages: etcd-server nghttp2-client
"""Compares the throughput of etcd and bundled:etcd over gRPC or the JSON gateway.

Both clusters run three nodes on loopback with data on the same disk. h2load sends requests to the
two leaders alternately, with one request in flight per connection. Values are 256 bytes. The etcd
binary is taken from PATH.

    ./do bench etcd_api [--protocol grpc|json] [--clients 32] [--seconds 3] [--turns 5]"""
import argparse
import contextlib
import json
import os
import pathlib
import re
import statistics
import subprocess
import sys

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
from compare import VALUE, Cluster, Etcd, wait_until  # noqa: E402
from etcd_gateway import APP  # noqa: E402
from etcd_grpc import METHODS, TO_JSON, EtcdClient, convert, encode  # noqa: E402
from grpc_client import prefixed  # noqa: E402

KEYS = [b"bench/%06d" % i for i in range(100)]
REQUESTS = {"put": ("Put", {"key": b"written", "value": VALUE}),
            "get": ("Range", {"key": KEYS[0]}),
            "range": ("Range", {"key": b"bench/", "range_end": b"bench0"})}


class Target:
    """The leader of a cluster with the given processes."""
    def __init__(self, port, pids):
        self.port, self.pids = port, pids
        with contextlib.closing(EtcdClient(port)) as client:
            client.call("Txn", success=[{"request_put": {"key": key, "value": VALUE}} for key in KEYS])

    def cpu_seconds(self):
        stats = [pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in self.pids]
        return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")

    def load(self, name, o):
        """Returns requests per second and CPU microseconds per request. Fails if requests fail."""
        method, request = REQUESTS[name]
        path, request_type, _ = METHODS[method]
        if o.protocol == "grpc":
            flags = ["-H", "content-type: application/grpc", "-H", "te: trailers"]
            o.body.write_bytes(prefixed(encode(request_type, request)))
        else:
            flags, path = ["--h1"], "/v3/kv/" + method.lower()
            o.body.write_text(json.dumps(convert(request_type, request, TO_JSON)))
        command = ["h2load", *flags, "-d", o.body, f"http://127.0.0.1:{self.port}{path}"]
        _, response_bytes = run_h2load([*command, "-n", "1"])
        before = self.cpu_seconds()
        count, total_bytes = run_h2load([*command, "-D", str(o.seconds), "-c", str(o.clients)])
        # A failed gRPC call has status 200 but no data.
        assert total_bytes >= (count - o.clients) * response_bytes > 0, "some requests failed"
        return count / o.seconds, (self.cpu_seconds() - before) / count * 1e6


def run_h2load(command):
    """Returns the number of responses and the total size of their bodies."""
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return (int(re.search(r"status codes: (\d+) 2xx, 0 3xx, 0 4xx, 0 5xx", output).group(1)),
            int(re.search(r"\((\d+)\) data", output).group(1)))


def report(name, targets, o):
    turns = [[target.load(name, o) for target in targets] for _ in range(o.turns)]
    (rate, cpu), (our_rate, our_cpu) = (map(statistics.median, zip(*results)) for results in zip(*turns))
    ratios = sorted(ours[0] / theirs[0] for theirs, ours in turns)
    print(f"{name:7} {rate:8.0f} {our_rate:8.0f} {cpu:9.0f} {our_cpu:9.0f}   "
          f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("binary")
    parser.add_argument("--protocol", choices=["grpc", "json"], default="grpc")
    parser.add_argument("--only", choices=REQUESTS)
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--turns", type=int, default=5)
    o = parser.parse_args()
    with Etcd() as etcd, Cluster(o.binary, apps=APP) as ours:
        o.body = pathlib.Path(ours.directory, "body")
        leader = wait_until(lambda: (etcd.leader(),) if etcd.leader() is not None else None, 20, "etcd's leader")[0]
        targets = [Target(etcd.clients[leader], [process.pid for process in etcd.processes]),
                   Target(ours.wait_settled().http, [node.node_pid() for node in ours.nodes])]
        print(f"etcd {etcd.post(leader, '/v3/maintenance/status', {})['version']}, {o.protocol}, {o.clients} clients")
        print("request   etcd/s   ours/s   etcd µs   ours µs   throughput ratio")
        for name in [o.only] if o.only else REQUESTS:
            report(name, targets, o)


if __name__ == "__main__":
    main()
