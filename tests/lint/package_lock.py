#!/usr/bin/env python3
"""Checks that ./do waits for the locks of apt-get, but not after its other errors."""
import os
import pathlib
import subprocess
import tempfile
import unittest

DO = pathlib.Path(__file__).resolve().parents[2] / "do"
LOCK = "/var/lib/apt/lists/lock. It is held by process 7 (apt-get)"
# The first call of each subcommand of apt-get fails with $ERROR.
PROGRAMS = {
    "apt-get": """
        [ -e "$0.$1" ] && echo "completed $1" && exit
        touch "$0.$1"
        echo "E: $ERROR" >&2
        exit 100""",
    "cmake": "true",
    "dpkg-query": "false",
    "sleep": "true",
    "sudo": 'exec "$@"',
}


def build(error):
    with tempfile.TemporaryDirectory() as directory:
        for name, text in PROGRAMS.items():
            path = pathlib.Path(directory, name)
            path.write_text(f"#!/bin/sh\n{text}\n")
            path.chmod(0o755)
        env = {"PATH": f"{directory}:{os.environ['PATH']}", "ERROR": error}
        return subprocess.run([DO, "build"], env=env, capture_output=True, text=True, check=False)


class PackageLock(unittest.TestCase):
    def test_update_and_installation_wait_for_a_lock(self):
        result = build(f"Could not get lock {LOCK}")
        self.assertEqual(result.returncode, 0, result.stderr)
        for subcommand in "update", "install":
            self.assertIn(
                f"waiting for the package lock {LOCK}\ncompleted {subcommand}", result.stderr
            )

    def test_another_error_is_shown_and_not_retried(self):
        result = build("Unable to locate package gcc")
        self.assertEqual(result.returncode, 1)
        self.assertIn("Unable to locate package gcc", result.stderr)


if __name__ == "__main__":
    unittest.main()
