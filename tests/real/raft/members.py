#!/usr/bin/env python3
"""Tests adding, promoting and removing members of a running cluster."""
import contextlib
import json
import os
import shutil
import subprocess
import sys

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from msgpack_rpc import Client, RpcError  # noqa: E402

SINGLETON = """local mk = require "moonkeeper"
mk.singleton("a", function() end, { prefer = { "n4" }, ttl_ms = 120000 })
"""


def cli(cluster, *arguments, endpoint):
    """Runs a command and returns (exit code, stdout, stderr)."""
    done = subprocess.run(
        [cluster.binary, *arguments, "--endpoints", f"127.0.0.1:{endpoint.client}", "-o", "json"],
        capture_output=True,
        text=True,
        timeout=30,
    )
    return done.returncode, done.stdout, done.stderr


def members(cluster, node):
    code, out, _ = cli(cluster, "members", "list", endpoint=node)
    return {m["id"]: m["voter"] for m in json.loads(out)} if code == 0 else None


def find_holder(cluster, node):
    code, out, _ = cli(cluster, "singletons", "list", endpoint=node)
    entries = json.loads(out) if code == 0 else []
    return next(
        (x["holder"] for x in entries if x["states"].get(x.get("holder")) == "running"), None
    )


def check(condition, what):
    if not condition:
        raise AssertionError(what)


def log_of(node):
    with open(node.log) as log:
        return log.read()


def main():
    with Cluster(sys.argv[1], 4, first=3) as cluster:
        leader = cluster.wait_settled(among=cluster.nodes[:3])
        follower = next(x for x in cluster.nodes[:3] if x is not leader)
        new = cluster.nodes[3]
        check(cli(cluster, "kv", "set", "a", "1", endpoint=leader)[0] == 0, "a write")

        code, _, err = cli(cluster, "members", "promote", "n4", endpoint=leader)
        check(
            code == 1 and "n4 is not a member; did you mean" in err,
            f"promoting an unknown node: {code} {err}",
        )
        code, _, err = cli(cluster, "members", "add", "n4", endpoint=leader)
        check(code == 2 and "ADDRESS" in err, f"an address is missing: {code} {err}")

        code, _, err = cli(cluster, "members", "add", "n4", "somewhere", endpoint=leader)
        check(code == 2 and "host:port" in err, f"invalid address: {code} {err}")

        # Every node also validates addresses that arrive by RPC.
        for node, address in (
            (leader, "somewhere"),
            (follower, "somewhere"),
            (leader, "127.0.0.1:0"),
        ):
            with contextlib.closing(Client(f"127.0.0.1:{node.client}")) as client:
                try:
                    check(
                        False,
                        f"{address} was accepted: {client.call('members_add', 'n4', address, 5000)}",
                    )
                except RpcError as e:
                    check(e.code == "invalid" and address in e.message, f"adding {address}: {e}")

        # The new node waits until it is added. The follower forwards the request to the leader.
        new.start()
        wait_until(lambda: new.status(), 10, "n4 to start")
        check(new.status()["role"] == "learner", "n4 must not start elections")
        wait_until(
            lambda: "members add" in new.status()["wait_reason"], 20, "n4 to report its wait reason"
        )
        code, out, err = cli(
            cluster, "members", "add", "n4", f"127.0.0.1:{new.peer}", endpoint=follower
        )
        check(code == 0 and len(json.loads(out)["members"]) == 4, f"adding: {code} {out} {err}")
        code, out, err = cli(cluster, "members", "promote", "n4", endpoint=follower)
        check(code == 0, f"promoting: {code} {out} {err}")
        wait_until(
            lambda: members(cluster, new) == {"n1": True, "n2": True, "n3": True, "n4": True},
            10,
            "n4 to become a voter",
        )
        code, out, _ = cli(cluster, "kv", "get", "a", endpoint=new)
        check(code == 0 and "1" in out, f"reading from n4: {code} {out}")
        check(cli(cluster, "transfer", "n4", endpoint=leader)[0] == 0, "transfer to n4")
        wait_until(lambda: cluster.leader() is new, 10, "n4 to become leader")

        # A removed leader logs the reason and exits, also after a restart.
        code, _, err = cli(cluster, "members", "remove", "n4", endpoint=follower)
        check(code in (0, 5), f"removing the leader: {code} {err}")
        wait_until(
            lambda: members(cluster, follower) == {"n1": True, "n2": True, "n3": True},
            10,
            "n4 to be removed",
        )
        cluster.wait_leader(among=cluster.nodes[:3])
        check(
            cli(cluster, "kv", "set", "a", "2", endpoint=follower)[0] == 0,
            "a write after the removal",
        )
        wait_until(lambda: new.process.poll() is not None, 20, "the removed node to exit")
        check("removed from the cluster" in log_of(new), "n4 must log its removal")
        new.start()
        wait_until(lambda: new.process.poll() is not None, 20, "the removed node to exit again")

        # The name and address can be reused, but the data directory cannot.
        code, _, err = cli(
            cluster, "members", "add", "n4", f"127.0.0.1:{new.peer}", endpoint=follower
        )
        check(code == 0, f"adding it again: {code} {err}")
        new.start()
        wait_until(lambda: new.process.poll() is not None, 20, "the old directory to be rejected")
        shutil.rmtree(new.data)
        new.start()
        check(
            cli(cluster, "members", "promote", "n4", endpoint=follower)[0] == 0,
            "promoting it again",
        )
        wait_until(
            lambda: (new.status() or {}).get("role") == "follower", 10, "n4 to become a follower"
        )

        # The lease outlasts the test, so only a handover can move the singleton.
        script = new.log + ".lua"
        with open(script, "w") as file:
            file.write(SINGLETON)
        code, _, err = cli(cluster, "apps", "deploy", "a", script, "--trial", "0", endpoint=new)
        check(code == 0, f"deploying: {code} {err}")
        wait_until(lambda: find_holder(cluster, follower) == "n4", 20, "n4 to hold the singleton")

        # A node that removes itself replies before it exits.
        code, out, err = cli(cluster, "members", "remove", "n4", endpoint=new)
        check(code == 0 and '"n4"' not in out, f"removing itself: {code} {out} {err}")
        wait_until(lambda: len(members(cluster, follower) or ()) == 3, 10, "n4 to be removed again")
        wait_until(lambda: find_holder(cluster, follower), 10, "the singleton to move")
        wait_until(
            lambda: cli(cluster, "kv", "get", "mk.control/node/n4/drain", endpoint=follower)[0],
            20,
            "the drain record to disappear",
        )
        gone = next(
            node
            for node in cluster.nodes[:3]
            if node not in (follower, cluster.wait_leader(among=cluster.nodes[:3]))
        )
        code, _, err = cli(cluster, "members", "remove", gone.name, endpoint=follower)
        check(
            code == 0 and "Only two voters remain" in err, f"from three voters to two: {code} {err}"
        )
    print("members: ok")


if __name__ == "__main__":
    main()
