"""Puts a cluster of three nodes into the states in which its commands and its dashboard are tested."""
import contextlib
import os
import pathlib
import signal
import subprocess

from cluster import Cluster, wait_until
from command import BINARY, failure
from hosts import in_namespaces, ip

TIMEOUT = 60


def isolate():
    """Enters namespaces in which a test can mount a disk and block ports."""
    in_namespaces()
    ip("link", "set", "lo", "up")
    # The rule for local addresses comes first by default, so no other could block a port.
    ip("rule", "add", "priority", "10", "table", "local")
    ip("rule", "delete", "priority", "0")


class TroubledCluster:
    """A mixin for a TestCase. The faults are seen from n1."""

    def start_cluster(self, files, extra="", has_small_disk=False, **options):
        """Starts the nodes, enters their directory, and writes the files there."""
        extra += "limits = { segment_bytes = 1048576 },"
        self.cluster = Cluster(BINARY, extra=extra, **options)
        self.n1, self.n2, self.n3 = self.cluster.nodes
        if has_small_disk:
            os.mkdir(self.n1.data, 0o700)
            mount = ["mount", "-t", "tmpfs", "-o", "size=16m,mode=700", "tmpfs", self.n1.data]
            subprocess.run(mount, check=True)
        self.cluster.__enter__()
        self.addCleanup(lambda: self.cluster.__exit__(*failure(self)))
        if has_small_disk:
            self.addCleanup(subprocess.run, ["umount", "--lazy", self.n1.data], check=True)
        self.enterContext(contextlib.chdir(self.cluster.directory))
        for name, text in files.items():
            pathlib.Path(name).write_text(text)

    def wait_for_problem(self, code):
        wait_until(lambda: f"'{code}'" in str(self.n1.status()), TIMEOUT, code)

    def prohibit(self, *ports):
        """Blocks TCP for each ("dport" or "sport", port). Returns a context that ends this."""
        stack = self.enterContext(contextlib.ExitStack())
        for direction, port in ports:
            rule = "priority", "5", "ipproto", "tcp", direction, str(port), "prohibit"
            ip("rule", "add", *rule)
            stack.callback(ip, "rule", "delete", *rule)
        return stack

    def cut_off_n1(self):
        """Blocks the peer port of n1. Returns a context that ends this."""
        partition = self.prohibit(("dport", self.n1.peer), ("sport", self.n1.peer))
        self.wait_for_problem("no_quorum")
        return partition

    def kill_majority(self):
        for node in self.n3, self.n2:
            node.kill(guardian=True)
        self.wait_for_problem("no_quorum")

    def silence_majority(self):
        """Like a host that is switched off, a suspended node lets each connection time out."""
        for node in self.n2, self.n3:
            os.kill(node.node_pid(), signal.SIGSTOP)
        wait_until(
            lambda: not any(peer["online"] for peer in self.n1.status()["peers"]),
            TIMEOUT,
            "the links to fail",
        )
        self.wait_for_problem("no_quorum")

    def restart_n1_alone(self):
        for node in self.cluster.nodes:
            node.kill(guardian=True)
        self.n1.start()
        self.wait_for_problem("no_quorum")

    def fill_disk(self, run_on_n2):
        """Fills the small disk of n1, which misses all later changes. run_on_n2(command) runs a
        subcommand."""
        with open(os.path.join(self.n1.data, "ballast"), "wb", buffering=0) as ballast:
            with self.assertRaises(OSError):
                while True:
                    ballast.write(bytes(4096))

        def is_full():
            run_on_n2("kv set filler " + "x" * 100000)
            return self.n1.status()["disk"]["full"]

        wait_until(is_full, TIMEOUT, "a full disk")
        self.wait_for_problem("disk_full")
