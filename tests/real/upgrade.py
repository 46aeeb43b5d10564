#!/usr/bin/env python3
"""Tests a rolling upgrade from the oldest compatible commit. Requires root."""
import os
import shutil
import subprocess
import sys
import threading
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY, failure, main  # noqa: E402
from hosts import Hosts, in_namespaces, wait_until  # noqa: E402
from retrying_client import RetryingClient  # noqa: E402

SOURCE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..")

# The oldest commit whose disk and wire formats are compatible with the current binary.
OLDEST = "5c4f07d"


def older_binary():
    """Returns the binary of commit OLDEST, building it if necessary. MK_OLDER overrides it."""
    if "MK_OLDER" in os.environ:
        return os.path.abspath(os.environ["MK_OLDER"])
    if subprocess.run(["git", "-C", SOURCE, "cat-file", "-e", OLDEST], stderr=subprocess.DEVNULL, check=False).returncode:
        raise unittest.SkipTest(f"this checkout has no commit {OLDEST} to upgrade from")
    directory = os.path.join(os.path.dirname(BINARY), "older")
    build = os.path.join(directory, OLDEST)
    if not os.path.exists(os.path.join(build, "moonkeeper")):
        shutil.rmtree(directory, ignore_errors=True)
        source = os.path.join(directory, "source")
        os.makedirs(source)
        subprocess.run(f"git -C '{SOURCE}' archive {OLDEST} | tar -x -C '{source}'", shell=True, check=True)
        for step in (["-S", source, "-B", build, "-G", "Ninja", "-DCMAKE_BUILD_TYPE=Debug"],
                     ["--build", build, "--target", "moonkeeper"]):
            subprocess.run(["cmake", *step], check=True, stdout=subprocess.DEVNULL)
    return os.path.join(build, "moonkeeper")


class Writer(threading.Thread):
    """Writes continuously and records the maximum latency."""

    def __init__(self, hosts):
        super().__init__(daemon=True)
        self.client, self.stopping = RetryingClient(hosts.nodes), threading.Event()
        self.written, self.longest = 0, 0.0
        self.start()

    def run(self):
        while not self.stopping.is_set():
            since = time.monotonic()
            self.client.call("propose", "kv", "set", {"key": "n", "value": self.written + 1}, {"id": f"w{self.written}"})
            self.written += 1
            self.longest = max(self.longest, time.monotonic() - since)

    def end(self):
        self.stopping.set()
        self.join(20)
        assert not self.is_alive(), f"a write is stuck: {self.client.last_error}"


class Upgrade(unittest.TestCase):
    def setUp(self):
        self.hosts = Hosts(BINARY)

    def tearDown(self):
        self.hosts.__exit__(*failure(self))

    def test_rolling_upgrade_does_not_stall_writes(self):
        self.hosts.configure("election_ms = { 4000, 5000 },")
        self.hosts.start(binary=older_binary())
        writer = Writer(self.hosts)
        for host in self.hosts.nodes:
            self.assertEqual(host.stop(), 0)
            host.start()
            self.hosts.wait_settled()
            wait_until(lambda n=writer.written: writer.written > n + 10, 20, "writes to resume")
        writer.end()
        print(f"{writer.written} writes, maximum latency {writer.longest * 1000:.0f} ms")
        self.assertLess(writer.longest, 4, "a write waited for an election timeout")


if __name__ == "__main__":
    in_namespaces()
    main()
