#!/usr/bin/env python3
"""Runs conf/examples/etcd/ and the migration commands of scripts/etcd.md, with TLS and a user."""
import contextlib
import os
import pathlib
import re
import shutil
import subprocess
import sys
import textwrap
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import Cluster, wait_until  # noqa: E402
from command import BINARY, environment, main, moonkeeper  # noqa: E402
from etcd_gateway import APP  # noqa: E402
from etcd_grpc import EtcdClient  # noqa: E402
from postgres import Etcd  # noqa: E402
from secured import secured_cluster, users  # noqa: E402

SOURCE = pathlib.Path(__file__).resolve().parents[2]
PAGE = SOURCE / "scripts/etcd.md"
EXAMPLES = SOURCE / "conf/examples/etcd"
GOPATH = pathlib.Path("/usr/share/gocode")
SYSTEM_PYTHON = "/usr/bin/python3"  # Debian's packages are not installed for other interpreters.
PREFIX = {"key": b"/app/", "range_end": b"/app0"}


def code_blocks(heading, language):
    section = PAGE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return [
        textwrap.dedent(block) for block in re.findall(rf"```{language}\n(.*?) *```", section, re.S)
    ]


def pairs(client):
    return {kv["key"]: kv.get("value") for kv in client.call("Range", **PREFIX).get("kvs", [])}


class Examples(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cluster = cls.enterClassContext(secured_cluster())
        cls.node, cls.directory = cluster.wait_leader(), pathlib.Path(cluster.directory)
        (cls.directory / "ca.pem").write_text(
            moonkeeper("certificates", env={"MOONKEEPER_DATA_DIR": cls.node.data}).stdout
        )
        cls.token = users(cls.node, "add", "app", "--write", "/app/")

    def setUp(self):
        self.client = self.enterContext(
            contextlib.closing(EtcdClient(self.node.http, self.token, tls=True))
        )
        self.client.call("DeleteRange", **PREFIX)

    def localize(self, code):
        return code.replace("node1", "127.0.0.1").replace("7119", str(self.node.http))

    def start(self, command, **variables):
        process = self.enterContext(
            subprocess.Popen(
                command,
                cwd=self.directory,
                stdout=subprocess.PIPE,
                text=True,
                env=environment({"TOKEN": self.token, **variables}),
            )
        )
        self.addCleanup(process.kill)
        return process

    def output_of(self, command, **variables):
        process = self.start(command, **variables)
        output, _ = process.communicate(timeout=400)
        self.assertEqual(process.returncode, 0)
        return output.splitlines()

    def test_python(self):
        if subprocess.run(
            [SYSTEM_PYTHON, "-c", "import etcd3"], stderr=subprocess.DEVNULL, check=False
        ).returncode:
            self.skipTest("requires etcd3: apt-get install python3-etcd3")
        code = (EXAMPLES / "register.py").read_text()
        self.assertEqual(
            self.output_of([SYSTEM_PYTHON, "-c", self.localize(code)]),
            re.findall(r"print\(.*# (.*)", code),
        )

    def test_go(self):
        library = GOPATH / "src/go.etcd.io/etcd"
        if not (shutil.which("go") and library.exists()):
            self.skipTest("requires Go: apt-get install golang-go golang-etcd-server-dev")
        code = (EXAMPLES / "lock.go").read_text()
        code = code if (library / "client/v3").exists() else code.replace("client/v3", "clientv3")
        (self.directory / "main.go").write_text(self.localize(code))
        output = self.output_of(
            ["go", "run", "main.go"],
            GO111MODULE="off",
            GOPATH=str(GOPATH),
            SSL_CERT_FILE="ca.pem",
            GOCACHE=os.path.join(os.path.dirname(BINARY), "go-cache"),
        )
        self.assertEqual(output, re.findall(r"Println\(.*// (.*)", code))
        self.assertEqual(pairs(self.client), {b"/app/release": b"42"})

    @unittest.skipUnless(
        shutil.which("etcd") and shutil.which("etcdctl"), "requires etcd-server and etcd-client"
    )
    def test_migration(self):
        etcd = Etcd()
        self.addCleanup(etcd.end)
        source = self.enterContext(contextlib.closing(EtcdClient(int(etcd.address.split(":")[1]))))
        mirror, compare = (
            self.localize(code).replace("etcd1:2379", etcd.address)
            for code in code_blocks("Migrating from etcd", "sh")
        )
        destination = self.client
        if "--dest-user" not in "".join(
            self.output_of(["etcdctl", "make-mirror", "--help"])
        ):  # etcdctl 3.4
            port = self.enterContext(Cluster(BINARY, n=1, apps=APP)).wait_settled().http
            destination = self.enterContext(contextlib.closing(EtcdClient(port)))
            mirror, compare = (
                re.sub(r"--(dest-)?(cacert|user) \S+", "", code).replace(
                    f"https://127.0.0.1:{self.node.http}", f"127.0.0.1:{port}"
                )
                for code in (mirror, compare)
            )

        def put_many(first):
            source.call(
                "Txn",
                success=[
                    {"request_put": {"key": b"/app/%d" % i, "value": os.urandom(i % 50)}}
                    for i in range(first, first + 100)
                ],
            )

        def wait_mirrored():
            expected = pairs(source)

            def is_mirrored():
                self.assertIsNone(process.poll(), "the mirror has exited")
                count = destination.call("Range", **PREFIX, count_only=True).get("count")
                return count == len(expected) and pairs(destination) == expected

            wait_until(is_mirrored, 120, "the mirror to catch up")

        for first in 0, 100, 200:
            put_many(first)
        source.call("Put", key=b"/other", value=b"outside the prefix")
        process = self.start(["sh", "-c", "exec " + mirror])
        wait_mirrored()
        put_many(250)
        source.call("DeleteRange", key=b"/app/10", range_end=b"/app/12")
        source.call("Put", key=b"/app/large", value=os.urandom(1000000))
        wait_mirrored()
        theirs, ours = self.output_of(["bash", "-eo", "pipefail", "-c", compare])
        self.assertEqual(theirs, ours)


if __name__ == "__main__":
    main()
