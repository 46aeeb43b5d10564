#!/usr/bin/env python3
"""Runs the examples in README.md and lua/guide/ in order and compares their output.
"..." matches any text. The scripts of the tutorial and the recipes are tested as deployed apps.
The sessions in the header comments of lua/examples/ are run in the same way.

Effects can be asynchronous, so read-only commands and failed commands are retried."""
import contextlib
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from cluster import free_port_base, wait_until  # noqa: E402
from command import BINARY, environment, main  # noqa: E402
from scheduling import cpu_bound, slow  # noqa: E402

READS = re.compile(r"^cat |^moonkeeper \w+ (get|list|history|logs|show)\b")
FAILURE = re.compile(r"^moonkeeper [a-z ]+: |^  FAIL ", re.MULTILINE)
PROGRESS = re.compile(r"^  exploring .*\n", re.MULTILINE)
DEV_WITH_APP = re.compile(r"^\$ moonkeeper dev \S", re.MULTILINE)
COMMENT_MARK = re.compile(r"^(?:--|#)   ", re.MULTILINE)
COMMENTED_SESSION = re.compile(r"^(?:--|#)   \$ .*\n(?:(?:--|#)   .*\n)*", re.MULTILINE)
PAGES = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "..", "lua")


def read_page(name):
    with open(os.path.join(PAGES, name)) as f:
        return f.read()


def read_sessions(directory):
    """Returns the shell sessions in the comments of an example, as the code blocks of a page."""
    blocks = []
    for path in sorted([*directory.glob("*.lua"), *directory.glob("*.sh")]):
        for session in COMMENTED_SESSION.findall(path.read_text()):
            blocks.append(f"```console\n{COMMENT_MARK.sub('', session)}```\n")
    return "".join(blocks)


def pattern(expected):
    return re.compile(".*".join(re.escape(part) for part in expected.split("...")), re.DOTALL)


class Recipe:
    def __init__(self, text, deploys):
        self.text, self.deploys = text, deploys
        self.directory = tempfile.mkdtemp(prefix="moonkeeper-")
        self.cluster = None
        self.port = free_port_base()
        self.environment = environment(
            {
                "MOONKEEPER_ENDPOINTS": f"127.0.0.1:{self.port}",
                "PATH": self.directory + ":" + os.environ["PATH"],
            }
        )
        os.symlink(BINARY, os.path.join(self.directory, "moonkeeper"))

    def stop(self):
        if self.cluster:
            self.cluster.send_signal(signal.SIGINT)
            self.cluster.wait(30)

    def close(self):
        self.stop()
        shutil.rmtree(self.directory, ignore_errors=True)

    def write(self, name, text):
        with open(os.path.join(self.directory, name), "w") as f:
            f.write(text)

    def read(self, name):
        with open(os.path.join(self.directory, name)) as f:
            return f.read()

    def start(self, command, expected):
        """Replaces the cluster with the one that a `moonkeeper dev` command starts."""
        self.stop()
        arguments = command.split()[2:]
        if self.deploys:
            command = "moonkeeper dev"
        with open(os.path.join(self.directory, "output"), "wb") as output:
            self.cluster = subprocess.Popen(
                f"exec {command} --port {self.port}",
                shell=True,
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        wait_until(lambda: self.call("moonkeeper status").returncode == 0, 30, "three nodes")
        if self.deploys and arguments:
            self.deploy(arguments[-1])
        wait_until(
            lambda: pattern(expected).match(self.read("output")), 30, f"the output {expected}"
        )

    def deploy(self, file):
        name = file.removesuffix(".lua")
        self.expect(f"moonkeeper apps deploy {name} {file} --trial 0", "...version 1 is deployed")

    def call(self, command):
        return subprocess.run(
            command.replace("localhost:7119", f"localhost:{self.port + 2}"),
            shell=True,
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=120,
        )

    def expect(self, command, expected):
        last = None
        code = 1 if FAILURE.search(expected) else 0

        def is_final():
            nonlocal last
            last = self.call(command)
            return last.returncode == code and (matches() or not READS.search(command))

        def matches():
            return pattern(expected).fullmatch(PROGRESS.sub("", last.stdout).strip())

        try:
            wait_until(is_final, 30, "the expected output")
        except AssertionError:
            pass
        if last.returncode != code or not matches():
            raise AssertionError(f"{command} printed\n{last.stdout}\nnot\n{expected}")

    def run(self):
        for text, name in re.findall(r"```lua\n(-- (\S+\.lua)\n.*?)```", self.text, re.DOTALL):
            self.write(name, text)
        for session in re.findall(r"```console\n(.*?)```", self.text, re.DOTALL):
            for command, expected in re.findall(
                r"^\$ ([^\n]*)\n((?:(?!\$ ).*\n)*)", session, re.MULTILINE
            ):
                if command.startswith("moonkeeper dev"):
                    self.start(command, expected.strip())
                else:
                    self.expect(command, expected.strip())


@slow
class Recipes(unittest.TestCase):
    def check(self, text, deploys, directory=None):
        with self.subTest(text.split("\n")[0], deploys=deploys), contextlib.closing(
            Recipe(text, deploys)
        ) as recipe:
            if directory:
                shutil.copytree(directory, recipe.directory, dirs_exist_ok=True)
            recipe.run()

    def check_examples(self, deploys):
        examples = {path: read_sessions(path) for path in pathlib.Path(PAGES).glob("examples/*/")}
        self.assertGreaterEqual(sum(map(bool, examples.values())), 8)
        for directory, text in sorted(examples.items()):
            if not deploys or DEV_WITH_APP.search(text):
                self.check(f"{directory.name}\n{text}", deploys, directory)

    def test_recipes_produce_the_documented_output(self):
        recipes = read_page("guide/recipes.md").split("\n## ")[1:]
        self.assertGreaterEqual(len(recipes), 4)
        for text in recipes:
            self.check(text, deploys=False)

    def test_examples_produce_the_documented_output(self):
        self.check_examples(deploys=False)

    def test_deployed_examples_produce_the_documented_output(self):
        self.check_examples(deploys=True)

    @cpu_bound
    def test_readme_produces_the_documented_output(self):
        text = read_page("../README.md")
        self.assertRegex(text, DEV_WITH_APP)
        self.check(text, deploys=False)

    @cpu_bound
    def test_tutorial_produces_the_documented_output(self):
        text = read_page("guide/tutorial.md")
        self.assertGreaterEqual(len(DEV_WITH_APP.findall(text)), 3)
        self.check(text, deploys=True)


if __name__ == "__main__":
    main()
