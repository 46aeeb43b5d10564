#!/usr/bin/env python3
"""Checks that bundled:etcd serves many leases and many clients through a crash of the leader.

Both checks run three nodes with default limits, and fail if a lease expires or a request fails.

    leases  One keepalive stream renews all leases three times per TTL, as the Go client does.
    fleet   The clients share one user and connect to every node over TLS. Each has a lease, a keepalive
            stream and a watch. All of them use the same node at the same time.

    ./do bench etcd_scale [--only leases|fleet] [--leases 10000] [--clients 2000] [--sync-ms 5]

Delaying syncs requires root; --sync-ms 0 disables it."""
import argparse
import contextlib
import os
import pathlib
import subprocess
import sys
import tempfile
import time

LIB = pathlib.Path(__file__).resolve().parents[1] / "lib"
sys.path.insert(0, str(LIB))
from cluster import ProductionCluster, Node, raise_file_limit, wait_until  # noqa: E402
from etcd_gateway import APP  # noqa: E402
from etcd_grpc import EtcdClient  # noqa: E402
from secured import secured_cluster, users  # noqa: E402

TTL_S, ROUNDS = 10, 9
CALLS_MAX = 1000  # per connection


def slow_node_type(directory, sync_ms):
    """Returns a node class whose syncs take at least sync_ms."""
    launcher = os.path.join(directory, "delay_syncs")
    subprocess.run(["cc", "-D_GNU_SOURCE", "-o", launcher, LIB / "delay_syncs.c"], check=True)

    class SlowNode(Node):
        def start(self):
            with open(self.log, "ab") as log:
                self.process = subprocess.Popen(
                    [
                        launcher,
                        str(sync_ms * 1000),
                        self.cluster.binary,
                        "start",
                        "-c",
                        self.config,
                    ],
                    stdout=log,
                    stderr=log,
                )

    return SlowNode


def crash(cluster, leader):
    """Kills the leader without an exit proof. Returns another node without waiting for the election."""
    leader.kill(guardian=True)
    return next(node for node in cluster.nodes if node is not leader)


def renew(stream, ids):
    """Returns the time that the renewals took."""
    start = time.monotonic()
    for each in ids:
        stream.send(ID=each)
    for each in ids:
        response = stream.receive()
        assert (response["ID"], response.get("TTL")) == (
            each,
            TTL_S,
        ), f"lease {each} has expired: {response}"
    return time.monotonic() - start


def check_leases(o, node_type):
    with ProductionCluster(
        o.binary, apps=APP, node_type=node_type
    ) as cluster, contextlib.ExitStack() as stack:
        leader = cluster.wait_settled()
        wait_until(
            lambda: all(node.http_request("GET", "/readyz")[0] == 200 for node in cluster.nodes),
            60,
            "scripts",
        )
        clients = [
            stack.enter_context(contextlib.closing(EtcdClient(leader.http)))
            for _ in range(0, o.leases, CALLS_MAX)
        ]
        grants = [
            clients[i % len(clients)].open("LeaseGrant").send(end=True, TTL=TTL_S)
            for i in range(o.leases)
        ]
        ids, stream, durations = (
            [grant.receive()["ID"] for grant in grants],
            clients[0].open("LeaseKeepAlive"),
            [],
        )
        for number in range(ROUNDS):
            if number == ROUNDS // 3:
                for each in ids[: o.leases // 2]:  # The crash interrupts a round.
                    stream.send(ID=each)
                client = stack.enter_context(
                    contextlib.closing(EtcdClient(crash(cluster, leader).http))
                )
                stream = client.open("LeaseKeepAlive")
            durations.append(renew(stream, ids))
            time.sleep(max(0, TTL_S / 3 - durations[-1]))
        print(
            f"{o.leases} leases survived; seconds per round:",
            *(f"{each:.2f}" for each in durations),
            flush=True,
        )


def call_all(clients, method, requests):
    """Starts one call on each client before it reads any response."""
    calls = [
        client.open(method).send(end=True, **request) for client, request in zip(clients, requests)
    ]
    return [call.receive() for call in calls]


def run_fleet(clients, ids):
    """Opens the streams of all clients, and then lets each renew its lease, write, and receive the event."""
    keys = [b"fleet/%d" % each for each in ids]
    keepalives = [client.open("LeaseKeepAlive").send(ID=each) for client, each in zip(clients, ids)]
    watches = [
        client.open("Watch").send(create_request={"key": key, "progress_notify": True})
        for client, key in zip(clients, keys)
    ]
    assert all(stream.receive().get("TTL") for stream in keepalives), "a lease has expired"
    assert not any(stream.receive().get("canceled") for stream in watches), "a watch was refused"
    for stream, each in zip(keepalives, ids):
        stream.send(ID=each)
    call_all(clients, "Put", ({"key": key, "lease": each} for key, each in zip(keys, ids)))
    assert all(stream.receive().get("TTL") for stream in keepalives), "a lease has expired"
    for stream, key in zip(watches, keys):
        while not (events := stream.receive().get("events")):
            pass
        assert events[0]["kv"]["key"] == key


def check_fleet(o, node_type):
    raise_file_limit()
    with secured_cluster(
        node_type=node_type, election_ms=None
    ) as cluster, contextlib.ExitStack() as stack:
        leader = cluster.wait_leader()
        token = users(leader, "add", "fleet", "--write", "fleet/")
        clients = {node: [] for node in cluster.nodes}
        for node in cluster.nodes * o.clients:
            client = stack.enter_context(contextlib.closing(EtcdClient(node.http, token, tls=True)))
            client.metadata["hasleader"] = "true"
            client.call("Status")
            clients[node].append(client)
        ids = [
            grant["ID"]
            for grant in call_all(clients[leader], "LeaseGrant", [{"TTL": 60}] * o.clients)
        ]
        run_fleet(clients[leader], ids)
        print(
            f"{o.clients} clients were served; MiB per node:",
            *(node.peak_mib() for node in cluster.nodes),
            flush=True,
        )
        other = crash(cluster, leader)
        cluster.wait_leader(among=[node for node in cluster.nodes if node is not leader])
        wait_until(
            lambda: other.status()["leader"] not in (None, "", leader.name), 60, "the new leader"
        )
        run_fleet(clients[other], ids)
        print(f"{o.clients} clients moved to another node", flush=True)


def main():
    checks = {"leases": check_leases, "fleet": check_fleet}
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("binary")
    parser.add_argument("--only", choices=checks)
    parser.add_argument("--leases", type=int, default=10000)
    parser.add_argument("--clients", type=int, default=2000)
    parser.add_argument("--sync-ms", type=int, default=5)
    o = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        node_type = slow_node_type(directory, o.sync_ms) if o.sync_ms else Node
        for name in [o.only] if o.only else checks:
            checks[name](o, node_type)


if __name__ == "__main__":
    main()
