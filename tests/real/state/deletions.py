#!/usr/bin/env python3
"""Tests the protection against mistaken deletions, and the recovery from them."""
import contextlib
import json
import os
import pathlib
import re
import shlex
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from msgpack_rpc import Client  # noqa: E402

GUIDE = pathlib.Path(__file__).resolve().parents[3] / "conf/guide/recovery.md"
USAGE = 2
EMPTY_ARGUMENTS = """
apps remove '' --purge; apps rollback a ''; apps restart a --node ''; apps hooks skip a 1 --hook ''
cron purge ''; cron cancel ''; tasks purge ''; tasks purge --kind ''; tasks cancel --state=
workers stop ''; services stop ''; singletons stop ''; singletons move a ''; subscriptions delete ''
machines remove ''; users remove ''; members remove ''; labels remove n1 ''; drain ''; transfer ''
cleanups clear ''; backup --keep 1 ''; restore a --data-dir ''; recover '' --yes
"""


class Deletions(unittest.TestCase):
    def setUp(self):
        self.cluster = self.enterContext(Cluster(BINARY, 1))
        self.env = {
            "MOONKEEPER_ENDPOINTS": self.cluster.nodes[0].address(),
            "MOONKEEPER_TIMEOUT": f"{TIMEOUT}s",
        }

    def cli(self, command, code=0):
        """Returns the output, or the error message if a failure is expected."""
        done = moonkeeper(*shlex.split(command), env=self.env)
        self.assertEqual(done.returncode, code, f"{command}: {done.stderr}")
        return done.stderr if code else done.stdout

    def values(self):
        return {
            item["key"]: item.get("value")
            for item in json.loads(self.cli("kv list -o json"))["items"]
        }

    def test_prefix_that_covers_own_records_needs_force(self):
        self.cli("""propose kv protect '{"prefix": "own/"}'""")
        for key in "lock/a/1", "own/a", "own/dead/a", "notify/dead/a", "locker/a", "owner/a":
            self.cli(f"kv set {key} 1")
        for prefix in (
            "''",
            "l",
            "lock/",
            "lock/a/",
            "mk.",
            "mk.control/node/",
            "mk.timer/app/",
            "cron/",
            "o",
            "own/",
            "own/a",
        ):
            self.assertIn("--force", self.cli(f"kv delete --prefix {prefix}", USAGE))
        for prefix in "own/dead/", "notify/dead/", "locker", "owner/":
            self.assertEqual(self.cli(f"kv delete --prefix {prefix}"), "1 deleted\n")
        self.assertEqual(list(self.values()), ["lock/a/1", "own/a"])
        self.assertEqual(self.cli("kv delete --prefix '' --force"), "2 deleted\n")

    def test_prefix_without_its_slash_needs_force_to_delete_other_keys(self):
        for other in "test2/a", "test.", "test0":
            for key in "test", "test/a", other:
                self.cli(f"kv set {key} 1")
            for mode in "", "--dry-run":
                error = self.cli(f"kv delete test --prefix {mode}", USAGE)
                self.assertIn(f'such as "{other}". Name the prefix "test/"', error)
            self.assertEqual(self.cli("kv delete test --prefix --force"), "3 deleted\n")
        for prefix, keys in (
            ("test", ["test", "test/a"]),
            ("test", ["test", "test1/a", "test2/a"]),
            ("test/", ["test//a", "test/b"]),
        ):
            for key in keys:
                self.cli(f"kv set {key} 1")
            self.assertEqual(self.cli(f"kv delete {prefix} --prefix"), f"{len(keys)} deleted\n")

    def test_dry_run_lists_the_keys_and_deletes_none(self):
        keys = ["a/1", "a/2", "ab"]
        for key in keys:
            self.cli(f"kv set {key} 1")
        self.assertEqual(
            self.cli("kv delete a/ --prefix --dry-run"), "delete a/1\ndelete a/2\n2 to delete\n"
        )
        for prefix, expected in ("a --force", keys), ("ab", ["ab"]), ("z", []):
            self.assertEqual(
                json.loads(self.cli(f"kv delete {prefix} --prefix --dry-run -o json")),
                {"changed": bool(expected), "deleted": len(expected), "keys": expected},
            )
        self.assertIn("requires --prefix", self.cli("kv delete ab --dry-run", USAGE))
        self.assertEqual(list(self.values()), keys)

    def test_empty_argument_is_refused_unless_it_is_data(self):
        for command in EMPTY_ARGUMENTS.strip().replace("\n", ";").split(";"):
            self.assertIn("must not be empty", self.cli(command, USAGE), command)
        self.cli("kv set a ''")
        self.assertEqual(self.cli("kv list '' --after '' -o simple"), "a\n")

    def test_commands_of_the_guide_restore_deleted_keys(self):
        section = GUIDE.read_text().split("## Restoring deleted keys")[1].split("\n## ")[0]
        backup = f"{self.cluster.directory}/backup"
        section = section.replace("/backup/cluster.backup", backup)
        section = section.replace("/var/lib/moonkeeper", self.cluster.nodes[0].data)
        search, *commands = re.findall(r"host1\$ moonkeeper ([^#\n]*)", section)
        for i, value in enumerate(
            ("\udcff", "''", "null --json", "false --json", """'{"a":[1.5,{},[]]}' --json""")
        ):
            self.cli(f"kv set app/{i} {value}")
        expected = {**self.values(), "app/changed": "new"}
        self.cli("labels add n1 ssd")
        lease = json.loads(self.cli("""propose kv lease_grant '{"ttl_ms": 600000}' -o json"""))[
            "id"
        ]
        self.cli(
            f"propose kv set '{json.dumps({'key': 'app/leased', 'value': 1, 'lease': lease})}'"
        )
        for command in (
            "kv set app/expiring 1 --ttl 10m",
            "kv set app/changed old",
            "kv set other 1",
            f"backup {backup}",
            "kv delete --prefix '' --force",
        ):
            self.cli(command)

        log, pattern = search.strip().split(" | grep ")
        index = next(int(line.split()[0]) for line in self.cli(log).splitlines() if pattern in line)
        preview, from_history, from_backup, orders = (
            x.replace("4710", str(index - 1)) for x in commands
        )
        self.assertIn("app/changed", self.cli(preview))
        self.cli(orders.replace("--force", ""), USAGE)
        self.cli(orders)
        self.assertIn("ssd", self.cli("labels list"))
        for restore in from_history, from_backup:
            self.cli("kv delete --prefix '' --force")
            self.cli("kv set app/changed new")
            self.assertEqual(self.cli(restore), "5 restored, 1 already existed\n")
            self.assertEqual(self.values(), expected)

    def test_key_with_a_ttl_expires(self):
        node = self.cluster.nodes[0]
        self.assertIn('"changed":true', self.cli("kv set a 1 --ttl 1h -o json").replace(" ", ""))
        record = json.loads(self.cli("kv get a -o json"))
        self.assertEqual(record["ttl_ms"], 3600000)
        self.assertLessEqual(record["remaining_ms"], 3600000)
        self.assertTrue(json.loads(self.cli("kv set a 1 -o json"))["changed"])
        self.assertNotIn("ttl_ms", self.cli("kv get a -o json"))
        self.assertIn("--ttl", self.cli("kv set a 1 --ttl soon", USAGE))
        self.assertIn("permanent", self.cli("kv set a 1 --ttl 0", USAGE))
        self.assertIn("TTL", self.cli("kv set mk.control/node/n1/drain 1 --ttl 1h", 1))
        self.cli("kv set b 1 --ttl 100ms")
        node.http_request("PUT", "/kv/c?ttl_ms=100", b"1")
        wait_until(lambda: self.values() == {"a": "1"}, TIMEOUT, "the keys to expire")
        self.assertIn("delete", self.cli("kv history c"))

    def test_restore_of_many_keys_takes_few_entries(self):
        node = self.cluster.nodes[0]
        values = {f"a/{i}": i % 3 == 0 or "x" * (i % 7) for i in range(300)}
        values["a/large"] = "x" * 1638300  # This fits a command, but not a transaction.
        with contextlib.closing(Client(node.address())) as client:
            for key, value in values.items():
                last = client.send("propose", "kv", "set", {"key": key, "value": value})
            revision = client.wait(last)["version"]
        self.cli("kv delete a/ --prefix")
        self.cli("kv set a/7 kept")
        before = node.status()["commit_index"]
        self.assertIn("300 restored, 1 already", self.cli(f"kv restore a/ --revision {revision}"))
        self.assertLess(node.status()["commit_index"] - before, 20)
        self.assertEqual(self.values(), values | {"a/7": "kept"})

    def test_restore_writes_the_keys_in_their_order(self):
        # A subscriber may consume sequential keys as a queue.
        sizes = {f"a/{i}": size for i, size in enumerate((30, 5, 200, 10, 1))}
        with contextlib.closing(Client(self.cluster.nodes[0].address())) as client:
            for key, size in sizes.items():
                written = client.call("propose", "kv", "set", {"key": key, "value": "x" * size})
            self.cli("kv delete a/ --prefix")
            added = client.call("propose", "kv", "subscribe", {"name": "s", "prefix": "a/"})
            self.cli(f"kv restore a/ --revision {written['version']}")
            reader = {"name": "s", "id": added["id"], "app": "", "limit": 10}
            backlog = client.call("query", "kv", "backlog", reader)
        self.assertEqual([item["key"] for item in backlog["items"]], list(sizes))

    def test_restore_waits_for_a_subscriber_with_a_small_backlog(self):
        values = {f"a/{i}": "x" * 10_000 for i in range(40)}
        with contextlib.closing(Client(self.cluster.nodes[0].address())) as client:
            for key, value in values.items():
                last = client.send("propose", "kv", "set", {"key": key, "value": value})
            revision = client.wait(last)["version"]
        self.cli("kv delete a/ --prefix")
        app = pathlib.Path(self.cluster.directory, "slow.lua")
        app.write_text(
            """local mk = require "moonkeeper"
            mk.kv.subscribe("slow", "a/", function(changes)
              mk.task.sleep(50)
              assert(mk.kv.add("delivered", #changes))
            end, { max_bytes = 64 << 10 })"""
        )
        self.cli(f"apps deploy slow {app} --trial 0")
        wait_until(lambda: "slow" in self.cli("subscriptions list"), TIMEOUT, "the subscription")
        self.assertIn("40 restored", self.cli(f"kv restore a/ --revision {revision} --timeout 30s"))
        wait_until(lambda: self.values().get("delivered") == 40, TIMEOUT, "every change")

    def test_damaged_backup_restores_nothing(self):
        backup = pathlib.Path(self.cluster.directory, "backup")
        for command in "kv set a 1", f"backup {backup}", "kv delete a":
            self.cli(command)
        backup.write_bytes(backup.read_bytes()[:-1])
        self.cli(f"kv restore a --backup {backup}", 1)
        self.assertEqual(self.values(), {})


if __name__ == "__main__":
    main()
