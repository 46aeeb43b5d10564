#!/usr/bin/env python3
"""Runs a cluster whose hosts are behind nftables NAT without hairpinning. Requires root."""
import http.client
import os
import pathlib
import re
import shutil
import ssl
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
os.environ["PATH"] += ":/usr/sbin"
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from hosts import CLIENT, HTTP, PEER, Hosts, in_namespaces, wait_until  # noqa: E402

TIMEOUT = 30
PRIVATE = "192.168.0.2"  # the same on every host
PORTS = {"client": CLIENT, "peer": PEER, "http": HTTP}


@unittest.skipUnless(shutil.which("nft"), "nftables is not installed")
class Nat(unittest.TestCase):
    def setUp(self):
        self.hosts = Hosts(BINARY)
        self.addCleanup(lambda: self.hosts.__exit__(*failure(self)))

    def translate(self, host, offset):
        """Forwards the public ports, which are higher by `offset`, to the private address."""
        rules = "; ".join(
            f"iifname eth0 tcp dport {port + offset} dnat to {PRIVATE}:{port}"
            for port in PORTS.values()
        )
        host.run(["ip", "address", "add", PRIVATE, "dev", "lo"], check=True)
        host.run(
            [
                "nft",
                f"table ip nat {{ chain in {{ type nat hook prerouting priority -100; {rules}; }}; }}",
            ],
            check=True,
        )

    def run_on(self, host, *arguments):
        done = host.moonkeeper(*arguments)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return done.stdout

    def test_cluster_works_through_translated_addresses_and_ports(self):
        first, second, third = self.hosts.nodes
        offsets = {first: 0, second: 0, third: 10000}
        for host, offset in offsets.items():
            self.translate(host, offset)
        invitation = re.search(
            r"mk_\S+", self.run_on(first, "init", "--address", first.host, "--listen", PRIVATE)
        )[0]
        self.run_on(
            second,
            "join",
            invitation,
            "--name",
            "n2",
            "--address",
            second.host,
            "--listen",
            PRIVATE,
        )
        listen = "".join(f'{name} = "{PRIVATE}:{port}", ' for name, port in PORTS.items())
        advertise = "".join(
            f'{name} = "{third.host}:{port + offsets[third]}", ' for name, port in PORTS.items()
        )
        pathlib.Path(third.etc, "token").write_text(invitation)
        pathlib.Path(third.config).write_text(
            f'return {{ id = "n3", join_token_file = "token", {listen} advertise = {{ {advertise} }} }}'
        )
        self.hosts.start()
        wait_until(
            lambda: sum(m["voter"] for m in first.status()["members"]) == 3, TIMEOUT, "three voters"
        )

        token = self.run_on(first, "users", "add", "outside", "--write", "", "--observe").strip()
        self.assertIn(f"{third.host}:{CLIENT + offsets[third]}", token)
        outside = {"MOONKEEPER_TOKEN": token}
        context = ssl.create_default_context(cadata=moonkeeper("certificates", env=outside).stdout)
        for host, offset in offsets.items():
            wait_until(
                lambda host=host: host.moonkeeper("status").returncode == 0,
                TIMEOUT,
                f"{host.name} to reach all members",
            )
            done = moonkeeper(
                "kv", "set", "key", "1", "-e", f"{host.host}:{CLIENT + offset}", env=outside
            )
            self.assertEqual(done.returncode, 0, done.stderr)
            connection = http.client.HTTPSConnection(
                host.host, HTTP + offset, context=context, timeout=TIMEOUT
            )
            self.addCleanup(connection.close)
            connection.request("GET", "/kv/key", headers={"Authorization": f"Bearer {token}"})
            self.assertEqual(connection.getresponse().status, 200)


if __name__ == "__main__":
    in_namespaces()
    main()
