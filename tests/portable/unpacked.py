#!/usr/bin/env python3
"""Runs the archive $MK_ARCHIVE as an ordinary user, in systems that have only its requirements.

Requires root and micromamba. The systems are created in build/images/ on first use."""
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
import command  # noqa: E402
from cluster import TIMEOUT  # noqa: E402
from hosts import INSIDE, in_namespaces, ip  # noqa: E402
from releases import read_examples  # noqa: E402
from systemd_hosts import BUILD, SOURCE, poll  # noqa: E402

IMAGES = BUILD / "images"
TUTORIAL = SOURCE / "lua/guide/tutorial.md"
HOME = "/tmp/my programs"
NOBODY = 65534
# Uses the supervisor and libcurl, which are loaded on demand.
PROBE = """local mk = require "moonkeeper"
mk.while_leader("probe", function()
  local ran = assert(mk.exec.run { "bash", "-c", "echo -n ran" })
  local response = assert(mk.http.get "http://127.0.0.1:7119/healthz")
  mk.log.info(ran.stdout .. " and got " .. response.status)
end)
"""


def run(*argv, **options):
    subprocess.run(argv, check=True, **options)


def create_debian(release, image):
    requirements = "libssl3t64 | libssl3, libcurl4t64 | libcurl4"
    run(SOURCE / "tests/systemd/image.sh", release, image, requirements)


def create_oldest(image):
    """Assembles a system from conda-forge's copy of glibc 2.34."""
    root = pathlib.Path(tempfile.mkdtemp(dir=IMAGES))
    root.chmod(0o755)
    packages = "sysroot_linux-64=2.34", "openssl=3.0", "libcurl", "bash"
    channel = "--override-channels", "--channel=conda-forge"
    run("micromamba", "create", "--yes", "--quiet", f"--prefix={root}/usr", *channel, *packages)
    (root / "lib64").symlink_to("usr/x86_64-conda-linux-gnu/sysroot/lib64")
    (root / "usr/lib64").symlink_to("lib")
    (root / "bin").symlink_to("usr/bin")
    for name in "dev", "proc", "tmp":
        (root / name).mkdir()
    root.rename(image)


class Trials:
    """The tests for the system named by `system`."""

    def setUp(self):
        self.root = IMAGES / f"minimal-{self.system}"
        for name, *source in (
            ("tmp", "-t", "tmpfs", "tmpfs"),
            ("proc", "--bind", "/proc"),
            ("dev", "--bind", "/dev"),
        ):
            run("mount", *source, self.root / name)
            self.addCleanup(run, "umount", "--lazy", self.root / name)
        self.home = pathlib.Path(f"{self.root}{HOME}")
        self.home.mkdir()
        shutil.chown(self.home, NOBODY)
        with open(os.environ["MK_ARCHIVE"], "rb") as archive:
            run("tar", "-xz", "--strip-components=1", stdin=archive, cwd=self.home, user=NOBODY)
        examples = read_examples(SOURCE / "README.md") | read_examples(TUTORIAL)
        for name, text in {**examples, "probe.lua": PROBE}.items():
            (self.home / name).write_text(text)

    def command(self, arguments, node):
        variables = [f"MOONKEEPER_DATA_DIR={HOME}/{node}"] if node else []
        place = f"--root={self.root}", f"--wd={HOME}", f"--setuid={NOBODY}", f"--setgid={NOBODY}"
        return ["env", "-i", *variables, "unshare", *place, "bin/moonkeeper", *arguments.split()]

    def cli(self, arguments, node=None, status=0):
        result = subprocess.run(
            self.command(arguments, node), capture_output=True, text=True, timeout=120, check=False
        )
        if status is not None:
            self.assertEqual(result.returncode, status, result.stdout + result.stderr)
        return result.stdout

    def start(self, arguments, node=None):
        with open(self.home / "log", "a", encoding="utf-8") as log:
            argv = self.command(arguments, node)
            process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=log, stderr=log)
        self.addCleanup(process.communicate, timeout=TIMEOUT)
        self.addCleanup(process.terminate)
        return process

    def wait_for_log(self, pattern):
        poll(lambda: re.search(pattern, (self.home / "log").read_text()), pattern)

    def tearDown(self):
        if command.failure(self)[0] and (self.home / "log").exists():
            print((self.home / "log").read_text())

    def test_dev_runs_programs_and_http_requests(self):
        self.start("dev probe.lua")
        self.wait_for_log("ran and got 200")

    def test_scenario_of_the_tutorial_finds_its_bug(self):
        self.assertIn("payments: got 2, expected 1", self.cli("test pay_test.lua", status=1))

    def test_hooks_see_a_failover(self):
        output = self.cli("init --address 10.0.0.1 --config n1.lua", "n1")
        invitation = re.search(r"mk_\S+", output)[0]
        for i in 2, 3:
            self.cli(f"join {invitation} --name n{i} -a 10.0.0.{i} --config n{i}.lua", f"n{i}")
        first, *_ = [self.start(f"start --config {x}.lua", x) for x in ("n1", "n2", "n3")]

        def count_voters():
            return len(re.findall('"voter": *true', self.cli("members -o json", "n1", None)))

        poll(lambda: count_voters() == 3, "three voters")
        self.cli("apps deploy hooks hooks.lua --trial 0", "n1")
        self.wait_for_log("new leader.* id=n1")
        first.kill()
        self.wait_for_log("new leader.* id=n[23]")


class Debian12(Trials, unittest.TestCase):
    system = "bookworm"


class Debian13(Trials, unittest.TestCase):
    system = "trixie"


class OldestGlibc(Trials, unittest.TestCase):
    system = "glibc-2.34"


def create_systems():
    IMAGES.mkdir(mode=0o700, exist_ok=True)
    for case in Trials.__subclasses__():
        image = IMAGES / f"minimal-{case.system}"
        if image.exists():
            continue
        if case is OldestGlibc:
            create_oldest(image)
        else:
            create_debian(case.system, image)


if __name__ == "__main__":
    if INSIDE not in os.environ:
        create_systems()
    in_namespaces()
    ip("link", "set", "lo", "up")
    for number in 1, 2, 3:
        ip("address", "add", f"10.0.0.{number}/32", "dev", "lo")
    command.main()
