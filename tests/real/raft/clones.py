#!/usr/bin/env python3
"""Moved, cloned and rolled-back nodes."""
import contextlib
import os
import pathlib
import shutil
import signal
import socket
import sys
import threading
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, Node, free_ports, wait_until  # noqa: E402
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from remedy import find_command, wait_advice  # noqa: E402

DEGRADED = 9
APP = """local mk = require "moonkeeper"
mk.log.info("script started")
mk.on_remove(function() mk.log.info("changes to the host undone") end)
"""


def quarantine(node):
    return ((node.status() or {}).get("quarantine") or {}).get("reason")


def running_apps(node):
    return [app for app in node.status()["apps"] if app["state"] == "running"]


def copy_directory(source, target):
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.sock"))


@contextlib.contextmanager
def forward(source, target):
    """Forwards TCP connections, like a DNS name that now resolves to the target."""

    def copy(reader, writer):
        with writer, contextlib.suppress(OSError):
            while data := reader.recv(65536):
                writer.sendall(data)
            writer.shutdown(socket.SHUT_RDWR)

    def accept():
        with contextlib.suppress(OSError):
            while True:
                ends = listener.accept()[0], socket.create_connection(target)
                for direction in ends, ends[::-1]:
                    threading.Thread(target=copy, args=direction, daemon=True).start()

    with socket.create_server(source) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield


class ClusterTest(unittest.TestCase):
    def setUp(self):
        self.cluster = Cluster(BINARY, election_ms=SHORT_ELECTION_MS)
        script = pathlib.Path(self.cluster.directory, "app.lua")
        script.write_text(APP)
        self.apps = f'{{ script = "{script}" }}'
        self.cluster.set_apps(self.apps)
        self.cluster.__enter__()
        self.leader = self.cluster.wait_settled()
        self.followers = [x for x in self.cluster.nodes if x is not self.leader]

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def run_ok(self, node, *args):
        done = moonkeeper("-e", node.address(), *args)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout.strip()

    def await_quarantine(self, node, reason, remedy):
        wait_until(lambda: quarantine(node) == reason, 20, reason)
        wait_until(lambda: not running_apps(node), 20, "scripts to stop")
        self.assertNotIn("changes to the host undone", pathlib.Path(node.log).read_text())
        self.assertEqual(node.http_request("GET", "/readyz")[0], 503)
        self.assertEqual(node.http_request("POST", "/v3/kv/range")[0], 503)
        self.assertIn(remedy, moonkeeper("-e", node.address(), "kv", "get", "key").stderr)

    def await_service(self):
        self.cluster.wait_settled()
        for node in self.cluster.nodes:
            wait_until(lambda: not quarantine(node) and running_apps(node), 20, "scripts to run")


class Addresses(ClusterTest):
    def move(self, node):
        """Configures a new peer address for the next start, and returns it."""
        (node.peer,) = free_ports(1)
        self.cluster.set_apps(self.apps)
        return f"127.0.0.1:{node.peer}"

    def test_moved_node_waits_for_members_update(self):
        node = self.followers[0]
        node.stop()
        os.remove(node.log)
        address = self.move(node)
        node.start()
        self.await_quarantine(node, "address_mismatch", f"members update {node.name} {address}")
        self.await_quarantine(node, "address_mismatch", "set advertise.peer")
        self.assertNotIn(
            "recover", moonkeeper("status", env={"MOONKEEPER_DATA_DIR": node.data}).stdout
        )
        self.assertNotIn("script started", pathlib.Path(node.log).read_text())
        self.assertNotIn(address, self.run_ok(self.leader, "members"))
        self.run_ok(self.leader, "members", "update", node.name, address)
        self.await_service()

    def test_leader_commits_its_own_update_while_a_member_is_down(self):
        self.followers[0].stop()
        self.run_ok(self.leader, "members", "update", self.leader.name, self.move(self.leader))
        self.await_quarantine(self.leader, "address_mismatch", "members update")
        self.leader.stop()
        self.leader.start()
        self.followers[0].start()
        self.await_service()

    def test_offline_update_moves_all_nodes(self):
        nodes = self.cluster.nodes
        addresses = {x.name: self.move(x) for x in nodes}
        for node in nodes:
            update = ("members", "update", "--offline", "-c", node.config)
            self.assertIn("Stop the node", moonkeeper(*update, "n1", addresses["n1"]).stderr)
            node.stop()
            for name, address in addresses.items():
                self.run_ok(node, *update, name, address)
            self.assertIn("address of n1", moonkeeper(*update, "n2", addresses["n1"]).stderr)
        for node in nodes:
            node.start()
        self.await_service()
        # A later online update takes precedence over the offline one.
        node = next(x for x in nodes if x is not self.cluster.leader())
        self.run_ok(node, "members", "update", node.name, self.move(node))
        node.stop()
        node.start()
        self.await_service()

    def test_clone_is_rejected_even_after_an_offline_update(self):
        node = self.followers[0]
        clone = Node(self.cluster, "clone", *free_ports(3))
        address = f"127.0.0.1:{clone.peer}"
        node.stop()
        copy_directory(node.data, clone.data)
        node.start()
        self.run_ok(self.leader, "kv", "set", "key", "newer than the clone")
        self.cluster.wait_settled()
        pathlib.Path(clone.config).write_text(
            f'return {{ peer = "{address}", client = "{clone.address()}", data_dir = "{clone.data}" }}'
        )
        self.run_ok(clone, "members", "update", "--offline", "-c", clone.config, node.name, address)
        self.cluster.nodes.append(clone)
        clone.start()
        wait_until(
            lambda: any(p["duplicate"] for p in self.leader.status()["peers"]), 20, "a report"
        )
        done = moonkeeper("-e", self.leader.address(), "status")
        self.assertIn(f"a second process claims to be {node.name}", done.stdout)
        self.assertEqual(done.returncode, DEGRADED)
        self.assertNotIn(address, self.run_ok(self.leader, "members"))
        self.assertEqual(clone.status()["leader"], "")
        self.run_ok(node, "kv", "set", "key", "unaffected")

    def test_clone_with_the_registered_address_is_quarantined_until_it_owns_it(self):
        node = self.followers[0]
        clone = Node(self.cluster, "clone", *free_ports(3))
        node.stop()
        copy_directory(node.data, clone.data)
        node.start()
        self.cluster.wait_settled()
        pathlib.Path(clone.config).write_text(
            f'return {{ host = "127.0.0.1", peer = "127.0.0.2:{node.peer}", client = "{clone.address()}",'
            f' http = "127.0.0.1:{clone.http}", data_dir = "{clone.data}", apps = {{ {self.apps} }} }}'
        )
        self.cluster.nodes.append(clone)
        clone.start()
        self.await_quarantine(clone, "duplicate", "another process")
        self.assertIsNone(quarantine(node))
        node.stop()
        with forward(("127.0.0.1", node.peer), ("127.0.0.2", node.peer)):
            # A new leader accepts the clone even if its log is outdated.
            self.run_ok(self.leader, "transfer", self.followers[1].name)
            wait_until(lambda: not quarantine(clone) and running_apps(clone), 20, "scripts to run")


class OlderCopy(ClusterTest):
    def test_transfer_lets_the_node_catch_up(self):
        node = self.followers[0]
        node.stop()
        copy_directory(node.data, node.data + ".old")
        node.start()
        self.run_ok(self.leader, "kv", "set", "key", "newer")
        self.cluster.wait_settled()
        node.stop()
        copy_directory(node.data + ".old", node.data)
        node.start()
        transfer = find_command(wait_advice(node, "quarantined"), "transfer")
        self.assertIn("run moonkeeper transfer", wait_advice(self.leader, "peer_unreachable"))
        self.run_ok(self.leader, *transfer)
        self.await_service()
        self.assertEqual(self.run_ok(node, "kv", "get", "key", "--read", "local"), "newer")


class Rollback(ClusterTest):
    def setUp(self):
        """Leaves the former leader running alone, with the only copy of an acknowledged write."""
        super().setUp()
        self.absent, self.victim = self.followers
        self.victim.stop()
        copy_directory(self.victim.data, self.victim.data + ".old")
        self.victim.start()
        self.assertIs(self.cluster.wait_settled(), self.leader)
        self.absent.stop()
        self.run_ok(self.leader, "kv", "set", "key", "precious")
        self.victim.stop()
        copy_directory(self.victim.data + ".old", self.victim.data)
        wait_until(lambda: self.leader.status()["role"] != "leader", 20, "the leader to step down")

    def test_former_leader_still_detects_the_rollback(self):
        self.victim.start()
        wait_until(
            lambda: "reason=rolled_back" in pathlib.Path(self.victim.log).read_text(),
            20,
            "detection",
        )
        self.absent.start()
        self.await_service()
        self.assertEqual(self.run_ok(self.victim, "kv", "get", "key"), "precious")

    def contradict(self):
        """Lets the others elect a leader that lacks the write. Returns the node that has it."""
        survivor = self.leader
        pid = survivor.node_pid()
        os.kill(pid, signal.SIGSTOP)
        for node in self.followers:
            node.start()
        self.cluster.wait_leader(among=self.followers)
        os.kill(pid, signal.SIGCONT)
        self.await_quarantine(survivor, "log_conflict", "moonkeeper recover")
        return survivor

    def test_contradicted_node_is_replaced(self):
        survivor = self.contradict()
        advice = wait_advice(survivor, "quarantined", "stop this node and run")
        survivor.stop()
        self.cluster.wait_offline(survivor)
        self.run_ok(self.absent, *find_command(advice, "members replace"))
        shutil.rmtree(survivor.data)
        survivor.start()
        self.await_service()
        self.run_ok(survivor, "kv", "set", "key", "new")

    def test_contradicted_node_preserves_its_data(self):
        survivor = self.contradict()
        done = moonkeeper("-e", survivor.address(), "status")
        self.assertEqual(done.returncode, DEGRADED)
        self.assertIn(f"{survivor.name}: node is quarantined: log conflict", done.stdout)
        survivor.stop()
        survivor.start()
        self.await_quarantine(survivor, "log_conflict", "moonkeeper recover")
        for node in self.cluster.nodes:
            node.stop()
        self.run_ok(survivor, "recover", survivor.data, "--yes")
        survivor.start()
        self.cluster.wait_leader()
        self.assertEqual(self.run_ok(survivor, "kv", "get", "key"), "precious")


if __name__ == "__main__":
    main()
