#!/usr/bin/env python3
"""Tests `kv export`, `kv import` and `kv history`. MK_SEED selects the generated values."""
import contextlib
import itertools
import json
import math
import os
import pathlib
import random
import select
import shlex
import socket
import socketserver
import struct
import subprocess
import sys
import threading
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, Cluster  # noqa: E402
from command import BINARY, environment, main, moonkeeper  # noqa: E402
from msgpack_rpc import Client, pack  # noqa: E402
from releases import NEWEST, released_binary  # noqa: E402
from scheduling import cpu_bound, needs_release, suite  # noqa: E402

SEED = int(os.environ.get("MK_SEED", random.randrange(1 << 32)))
ERROR, USAGE, CONFLICT = 1, 2, 6
NOT_ATOMIC = "not atomic"
STRINGS = [
    *("", "\0", "a\0b", '"\\/', "\n\t\x1b\x7f\x85\u2028", "é\U0010ffff", "%s%", "1", "nan", "null"),
    *("mk:", "mk:hex:ff", "mk:number:1", "mk:number:nan", "mk:text:mk:", "mk:other", "base64"),
    *(b"\xff", b"mk:\xff", b"\0\x80", b"\xed\xa0\x80", b"\xc0\x80", b"\xf4\x90\x80\x80"),
]
KEY_NUMBERS = [0, 1, 2, 3, -1, 2**53 + 1, 2**63 - 1, -(2**63), 0.1, 5e-324, 2.0**63]
KEY_NUMBERS += [math.inf, -math.inf]
SCALARS = [*STRINGS, *KEY_NUMBERS, None, True, False, 0.0, -0.0, 1.0, 1e15, 2.0**53, math.nan]


def generate(rng, depth):
    kind = rng.randrange(7 if depth else 4)
    if kind == 0:
        return struct.unpack("d", rng.randbytes(8))[0]
    if kind == 1:
        return rng.randbytes(rng.randrange(6))
    if kind < 4:
        return rng.choice(SCALARS)
    elements = [generate(rng, depth - 1) for _ in range(rng.randrange(5))]
    if kind == 4:
        return elements
    return {rng.choice(STRINGS if kind == 5 else STRINGS + KEY_NUMBERS * 2): x for x in elements}


def nest(levels):
    return {7: nest(levels - 1)} if levels else b"\xff"


def numbered(count, value):
    return {f"app/{i:06}": value for i in range(count)}


class KvTest(unittest.TestCase):
    def start(self, binary=BINARY, **options):
        self.cluster = self.enterContext(Cluster(binary, 1, **options))
        self.node = self.cluster.nodes[0]
        self.client = self.enterContext(contextlib.closing(Client(self.node.address())))
        self.enterContext(contextlib.chdir(self.cluster.directory))
        self.env = {"MOONKEEPER_DATA_DIR": self.node.data, "MOONKEEPER_TIMEOUT": f"{TIMEOUT}s"}

    def cli(self, command, code=0):
        done = moonkeeper(*shlex.split(command), env=self.env, timeout=5 * TIMEOUT)
        self.assertEqual(done.returncode, code, f"{command}: {done.stderr}")
        return done

    def load(self, contents, arguments="app/", code=0):
        """Imports a text, or values that JSON can represent."""
        text = contents if isinstance(contents, str) else json.dumps(contents)
        pathlib.Path("file").write_text(text)
        return self.cli(f"kv import {arguments} file", code)

    def propose(self, name, **args):
        return self.client.call("propose", "kv", name, args)

    def store(self, values):
        for key, value in values.items():
            self.propose("set", key=key, value=value)

    def records(self):
        page = self.client.call("range", {})
        items = page["items"]
        while page.get("cursor"):
            page = self.client.call("range_next", page["cursor"], page["offset"])
            items += page["items"]
        return items

    def values(self):
        return {item["key"]: item["value"] for item in self.records()}

    def versions(self):
        return {item["key"]: item["version"] for item in self.records()}

    def check_round_trip(self):
        print(f"MK_SEED={SEED}", file=sys.stderr)
        rng = random.Random(SEED)
        self.store({key: key for key in STRINGS if key})
        self.store({f"fixed/{i}": x for i, x in enumerate([*SCALARS, [], {}, nest(21)])})
        self.store({b"random/" + rng.randbytes(3): generate(rng, 4) for _ in range(300)})
        self.store({"k" * 1024: b"\xff" * 1_600_000, "wide": numbered(70_000, 1)})
        # Unlike ==, the encoding distinguishes 1 from 1.0 and 0.0 from -0.0, and equates NaNs.
        expected = {key: pack(value) for key, value in self.values().items()}
        text = self.cli("kv export ''").stdout
        self.assertEqual(len(json.loads(text, parse_constant=self.fail)), len(expected))
        self.cli("kv delete --prefix '' --force")
        self.load(text, "''")
        self.assertEqual({key: pack(value) for key, value in self.values().items()}, expected)
        self.assertEqual(self.cli("kv export ''").stdout, text)
        versions = self.versions()
        self.assertIs(json.loads(self.load(text, "'' -o json").stdout)["changed"], False)
        self.assertEqual(self.versions(), versions)

    def check_history(self):
        expected = []
        for value in 1, None, False, {"a": [1.5]}, "text":
            self.store({"cur": 0, "cursor2": 0, "cursor\0": 0})
            index = self.propose("set", key="cursor", value=value)["index"]
            expected.append({"index": index, "type": "set", "value": value})
        expected.append({"index": self.propose("delete", key="cursor")["index"], "type": "delete"})
        done = self.cli("kv history cursor -o json")
        self.assertEqual((json.loads(done.stdout), done.stderr), (expected, ""))
        rows = [line.split()[1:] for line in self.cli("kv history cursor").stdout.splitlines()[1:]]
        values = "1", "null", "false", '{"a":[1.5]}', "text"
        self.assertEqual(rows, [*(["set", x] for x in values), ["delete"]])
        self.assertEqual(self.cli("kv history absent -o json").stdout, "[]\n")

    def check_permissions(self):
        self.propose("protect", prefix="app/safe/")
        self.store({"app/safe/a": 1})
        tokens = {
            "reader": "--read app/",
            "writer": "--write app/",
            "part": "--read app/ --write app/0",
            "elsewhere": "--read app/ --write other/",
        }
        for name, flags in tokens.items():
            pathlib.Path(name).touch(0o600)
            pathlib.Path(name).write_text(self.cli(f"users add {name} {flags}").stdout)
        many = numbered(200, "longer than the last")
        for arguments, values in (
            ("--token-file elsewhere", many),
            ("--token-file part", {**many, "app/z": 1}),
            ("--token-file writer", {**many, "app/safe/a": 2}),
            ("--token-file writer --force --prune", many),
        ):
            for mode in "--dry-run", "":
                error = self.load(values, f"app/ {arguments} {mode}", ERROR).stderr
                self.assertIn("permission", error)
        self.assertIn("permission", self.load(many, "app/ --token-file reader", ERROR).stderr)
        for name in "reader", "writer":
            done = self.load({"app/a": 1}, f"app/ --dry-run --token-file {name}")
            self.assertIn("create app/a\n", done.stdout)
            self.assertEqual("could not be checked" in done.stderr, name == "reader")
        self.assertEqual(self.load({}, "app/ --dry-run --token-file reader").stderr, "")
        self.load({"other": 1}, "app/ --dry-run --token-file reader", ERROR)
        for arguments, values in ("app/", {**many, "app/safe/a": 2}), ("app/ --prune", many):
            self.assertIn("--force", self.load(values, arguments, USAGE).stderr)
        self.assertEqual(self.values(), {"app/safe/a": 1})
        for command in "kv export ''", "kv history other":
            self.assertIn("permission", self.cli(f"{command} --token-file writer", ERROR).stderr)
        self.assertIn("set", self.cli("kv history app/safe/a --token-file reader").stdout)

        # An unchanged key needs no permission to write.
        exported = json.loads(self.cli("kv export app/ --token-file reader").stdout)
        self.load({**exported, **many}, "app/ --prune --token-file part")
        self.assertEqual(self.values(), {**many, "app/safe/a": 1})
        self.load({"app/safe/a": 2}, "app/ --prune --force")
        self.assertEqual(self.values(), {"app/safe/a": 2})


class Files(KvTest):
    @cpu_bound
    def test_every_value_makes_the_round_trip(self):
        self.start()
        self.check_round_trip()

    def test_file_is_sorted_and_has_the_documented_escapes(self):
        self.start()
        self.store({"b": {"x": [1, 1.0], 10: {}, 9: []}, "a": "mk:a", b"\xff": -math.inf})
        expected = {
            "a": "mk:text:mk:a",
            "b": {"mk:number:9": [], "mk:number:10": {}, "x": [1, 1.0]},
            "mk:hex:ff": "mk:number:-inf",
        }
        self.assertEqual(self.cli("kv export ''").stdout, json.dumps(expected, indent=2) + "\n")
        self.assertEqual(self.cli("kv export none/").stdout, "{}\n")

    def test_only_small_values_are_indented(self):
        self.start()
        # The encoding of a list with one long string has 4 more bytes than the string.
        small, large = ["x" * 65532], ["x" * 65533]
        self.store({"a": small, "b": large, "c": {"y": large, 1: [{}, [], "mk:"]}, "d": [1]})
        self.assertEqual(
            self.cli("kv export ''").stdout.replace("x" * 65532, "..."),
            '{\n  "a": [\n    "..."\n  ],\n  "b": ["...x"],\n'
            '  "c": {"mk:number:1": [{},[],"mk:text:mk:"],"y": ["...x"]},\n'
            '  "d": [\n    1\n  ]\n}\n',
        )

    @cpu_bound
    def test_nested_lists_do_not_exhaust_the_memory(self):
        self.start()
        value = [0] * 140_000
        for _ in range(19):
            value = [value]
        self.store(numbered(8, value))
        for command in "export app/ > file", "import app/ file > result", "list -o json > list":
            script = f'ulimit -d {128 << 10} && "$0" kv {command}'
            subprocess.run(["sh", "-c", script, BINARY], env=environment(self.env), check=True)
        self.assertIn("8 unchanged", pathlib.Path("result").read_text())

    def test_invalid_file_writes_nothing(self):
        self.start()
        valid = json.dumps(numbered(200, "longer than the last"))[:-1]
        for entry, message in (
            ('\n"app/z": tru', "line 2, column 10"),
            ('"app/000001": 1', "duplicate key"),
            ('"app/z": 1, "mk:text:app/z": 1', "another spelling"),
            ('"app/z": {"mk:number:1": false, "mk:number:1.0": false}', "another spelling"),
            ('"app/z": {"a": ["mk:other"]}', 'file["app/z"]["a"][1]: invalid escape'),
            ('"app/z": "mk:hex:f"', "invalid escape"),
            ('"app/z": "mk:hex:fg"', "invalid escape"),
            ('"app/z": "mk:number:true"', "invalid escape"),
            ('"app/z": {"mk:number:nan": 1}', "NaN"),
            ('"app/z": ' + "[" * 22 + "]" * 22, "21 levels"),
            ('"app/z": "%s"' % ("x" * 3_000_000), '"app/z": its value has 3000005 bytes'),
            ('"app/z": "%s"' % ("x" * 1_700_000), '"app/z": the command has 17000'),
            ('"app/y": "%s", "app/z": %s' % ("x" * 1_600_000, [[]] * 20_000), "150000 values"),
            ('"other": 1', 'does not start with "app/"'),
            ('"": 1', "1 to 1024 bytes"),
            ('"mk:number:1": 1', "1 to 1024 bytes"),
            ('"app/%s": 1' % ("z" * 1021), "1 to 1024 bytes"),
        ):
            self.assertIn(message, self.load(f"{valid}, {entry}}}", code=ERROR).stderr)
        self.assertEqual(self.values(), {})
        self.store({"app/a": 1})
        for text in "", "[]", "null", "1":
            self.load(text, "app/ --prune", ERROR)
        for path in "absent", ".":
            self.assertIn("cannot read", self.cli(f"kv import app/ {path} --prune", ERROR).stderr)
        self.load({}, "'' --prune", USAGE)
        self.assertEqual(self.values(), {"app/a": 1})

    def test_dry_run_lists_the_changes_and_prune_keeps_to_its_prefix(self):
        self.start()
        before = {"app/float": 1, "app/gone": 1, "app/same": False, "apple": 1}
        self.store(before)
        values = {"app/float": 1.0, "app/new": None, "app/same": False}
        self.assertEqual(
            self.load(values, "app/ --prune --dry-run").stdout,
            "update app/float\ndelete app/gone\ncreate app/new\n"
            "1 to create, 1 to update, 1 to delete, 1 unchanged\n",
        )
        self.assertEqual(self.values(), before)
        self.assertEqual(self.load(values).stdout, "1 created, 1 updated, 0 deleted, 1 unchanged\n")
        self.load(values, "app/ --prune")
        self.assertEqual(self.values(), {**values, "apple": 1})

    def test_prefix_without_its_slash_needs_force_to_prune_other_keys(self):
        self.start()
        self.store({"app": 1, "apple": 1})
        refusal = 'such as "apple". Name the prefix "app/"'
        for mode in "", "--dry-run":
            self.assertIn(refusal, self.load({"app/a": 1}, f"app --prune {mode}", USAGE).stderr)
        self.load({"app/a": 1}, "app")
        for values in {}, {"app/a": 1}:
            self.assertIn(refusal, self.load(values, "app --prune", USAGE).stderr)
        self.load({"app/b": 1, "apple": 2, "apply": 1}, "app --prune")
        self.assertEqual(self.values(), {"app/b": 1, "apple": 2, "apply": 1})
        self.load({"apple": 2}, "app --prune --force")
        self.assertEqual(self.values(), {"apple": 2})
        self.load({}, "app --prune")
        self.assertEqual(self.values(), {})

    def test_leased_and_own_keys_are_not_transferred(self):
        self.start()
        own = dict.fromkeys(
            ["lock/a/1", "cron/a", "mk.control/a", "mk.timer/a/b", "request/named/a"], 1
        )
        ordinary = dict.fromkeys(["l", "lock", "cron", "mk.", "request/a"], 1)
        self.store({**own, **ordinary})
        lease = self.propose("lease_grant", ttl_ms=600000)["id"]
        self.propose("set", key="leased", value=1, lease=lease)
        self.propose("set", key="timed", value=1, ttl_ms=600000)
        skipped = {**own, "leased": 1, "timed": 1}
        done = self.cli("kv export ''")
        self.assertEqual(json.loads(done.stdout), ordinary)
        self.assertRegex(done.stderr, "skipped 7 keys .*: cron/a, leased, lock/a/1, ")
        for mode in "--force", "--dry-run":
            done = self.load(dict.fromkeys([*skipped, "cron/new", "new"], 1), f"'' {mode}", ERROR)
            self.assertIn("cannot import 8 keys", done.stderr)
            self.assertIn(", ".join(sorted([*skipped, "cron/new"])), done.stderr)
        self.assertEqual(self.values(), {**skipped, **ordinary})
        self.load({}, "'' --prune --force")
        self.assertEqual(self.values(), skipped)

    def test_records_under_a_custom_prefix_are_skipped(self):
        settings = {
            "request": "",
            "cron": "jobs = {}",
            "backup": "directory = 'backups', schedule = '@yearly'",
            "notify": "argv = { 'true' }",
        }
        app = "{ script = 'bundled:%s', config = { prefix = 'app/%s', %s } }"
        self.start(apps=", ".join(app % (name, name, text) for name, text in settings.items()))
        for name in "cron", "backup", "notify":
            self.propose("protect", prefix=f"app/{name}/", adopt=True)
        own = ["app/request/stored/1", "app/request/named/a"]
        own += ["app/cron/a", "app/backup/a", "app/notify/a"]
        ordinary = dict.fromkeys(["app/request/a", "app/crontab"], 1)
        self.store({**dict.fromkeys(own, 1), **ordinary})
        self.assertEqual(json.loads(self.cli("kv export app/").stdout), ordinary)
        done = self.load({}, "app/ --prune -o json")
        self.assertEqual(json.loads(done.stdout)["deleted"], sorted(ordinary))

    def test_permissions_and_protection_are_checked_before_any_write(self):
        self.start()
        self.check_permissions()

    def test_import_is_atomic_unless_it_says_otherwise(self):
        self.start()
        for values, is_atomic in (
            (numbered(128, 1), True),
            (numbered(129, 2), False),
            (numbered(3, "x" * 540_000), True),
            (numbered(3, "y" * 550_000), False),
        ):
            for mode in "--dry-run", "":
                done = self.load(values, f"app/ {mode} -o json")
                self.assertEqual(NOT_ATOMIC not in done.stderr, is_atomic)
                self.assertEqual(json.loads(done.stdout)["atomic"], is_atomic)
            versions = self.versions()
            self.assertEqual(len({versions[key] for key in values}) == 1, is_atomic)

    def test_import_that_cannot_fit_the_quota_writes_nothing(self):
        self.start()
        self.node.set_quota(1 << 20)
        used = self.node.status()["state"]["quota"]["used_bytes"]
        count = ((1 << 20) - used) // 220
        for flag in "--dry-run", "":
            done = self.load(numbered(count, "x" * 100), f"app/ {flag}", ERROR)
            self.assertRegex(done.stderr, r"need about \d+ more bytes.* quota's 1048576 are free")
        self.assertEqual(self.values(), {})
        self.load(numbered(count, "x" * 80))
        self.load({key: "x" * (i % 2 * 160) for i, key in enumerate(numbered(count, ""))})
        self.load(numbered(count, "x" * 80))
        # The deletions come last, so they make no room for the new keys.
        self.load({f"app/new/{i}": "x" * 80 for i in range(count)}, "app/ --prune", ERROR)
        self.node.set_quota(1 << 19)
        self.load(numbered(count, "x"))  # It may shrink a state that exceeds the quota.
        advice = self.load(numbered(count, "x" * 100), code=ERROR).stderr
        self.cli(advice.split("run moonkeeper ")[1])
        self.load(numbered(count, "x" * 100))

    def test_errors_for_limits_name_the_limit_and_the_size(self):
        self.start()
        with open("huge", "wb") as f:
            f.truncate(1 << 40)
        for command in "kv import app/ huge", "apps deploy app huge", "machines load huge":
            done = moonkeeper(*command.split(), env=self.env)
            self.assertRegex(done.stderr, "1099511627776 bytes")
            self.assertRegex(done.stderr, r"limit is \d+|exceeds \d+ KiB")
        with open("huge") as stdin:
            done = moonkeeper("kv", "import", "app/", "-", env=self.env, stdin=stdin)
        self.assertRegex(done.stderr, "(?s)exceeds 65536 KiB.*pass its name")
        for arguments in "app/", "app/ --dry-run":
            error = self.load({"app/large": "x" * 1700000}, arguments, ERROR).stderr
            self.assertRegex(error, r"1700\d{3} bytes, and limits.proposal_bytes allows 1638400")

    def test_restore_says_that_its_source_has_no_key_with_the_prefix(self):
        self.start()
        self.store({"app/a": 1})
        self.cli("backup saved")
        self.assertEqual(self.cli("kv restore app/ --backup saved").stderr, "")
        for source in "--backup saved", f"--revision {self.node.status()['commit_index']}":
            done = self.cli(f"kv restore typo/ {source} -o json")
            self.assertFalse(json.loads(done.stdout)["changed"])
            self.assertIn('has no permanent key with the prefix "typo/"', done.stderr)

    def test_transaction_that_exceeds_a_limit_of_the_node_is_divided(self):
        self.start(extra="limits = { proposal_bytes = 1 << 20 },")
        large, costly = numbered(12, "x" * 100_000), numbered(3, [[]] * 10_000)
        for values in large, costly:
            self.assertIn(NOT_ATOMIC, self.load(values, "app/ --prune").stderr)
            self.assertTrue(self.values() == values)
        done = self.load({"app/large": "x" * (1 << 20)}, "app/ --dry-run", ERROR)
        self.assertIn("limits.proposal_bytes allows 1048576", done.stderr)

    @suite("long")
    @cpu_bound
    def test_100000_keys_make_the_round_trip(self):
        self.start()
        # The file exceeds the limits of other JSON input, both in bytes and in containers.
        values = numbered(100_000, {"a": [], "b": [], "c": "x" * 60})
        self.load(values)
        text = self.cli("kv export app/").stdout
        self.assertTrue(json.loads(text) == values)
        self.assertIn("0 created, 0 updated, 0 deleted, 100000 unchanged", self.load(text).stdout)


class Interruptions(KvTest):
    @contextlib.contextmanager
    def hold_import(self, values, transactions):
        """Starts an import, and holds back the write that follows this number of transactions. Yields the
        process and an event that lets it continue."""
        is_held, resume = threading.Event(), threading.Event()
        writes = itertools.count()
        node_address = "127.0.0.1", self.node.client

        class Relay(socketserver.BaseRequestHandler):
            def handle(self):
                with socket.create_connection(node_address) as node:
                    peers = {node: self.request, self.request: node}
                    while True:
                        source = select.select(peers, [], [])[0][0]
                        data = source.recv(1 << 20)
                        if pack("propose") in data and next(writes) == transactions:
                            is_held.set()
                            resume.wait()
                        if not data:
                            return
                        peers[source].sendall(data)

        relay = self.enterContext(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay))
        relay.daemon_threads = True
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        self.addCleanup(relay.shutdown)
        pathlib.Path("file").write_text(json.dumps(values))
        endpoint = "%s:%d" % relay.server_address
        command = f"kv import app/ file --prune -e {endpoint} --timeout {TIMEOUT}s".split()
        with subprocess.Popen(
            [BINARY, *command], env=environment(), stderr=subprocess.PIPE, text=True
        ) as process:
            self.assertTrue(is_held.wait(TIMEOUT))
            yield process, resume

    def test_repeating_an_import_completes_it(self):
        self.start()
        old = {"app/" + "a long name " * 9: 1}
        self.store(old)
        values = numbered(300, 1)
        with self.hold_import(values, 1) as (process, _):
            process.kill()
            self.assertIn(NOT_ATOMIC, process.stderr.read())
        self.assertEqual(self.values(), {**old, **numbered(128, 1)})
        done = self.load(values, "app/ --prune")
        self.assertEqual(done.stdout, "172 created, 0 updated, 1 deleted, 128 unchanged\n")
        self.assertEqual(self.values(), values)

    def test_concurrent_write_is_not_replaced(self):
        self.start()
        for key in "app/created", "app/updated", "app/deleted":
            self.load({"app/updated": 0, "app/deleted": 0}, "app/ --prune")
            expected = {**self.values(), key: "concurrent"}
            with self.hold_import({"app/created": 1, "app/updated": 1}, 0) as (process, resume):
                self.store({key: "concurrent"})
                resume.set()
                self.assertIn("Repeat the import", process.stderr.read())
            self.assertEqual((process.returncode, self.values()), (CONFLICT, expected))


class History(KvTest):
    def test_only_the_changes_of_the_key_are_listed(self):
        self.start()
        self.check_history()

    def test_long_history_is_complete_from_the_reported_index(self):
        self.start(extra="limits = { history_bytes = 8 << 20 },")
        indexes = [self.propose("set", key="a", value="x" * 50_000)["index"] for _ in range(120)]
        done = self.cli("kv history a -o simple")
        first = int(done.stderr.split("before index ")[1].split()[0])
        self.assertIn(first, indexes[1:60])
        self.assertEqual(list(map(int, done.stdout.split())), [x for x in indexes if x >= first])


@needs_release
class ReleasedNodes(KvTest):
    def setUp(self):
        self.start(released_binary(NEWEST))

    @suite("long")
    @cpu_bound
    def test_round_trip(self):
        self.check_round_trip()

    def test_permissions(self):
        self.check_permissions()

    def test_history(self):
        self.check_history()


if __name__ == "__main__":
    main()
