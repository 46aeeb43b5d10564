#!/usr/bin/env python3
"""Tests crash detection, restarts, graceful shutdown and systemd notification.

The election timeouts are so long that only an exit proof or a leadership transfer can produce
a new leader within TIMEOUT."""
import os
import shutil
import socket
import sys
import tempfile
import threading
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import STABLE_ELECTION_MS, Cluster, wait_until  # noqa: E402
from command import BINARY, main  # noqa: E402
from msgpack_rpc import Client, RpcError  # noqa: E402
from stopwatch import Stopwatch  # noqa: E402

TIMEOUT = STABLE_ELECTION_MS[0] / 2000  # seconds, half of the shortest election timeout


def is_alive(pid):
    """Returns whether the process exists and is not a zombie."""
    try:
        with open(f"/proc/{pid}/stat") as f:
            return f.read().rsplit(")", 1)[1].split()[0] not in "ZX"
    except (FileNotFoundError, ProcessLookupError):
        return False


class Crashes(unittest.TestCase):
    def test_killed_leader_is_replaced_before_the_timeout_and_rejoins(self):
        with Cluster(BINARY) as cluster:
            leader = cluster.wait_leader()
            leader.kill()
            successor = cluster.wait_leader(TIMEOUT)
            self.assertIsNone(leader.node_pid())
            leader.start()
            cluster.wait_settled()
            self.assertIsNot(successor, leader)
            self.assertEqual(leader.status()["role"], "follower")

    def test_killed_node_is_restarted(self):
        with Cluster(BINARY, n=1, auto_restart=True) as cluster:
            (node,) = cluster.nodes
            old = node.kill()
            wait_until(lambda: node.node_pid() not in (None, old), TIMEOUT, "the node to restart")
            cluster.wait_settled()

    def test_a_node_dies_with_its_guardian(self):
        with Cluster(BINARY, n=1) as cluster:
            (node,) = cluster.nodes
            pid = node.node_pid()
            node.process.kill()
            wait_until(lambda: not is_alive(pid), TIMEOUT, "the node to exit")


class Writer(threading.Thread):
    """Writes continuously until it is stopped or a write fails."""

    def __init__(self, node):
        super().__init__(daemon=True)
        self.node, self.stopping = node, threading.Event()
        self.error, self.written, self.slowest = None, 0, 0.0

    def run(self):
        client = Client(f"127.0.0.1:{self.node.client}", 20)
        try:
            while not self.stopping.is_set():
                begin = time.monotonic()
                client.call(
                    "propose",
                    "kv",
                    "set",
                    {"key": "k", "value": self.written},
                    {"timeout_ms": 20000},
                    timeout=25,
                )
                self.written += 1
                self.slowest = max(self.slowest, time.monotonic() - begin)
        except (OSError, RpcError) as e:
            self.error = e
        finally:
            client.close()

    def stop(self):
        self.stopping.set()
        self.join()


class GracefulShutdown(unittest.TestCase):
    def test_leadership_transfers_without_client_errors(self):
        with Cluster(BINARY) as cluster:
            leader = cluster.wait_settled()
            others = [x for x in cluster.nodes if x is not leader]
            writer = Writer(others[0])
            writer.start()
            try:
                wait_until(lambda: writer.written > 20, 10, "writes before")
                self.assertEqual(leader.stop(), 0)
                cluster.wait_leader(TIMEOUT, among=others)
                after = writer.written
                wait_until(lambda: writer.written > after + 20, 10, "writes afterwards")
            finally:
                writer.stop()
            self.assertIsNone(writer.error)
            self.assertLess(writer.slowest, TIMEOUT)

    def test_simultaneous_shutdown_does_not_block(self):
        with Cluster(BINARY) as cluster:
            cluster.wait_settled()
            stopwatch = Stopwatch(x.node_pid() for x in cluster.nodes)

            def have_exited():
                stopwatch.measure_wait()
                return all(x.process.poll() is not None for x in cluster.nodes)

            for x in cluster.nodes:
                x.process.terminate()
            wait_until(have_exited, 60, "the nodes to exit")
            stopwatch.assert_below(5, "the shutdown")
            self.assertEqual([x.process.returncode for x in cluster.nodes], [0, 0, 0])


class ForcedShutdown(unittest.TestCase):
    def test_second_sigterm_forces_exit(self):
        with tempfile.TemporaryDirectory() as directory:
            path = os.path.join(directory, "app.lua")
            with open(path, "w") as f:
                f.write(
                    """local mk = require "moonkeeper"
                    mk.on("shutdown", function() mk.log.info("held up") mk.task.sleep(60000) end)
                    mk.log.info("listening")"""
                )
            with Cluster(
                BINARY, n=1, extra="stop_ms = 30000,", apps=f'{{ name = "app", script = "{path}" }}'
            ) as cluster:
                node = cluster.nodes[0]

                def has_logged(text):
                    with open(node.log) as f:
                        return text in f.read()

                wait_until(lambda: has_logged("listening"), 10, "the script")
                node.process.terminate()
                wait_until(lambda: has_logged("held up"), 10, "the hook")
                node.process.terminate()
                node.process.wait(10)
                self.assertTrue(has_logged("second stop signal received; stopping immediately"))

    def test_only_a_demotion_outlasts_stop_ms(self):
        path = os.path.join(self.enterContext(tempfile.TemporaryDirectory()), "app.lua")
        for event, sleep_ms, is_interrupted in ("shutdown", 60000, True), (
            "step_down",
            2000,
            False,
        ):
            with open(path, "w") as f:
                f.write(
                    f"""local mk = require "moonkeeper"
                    mk.on("{event}", function() mk.task.sleep({sleep_ms}) end)"""
                )
            with Cluster(
                BINARY, n=1, extra="stop_ms = 500,", apps=f'{{ script = "{path}" }}'
            ) as cluster:
                cluster.nodes[0].stop()
                with open(cluster.nodes[0].log) as f:
                    self.assertEqual(
                        "stopping before the apps have finished" in f.read(), is_interrupted
                    )


class Systemd(unittest.TestCase):
    def test_ready_is_sent_after_main_chunks_even_on_failure(self):
        directory = tempfile.mkdtemp(prefix="moonkeeper-")
        notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        notify.bind(os.path.join(directory, "notify"))
        notify.settimeout(10)
        path = os.path.join(directory, "late.lua")
        with open(path, "w") as f:  # A slow script exposes a premature notification.
            f.write("for i = 1, 3000000 do end\nerror('no such luck')\n")
        os.environ["NOTIFY_SOCKET"] = os.path.join(directory, "notify")
        try:
            with Cluster(
                BINARY, n=1, apps=f'{{ name = "late", script = "{path}" }}', settle=False
            ) as cluster:
                self.assertEqual(notify.recv(100), b"READY=1")
                (app,) = cluster.nodes[0].status()["apps"]
                self.assertEqual((app["app"], app["state"]), ("late", "failed"))
                self.assertIn("late.lua:2: no such luck", app["error"])
        finally:
            del os.environ["NOTIFY_SOCKET"]
            notify.close()
            shutil.rmtree(directory)

    def test_ready_stopping_and_the_stop_timeout_are_sent(self):
        directory = tempfile.mkdtemp(prefix="moonkeeper-")
        path = os.path.join(directory, "slow.lua")
        with open(path, "w") as f:
            f.write(
                'local mk = require "moonkeeper"\n'
                'mk.on("shutdown", function()\n'
                f'  while not mk.fs.read("{path}.done") do mk.task.sleep(10) end\n'
                "end, { timeout_ms = 600000 })\n"
            )
        notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        notify.bind(os.path.join(directory, "notify"))
        notify.settimeout(10)
        os.environ["NOTIFY_SOCKET"] = os.path.join(directory, "notify")
        try:
            with Cluster(
                BINARY, n=1, apps=f'{{ name = "slow", script = "{path}" }}', settle=False
            ) as cluster:
                self.assertEqual(notify.recv(100), b"READY=1")
                self.assertEqual(cluster.nodes[0].status()["id"], "n1")
                cluster.nodes[0].process.terminate()
                self.assertEqual(notify.recv(100), b"STOPPING=1")
                while int(notify.recv(100).removeprefix(b"EXTEND_TIMEOUT_USEC=")) < 600e6:
                    pass  # An earlier message may cover only stop_ms.
                open(path + ".done", "w").close()
                self.assertEqual(cluster.nodes[0].process.wait(20), 0)
        finally:
            del os.environ["NOTIFY_SOCKET"]
            notify.close()
            shutil.rmtree(directory)


if __name__ == "__main__":
    main()
