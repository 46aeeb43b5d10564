#!/usr/bin/env python3
"""Runs role.lua of the guide, unchanged and with default settings, on three hosts. Requires root."""
import os
import pathlib
import signal
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from command import BINARY, main  # noqa: E402
from growing_file import complete_lines  # noqa: E402
from hosts import Hosts, in_namespaces, wait_until  # noqa: E402
from releases import read_examples  # noqa: E402
from scheduling import suite  # noqa: E402
from virtual_ip import SECONDS, checked, create_cluster  # noqa: E402

GUIDE = pathlib.Path(__file__).resolve().parents[3] / "lua/guide/at-a-glance.md"
# A demotion takes longer than an election, so a leader that did not wait would promote first.
PROGRAMS = {
    "promote": "echo promoted $MOONKEEPER_NODE >>{journal}",
    "demote": "sleep 4; echo demoted $MOONKEEPER_NODE >>{journal}",
}


def crash(host):
    os.kill(host.node_pid(), signal.SIGKILL)
    return lambda: None  # The guardian restarts the node.


def pause(host):
    pid = host.node_pid()
    os.kill(pid, signal.SIGSTOP)
    return lambda: os.kill(pid, signal.SIGCONT)


def partition(host):
    host.cut()
    return host.heal


def install_programs(directory, journal):
    for name, script in PROGRAMS.items():
        (directory / name).write_text(f"#!/bin/sh\n{script.format(journal=journal)}\n")
        (directory / name).chmod(0o755)
    os.environ["PATH"] += f":{directory}"


@suite("long")
class Role(unittest.TestCase):
    def test_a_host_is_demoted_before_the_next_is_promoted(self):
        with Hosts(BINARY) as hosts:
            directory = pathlib.Path(hosts.directory)
            journal, script = directory / "journal", directory / "role.lua"
            install_programs(directory, journal)
            script.write_text(read_examples(GUIDE)["role.lua"])
            create_cluster(hosts)
            checked(hosts.nodes[0].moonkeeper("apps", "deploy", "role", script, "--trial=0"))

            def read_until_promotion(start):
                lines = complete_lines(journal)[start:]
                return lines if any(x.startswith("promoted") for x in lines) else None

            lines = wait_until(lambda: read_until_promotion(0), SECONDS, "the first promotion")
            for fault in crash, pause, partition:
                promoted = next(x for x in hosts.nodes if lines[-1] == f"promoted {x.name}")
                start = len(complete_lines(journal))
                repair = fault(promoted)
                lines = wait_until(lambda: read_until_promotion(start), SECONDS, "a promotion")
                self.assertEqual(lines[:-1], [f"demoted {promoted.name}"], fault.__name__)
                repair()
                hosts.wait_settled(SECONDS)
            self.assertEqual(complete_lines(journal)[-1], lines[-1])


if __name__ == "__main__":
    in_namespaces()
    main()
