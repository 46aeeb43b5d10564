#!/usr/bin/env python3
"""Runs the commands of conf/guide/clients.md and its example program on a cluster that `init` has
created. Requires root."""
import contextlib
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, wait_until  # noqa: E402
from command import BINARY, failure, main  # noqa: E402
from hosts import Hosts, in_namespaces  # noqa: E402
from msgpack_rpc import Client  # noqa: E402

SOURCE = pathlib.Path(__file__).resolve().parents[3]
PAGE = (SOURCE / "conf/guide/clients.md").read_text()
PROGRAM, *ADDRESSES = re.search(r"app\$ +python3 (.*)", PAGE)[1].split()

# Each of these programs imports the example, and injects a fault at one point.
PAUSED_BEFORE_WRITE = """
import os, shop, signal
write = shop.write
def write_late(command, args, deadline=None, **options):
    if command == "set":
        print("pausing", flush=True)
        os.kill(os.getpid(), signal.SIGSTOP)
    return write(command, args, **options)  # as if the deadline had been checked before the pause
shop.write = write_late
shop.lead("shop", shop.report)
"""
LOST_REPLIES = """
import http.client, itertools, shop
receive, losses = http.client.HTTPConnection.getresponse, itertools.cycle([True, False])
def receive_every_other(connection):
    response = receive(connection)
    if next(losses):
        raise ConnectionResetError
    return response
http.client.HTTPConnection.getresponse = receive_every_other
shop.lead("shop", shop.report)
"""
LATE_FIRST_RENEWAL = """
import shop, sys
write, commands = shop.write, []
def write_and_record(command, *args, **options):
    reply = write(command, *args, **options)
    commands.append(command)
    return reply
shop.write, shop.now = write_and_record, lambda: 0.9 * shop.TTL_S if "lease_keep" in commands else 0
shop.lead("shop", lambda *_: sys.exit(f"working after {commands.count('lease_keep')} renewals"))
"""


class Example(unittest.TestCase):
    def setUp(self):
        self.hosts = Hosts(BINARY)
        self.addCleanup(lambda: self.hosts.__exit__(*failure(self)))
        self.directory = pathlib.Path(self.hosts.directory)
        first, *others = self.hosts.nodes
        join = re.search(
            r"moonkeeper join \S+",
            self.sh(first, f"moonkeeper init --address {first.host} --name n1"),
        )[0]
        for host in others:
            self.sh(host, f"{join} --name {host.name}")
        for host in self.hosts.nodes:
            host.start()
        self.hosts.wait_settled(voters=3)
        self.sh(first, "\n".join(re.findall(r"host1\$ +(.*)", PAGE)))
        shutil.copy(SOURCE / "conf/examples/clients" / PROGRAM, self.directory)

    def sh(self, host, script):
        result = host.run(
            [
                "sh",
                "-ec",
                f'cd "$1"; moonkeeper() {{ "$0" "$@"; }}; {script}',
                BINARY,
                self.directory,
            ]
        )
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout

    def start(self, *arguments):
        process = self.enterContext(
            subprocess.Popen(
                [sys.executable, *arguments, *ADDRESSES],
                cwd=self.directory,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
            )
        )
        self.addCleanup(process.kill)
        os.set_blocking(process.stdout.fileno(), False)
        return process

    def expect(self, process, pattern):
        """Waits for further output that matches, and returns the groups as numbers."""
        output = bytearray()

        def match():
            output.extend(process.stdout.read() or b"")
            return re.search(pattern, output.decode())

        try:
            return [*map(int, wait_until(match, TIMEOUT, pattern).groups())]
        finally:
            print(output.decode(), end="")

    def next_report(self, process):
        """Returns the number and the fencing token."""
        return self.expect(process, r"submitted report (\d+) with token (\d+)\n")

    def query(self, *params):
        with contextlib.closing(Client(self.hosts.wait_leader().address(), TIMEOUT)) as client:
            return client.call("query", *params)

    def assert_each_report_has_one_task(self, count):
        runs = self.query("mk.jobs", "runs", {"queue": "tasks"})["runs"]
        tasks = (
            json.loads(
                self.sh(self.hosts.wait_leader(), f"moonkeeper tasks show {run['id']} -o json")
            )
            for run in runs
        )
        self.assertEqual(
            sorted(task["args"]["number"] for task in tasks),
            list(range(1, max(count, len(runs)) + 1)),
        )

    def test_leader_outlasts_a_hung_node_and_a_killed_one(self):
        first, second, _ = self.hosts.nodes
        leader = self.start(PROGRAM)
        _, token = self.next_report(leader)
        standby = self.start(PROGRAM)

        def assert_still_leading():
            for _ in range(3):  # The first two may have begun before the fault.
                self.assertEqual(self.next_report(leader)[1], token)

        os.kill(first.node_pid(), signal.SIGSTOP)
        assert_still_leading()
        os.kill(first.node_pid(), signal.SIGCONT)
        self.hosts.wait_settled()
        second.kill(guardian=True)
        assert_still_leading()
        self.assertIsNone(standby.stdout.read())
        self.assert_each_report_has_one_task(7)

    def test_leader_that_is_paused_past_its_lease_is_fenced(self):
        paused = self.start("-c", PAUSED_BEFORE_WRITE)
        self.expect(paused, "pausing")
        successor = self.start(PROGRAM)
        self.assertEqual(self.next_report(successor)[0], 1)
        paused.send_signal(signal.SIGCONT)
        self.expect(paused, "409 .*fenced")
        self.assert_each_report_has_one_task(1)

    def test_late_replies_extend_no_lease_and_lost_ones_repeat_no_write(self):
        self.assertEqual(
            self.expect(self.start("-c", LATE_FIRST_RENEWAL), r"working after (\d+) renewals"), [2]
        )
        self.assertEqual(self.query("kv", "list", {"prefix": "lock/shop/"})["items"], [])
        self.next_report(self.start("-c", LOST_REPLIES))
        record = self.query("kv", "get", {"key": "shop/reports"})
        self.assertEqual(record["changes"], record["value"])
        self.assert_each_report_has_one_task(1)


if __name__ == "__main__":
    in_namespaces()
    main()
