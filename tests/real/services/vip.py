#!/usr/bin/env python3
"""Tests bundled:vip with the real kernel, on three hosts that were set up with init and join. Requires root.

tests/bench/vip.py applies many more faults."""
import os
import signal
import subprocess
import sys
import time
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from command import BINARY, main  # noqa: E402
from hosts import Hosts, in_namespaces, ip, wait_until  # noqa: E402
from scheduling import slow  # noqa: E402
from virtual_ip import (
    SECONDS,
    ArpProber,
    checked,
    create_cluster,
    deploy,
    kill_together,
    mac_of,  # noqa: E402
    process_tree,
    send_signal,
)

IPV4, IPV6 = "10.0.0.100", "fd00::100"


def poll(condition, what):
    """Like wait_until, but with a longer interval for conditions that start a process."""
    wait_until(lambda: condition() or time.sleep(0.1), SECONDS, what)


@slow
class VirtualIp(unittest.TestCase):
    def wait_announced(self, host, addresses=2):
        """Waits for the neighbor cache of the test to name the host. The test sends nothing to the addresses,
        so only an announcement can update the cache."""
        mac = mac_of(host)
        show = ["ip", "neighbor", "show", "dev", "bridge", "proto", "static"]
        poll(
            lambda: subprocess.check_output(show, text=True).count(mac) == addresses,
            f"{host.name} to announce",
        )

    def test_addresses_move_and_never_have_two_holders(self):
        with Hosts(BINARY) as hosts:
            first, second, third = hosts.nodes
            create_cluster(hosts)
            checked(first.run(["ip", "address", "add", "fd00::1/64", "dev", "eth0", "nodad"]))
            for address in f"{IPV4}/24", f"{IPV6}/64":
                checked(third.run(["ip", "address", "add", address, "dev", "eth0"]))
                ip(
                    "neighbor",
                    "add",
                    address.split("/")[0],
                    "dev",
                    "bridge",
                    "lladdr",
                    mac_of(third),
                    "nud",
                    "stale",
                    "proto",
                    "static",
                )
            deploy(
                hosts,
                ", ".join(
                    f'{{ address = "{address}", interface = "eth0", prefer = {{ "n1", "n2" }} }}'
                    for address in (f"{IPV4}/24", f"{IPV6}/64", f"{third.host}/24")
                ),
                trial="0",
            )
            poll(
                lambda: "::100" not in third.run(["ip", "address"]).stdout,
                "the removal of the stale address",
            )
            self.wait_announced(first)
            poll(lambda: "10.0.0.3 is the peer address of n3" in str(third.status()), "the problem")
            self.assertNotIn("expires", checked(first.run(["ip", "-6", "route"])))

            with ArpProber(hosts, [IPV4]) as arp:
                first.stop(SECONDS)
                self.wait_announced(second)
                first.start()
                self.wait_announced(first)
                # Only the kernel is left to remove the addresses.
                kill_together(lambda: process_tree(first.guardian_pid()))
                first.process.wait()
                self.wait_announced(second)
                self.assertNotRegex(checked(first.run(["ip", "address"])), r"[.:]100/")
                wait_until(
                    lambda: arp.responders(IPV4) == {"n2"}, SECONDS, "the new holder to answer"
                )
            self.assertEqual(arp.duplicated_seconds(IPV4), 0)

    def test_address_that_is_not_exclusive_outlasts_the_quorum(self):
        with Hosts(BINARY) as hosts, ArpProber(hosts, [IPV4]) as arp:
            first, second, third = hosts.nodes
            create_cluster(hosts)
            ip(
                "neighbor",
                "add",
                IPV4,
                "dev",
                "bridge",
                "lladdr",
                mac_of(third),
                "nud",
                "stale",
                "proto",
                "static",
            )
            deploy(
                hosts,
                f'{{ address = "{IPV4}/24", interface = "eth0", prefer = {{ "n1", "n2" }}, '
                "exclusive = false }",
            )

            def wait_holders(*names):
                wait_until(
                    lambda: arp.responders(IPV4) == set(names), SECONDS, f"only {names} to answer"
                )

            def has_address(host):
                return IPV4 in checked(host.run(["ip", "address"]))

            wait_holders("n1")
            self.wait_announced(first, 1)

            # The holder is cut off from its peers for longer than the lifetime of the address.
            pairs = [pair for peer in (second, third) for pair in ((first, peer), (peer, first))]
            for source, target in pairs:
                checked(source.run(["ip", "route", "add", "blackhole", target.host]))
            self.wait_announced(second, 1)
            until = time.monotonic() + 5
            poll(
                lambda: self.assertTrue(has_address(first)) or time.monotonic() > until,
                "the lifetime to pass",
            )
            wait_holders("n1", "n2")

            # It gives way to its successor, and then takes the address back because it is preferred.
            for source, target in pairs:
                checked(source.run(["ip", "route", "delete", "blackhole", target.host]))
            poll(lambda: not has_address(second), "the address to return")
            self.wait_announced(first, 1)

            # Only the kernel can remove the address of a stopped node.
            pids = process_tree(first.guardian_pid())
            send_signal(pids, signal.SIGSTOP)
            try:
                wait_holders("n2")
            finally:
                send_signal(pids, signal.SIGCONT)
            wait_holders("n1")
            first.stop(SECONDS)
            self.assertFalse(has_address(first))


if __name__ == "__main__":
    in_namespaces()
    main()
