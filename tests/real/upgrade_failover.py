#!/usr/bin/env python3
"""Tests exclusive work in a cluster that mixes this build with one that has the next cluster version. Requires root."""
import os
import pathlib
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY, failure, main  # noqa: E402
from hosts import Hosts, in_namespaces, wait_until  # noqa: E402
from releases import NEXT_BINARY  # noqa: E402
from scheduling import suite  # noqa: E402
from virtual_ip import checked, create_cluster  # noqa: E402

TIMEOUT = 60
# Usage: sh PROGRAM KIND. The kernel's lock detects a second instance.
PROGRAM = """
cd "$(dirname "$0")"
exec 9> "$1.lock"
flock -n 9 || echo "$1" >> overlaps
echo "$MOONKEEPER_NODE" > "$1.node"
exec sleep 1000
"""
# `moonkeeper services` recognizes a service by the name of its singleton.
SINGLETON = """
local mk = require "moonkeeper"
mk.singleton("service/web", function() mk.exec.spawn { "sh", "%s", "singleton" } end)
"""
PROGRAMS = 'return { programs = { { name = "leader", argv = { "sh", "%s", "leader" } } } }'
WORKERS = """
return { workers = { { name = "sticky", argv = { "sh", "%s", "sticky" } } } }
"""


@suite("long")
class MixedCluster(unittest.TestCase):
    def setUp(self):
        self.hosts = Hosts(BINARY)
        self.addCleanup(lambda: self.hosts.__exit__(*failure(self)))
        create_cluster(self.hosts)
        self.directory = pathlib.Path(self.hosts.directory)
        self.new, self.old, self.third = self.hosts.nodes
        program = self.write("program.sh", PROGRAM)
        self.cli("apps", "deploy", "web", self.write("web.lua", SINGLETON % program), "--trial", "0")
        self.cli("apps", "deploy", "worker", "bundled:worker", "--trial", "0",
                 "--config", self.write("workers.lua", WORKERS % program))
        self.cli("apps", "deploy", "leader", "bundled:leader", "--trial", "0",
                 "--config", self.write("programs.lua", PROGRAMS % program))
        self.upgrade(self.new)

    def write(self, name, text):
        (self.directory / name).write_text(text)
        return str(self.directory / name)

    def run_cli(self, *arguments):
        return self.new.run([BINARY, *arguments])

    def cli(self, *arguments):
        return checked(self.run_cli(*arguments))

    def upgrade(self, host):
        self.assertEqual(host.stop(), 0)
        self.start(host, NEXT_BINARY)

    def start(self, host, binary):
        host.start(binary=binary)
        self.hosts.wait_settled(TIMEOUT)
        wait_until(lambda: self.run_cli("status").returncode == 0, TIMEOUT, "a healthy cluster")

    def wait_for_work_on(self, host):
        wait_until(lambda: [path.read_text().strip() for path in self.directory.glob("*.node")] == [host.name] * 3,
                   TIMEOUT, f"all work to run on {host.name}")

    def test_work_moves_between_the_releases_without_overlap(self):
        self.cli("drain", self.third.name)
        for source, target in (self.old, self.new), (self.new, self.old):
            self.run_cli("drain", source.name, "--deadline", "0")  # A second drain cannot complete.
            self.wait_for_work_on(target)
            self.cli("undrain", source.name)
        for source, binary, target in (self.old, BINARY, self.new), (self.new, NEXT_BINARY, self.old):
            source.kill(guardian=True)
            self.wait_for_work_on(target)
            self.start(source, binary)
        self.assertFalse((self.directory / "overlaps").exists())


if __name__ == "__main__":
    in_namespaces()
    main()
