#!/usr/bin/env python3
"""Checks how ./do installs its dependencies, or lists them where it cannot."""
import os
import pathlib
import re
import shutil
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


def run_do(subcommand, programs, **env):
    """Runs ./do with only the given shell scripts and a few basic programs in its PATH."""
    with tempfile.TemporaryDirectory() as directory:
        for name in "dirname", "env", "id", "sed", "touch", "tr":
            os.symlink(shutil.which(name), f"{directory}/{name}")
        for name, text in programs.items():
            path = pathlib.Path(directory, name)
            path.write_text(f"#!/bin/sh\n{text}\n")
            path.chmod(0o755)
        env["PATH"] = directory
        return subprocess.run(
            [DO, subcommand], env=env, capture_output=True, text=True, check=False
        )


def build(error):
    return run_do("build", PROGRAMS, ERROR=error)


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


class OtherSystems(unittest.TestCase):
    TOOLS = dict.fromkeys(("cc", "cmake", "ninja", "pkg-config", "protoc-gen-c"), "true")

    def test_build_starts_if_nothing_is_missing(self):
        self.assertEqual(run_do("build", self.TOOLS).returncode, 0)

    def test_everything_that_is_missing_is_listed_at_once(self):
        tools = {**self.TOOLS, "pkg-config": "[ $2 != libmd ] && [ $2 != lua5.4 ]"}
        del tools["ninja"]
        result = run_do("build", tools)
        self.assertEqual(result.returncode, 1)
        self.assertIn("apt-get install ninja-build libmd-dev\n", result.stderr)
        self.assertIn("dnf install ninja-build libmd-devel\n", result.stderr)
        self.assertIn("pacman -S --needed ninja libmd\n", result.stderr)

    def test_every_package_of_the_default_suite_has_a_probe(self):
        output = run_do("test", {"apt-get": "false", "dpkg-query": "false"}).stderr
        needed = re.search(r"(?:installing|missing packages): (.*)", output)[1].split()
        table = (DO.parent / "conf/packaging/dependencies.txt").read_text()
        self.assertCountEqual(re.findall(r"(?m)^(?:\S+\|)?(\w\S+)", table), needed)


if __name__ == "__main__":
    unittest.main()
