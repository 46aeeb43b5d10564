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
TOOLCHAIN = {"cc": "true", "cmake": "echo cmake version 4.4.0"}
PROGRAMS = {
    **TOOLCHAIN,
    "apt-get": """
        [ -e "$0.$1" ] && echo "completed $1" && exit
        touch "$0.$1"
        echo "E: $ERROR" >&2
        exit 100""",
    "dpkg-query": "false",
    "sleep": "true",
    "sudo": 'exec "$@"',
}


def run_do(subcommand, programs, **env):
    """Runs a copy of ./do with only the given shell scripts and a few basic programs in its PATH."""
    with tempfile.TemporaryDirectory(prefix="with space ") as directory:
        shutil.copy(DO, directory)
        os.symlink(DO.parent / "conf", f"{directory}/conf")
        for name in "cat chmod dirname env id ln mkdir rm sed touch tr uname".split():
            os.symlink(shutil.which(name), f"{directory}/{name}")
        for name, text in programs.items():
            path = pathlib.Path(directory, name)
            path.write_text(f"#!/bin/sh\n{text}\n")
            path.chmod(0o755)
        env["PATH"] = directory
        return subprocess.run(
            [f"{directory}/do", subcommand], env=env, capture_output=True, text=True, check=False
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
        result = build("Unable to locate package binutils")
        self.assertEqual(result.returncode, 1)
        self.assertIn("Unable to locate package binutils", result.stderr)


class OtherSystems(unittest.TestCase):
    TOOLS = TOOLCHAIN | dict.fromkeys(("ar", "ninja", "pkg-config", "protoc-gen-c"), "true")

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
        output = run_do("test", {**TOOLCHAIN, "apt-get": "false", "dpkg-query": "false"}).stderr
        needed = re.search(r"(?:installing|missing packages): (.*)", output)[1].split()
        table = (DO.parent / "conf/packaging/dependencies.txt").read_text()
        self.assertCountEqual(re.findall(r"(?m)^(?:\S+\|)?(\w\S+)", table), needed)


class Toolchain(unittest.TestCase):
    OLD = {**OtherSystems.TOOLS, "cc": "false", "cmake": "echo cmake version 3.31.6"}
    # Installs a compiler and a CMake that report their arguments. CMake calls the compiler.
    MICROMAMBA = """
        mkdir -p "$5/bin" && cd "$5/bin"
        printf '#!/bin/sh\\necho "new gcc $*" >&2' >"$(uname -m)-conda-linux-gnu-gcc"
        printf '#!/bin/sh\\ncc from cmake' >cmake
        chmod +x ./*"""

    def test_recent_tools_of_the_host_are_used(self):
        for version in "4.4.0", "4.10.1", "5.0.0", "10.0.0":
            result = run_do(
                "build", {**OtherSystems.TOOLS, "cmake": f"echo cmake version {version}"}
            )
            self.assertEqual(result.returncode, 0, result.stderr)

    def test_old_tools_are_named_with_a_remedy(self):
        result = run_do("build", self.OLD)
        self.assertEqual(result.returncode, 1)
        self.assertRegex(result.stderr, r"cannot find GCC 16 and CMake 4\.4 .*install\smicromamba")

    def test_compiler_in_cc_is_not_replaced(self):
        result = run_do("build", {**self.OLD, "cmake": "echo cmake version 4.3.9"}, CC="true")
        self.assertIn("cannot find CMake 4.4 in", result.stderr)

    def test_old_tools_are_replaced_with_micromamba(self):
        result = run_do("build", {**self.OLD, "micromamba": self.MICROMAMBA})
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertIn("new gcc --sysroot=/ from cmake", result.stderr)

    def test_failed_installation_ends_the_command(self):
        result = run_do("build", {**self.OLD, "micromamba": "false"})
        self.assertEqual(result.returncode, 1)
        self.assertIn("cannot install GCC 16", result.stderr)

    def test_formatting_needs_a_recent_node(self):
        result = run_do("format", {"node": "echo v24.1.0", "npm": "true", "git": "true"})
        self.assertEqual(result.returncode, 1)
        self.assertIn("cannot find Node.js 26", result.stderr)


if __name__ == "__main__":
    unittest.main()
