#!/usr/bin/env python3
"""Tests the recipe "Keep a program running through an upgrade", from the newest release to this build."""
import configparser
import contextlib
import os
import pathlib
import re
import shlex
import subprocess
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, environment, main, moonkeeper  # noqa: E402
from msgpack_rpc import Client  # noqa: E402
from releases import NEWEST, SOURCE, released_binary  # noqa: E402
from scheduling import needs_release  # noqa: E402
from secured import SETTINGS  # noqa: E402

PROGRAM = "#!/bin/sh\necho $$ >> pids\nexec sleep infinity\n"


@needs_release
class LockRecipe(unittest.TestCase):
    def administer(self, node, *arguments):
        flags = "--timeout", f"{TIMEOUT}s"
        env = {"MOONKEEPER_DATA_DIR": node.data}
        done = moonkeeper(*arguments, *flags, env=env, timeout=2 * TIMEOUT)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def start_unit(self, binary, command):
        """Runs the command as on a host that is not a member, which knows nothing but the token."""
        unit = self.enterContext(subprocess.Popen(command, executable=binary, env=environment()))
        self.addCleanup(unit.terminate)
        return unit

    def wait_renewal(self, node):
        """Waits until the oldest ticket's lease has been renewed."""
        with contextlib.closing(Client(node.address())) as client:
            ticket = client.call("query", "kv", "list", {"prefix": "lock/poller/"})["items"][0]
            remaining_ms = []

            def has_increased():
                lease = client.call("query", "kv", "lease", {"id": ticket["lease"]})
                remaining_ms.append(lease["remaining_ms"])
                return remaining_ms[-1] > min(remaining_ms)

            wait_until(has_increased, TIMEOUT, "a renewal")

    def test_program_keeps_its_pid(self):
        text = (SOURCE / "lua/guide/recipes.md").read_text()
        text = text.replace("/etc/poller", "poller").replace("/usr/local/bin/poller", "./poller")
        unit = configparser.ConfigParser()
        unit.read_string(re.search(r"(?s)```ini\n(# poller.service.*?)```", text)[1])
        command = shlex.split(unit["Service"]["ExecStart"])
        add_user = re.search(r"moonkeeper (users add poller .*) > poller.token", text)[1]

        older = released_binary(NEWEST)
        cluster = self.enterContext(Cluster(older, extra=SETTINGS, election_ms=SHORT_ELECTION_MS))
        self.enterContext(contextlib.chdir(cluster.directory))
        token = self.administer(cluster.nodes[0], *add_user.split())
        cluster.wait_applied(cluster.nodes[0])
        for name, contents in ("poller.token", token), ("poller", PROGRAM), ("pids", ""):
            pathlib.Path(name).touch(0o700)
            pathlib.Path(name).write_text(contents)

        def pids():
            return pathlib.Path("pids").read_text().split()

        holder = self.start_unit(older, command)
        first = wait_until(pids, TIMEOUT, "the program")
        self.start_unit(BINARY, command)
        cluster.binary = BINARY
        for node in cluster.nodes:
            self.administer(node, "drain", node.name)
            node.stop()
            # A holder that knew only this node would survive a quick restart too.
            cluster.wait_offline(node)
            self.wait_renewal(next(x for x in cluster.nodes if x is not node))
            node.start()
            cluster.wait_settled()
            self.administer(node, "undrain", node.name)
        self.assertEqual((holder.poll(), pids()), (None, first))
        self.assertTrue(os.path.exists(f"/proc/{first[0]}"))

        holder.terminate()
        wait_until(lambda: len(pids()) == 2, TIMEOUT, "the other host to start the program")
        self.assertFalse(os.path.exists(f"/proc/{first[0]}"))


if __name__ == "__main__":
    main()
