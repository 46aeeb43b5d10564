#!/usr/bin/env python3
"""Runs the pipeline in conf/examples/ci against two clusters, and tests the detection of drift."""
import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from command import BINARY, environment, main  # noqa: E402
from releases import SOURCE  # noqa: E402
from secured import secured_cluster, users  # noqa: E402


class Pipeline(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.directory / "moonkeeper").symlink_to(BINARY)
        self.start("production")

    def start(self, name):
        node = self.enterContext(secured_cluster(n=1)).nodes[0]
        self.write(name + ".token", users(node, "add", "ci", "--admin"))

    def write(self, name, text):
        (self.directory / name).write_text(text)
        (self.directory / name).chmod(0o700)

    def sh(self, command, code=0):
        env = environment({"PATH": f"{self.directory}:{os.environ['PATH']}"})
        done = subprocess.run(
            command,
            shell=True,
            cwd=self.directory,
            env=env,
            capture_output=True,
            text=True,
            timeout=120,
        )
        self.assertEqual(done.returncode, code, done.stdout + done.stderr)
        return done.stdout

    def cli(self, arguments, code=0):
        return self.sh(f"moonkeeper {arguments} --token-file production.token", code)

    def test_the_pipeline_checks_promotes_and_detects_drift(self):
        self.start("staging")
        for path in (SOURCE / "conf/examples/ci").iterdir():
            self.write(path.name, path.read_text().replace("--trial 30s", "--trial 100ms"))
        self.write("git", "#!/bin/sh\necho 1a2b3c Send the report")
        self.sh("sh check.sh && sh deploy.sh && sh drift.sh")
        self.assertRegex(self.cli("apps history cron"), "current .* ci .* 1a2b3c Send the report")
        self.sh("sed -i s/hourly/daily/ production.lua && sed -i s/argv/argw/ staging.lua")
        self.sh("sh check.sh", code=1)
        self.sh("sh deploy.sh", code=1)
        self.assertIn('"@hourly" -> "@daily"', self.sh("sh drift.sh", code=1))

    def test_a_dry_run_reports_a_reverted_or_removed_state_machine(self):
        def dry_run():
            report = json.loads(self.cli("apps deploy app app.lua --dry-run -o json"))
            return report["in_sync"], [x.get("installed") for x in report["machine_drift"]]

        self.write("app.lua", 'assert(require("moonkeeper").machine.load "m.sm.lua")')
        for version, drift in (1, []), (2, []), (1, [2]):
            self.write("m.sm.lua", f'return {{ name = "m", version = {version}, apply = {{}} }}')
            self.assertEqual(dry_run(), (False, drift))
            self.cli("apps deploy app app.lua --trial 100ms")
            self.assertEqual(dry_run(), (not drift, drift))
        self.assertIn("the cluster runs version 2", self.cli("apps deploy app app.lua --dry-run"))
        self.cli("machines remove m")
        self.assertEqual(dry_run(), (False, [None]))

    def test_a_dry_run_shows_the_changed_lines_of_a_setting(self):
        deploy = "apps deploy app app.lua --config settings.lua --trial 0"
        self.write("app.lua", 'require("moonkeeper").config.get "text"')
        self.write("settings.lua", "return { text = [[a\nb\nc]] }")
        self.cli(deploy)
        self.write("settings.lua", "return { text = [[a\nB\nc]] }")
        self.assertIn("config.text: changed\n  -2: b\n  +2: B\nn1", self.cli(deploy + " --dry-run"))
        self.cli(deploy + " --message " + "x" * 1025, code=2)


if __name__ == "__main__":
    main()
