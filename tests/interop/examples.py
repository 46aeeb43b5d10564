#!/usr/bin/env python3
"""Runs examples with real servers: announce with Knot DNS, steps with PostgreSQL and nginx, and the hook from the
reference of mk.net with HAProxy."""
import base64
import os
import pathlib
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import unittest

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent / "lib"))
os.environ["PATH"] += ":/usr/sbin"
import postgres  # noqa: E402
from cluster import Cluster, reserve_port, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402

LUA = HERE.parent.parent / "lua"
TIMEOUT = 60
KEY = base64.b64encode(b"a key that only this test uses..").decode()

KNOT = """
server:
  rundir: {directory}
  listen: 127.0.0.1@{port}
log:
  - target: stderr
    any: error
database:
  storage: {directory}
key:
  - id: moonkeeper
    algorithm: hmac-sha256
    secret: {key}
acl:
  - id: announce
    key: moonkeeper
    action: update
zone:
  - domain: example
    file: {directory}/zone
    acl: announce
"""
ZONE = "example. 60 SOA ns.example. root.example. 1 60 60 60 60\nexample. 60 NS ns.example.\nns.example. 60 A 192.0.2.53\n"

NGINX = """
daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off;
    client_body_temp_path spool; proxy_temp_path spool; fastcgi_temp_path spool;
    uwsgi_temp_path spool; scgi_temp_path spool;
    server { listen 127.0.0.1:%d; root store; dav_methods PUT; }
}
"""


class Example(unittest.TestCase):
    def setUp(self):
        self.cluster = self.enterContext(Cluster(BINARY))
        self.cluster.wait_settled(TIMEOUT)
        self.directory = pathlib.Path(self.cluster.directory)

    def spawn(self, *argv):
        process = self.enterContext(subprocess.Popen(argv))
        self.addCleanup(process.terminate)

    def cli(self, *args):
        node = next(node for node in self.cluster.nodes if node.process.poll() is None)
        return moonkeeper(*args, env={"MOONKEEPER_DATA_DIR": node.data}, timeout=TIMEOUT)

    def deploy(self, script, config=""):
        (self.directory / "config.lua").write_text(f"return {{ {config} }}")
        done = self.cli(
            "apps",
            "deploy",
            "example",
            str(script),
            "--config",
            str(self.directory / "config.lua"),
            "--trial",
            "0",
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)


@unittest.skipUnless(shutil.which("knotd"), "knot is not installed")
class Announce(Example):
    def knotc(self, *args):
        return subprocess.run(
            ["knotc", "-c", self.directory / "knot.conf", *args], capture_output=True, text=True
        ).stdout

    def wait_announced(self):
        def is_announced():
            leader = self.cluster.leader()
            return leader and self.knotc("zone-read", "example", "leader", "A").split()[3:] == [
                "A",
                f"192.0.2.{leader.name[1]}",
            ]

        wait_until(is_announced, TIMEOUT, "the record of the leader")

    def configure(self, key):
        self.deploy(
            LUA / "examples/announce/announce.lua",
            f'server = "127.0.0.1:{self.port}", zone = "example", name = "leader.example", key_name = "moonkeeper", '
            f'key = "{key}", addresses = {{ n1 = "192.0.2.1", n2 = "192.0.2.2", n3 = "192.0.2.3" }}',
        )

    def test_record_follows_the_leader_and_respects_a_newer_token(self):
        self.port = reserve_port()
        (self.directory / "zone").write_text(ZONE)
        (self.directory / "knot.conf").write_text(
            KNOT.format(directory=self.directory, port=self.port, key=KEY)
        )
        self.spawn("knotd", "-c", self.directory / "knot.conf")
        self.configure(base64.b64encode(b"wrong").decode())
        wait_until(
            lambda: "is not signed" in self.cli("status").stdout, TIMEOUT, "the health problem"
        )
        self.configure(KEY)
        self.wait_announced()
        self.cluster.wait_leader().stop()
        self.wait_announced()

        for command in (
            ["zone-begin"],
            ["zone-unset", "_token.leader"],
            ["zone-set", "_token.leader", "0", "TXT", "999999"],
            ["zone-commit"],
        ):
            self.assertIn("OK", self.knotc(command[0], "example", *command[1:]))
        wait_until(lambda: self.cli("transfer").returncode == 0, TIMEOUT, "the transfer")
        wait_until(
            lambda: "has a newer or invalid token" in self.cli("status").stdout,
            TIMEOUT,
            "the refusal",
        )


@unittest.skipUnless(
    postgres.BIN and shutil.which("nginx") and shutil.which("curl") and os.geteuid() == 0,
    "requires root, postgresql, nginx and curl",
)
class Steps(Example):
    def start_database(self):
        """Returns the connection string."""
        directory = self.enterContext(tempfile.TemporaryDirectory())
        shutil.chown(directory, "postgres")
        subprocess.run(
            [
                *postgres.AS_POSTGRES,
                f"{postgres.BIN}/initdb",
                "--no-sync",
                "-A",
                "trust",
                directory,
            ],
            check=True,
            stdout=subprocess.DEVNULL,
            cwd="/",
        )
        self.spawn(
            "env",
            "-C",
            "/",
            *postgres.AS_POSTGRES,
            f"{postgres.BIN}/postgres",
            "-D",
            directory,
            "-k",
            directory,
            "-h",
            "",
            "-c",
            "log_min_messages=fatal",
        )
        database = f"host={directory} user=postgres"
        wait_until(
            lambda: subprocess.run(
                ["psql", database, "-c", "CREATE TABLE orders AS SELECT 4711 AS id"],
                capture_output=True,
            ).returncode
            == 0,
            TIMEOUT,
            "PostgreSQL",
        )
        return database

    def test_job_resumes_at_the_upload_on_another_node(self):
        port, store = reserve_port(), self.directory / "store"
        store.mkdir()
        self.deploy(
            LUA / "examples/steps/dump.lua",
            f'database = "{self.start_database()}", directory = "{self.directory}", url = "http://127.0.0.1:{port}", '
            "verify_after_ms = 500, retry_ms = 300",
        )
        self.cli("kv", "set", "dump/active/monday", "new")
        wait_until(
            lambda: "curl failed" in self.cli("kv", "get", "dump/active/monday").stdout,
            TIMEOUT,
            "the first upload",
        )
        dumped = (self.directory / "monday.dump").read_bytes()
        holder = re.search(r"^dump\s+(n\d)", self.cli("singletons", "list").stdout, re.M)[1]
        next(node for node in self.cluster.nodes if node.name == holder).stop()

        (self.directory / "nginx.conf").write_text(NGINX % port)
        self.spawn("nginx", "-e", "stderr", "-p", self.directory, "-c", "nginx.conf")
        wait_until(
            lambda: "monday" in self.cli("kv", "get", "dump/last").stdout,
            TIMEOUT,
            "the end of the job",
        )
        self.assertEqual((store / "monday.dump").read_bytes(), dumped)
        self.assertIn(
            b"4711", subprocess.check_output(["pg_restore", "-f", "-", store / "monday.dump"])
        )
        self.assertFalse((self.directory / "monday.dump").exists())


@unittest.skipUnless(shutil.which("haproxy"), "haproxy is not installed")
class Haproxy(Example):
    def state(self, server):
        with socket.socket(socket.AF_UNIX) as admin:
            if admin.connect_ex(str(self.directory / "admin.sock")) != 0:
                return None
            admin.sendall(b"show stat\n")
            with admin.makefile() as reply:
                return next(
                    line.split(",")[17] for line in reply if line.startswith(f"web,{server},")
                )

    def test_server_of_an_offline_node_is_disabled(self):
        (self.directory / "haproxy.cfg").write_text(
            f"global\n  stats socket {self.directory}/admin.sock level admin\n"
            f"listen web\n  bind {self.directory}/web.sock\n"
            + "".join(f"  server n{i} 127.0.0.1:{i}\n" for i in (1, 2, 3))
        )
        self.spawn("haproxy", "-db", "-q", "-f", self.directory / "haproxy.cfg")
        wait_until(lambda: self.state("n1"), TIMEOUT, "HAProxy")
        section = (LUA / "reference/io.md").read_text().split("\n## Sockets\n")[1]
        source = re.search(r"```lua\n(.*?)```", section, re.S)[1]
        self.assertLess(source.count("\n"), 15)
        (self.directory / "hook.lua").write_text(
            source.replace("/run/haproxy", str(self.directory))
        )
        self.deploy(self.directory / "hook.lua")
        node = self.cluster.nodes[0]
        node.stop()
        wait_until(lambda: self.state("n1") == "MAINT", TIMEOUT, "the server to be disabled")
        node.start()
        wait_until(lambda: self.state("n1") == "no check", TIMEOUT, "the server to be enabled")


if __name__ == "__main__":
    main()
