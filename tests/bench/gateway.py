#!/usr/bin/env python3
# Packages: etcd-server nghttp2-client
"""Compares put and range throughput of the etcd JSON gateway and bundled:etcd.

Both clusters run three nodes on loopback with data on the same disk. h2load sends HTTP/1.1
requests to the two leaders alternately.

    ./do bench gateway [--seconds 3] [--turns 3]"""
import argparse
import base64
import json
import os
import re
import statistics
import subprocess
import sys

sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
from compare import Cluster, Etcd, wait_until  # noqa: E402

KEY, VALUE = (base64.b64encode(data).decode() for data in (b"bench/000001", b"v" * 256))
REQUESTS = {"put": ("/v3/kv/put", {"key": KEY, "value": VALUE}), "range": ("/v3/kv/range", {"key": KEY})}


def load(port, name, clients, seconds, directory):
    """Returns requests per second. Fails unless all requests succeed."""
    path, request = REQUESTS[name]
    body = os.path.join(directory, "body")
    with open(body, "w", encoding="utf-8") as f:
        json.dump(request, f)
    out = subprocess.run(["h2load", "--h1", "-D", str(seconds), "-c", str(clients), "-t", "1", "-d", body,
                          f"http://127.0.0.1:{port}{path}"], capture_output=True, text=True, check=True).stdout
    good = int(re.search(r"status codes: (\d+) 2xx, 0 3xx, 0 4xx, 0 5xx", out).group(1))
    return good / seconds


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("binary")
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--turns", type=int, default=3)
    o = parser.parse_args()
    with Etcd() as etcd, Cluster(o.binary, apps='{ script = "bundled:etcd" }') as ours:
        leader = wait_until(lambda: (etcd.leader(),) if etcd.leader() is not None else None, 20, "etcd's leader")[0]
        ports = {"etcd": etcd.clients[leader], "ours": ours.wait_settled().http}
        print("clients  request       etcd       ours   ratio")
        for clients in 1, 32:
            for name in REQUESTS:
                turns = [[load(port, name, clients, o.seconds, ours.directory) for port in ports.values()]
                         for _ in range(o.turns)]
                medians = [statistics.median(column) for column in zip(*turns)]
                ratio = statistics.median(b / a for a, b in turns)
                print(f"{clients:7}  {name:7} {medians[0]:8.0f}/s {medians[1]:8.0f}/s {ratio:6.2f}x", flush=True)


if __name__ == "__main__":
    main()
