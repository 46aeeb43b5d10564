#!/usr/bin/env python3
"""Tests the life cycle of a user's state machine: migration, rollback of its app, dump and removal."""
import contextlib
import json
import os
import pathlib
import re
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import SHORT_ELECTION_MS, Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from msgpack_rpc import Client, RpcError  # noqa: E402

TIMEOUT = 60
REFERENCE = pathlib.Path(__file__).resolve().parents[3] / "lua" / "reference" / "state-machines.md"
USERS = """
return {
  name = "accounts", version = 1,
  init = function(st) st.users, st.list, st.empty, st.misc = {}, {}, mk.array {}, { [1.5] = mk.null } end,
  apply = { fill = function(st, first)
    for i = first, first + 2499 do st.users["user" .. i] = { email = i .. "@example.org" } end
    table.insert(st.list, first)
  end },
}
"""
IDS = 'return {{ name = "ids", version = {version}, apply = {{ {commands} }} }}'
APP = 'local mk = require "moonkeeper"\nassert(mk.machine.load "ids.sm.lua")\n'


class Machines(unittest.TestCase):
    def start(self, n):
        self.cluster = self.enterContext(Cluster(BINARY, n=n, election_ms=SHORT_ELECTION_MS))
        self.cluster.wait_settled(TIMEOUT)
        self.node = self.cluster.nodes[0]

    def write(self, name, text):
        path = pathlib.Path(self.cluster.directory, name)
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        return str(path)

    def cli(self, *args, code=0):
        done = moonkeeper(
            *args, "--timeout", "30s", env={"MOONKEEPER_DATA_DIR": self.node.data}, timeout=180
        )
        self.assertEqual(done.returncode, code, done.stdout[-2000:] + done.stderr)
        return done

    def await_problem(self, text):
        wait_until(
            lambda: any(
                text in problem["cause"]
                for node in self.cluster.nodes
                for problem in (node.status() or {}).get("problems", [])
            ),
            TIMEOUT,
            text,
        )
        self.cli("status", code=1)

    def test_documented_migration_dump_and_removal(self):
        self.start(3)
        self.cli("machines", "load", self.write("v1.sm.lua", USERS))
        firsts = list(range(1, 20000, 2500))
        for first in firsts:
            self.cli("propose", "accounts", "fill", str(first))
        example = re.search(r"```lua\n(-- accounts.sm.lua.*?)```", REFERENCE.read_text(), re.S)[1]
        faulty = example.replace(
            "count = count + 1", 'count = count + 1; assert(name ~= "user9", "bad record")'
        )
        self.assertIn(
            "bad record",
            self.cli("machines", "load", self.write("v2.sm.lua", faulty), code=1).stderr,
        )
        self.await_problem("accounts cannot migrate its data")
        self.cli(
            "machines",
            "load",
            self.write("v3.sm.lua", example.replace("version = 2", "version = 3")),
        )
        self.assertEqual(
            json.loads(self.cli("machines", "dump", "accounts").stdout),
            {
                "users": {f"user{i}": {"emails": [f"{i}@example.org"]} for i in range(1, 20001)},
                "list": firsts,
                "empty": [],
                "misc": {"1.5": None},
            },
        )

        self.cli("machines", "remove", "accounts")
        self.assertNotIn("accounts", self.cli("machines", "list").stdout)
        self.assertIn("not installed", self.cli("machines", "remove", "accounts").stdout)
        self.assertIn("part of moonkeeper", self.cli("machines", "remove", "kv", code=1).stderr)

    def test_own_error_codes_reach_clients(self):
        self.start(1)
        command = 'take = function() error { code = "sold_out", message = "none left" } end'
        self.cli(
            "machines", "load", self.write("ids.sm.lua", IDS.format(version=1, commands=command))
        )
        self.assertIn("sold_out: none left", self.cli("propose", "ids", "take", code=1).stderr)
        self.assertEqual(
            json.loads(self.cli("propose", "ids", "take", "-o", "json", code=1).stderr),
            {"error": {"code": "sold_out", "message": "none left"}},
        )
        with contextlib.closing(
            Client(f"127.0.0.1:{self.node.client}", TIMEOUT)
        ) as client, self.assertRaises(RpcError) as raised:
            client.call("propose", "ids", "take")
        self.assertEqual(raised.exception.code, "sold_out")

    def deploy(self, version, commands, fails=False):
        self.write(
            "app/ids.sm.lua",
            IDS.format(version=version, commands=", ".join(c + " = type" for c in commands)),
        )
        script = self.write("app/init.lua", APP + ('error "a mistake"' if fails else ""))
        return self.cli(
            "apps", "deploy", "app", script, "--trial", "2m" if fails else "0", code=int(fails)
        ).stderr

    def test_app_that_is_left_with_a_newer_machine_is_reported(self):
        self.start(1)
        self.assertRegex(
            self.deploy(1, ["take"], fails=True), r"ids remains at version 1.*\n.* as version 2"
        )
        self.assertNotIn("remains at", self.deploy(1, ["take"]))
        preview = (
            "apps",
            "deploy",
            "app",
            os.path.join(self.cluster.directory, "app", "init.lua"),
            "--dry-run",
        )
        self.assertNotIn("rolled back", self.cli(*preview).stdout)
        self.write("app/ids.sm.lua", IDS.format(version=2, commands=""))
        self.assertRegex(
            self.cli(*preview).stdout, r"ids from version 1 to 2.*rolled back.*\n.* as version 3"
        )
        compatible = self.deploy(2, ["take", "allocate"], fails=True)
        self.assertRegex(compatible, r"(?s)state machine ids remains at version 2.* as version 3")
        self.assertNotIn("cannot use", compatible)
        self.cli("apps", "reload", "--force")
        self.cli("status")

        self.assertIn(
            'cannot use the installed version, which has no command "take"',
            self.deploy(3, ["allocate"], fails=True),
        )
        self.await_problem("cannot use the newer version 3 of state machine ids")
        self.cli(
            "machines",
            "load",
            self.write("v4.sm.lua", IDS.format(version=4, commands="take = type")),
        )
        wait_until(
            lambda: all(
                problem["severity"] == "warning" for problem in self.node.status()["problems"]
            ),
            TIMEOUT,
            "the report to be cleared",
        )

        self.deploy(5, ["allocate"])
        self.assertIn(
            "remains at version 5",
            moonkeeper(
                "apps", "rollback", "app", timeout=180, env={"MOONKEEPER_DATA_DIR": self.node.data}
            ).stderr,
        )
        self.await_problem("cannot use the newer version 5 of state machine ids")


if __name__ == "__main__":
    main()
