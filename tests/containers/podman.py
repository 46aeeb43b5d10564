"""Helpers for the tests that run inside engine.sh."""
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import textwrap
import unittest

SOURCE = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(SOURCE / "tests/lib"))
from command import failure  # noqa: E402
from systemd_hosts import poll  # noqa: E402

TIMEOUT = 180

if "MK_ENGINE" not in os.environ:
    sys.exit("these tests delete all containers and volumes; run them through engine.sh")


def run(script):
    """Runs a shell script. Returns a CompletedProcess whose stdout includes stderr."""
    return subprocess.run(
        ["sh", "-ec", script],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT,
    )


def sh(script):
    """Returns the output of a script that must succeed."""
    done = run(script)
    assert done.returncode == 0, f"{script}\nexited with {done.returncode}:\n{done.stdout}"
    return done.stdout.strip()


def eventually(script, pattern=""):
    """Repeats a script until it succeeds with output that matches the pattern. Returns the match."""

    def match():
        done = run(script)
        return done.returncode == 0 and re.search(pattern, done.stdout)

    return poll(match, f"{script} {pattern}", TIMEOUT)


def example(text):
    """Returns the code block of the page on containers that contains the text."""
    page = (SOURCE / "conf/packaging/container/README.md").read_text()
    (block,) = (block for block in re.findall(r"(?m)(?:^    .*\n)+", page) if text in block)
    return textwrap.dedent(block).strip()


class EngineTest(unittest.TestCase):
    """Runs each test with an empty engine, in a directory that has the README's hooks.lua."""

    def setUp(self):
        self.directory = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.directory.chmod(0o755)
        os.chdir(self.directory)
        hooks = re.search(r"(?s)-- hooks\.lua\n(.*?)```", (SOURCE / "README.md").read_text())[1]
        pathlib.Path("hooks.lua").write_text(hooks)

    def tearDown(self):
        if failure(self)[0]:
            print(run("podman ps -a; podman ps -aq | xargs -rn 1 podman logs -n --tail 25").stdout)
        sh("podman rm --all --force --time 0; podman volume rm --all; podman network prune --force")
