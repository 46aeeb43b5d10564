#!/usr/bin/env python3
"""Runs the examples in lua/RECIPES.md and compares their output. "..." matches any text.

Effects can be asynchronous, so read-only commands and failed commands are retried."""
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from cluster import free_port_base, wait_until  # noqa: E402
from command import BINARY, environment, main  # noqa: E402

READS = re.compile(r"^cat |^moonkeeper \w+ (get|list|history)\b")
PAGE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lua", "RECIPES.md")


def pattern(expected):
    return re.compile(".*".join(re.escape(part) for part in expected.split("...")), re.DOTALL)


class Recipe:
    def __init__(self, text):
        self.title, self.text = text.split("\n", 1)
        self.directory = tempfile.mkdtemp(prefix="moonkeeper-")
        self.cluster = None
        self.port = free_port_base()
        self.environment = environment({"MOONKEEPER_ENDPOINTS": f"127.0.0.1:{self.port}",
                                        "PATH": self.directory + ":" + os.environ["PATH"]})
        os.symlink(BINARY, os.path.join(self.directory, "moonkeeper"))

    def close(self):
        if self.cluster:
            self.cluster.send_signal(signal.SIGINT)
            self.cluster.wait(30)
        shutil.rmtree(self.directory, ignore_errors=True)

    def start(self, command):
        with open(os.path.join(self.directory, "output"), "wb") as output:
            self.cluster = subprocess.Popen(f"exec {command} --port {self.port}", shell=True, cwd=self.directory,
                                            env=self.environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        wait_until(lambda: self.call("moonkeeper status").returncode == 0, 30, "three nodes")

    def call(self, command):
        return subprocess.run(command, shell=True, cwd=self.directory, env=self.environment, stdin=subprocess.DEVNULL,
                              stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=120)

    def expect(self, command, expected):
        last = None

        def is_final():
            nonlocal last
            last = self.call(command)
            return last.returncode == 0 and (matches() or not READS.search(command))

        def matches():
            return pattern(expected).fullmatch(last.stdout.strip())
        try:
            wait_until(is_final, 30, "the expected output")
        except AssertionError:
            pass
        if last.returncode != 0 or not matches():
            raise AssertionError(f"{command} printed\n{last.stdout}\nnot\n{expected}")

    def run(self):
        for text, name in re.findall(r"```lua\n(-- (\S+\.lua)\n.*?)```", self.text, re.DOTALL):
            with open(os.path.join(self.directory, name), "w") as f:
                f.write(text)
        for session in re.findall(r"```console\n(.*?)```", self.text, re.DOTALL):
            for command, expected in re.findall(r"^\$ ([^\n]*)\n((?:(?!\$ ).*\n)*)", session, re.MULTILINE):
                if command.startswith("moonkeeper dev"):
                    self.start(command)
                else:
                    self.expect(command, expected.strip())


class Recipes(unittest.TestCase):
    def test_recipes_produce_the_documented_output(self):
        with open(PAGE) as f:
            recipes = f.read().split("\n## ")[1:]
        self.assertGreaterEqual(len(recipes), 8)
        for text in recipes:
            recipe = Recipe(text)
            with self.subTest(recipe.title):
                try:
                    recipe.run()
                finally:
                    recipe.close()


if __name__ == "__main__":
    main()
