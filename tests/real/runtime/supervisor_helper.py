#!/usr/bin/env python3
"""Checks which executable supervises a program; see src/os/process/helper.h."""
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import TIMEOUT, Cluster  # noqa: E402
from command import BINARY, environment, main  # noqa: E402


class Helper(unittest.TestCase):
    def test_helper_is_used_only_if_it_is_trusted_and_executable(self):
        helpers = list(pathlib.Path(BINARY).parent.glob("mk-supervisor-*"))
        if not pathlib.Path(BINARY).with_name("CMakeCache.txt").exists():
            self.skipTest("the binary is not in a build directory")
        prefix = pathlib.Path(
            self.enterContext(tempfile.TemporaryDirectory(prefix="moonkeeper-"))
        ).resolve()
        bin_dir, libexec = prefix / "bin", prefix / "libexec/moonkeeper"
        for directory in bin_dir, libexec:
            directory.mkdir(0o755, parents=True)
        binary = shutil.copy(BINARY, bin_dir)
        node = self.enterContext(Cluster(BINARY, 1)).nodes[0]

        def supervisor_dir():
            argv = [
                binary,
                "lock",
                "--endpoints",
                node.address(),
                "a",
                "--",
                "sh",
                "-c",
                "readlink /proc/$PPID/exe",
            ]
            return pathlib.Path(
                subprocess.check_output(argv, env=environment(), text=True, timeout=TIMEOUT)
            ).parent

        self.assertEqual(supervisor_dir(), bin_dir)
        copies = [shutil.copy(helper, libexec) for helper in helpers]
        self.assertEqual(supervisor_dir(), libexec)
        libexec.chmod(0o1777)
        self.assertEqual(supervisor_dir(), bin_dir)
        libexec.chmod(0o755)
        for copy in copies:
            os.chmod(copy, 0o644)
        self.assertEqual(supervisor_dir(), bin_dir)


if __name__ == "__main__":
    main()
