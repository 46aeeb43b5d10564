#!/usr/bin/env python3
"""Tests `moonkeeper backup`, `restore` and `recover`, including node failures during a backup."""
import contextlib
import json
import os
import shutil
import signal
import socket
import stat
import subprocess
import sys
import threading
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, reserve_port, wait_until  # noqa: E402
from command import BINARY, environment, failure, main, moonkeeper  # noqa: E402
from msgpack_rpc import Client, RpcError  # noqa: E402

VALUE = "v" * 50000


class FailingProxy:
    """A proxy to a node that shuts down after forwarding bytes_max bytes of replies and calling
    before_failure."""

    def __init__(self, node, bytes_max, before_failure=lambda: None):
        self.node, self.left, self.before_failure = node, bytes_max, before_failure
        # The client retries after the shutdown, and must not reach the node of another test.
        self.port = reserve_port()
        self.listener = socket.create_server(("127.0.0.1", self.port))
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self):
        while self.left > 0:
            client = self.listener.accept()[0]
            server = socket.create_connection(("127.0.0.1", self.node.client))
            threading.Thread(target=self.forward, args=(client, server), daemon=True).start()
            while self.left > 0 and (data := server.recv(65536)):
                self.left -= len(data)
                client.sendall(data)
            self.before_failure()
            for s in (client, server):
                s.shutdown(socket.SHUT_RDWR)
        self.listener.close()

    @staticmethod
    def forward(client, server):
        try:
            while data := client.recv(65536):
                server.sendall(data)
        except OSError:
            pass


class Backup(unittest.TestCase):
    def setUp(self):
        self.cluster = Cluster(
            BINARY, extra="snapshot = { entries = 0, bytes = 0 },", election_ms=SHORT_ELECTION_MS
        ).__enter__()
        self.leader = self.cluster.wait_settled()
        self.file = os.path.join(self.cluster.directory, "state.backup")
        client = Client(f"127.0.0.1:{self.leader.client}", 10.0)
        for i in range(100):
            client.call("propose", "kv", "set", {"key": f"k/{i}", "value": VALUE}, timeout=10.0)
        client.close()

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    def backup(self, *args, ports=None):
        ports = ports or [self.leader.client]
        return moonkeeper(
            "backup", self.file, "--endpoints", ",".join(f"127.0.0.1:{p}" for p in ports), *args
        )

    def saved_index(self, node):
        client = Client(f"127.0.0.1:{node.client}", 10.0)
        saved = client.call("snapshot", 10000, timeout=10.0)
        client.close()
        return saved["index"]

    def test_special_files_are_not_replaced(self):
        for path in self.file, self.file + ".new":
            for create in os.mkfifo, lambda name: os.symlink(os.devnull, name):
                create(path)
                mode = os.lstat(path).st_mode
                result = self.backup()
                self.assertNotEqual(result.returncode, 0)
                self.assertIn("not a regular file", result.stderr)
                self.assertEqual(os.lstat(path).st_mode, mode)
                os.remove(path)

    def test_dash_writes_to_standard_output(self):
        staging = os.path.join(self.cluster.directory, "staging")
        os.mkdir(staging)
        with open(self.file, "wb") as f:
            f.write(
                subprocess.check_output(
                    [BINARY, "backup", "-", "-e", self.leader.address()],
                    env=environment({"TMPDIR": staging}),
                    cwd=staging,
                )
            )
        result = self.backup("--verify")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertEqual(os.listdir(staging), [])

    def test_backup_contains_all_earlier_writes(self):
        for node in self.cluster.nodes:
            before = self.leader.status()["commit_index"]
            result = self.backup("-o", "json", ports=[node.client])
            self.assertEqual(result.returncode, 0, result.stderr)
            found = json.loads(result.stdout)
            self.assertGreaterEqual(found["index"], before)
            self.assertEqual(found["keys"], 100)
            self.assertEqual(found["members"], ["n1", "n2", "n3"])
        self.assertEqual(stat.S_IMODE(os.stat(self.file).st_mode), 0o600)
        self.assertFalse(os.path.exists(self.file + ".new"))
        again = moonkeeper("backup", "--verify", self.file, "-o", "json")
        self.assertEqual(json.loads(again.stdout), found | {"changed": False})

    def test_verify_rejects_the_flags_for_saving(self):
        for flag in "--keep=1", "--local":
            result = moonkeeper("backup", "--verify", flag, self.file)
            self.assertEqual(result.returncode, 2, result.stderr)

    def test_corruption_is_detected(self):
        self.assertEqual(self.backup().returncode, 0)
        with open(self.file, "r+b") as f:
            f.seek(2000000)
            f.write(b"V")
        result = moonkeeper("backup", "--verify", self.file)
        self.assertEqual(result.returncode, 1)
        self.assertRegex(result.stderr, r"state\.backup is corrupt at byte \d+")
        result = moonkeeper("backup", "--verify", self.leader.config)
        self.assertEqual(result.returncode, 1)
        self.assertIn("corrupt at byte 0", result.stderr)

    def test_download_resumes_on_node_with_same_snapshot(self):
        other = next(n for n in self.cluster.nodes if n is not self.leader)
        wait_until(
            lambda: self.saved_index(self.leader) == self.saved_index(other),
            20,
            "the same snapshot on two nodes",
        )
        result = self.backup(ports=[FailingProxy(self.leader, 2000000).port, other.client])
        self.assertEqual((result.returncode, result.stderr), (0, ""))

    def test_download_restarts_on_node_with_different_snapshot(self):
        other = next(n for n in self.cluster.nodes if n is not self.leader)
        proxy = FailingProxy(
            self.leader, 2000000, lambda: moonkeeper("kv", "set", "k", "v", "-e", other.address())
        )
        result = self.backup(ports=[proxy.port, other.client])
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertIn("restarting the download", result.stderr)

    def test_failed_backup_preserves_existing_file(self):
        self.assertEqual(self.backup().returncode, 0)
        before = os.stat(self.file)
        result = self.backup("--timeout", "1s", ports=[FailingProxy(self.leader, 2000000).port])
        self.assertEqual(result.returncode, 4, result.stderr)
        self.assertEqual(os.stat(self.file), before)
        self.assertFalse(os.path.exists(self.file + ".new"))

    def test_backup_without_leader_requires_local(self):
        for node in self.cluster.nodes:
            if node is not self.leader:
                node.kill(guardian=True)
        wait_until(lambda: self.leader.status()["role"] != "leader", 20, "the leader to step down")
        result = self.backup("--timeout", "1s")
        self.assertEqual(result.returncode, 3, result.stderr)
        self.assertIn("--local", result.stderr)
        result = self.backup("--local")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertIn("; 100 keys", result.stdout)

    def restart_alone(self, node):
        for other in self.cluster.nodes:
            if other.is_running():
                other.stop()
        node.start()
        wait_until(node.status, 20, "the node to restart")

    def test_lone_node_saves_what_it_had_applied(self):
        self.cluster.wait_applied(self.leader)
        follower = next(node for node in self.cluster.nodes if node is not self.leader)
        follower.stop()
        self.restart_alone(follower)
        result = self.backup("--local", ports=[follower.client])
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertIn("; 100 keys", result.stdout)

    def test_local_backup_counts_the_later_entries(self):
        self.cluster.wait_applied(self.leader)
        self.assertNotIn("later", self.backup("--local").stderr)
        # Paused followers leave the leader in office for long enough to append an entry.
        followers = [node for node in self.cluster.nodes if node is not self.leader]
        client = Client(self.leader.address(), 10.0)
        for node in followers:
            os.kill(node.node_pid(), signal.SIGSTOP)
        with contextlib.closing(client), self.assertRaises((OSError, RpcError)):
            client.call("propose", "kv", "set", {"key": "late", "value": 1}, timeout=1.0)
        for node in followers:
            node.kill(guardian=True)
        self.restart_alone(self.leader)

        result = self.backup("--local", "-o", "json")
        count = self.leader.status()["last_index"] - json.loads(result.stdout)["index"]
        self.assertGreater(count, 0)
        self.assertRegex(result.stderr, f"has {count} later entr.* recover .* keeps")

    def test_local_backup_of_an_empty_node_ends_with_its_timeout(self):
        self.leader.stop()
        shutil.rmtree(self.leader.data)
        self.restart_alone(self.leader)
        result = self.backup("--local", "--timeout", "500ms")
        self.assertIn("cannot read the state", result.stderr)
        self.assertFalse(os.path.exists(self.file))

    def test_state_is_rescued_after_the_data_directories_are_deleted(self):
        def put():
            return moonkeeper(
                "kv", "set", "k/0", "v", "-e", self.leader.address(), "--timeout", "300ms"
            )

        def delete(directory):
            shutil.rmtree(
                directory, ignore_errors=True
            )  # The node may create or rename a file meanwhile.
            return not os.path.exists(directory)

        for node in self.cluster.nodes:
            wait_until(lambda: delete(node.data), 20, "the data directory to be deleted")
        moonkeeper("snapshot", "save", "-e", self.leader.address(), "--timeout", "300ms")
        wait_until(lambda: "data directory is missing" in put().stderr, 20, "writes to be rejected")
        for node in self.cluster.nodes:
            result = self.backup("--local", ports=[node.client])
            self.assertIn("; 100 keys", result.stdout, result.stderr)

    def test_keep_retains_newest_backups(self):
        directory = os.path.join(self.cluster.directory, "backups")
        os.mkdir(directory)
        other = os.path.join(directory, "of-mine.backup")
        with open(other, "w") as f:
            f.write("not a backup")
        named = os.path.join(directory, "test-20200101T000000Z-1.backup")
        self.assertEqual(moonkeeper("backup", named, "-e", self.leader.address()).returncode, 0)
        files = []
        for _ in range(4):
            result = moonkeeper(
                "backup",
                directory,
                "--keep",
                "2",
                "-o",
                "simple",
                "-e",
                f"127.0.0.1:{self.leader.client}",
            )
            self.assertEqual(result.returncode, 0, result.stderr)
            files.append(result.stdout.strip())
            self.assertRegex(files[-1], r"/backups/test-\d{8}T\d{6}Z-\d+\.backup$")
            client = Client(f"127.0.0.1:{self.leader.client}", 10.0)
            client.call("propose", "kv", "set", {"key": "more", "value": 1}, timeout=10.0)
            client.close()
        self.assertEqual(
            sorted(os.path.join(directory, f) for f in os.listdir(directory)),
            sorted(files[2:] + [other, named]),
        )

    def test_bundled_script_creates_and_uploads_backups(self):
        client = Client(f"127.0.0.1:{self.leader.client}", 10.0)
        client.call(
            "propose", "kv", "set", {"key": "backup/last", "value": {"at_ms": 0}}, timeout=10.0
        )
        client.close()
        directory, taken = (
            os.path.join(self.cluster.directory, name) for name in ("backups", "taken")
        )
        os.mkdir(directory)
        os.mkdir(taken)
        self.cluster.set_apps(
            f"""{{ script = "bundled:backup", config = {{ directory = "{directory}", keep = 1,
            argv = {{ "sh", "-c", "cat > '{taken}/{{name}}'" }} }} }}"""
        )
        for node in self.cluster.nodes:
            self.assertEqual(node.stop(), 0)
        for node in self.cluster.nodes:
            node.start()
        self.cluster.wait_settled()
        client = Client(f"127.0.0.1:{self.leader.client}", 10.0)
        last = wait_until(
            lambda: (lambda v: v if "file" in v else None)(
                client.call("query", "kv", "get", {"key": "backup/last"})["value"]
            ),
            20,
            "a backup",
        )
        client.close()
        name = os.path.basename(last["file"])
        self.assertEqual((os.listdir(directory), os.listdir(taken)), ([name], [name]))
        result = moonkeeper("backup", "--verify", os.path.join(taken, name))
        self.assertEqual(result.returncode, 0, result.stderr)

    def test_concurrent_backups(self):
        results = []
        threads = [
            threading.Thread(
                target=lambda i=i: results.append(
                    moonkeeper(
                        "backup",
                        f"{self.file}-{i}",
                        "--endpoints",
                        f"127.0.0.1:{self.leader.client}",
                    )
                )
            )
            for i in range(8)
        ]
        for t in threads:
            t.start()
        for t in threads:
            t.join()
        self.assertEqual([(r.returncode, r.stderr) for r in results], [(0, "")] * 8)


class Restore(unittest.TestCase):
    """Rebuilds a cluster from one node. disaster.py covers the same with keys and tokens."""

    def setUp(self):
        self.cluster = Cluster(BINARY, election_ms=SHORT_ELECTION_MS).__enter__()
        self.leader = self.cluster.wait_settled()
        self.file = os.path.join(self.cluster.directory, "state.backup")
        self.version = self.put("before", "1")["version"]

    def tearDown(self):
        self.cluster.__exit__(*failure(self))

    @staticmethod
    def at(node):
        return os.path.join(node.data, "client.sock")

    def put(self, key, value):
        client = Client(self.at(self.leader), 10.0)
        result = client.call("propose", "kv", "set", {"key": key, "value": value}, timeout=10.0)
        client.close()
        return result

    def run_ok(self, *args):
        result = moonkeeper(*args)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout

    def lose(self, nodes):
        """Kills the nodes and moves their data directories aside."""
        for node in nodes:
            node.kill(guardian=True)
        for node in nodes:
            os.rename(node.data, node.data + "-old")

    def join_others(self):
        """Starts the survivor, adds the other nodes with empty directories and verifies the
        cluster."""
        others = [n for n in self.cluster.nodes if n is not self.leader]
        self.leader.start()
        self.cluster.wait_leader(among=[self.leader])
        at = self.at(self.leader)
        for node in others:
            node.start()
            self.run_ok("members", "add", node.name, f"127.0.0.1:{node.peer}", "-e", at)
            self.run_ok("members", "promote", node.name, "--timeout", "20s", "-e", at)
        self.cluster.wait_settled()
        for node in self.cluster.nodes:
            self.assertEqual(
                self.run_ok("kv", "get", "before", "-o", "simple", "-e", self.at(node)), "1"
            )
        self.assertGreater(self.put("after", "2")["version"], self.version + 2**40 - 1)
        returned = others[0]
        returned.kill(guardian=True)
        os.rename(returned.data, returned.data + "-new")
        os.rename(returned.data + "-old", returned.data)
        returned.start()
        wait_until(
            lambda: "wrong_cluster" in open(returned.log, errors="replace").read(),
            20,
            "the old disk to be refused",
        )

    def bootstrap_from(self, node):
        """Configures the node as the only initial member."""
        self.leader = node
        nodes = self.cluster.nodes
        self.cluster.nodes = [node] + [n for n in nodes if n is not node]
        self.cluster.first = 1
        self.cluster.set_apps("")

    def test_restore_from_backup(self):
        """Two counters are incremented alternately during the backup to verify its consistency."""
        done, acknowledged = threading.Event(), []

        def count():
            client = Client(self.at(self.leader), 10.0)
            while not done.is_set():
                for key in ("x", "y"):
                    client.call(
                        "propose",
                        "kv",
                        "set",
                        {"key": key, "value": len(acknowledged) + 1},
                        timeout=10.0,
                    )
                acknowledged.append(True)
            client.close()

        writer = threading.Thread(target=count)
        writer.start()
        wait_until(lambda: len(acknowledged) > 100, 20, "some writes")
        before = len(acknowledged)
        self.run_ok("backup", self.file, "-e", self.at(self.cluster.nodes[0]))
        done.set()
        writer.join()
        self.lose(self.cluster.nodes)
        self.bootstrap_from(self.cluster.nodes[0])
        self.run_ok("restore", self.file, "-c", self.leader.config)
        self.join_others()
        x, y = (
            int(self.run_ok("kv", "get", key, "-o", "simple", "-e", self.at(self.leader)))
            for key in "xy"
        )
        self.assertIn(x - y, (0, 1))
        self.assertGreaterEqual(y, before)

    def test_restore_lists_the_work_that_may_run_again(self):
        def cron(prefix, *names):
            jobs = ", ".join(
                f'{{ name = "{name}", schedule = "@yearly", argv = {{ "true" }} }}'
                for name in names
            )
            return f'{{ name = "{prefix}", script = "bundled:cron", config = {{ prefix = "{prefix}", jobs = {{ {jobs} }} }} }},'

        def deploy(apps, prefix, text):
            self.cluster.set_apps(apps)
            self.run_ok("apps", "reload", "--all", "-e", self.at(self.leader))
            wait_until(
                lambda: text
                in moonkeeper(
                    "cron", "list", "--prefix", prefix, "-e", self.at(self.leader)
                ).stdout,
                20,
                text,
            )

        deploy(cron("cron", "invoices", "retired"), "cron", "retired")
        self.run_ok("cron", "run", "retired", "--wait", "-e", self.at(self.leader))
        kinds = ", ".join(
            f'k{i} = {{ argv = {{ "true" }} }}' for i in range(100)
        )  # more than one page
        apps = (
            cron("cron", "invoices")
            + f'{{ script = "bundled:tasks", config = {{ kinds = {{ {kinds} }} }} }},'
        )
        deploy(apps, "cron", "removed")
        deploy(apps + cron("dunning", "reminders"), "dunning", "reminders")
        wait_until(
            lambda: moonkeeper(
                "tasks", "submit", "k99", "--wait", "-e", self.at(self.leader)
            ).returncode
            == 0,
            20,
            "a task",
        )
        self.run_ok("tasks", "submit", "k99", "--delay", "1h", "-e", self.at(self.leader))
        self.run_ok("backup", self.file, "-e", self.at(self.leader))
        self.lose(self.cluster.nodes)
        self.bootstrap_from(self.cluster.nodes[0])
        output = self.run_ok("restore", self.file, "-c", self.leader.config)
        self.assertIn(
            "cron jobs that may repeat runs made after the backup: invoices, reminders\n", output
        )
        self.assertIn("unfinished tasks that may run again: 1\n", output)
        self.assertIn("moonkeeper certificates", output)

    def test_recover_from_last_survivor(self):
        survivor = next(n for n in self.cluster.nodes if n is not self.leader)
        self.cluster.wait_settled()
        rejected = moonkeeper("recover", survivor.data, "--yes")
        self.assertEqual(rejected.returncode, 1)
        self.assertIn("a node is running in", rejected.stderr)
        survivor.kill(guardian=True)
        self.lose([n for n in self.cluster.nodes if n is not survivor])
        wait_until(
            lambda: "a node is running in" not in moonkeeper("recover", survivor.data).stderr,
            20,
            "the node to exit",
        )
        rejected = moonkeeper("recover", survivor.data)
        self.assertEqual(rejected.returncode, 1)
        self.assertIn("nothing was changed", rejected.stderr)
        self.bootstrap_from(survivor)
        self.run_ok("recover", survivor.data, "--yes")
        self.join_others()


if __name__ == "__main__":
    main()
