#!/usr/bin/env python3
"""Follows the documented upgrade procedure on three hosts that were set up with init and join, while they run
a long cron job, a worker, queued tasks and a virtual IP address. Requires root.

Prints the longest period for which the address was unassigned."""
import collections
import json
import os
import pathlib
import subprocess
import sys
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from command import BINARY, main  # noqa: E402
from hosts import Hosts, in_namespaces, wait_until  # noqa: E402
from scheduling import suite  # noqa: E402
from virtual_ip import SECONDS, ArpProber, checked, create_cluster  # noqa: E402

ADDRESS = "10.0.0.100"
TASKS = 24

# Each program appends its start and its end to the file "log". A cron run lasts until the test ends it.
APPS = {
    "vip": """addresses = { { address = "ADDRESS/24", interface = "eth0", check = { argv = { "true" } },
        interval_ms = 300, rise = 8 } }""",
    "cron": """jobs = { { name = "long", schedule = "@yearly", cwd = "DIRECTORY", argv = { "sh", "-c",
        "echo cron start >> log; until rm finish 2> /dev/null; do sleep 0.1; done; echo cron end >> log" } } }""",
    "worker": """workers = { { name = "service", labels = { "app" },
        cwd = "DIRECTORY", argv = { "sh", "-c", [[echo worker start >> log
        trap 'sleep 0.3; echo worker end >> log; exit' TERM; while :; do sleep 0.1; done]] } } }""",
    "tasks": """slots = 1, kinds = { nap = { argv = { "sh", "-c",
        "cd DIRECTORY; echo task start >> log; sleep 1; echo task end >> log" } } }""",
}


def poll(condition, what):
    """Like wait_until, but with a longer interval for conditions that start a process."""
    wait_until(lambda: condition() or time.sleep(0.1), SECONDS, what)


@suite("long")
class Maintenance(unittest.TestCase):
    def setUp(self):
        self.hosts = self.enterContext(Hosts(BINARY))
        self.directory = pathlib.Path(self.hosts.directory)
        self.log = self.directory / "log"
        self.log.touch()
        create_cluster(self.hosts)
        for name in "n1", "n2":
            self.moonkeeper("labels", "add", name, "app")
        for name, settings in APPS.items():
            path = self.directory / f"{name}.lua"
            path.write_text(
                f"return {{ {settings} }}".replace("ADDRESS", ADDRESS).replace(
                    "DIRECTORY", str(self.directory)
                )
            )
            self.moonkeeper(
                "apps", "deploy", name, f"bundled:{name}", "--config", str(path), "--trial", "100ms"
            )

    def moonkeeper(self, *arguments):
        return checked(self.hosts.nodes[0].moonkeeper(*arguments))

    def count(self):
        return collections.Counter(self.log.read_text().splitlines())

    def drain(self, host):
        """Drains a host, and ends the cron run if the command reports that it is waiting for it."""
        with subprocess.Popen(
            host.command([BINARY, "drain", host.name, "--deadline", "60s"]),
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        ) as drain:
            output = ""
            for line in drain.stdout:
                output += line
                if "long" in line and self.count()["cron end"] == 0:
                    (self.directory / "finish").touch()
        self.assertEqual(drain.returncode, 0, output)

    def test_the_upgrade_procedure_interrupts_nothing(self):
        self.moonkeeper("cron", "run", "long")
        poll(
            lambda: self.count()["cron start"] and self.count()["worker start"],
            "the programs to start",
        )
        job = json.loads(self.moonkeeper("cron", "list", "-o", "json"))[0]
        order = sorted(self.hosts.nodes, key=lambda host: host.name != job["running"]["node"])
        with ArpProber(self.hosts, [ADDRESS]) as arp:
            wait_until(lambda: arp.responders(ADDRESS), SECONDS, "the address to be assigned")
            since = time.monotonic()
            for _ in range(TASKS):
                self.moonkeeper("tasks", "submit", "nap")
            for host in order:
                self.drain(host)
                self.assertRegex(host.moonkeeper("status").stdout, rf"node {host.name} +draining")
                host.stop(SECONDS)
                host.start()
                poll(
                    lambda host=host: host.moonkeeper("undrain", host.name).returncode == 0,
                    "the restart",
                )
            # The move is refused until n3 has started its apps and passed the health checks.
            move = "singletons", "move", f"vip/{ADDRESS}", "n3"
            poll(
                lambda: "running on n3" in self.hosts.nodes[0].moonkeeper(*move).stdout, "the move"
            )
            wait_until(lambda: arp.responders(ADDRESS) == {"n3"}, SECONDS, "n3 to answer")
        gaps = arp.periods(ADDRESS, lambda responders: not responders, since)
        print(f"the address was unassigned for at most {1000 * max(gaps, default=0):.0f} ms")
        self.assertEqual(arp.duplicated_seconds(ADDRESS), 0)

        poll(lambda: self.count()["task end"] >= TASKS, "the tasks to finish")
        count = self.count()
        self.assertEqual((count["cron start"], count["cron end"]), (1, 1))
        self.assertEqual((count["task start"], count["task end"]), (TASKS, TASKS))
        self.assertEqual(count["worker start"], count["worker end"] + 1)
        self.assertEqual(self.moonkeeper("events").count("started to drain"), 3)
        poll(lambda: self.hosts.nodes[0].moonkeeper("status").returncode == 0, "a healthy status")


if __name__ == "__main__":
    in_namespaces()
    main()
