#!/usr/bin/env python3
"""Ordinary users can neither read the output of the bundled scripts' programs nor change their keys."""
import contextlib
import json
import os
import pathlib
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, main, moonkeeper  # noqa: E402
from msgpack_rpc import Client, RpcError  # noqa: E402
from secured import users  # noqa: E402

SECRET = "swordfish"
PROGRAM = f"#!/bin/sh\necho {SECRET}; echo {SECRET} >&2; exit 7\n"
# The script and the settings of each app. `leak` is the program. Services and addresses share the check of
# workers, and keep their keys under the prefixes of singletons and control records.
APPS = {
    "check": (
        "template",
        'templates = { { destination = dir .. "/a", template = "", check = { leak, "{file}" } } }',
    ),
    "reload": (
        "template",
        'templates = { { destination = dir .. "/b", template = "", reload = { leak }, serial = true } }',
    ),
    "backup": ("backup", "directory = dir, argv = { leak }"),
    "notify": ("notify", 'argv = { leak }, forward = { { name = "orders", prefix = "orders/" } }'),
    "worker": ("worker", 'workers = { { name = "a", argv = { leak } } }'),
    "probe": (
        "worker",
        'workers = { { name = "b", argv = { "sleep", "600" }, start_ms = 1000, check = { argv = { leak } } } }',
    ),
    "leader": ("leader", 'programs = { { name = "a", argv = { leak } } }'),
    "cron": ("cron", 'jobs = { { name = "a", schedule = "@daily", argv = { leak } } }'),
    "tasks": ("tasks", "kinds = { a = { argv = { leak } } }"),
}
CLEANUP = """local mk = require "moonkeeper"
mk.task.spawn(mk.lock.with, "own", function() mk.exec.defer { mk.config.get "leak" } end)"""
# A listing would miss the keys that exist only briefly, such as the tickets of a lock.
RECORDER = """local mk = require "moonkeeper"
mk.task.spawn(mk.kv.follow, "", function(key)
  if key then assert(mk.fs.append(mk.config.get "path", key .. "\\n")) end
end)"""


class Privacy(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.enterClassContext(
            contextlib.chdir(cls.enterClassContext(tempfile.TemporaryDirectory()))
        )
        for name, text in ("leak", PROGRAM), ("cleanup.lua", CLEANUP), ("recorder.lua", RECORDER):
            pathlib.Path(name).write_text(text)
        os.chmod("leak", 0o755)
        cls.node = cls.enterClassContext(Cluster(BINARY, n=1)).wait_settled()
        cls.cli("kv", "set", "backup/last", '{"at_ms": 1}', "--json")  # The backup is overdue.
        apps = [("recorder", "recorder.lua", 'path = dir .. "/keys"')]
        apps += [(name, "bundled:" + script, settings) for name, (script, settings) in APPS.items()]
        for app in *apps, ("cleanup", "cleanup.lua", "leak = leak"):
            done = cls.deploy(*app, trial="0")
            assert done.returncode == 0, done.stderr
        cls.cli("kv", "set", "orders/1", "new")
        cls.cli("tasks", "submit", "a")
        cls.cli("cron", "run", "a")
        cls.problems = set()
        for name in APPS.keys() - {"tasks"} | {"cleanup"}:
            wait_until(lambda: cls.has_reported(name), TIMEOUT, f"the failure of {name}")

    @classmethod
    def cli(cls, *args):
        return moonkeeper(
            "--timeout", f"{TIMEOUT}s", *args, env={"MOONKEEPER_DATA_DIR": cls.node.data}
        )

    @classmethod
    def deploy(cls, name, script, settings, trial):
        pathlib.Path("settings.lua").write_text(
            f'local dir = "{os.getcwd()}" local leak = dir .. "/leak" return {{ {settings} }}'
        )
        return cls.cli("apps", "deploy", name, script, "--config", "settings.lua", "--trial", trial)

    @classmethod
    def has_reported(cls, app):
        with contextlib.closing(Client(cls.node.address())) as client:
            cls.problems |= {json.dumps(x) for x in client.call("status")["problems"]}
        return any(f'"subject": "{app}' in problem for problem in cls.problems)

    def test_output_is_only_in_the_logs(self):
        self.cli("diagnostics", "diagnostics")
        texts = [*self.problems, pathlib.Path("diagnostics").read_text()]
        for args in ["status"], ["events"], ["kv", "list", ""]:
            texts.append(self.cli(*args, "-o", "json").stdout)
        self.assertTrue(all(texts))
        self.assertEqual([text[:200] for text in texts if SECRET in text], [])
        for app in "check", "reload", "backup", "notify", "probe", "worker", "leader", "cleanup":
            with self.subTest(app):
                self.assertIn(SECRET, self.cli("apps", "logs", app).stdout)
                own = [x for x in self.problems if f'"subject": "{app}' in x]
                self.assertRegex("\n".join(own), r"\b7\b.*moonkeeper apps logs")

    def test_a_failed_deployment_prints_the_output(self):
        settings = APPS["check"][1].replace("/a", "/c")
        done = self.deploy("rejected", "bundled:template", settings, trial="1s")
        self.assertRegex(done.stderr, f"exited with code 7.*\n.* on n1:\n  {SECRET}\n")
        self.assertNotIn(SECRET, self.cli("apps", "history", "rejected").stdout)

    def test_an_ordinary_user_cannot_write_or_lock_what_the_scripts_use(self):
        client = self.enterContext(contextlib.closing(Client(f"127.0.0.1:{self.node.client}")))
        client.call("login", users(self.node, "add", "user", "--write", "", "--lock", ""))
        keys = set(pathlib.Path("keys").read_text().splitlines())
        self.assertIn(f"lock/template/reload/turn{os.getcwd()}/b", keys)
        writable = []
        for key in sorted(keys):
            try:
                client.call("propose", "kv", "set", {"key": key, "value": "forged"})
                writable.append(key.rpartition("/")[0])
            except RpcError as error:
                self.assertEqual(error.code, "denied")
        self.assertEqual(writable, ["lock/own", "orders"])


if __name__ == "__main__":
    main()
