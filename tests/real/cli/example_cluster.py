#!/usr/bin/env python3
"""Follows conf/cluster/README.md. Requires root, because the fixed ports need a network namespace."""
import json
import os
import pathlib
import re
import signal
import subprocess
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, wait_until  # noqa: E402
from command import BINARY, environment, main, moonkeeper  # noqa: E402
from hosts import in_namespaces, ip  # noqa: E402

SOURCE = pathlib.Path(__file__).resolve().parents[3]
PAGE = (SOURCE / "conf/cluster/README.md").read_text()
*STARTS, WRITE = [line.split() for line in re.findall(r"(?m)^    moonkeeper (.*)", PAGE)]


class Terminal:
    """A node in the foreground."""

    def __init__(self, arguments):
        self.arguments = arguments
        self.path = pathlib.Path(pathlib.Path(arguments[-1]).stem + ".out")
        with self.path.open("w") as output:
            self.process = subprocess.Popen(
                [BINARY, *arguments], stdout=output, stderr=output, env=environment()
            )

    def expect(self, pattern):
        wait_until(
            lambda: re.search(pattern, self.path.read_text()), TIMEOUT, f"{pattern} in {self.path}"
        )

    def interrupt(self):
        self.process.send_signal(signal.SIGINT)
        return self.process.wait(TIMEOUT)


class ExampleCluster(unittest.TestCase):
    def start(self, arguments):
        terminal = Terminal(arguments)
        self.addCleanup(terminal.interrupt)
        return terminal

    def test_hooks_are_those_of_the_readme(self):
        hooks = (SOURCE / "conf/cluster/hooks.lua").read_text()
        self.assertIn(f"-- hooks.lua\n{hooks}```", (SOURCE / "README.md").read_text())

    def test_three_nodes_elect_commit_and_fail_over(self):
        ip("link", "set", "lo", "up")
        os.chdir(self.enterContext(tempfile.TemporaryDirectory(prefix="moonkeeper-")))
        os.symlink(SOURCE / "conf", "conf")
        terminals = {f"n{i}": self.start(arguments) for i, arguments in enumerate(STARTS, 1)}
        self.assertEqual(len(terminals), 3)
        for terminal in terminals.values():
            terminal.expect("new term")
            terminal.expect("new leader")

        written = moonkeeper(*WRITE, "-o", "json")
        self.assertEqual(written.returncode, 0, written.stderr)
        index = json.loads(written.stdout)["index"]
        for terminal in terminals.values():
            terminal.expect(rf"committed.* index={index}\b")

        leader = re.findall(r"new leader.* id=(n\d)", terminals["n1"].path.read_text())[-1]
        stopped = terminals.pop(leader)
        self.assertEqual(stopped.interrupt(), 0)
        successor = rf"new leader.* id=({'|'.join(terminals)})"
        for terminal in terminals.values():
            terminal.expect(rf"(?s)index={index}\b.*{successor}")
        self.start(stopped.arguments).expect(successor)
        self.assertIn("hello", moonkeeper("kv", "get", "greeting").stdout)


if __name__ == "__main__":
    in_namespaces()
    main()
