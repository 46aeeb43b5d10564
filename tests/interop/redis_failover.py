#!/usr/bin/env python3
"""Runs lua/examples/redis with real Redis servers on three hosts. Requires root."""
import contextlib
import os
import shutil
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY, failure, main  # noqa: E402
from hosts import Hosts, in_namespaces, wait_until  # noqa: E402
from redis_servers import ADDRESS, PORT, Connection, RedisError, ask, start_example  # noqa: E402
from virtual_ip import SECONDS, ArpProber, create_cluster  # noqa: E402

PASSWORD = "swordfish"


@unittest.skipUnless(shutil.which("redis-server"), "redis-server is not installed")
class Failover(unittest.TestCase):
    def setUp(self):
        self.hosts = Hosts(BINARY)
        self.addCleanup(lambda: self.hosts.__exit__(*failure(self)))
        self.arp = self.enterContext(ArpProber(self.hosts, [ADDRESS]))
        create_cluster(self.hosts)
        self.servers = self.enterContext(start_example(self.hosts, PASSWORD))
        self.written = []

    def write(self, among=None):
        """Waits for a primary with the earlier values, and has a new value replicated. Returns the primary."""
        self.written.append(f"value{len(self.written)}")

        def try_write():
            primary = self.servers.find_primary(among)
            if not primary or self.arp.responders(ADDRESS) != {primary.name}:
                return None
            with contextlib.suppress(OSError, RedisError), Connection(
                ADDRESS, PORT, PASSWORD, 10
            ) as redis:
                redis.call("SADD", "values", self.written[-1])
                self.assertEqual(sorted(redis.call("SMEMBERS", "values")), self.written)
                redis.call("WAIT", len(among or self.hosts.nodes) - 1, 0)
                return primary
            return None

        return wait_until(try_write, SECONDS, "a replicated write")

    def test_data_survives_a_crash_of_redis_a_crash_of_the_node_and_a_partition(self):
        first = self.write()
        self.servers.kill(first)
        self.servers.start_missing()  # It has no data now.
        second = self.write()
        self.assertIsNot(second, first)

        epoch = ask(ADDRESS, PORT, "GET", "moonkeeper:epoch", password=PASSWORD)
        second.kill()
        wait_until(
            lambda: ask(ADDRESS, PORT, "GET", "moonkeeper:epoch", password=PASSWORD)
            not in (None, epoch),
            SECONDS,
            "the next primary",
        )
        third = self.write()

        third.cut()
        self.write(self.hosts.others(third))
        role = third.run(["redis-cli", "--no-auth-warning", "-a", PASSWORD, "ROLE"]).stdout
        self.assertEqual(role.split()[0], "slave")
        third.heal()
        self.write()
        self.assertEqual(self.arp.duplicated_seconds(ADDRESS), 0)


if __name__ == "__main__":
    in_namespaces()
    main()
