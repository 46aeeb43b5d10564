#!/usr/bin/env python3
"""Checks MOONKEEPER_PROGRAM and the capabilities of cleanup commands, on a node that has its own account
and the capabilities of conf/systemd/vip.conf. Requires root."""
import os
import pathlib
import shutil
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, Cluster, wait_until  # noqa: E402
from command import BINARY, failure, main, moonkeeper  # noqa: E402
from hosts import in_namespaces, ip  # noqa: E402

NOBODY = 65534
CAPABILITIES = "+net_admin,+net_raw"
CAPABILITY_MASK = 0x3000
# Writes its capabilities to the file in its argument, if it can run moonkeeper.
REPORT = """#!/bin/sh -e
"$MOONKEEPER_PROGRAM" version
sed -n 's/^CapEff://p' /proc/self/status >"$1.new"
mv "$1.new" "$1"
"""
WORKER = """{ script = "bundled:worker", config = { workers = { { name = "w", cwd = "%s",
  argv = { "sh", "-c", "./report program; exec sleep 600" }, cleanup = { "./report", "cleanup" } } } } }"""
SINGLETON = """local mk = require "moonkeeper"
mk.singleton("s", function()
  mk.exec.defer({ "./report", "deferred" }, { cwd = "%(directory)s" })
  mk.exec.run({ "./report", "run" }, { cwd = "%(directory)s" })
end)"""


class ProgramVariable(unittest.TestCase):
    def setUp(self):
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="moonkeeper-"))
        os.chown(self.directory, NOBODY, NOBODY)
        self.binary = pathlib.Path(shutil.copy(BINARY, self.directory / "moonkeeper"))
        self.write("report", REPORT)
        self.cluster = Cluster(self.binary, 1, directory=str(self.directory))
        self.cluster.wrapper = (
            f"setpriv --reuid {NOBODY} --regid {NOBODY} --clear-groups "
            f"--inh-caps {CAPABILITIES} --ambient-caps {CAPABILITIES}"
        ).split()
        self.addCleanup(lambda: self.cluster.__exit__(*failure(self)))
        self.node = self.cluster.nodes[0]

    def write(self, name, text):
        path = self.directory / name
        path.unlink(missing_ok=True)
        path.write_text(text)
        path.chmod(0o755)
        return str(path)

    def wait_capabilities(self, name):
        path = self.directory / name
        wait_until(path.exists, TIMEOUT, f"the report of {name}")
        return int(path.read_text(), 16)

    def test_programs_and_cleanup_commands_run_moonkeeper_even_after_a_crash(self):
        script = self.write("s.lua", SINGLETON % {"directory": self.directory})
        self.cluster.set_apps(f'{WORKER % self.directory}, {{ script = "{script}" }}')
        self.cluster.__enter__()
        self.assertEqual(self.wait_capabilities("program"), 0)
        self.assertEqual(self.wait_capabilities("run"), CAPABILITY_MASK)
        self.node.kill()
        self.assertEqual(self.wait_capabilities("cleanup"), 0)
        self.assertEqual(self.wait_capabilities("deferred"), CAPABILITY_MASK)

    def test_dry_run_uses_the_running_binary_after_an_upgrade(self):
        self.cluster.__enter__()
        self.write("moonkeeper", "#!/bin/sh\nexit 1\n")
        script = self.write("a.lua", "local _ = 1")
        done = moonkeeper("apps", "deploy", "a", script, "--dry-run", "-e", self.node.address())
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)


if __name__ == "__main__":
    in_namespaces()
    ip("link", "set", "lo", "up")
    main()
