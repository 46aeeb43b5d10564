#!/usr/bin/env python3
"""Runs an unmodified etcdctl against bundled:etcd, in plaintext and with TLS and a user.

MK_ETCDCTL selects the etcdctl binary."""
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, environment, main, moonkeeper  # noqa: E402
from etcd_gateway import APP  # noqa: E402
from secured import secured_cluster, users  # noqa: E402

ETCDCTL = shutil.which(os.environ.get("MK_ETCDCTL", "etcdctl"))
TIMEOUT = 60


class Background:
    """A command that runs until the end of the test."""

    def __init__(self, test, command):
        output = test.enterContext(tempfile.NamedTemporaryFile())
        self.path = pathlib.Path(output.name)
        self.process = test.enterContext(
            subprocess.Popen(
                command,
                env=environment(),
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                bufsize=0,
            )
        )
        test.addCleanup(self.process.kill)

    def send(self, line):
        self.process.stdin.write(line.encode() + b"\n")

    def output(self):
        return " ".join(self.path.read_text().split())

    def expect(self, text):
        wait_until(lambda: text in self.output(), TIMEOUT, f"the output {text!r}")


@unittest.skipUnless(ETCDCTL, "requires etcd-client")
class Plaintext(unittest.TestCase):
    tls_flags, user_flags = [], []

    @classmethod
    def setUpClass(cls):
        cls.node = cls.enterClassContext(Cluster(BINARY, apps=APP)).wait_settled()
        cls.endpoint = f"127.0.0.1:{cls.node.http}"

    def setUp(self):
        self.command = [
            ETCDCTL,
            "--endpoints",
            self.endpoint,
            "--dial-timeout=30s",
            "--command-timeout=30s",
            *self.tls_flags,
            *self.user_flags,
        ]
        self.ctl("del --prefix k")

    def ctl(self, arguments, stdin="", fails=False):
        """Returns the output with normalized white space."""
        done = subprocess.run(
            self.command + arguments.split(),
            input=stdin,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
        )
        self.assertEqual(done.returncode != 0, fails, done.stderr)
        return " ".join((done.stderr if fails else done.stdout).split())

    def json(self, arguments):
        return json.loads(self.ctl(arguments + " -w json"))

    def start(self, arguments):
        return Background(self, self.command + arguments.split())

    def put(self, arguments):
        return self.json("put " + arguments)["header"]["revision"]

    def wait_count(self, count):
        wait_until(
            lambda: self.json("get --prefix k").get("count", 0) == count, TIMEOUT, f"{count} keys"
        )

    def test_keys(self):
        created, modified = self.put("k 1"), self.put("k 2")
        kv = self.json("get k --consistency s")["kvs"][0]
        self.assertEqual(
            (kv["create_revision"], kv["mod_revision"], kv["version"]), (created, modified, 2)
        )
        self.assertEqual(self.ctl("put k --prev-kv", "a\0b"), "OK k 2")
        self.assertEqual(self.ctl("del k --prev-kv"), "1 k a\0b")

    def test_ranges(self):
        for pair in "kb 1", "kc 2", "ka 3":
            self.put(pair)
        self.assertEqual(self.ctl("get ka kc"), "ka 3 kb 1")
        self.assertEqual(
            self.ctl("get --prefix k --keys-only --sort-by CREATE --order DESCEND"), "ka kc kb"
        )
        page = self.json("get --prefix k --limit 2")
        self.assertEqual((len(page["kvs"]), page["more"], page["count"]), (2, True, 3))

    def test_many_keys(self):
        for batch in range(12):
            self.ctl("txn", "\n" + "".join(f"put k{batch}/{i} v\n" for i in range(100)) + "\n\n")
        self.assertEqual(self.ctl("get --prefix k").count("v"), 1200)
        self.assertEqual(self.ctl("txn", "\nget --prefix k\n\n\n").count("v"), 1200)
        self.assertEqual(self.ctl("del --prefix k"), "1200")

    def test_large_values(self):
        for i in range(4):
            self.ctl(f"put k{i}", "x" * 1500000)
        self.assertEqual(self.ctl("get --prefix k").count("x"), 6000000)
        self.assertIn("request is too large", self.ctl("put k", "x" * 1900000, fails=True))

    def test_transactions(self):
        for expected in "SUCCESS OK", "FAILURE k new":
            self.assertEqual(
                self.ctl("txn", 'create("k") = "0"\n\nput k new\n\nget k\n\n'), expected
            )
        self.assertIn("duplicate key", self.ctl("txn", "\nput k 1\nput k 2\n\n\n", fails=True))

    def test_history_and_compaction(self):
        old, new = self.put("k old"), self.put("k new")
        self.assertEqual(self.ctl(f"get k --rev {old}"), "k old")
        self.assertEqual(self.ctl("txn", f"\nget k --rev {old}\n\n\n"), "SUCCESS k old")
        self.assertIn("future revision", self.ctl("get k --rev 99999999", fails=True))
        self.ctl(f"compaction {new}")
        self.assertIn("has been compacted", self.ctl(f"get k --rev {old}", fails=True))
        self.start(f"watch k --rev {old}").expect("has been compacted")

    def test_leases(self):
        lease = self.ctl("lease grant 600").split()[1]
        self.put(f"k 1 --lease {lease}")
        self.assertIn(lease, self.ctl("lease list"))
        self.assertIn("keys([k])", self.ctl(f"lease timetolive {lease} --keys"))
        self.assertIn("TTL(600)", self.ctl(f"lease keep-alive --once {lease}"))
        self.start(f"lease keep-alive {lease}").expect("TTL(600)")
        self.ctl(f"lease revoke {lease}")
        self.assertIn("lease not found", self.ctl(f"put k 1 --lease {lease}", fails=True))

    def test_watches(self):
        revision, watch = self.put("ka 1"), self.start("watch -i")
        for key in "ka", "kb":
            watch.send(f"watch --rev {revision} --prev-kv {key}")
        watch.expect("PUT ka 1")
        self.put("kb 2")
        self.ctl("del kb")
        watch.expect("PUT ka 1 PUT kb 2 DELETE kb 2 kb")
        watch.send("progress")
        watch.expect("progress notify")

    def test_election(self):
        first, observer = self.start("elect k first"), self.start("elect -l k")
        observer.expect("first")
        second = self.start("elect k second")
        self.wait_count(2)
        self.assertEqual(second.output(), "")
        first.process.terminate()
        for command in second, observer:
            command.expect("second")

    def test_lock_under_run_is_released_when_its_holder_is_killed(self):
        holder = Background(
            self,
            [
                BINARY,
                "-e",
                self.node.address(),
                "run",
                "--",
                "sh",
                "-c",
                'echo $$; exec "$@"',
                "sh",
                ETCDCTL,
                "--endpoints",
                "{http}",
                *self.user_flags,
                "lock",
                "--ttl",
                "3600",
                "k",
            ],
        )
        holder.expect("k/")
        waiter = self.start("lock k")
        self.wait_count(2)
        self.assertEqual(waiter.output(), "")
        os.kill(int(holder.output().split()[0]), signal.SIGKILL)
        waiter.expect("k/")

    def test_password_is_ignored_unless_tokens_are_required(self):
        is_required = bool(self.user_flags)
        self.assertIn(
            "authentication failed" if is_required else "OK",
            self.ctl("--user root:wrong put k1 v", fails=is_required),
        )

    def test_maintenance(self):
        status = self.json("endpoint status")[0]["Status"]
        self.assertIn(
            status["leader"], [member["ID"] for member in self.json("member list")["members"]]
        )
        self.assertGreater(status["dbSize"], 0)
        self.ctl("endpoint health --cluster")
        self.ctl("defrag")
        self.assertEqual(self.ctl("alarm list"), "")
        self.assertIn("moonkeeper users", self.ctl("user list", fails=True))


class Secured(Plaintext):
    @classmethod
    def setUpClass(cls):
        cluster = cls.enterClassContext(secured_cluster())
        cls.node = cluster.wait_leader()
        authorities = pathlib.Path(cluster.directory, "ca.pem")
        authorities.write_text(
            moonkeeper("certificates", env={"MOONKEEPER_DATA_DIR": cls.node.data}).stdout
        )
        cls.endpoint = f"https://127.0.0.1:{cls.node.http}"
        cls.tls_flags = ["--cacert", str(authorities)]
        cls.user_flags = ["--user", "root:" + users(cls.node, "add", "root", "--admin")]

    def test_client_certificate(self):
        tls = pathlib.Path(self.node.cluster.directory, "tls")
        token = users(self.node, "add", "app", "--write", "k")
        self.assertEqual(
            moonkeeper(
                "users", "certificate", "app", str(tls), env={"MOONKEEPER_TOKEN": token}
            ).returncode,
            0,
        )
        self.command = [
            word for word in self.command if word not in self.tls_flags + self.user_flags
        ]
        self.command += [
            f"--cacert={tls}/ca.pem",
            f"--cert={tls}/client.pem",
            f"--key={tls}/client.key",
        ]
        self.assertEqual(self.ctl("put k1 v"), "OK")
        self.assertEqual(self.ctl("get k1"), "k1 v")
        self.assertIn("permission denied", self.ctl("put other v", fails=True))
        users(self.node, "remove", "app")
        self.assertIn("user name is empty", self.ctl("get k1", fails=True))


if __name__ == "__main__":
    main()
