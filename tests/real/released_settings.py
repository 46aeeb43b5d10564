#!/usr/bin/env python3
"""Tests that each setting of the oldest release still exists, or is rejected with its replacement."""
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lib"))
from command import BINARY, environment, main  # noqa: E402
from releases import extract_release, released_binary  # noqa: E402
from scheduling import suite  # noqa: E402

# Fails with the paths of a script's settings, in the notation of `help config`.
LIST_SETTINGS = """
local mk = require "moonkeeper"
local function add_paths(paths, rule, path)
  for name, field in pairs(rule.fields or {}) do
    table.insert(paths, path .. "." .. name)
    add_paths(paths, field, path .. "." .. name)
  end
  if rule.items then add_paths(paths, rule.items, path .. "[]") end
  if rule.values then add_paths(paths, rule.values, path .. ".any") end
  return paths
end
function mk.config.declare(schema) error(("<%s>"):format(table.concat(add_paths({}, { fields = schema }, ""), " ")), 0) end
require(mk.config.get "script")
"""


def table_with(path):
    """Returns a Lua table that has only this setting."""
    value = "true"
    for key in reversed(re.findall(r"\w+|\[\]", path)):
        value = f"{{ {value} }}" if key == "[]" else f"{{ {key} = {value} }}"
    return value


@suite("long")
class Settings(unittest.TestCase):
    def setUp(self):
        self.directory = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))

    def lint(self, binary, config):
        path = self.directory / "node.lua"
        path.write_text("return " + config)
        return subprocess.run([binary, "lint", "-c", path], capture_output=True, text=True, env=environment(), check=False).stderr

    def assert_known(self, paths, node_config):
        self.assertTrue(paths)
        for path in paths:
            with self.subTest(path):
                self.assertNotRegex(self.lint(BINARY, node_config(table_with(path))), "unknown (key|setting)")
                self.assertRegex(self.lint(BINARY, node_config(table_with(path + "_typo"))), "unknown (key|setting)")

    def test_settings_of_the_node(self):
        text = subprocess.check_output([released_binary("0.4.0"), "help", "config"], text=True, env=environment())
        self.assert_known(re.findall(r"(?m)^  (\w[\w.\[\]]*)", text), lambda table: table)

    def test_settings_of_the_bundled_scripts(self):
        scripts = extract_release("0.4.0", self.directory / "release") / "scripts"
        names = [path.stem for path in scripts.glob("*.lua") if "config.declare" in path.read_text()]
        self.assertIn("worker", names)
        (scripts / "list.lua").write_text(LIST_SETTINGS)
        for name in names:
            app = f"{{ script = '{scripts}/list.lua', config = {{ script = '{name}' }} }}"
            paths = re.search("<(.*)>", self.lint(released_binary("0.4.0"), f"{{ apps = {{ {app} }} }}"))[1].split()
            with self.subTest(name):
                self.assert_known(paths, lambda table, name=name: f"{{ apps = {{ {{ script = 'bundled:{name}', config = {table} }} }} }}")


if __name__ == "__main__":
    main()
