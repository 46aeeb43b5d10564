#!/usr/bin/env python3
"""Tests host names that resolve to several addresses or only to loopback."""
import os
import pathlib
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from command import BINARY, main  # noqa: E402
from hosts import CLIENT, PEER, Hosts, in_namespaces  # noqa: E402


class HostNames(unittest.TestCase):
    def test_cluster_forms_when_the_first_address_of_each_peer_is_closed(self):
        with Hosts(BINARY) as hosts:
            hosts.configure()
            for node in hosts.nodes:
                # The resolver prefers the loopback address, where no node listens.
                table = pathlib.Path(node.etc, "hosts")
                table.write_text(
                    "".join(
                        [f"127.0.0.1 {x.name}.test\n" for x in hosts.others(node)]
                        + [f"{x.host} {x.name}.test\n" for x in hosts.nodes]
                    )
                )
                node.run(["mount", "--bind", table, "/etc/hosts"], check=True)
                config = pathlib.Path(node.config)
                for x in hosts.nodes:
                    config.write_text(
                        config.read_text().replace(f"{x.host}:{PEER}", f"{x.name}.test:{PEER}")
                    )
            hosts.start()

            client = hosts.nodes[0]
            pathlib.Path(client.etc, "hosts").write_text(
                f"127.0.0.2 any.test\n{hosts.nodes[1].host} any.test\n"
            )
            result = client.moonkeeper("kv", "set", "key", "value", "-e", f"any.test:{CLIENT}")
            self.assertEqual(result.returncode, 0, result.stderr)

    def test_init_rejects_a_name_that_resolves_only_to_loopback(self):
        with Hosts(BINARY, n=1) as hosts:
            host = hosts.nodes[0]
            table = pathlib.Path(hosts.directory, "hosts")
            table.write_text("127.0.0.1 localhost\n127.0.1.1 moon1\n")
            host.run(["mount", "--bind", table, "/etc/hosts"], check=True)
            rejected = host.moonkeeper("init", "--address", "moon1")
            self.assertNotEqual(rejected.returncode, 0)
            self.assertIn("resolves only to loopback", rejected.stderr)
            self.assertEqual(os.listdir(host.etc) + os.listdir(host.data), [])
            self.assertEqual(host.moonkeeper("init", "--address", "localhost").returncode, 0)

    def test_init_rejects_unusable_combinations_of_addresses(self):
        with Hosts(BINARY, n=1) as hosts:
            host = hosts.nodes[0]
            behind_proxy = "--address", "203.0.113.1", "--listen", "127.0.0.1"
            for flags, message in (
                (("--address", "0.0.0.0"), "pass the wildcard address to --listen"),
                (("--address", "::"), "pass the wildcard address to --listen"),
                (behind_proxy, "neither TLS nor authentication"),
            ):
                with self.subTest(flags=flags):
                    self.assertIn(message, host.moonkeeper("init", *flags).stderr)
                    self.assertEqual(os.listdir(host.etc) + os.listdir(host.data), [])
            self.assertEqual(host.moonkeeper("init", *behind_proxy, "--insecure").returncode, 0)


if __name__ == "__main__":
    in_namespaces()
    main()
