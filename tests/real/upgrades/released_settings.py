#!/usr/bin/env python3
"""Tests that the bundled scripts have each setting of the newest release, unless the changelog
announces its removal."""
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from command import BINARY, environment, main  # noqa: E402
from releases import NEWEST, SOURCE, extract_release, released_binary  # noqa: E402
from scheduling import needs_release  # noqa: E402

sys.path.insert(0, str(SOURCE / "tests/lint"))
from released_names import describe_unannounced  # noqa: E402

# Fails with the paths of a script's settings, in the notation of `help config`.
LIST_SETTINGS = """
local mk = require "moonkeeper"
local function add_paths(paths, rule, path)
  for name, field in pairs(rule.fields or {}) do
    if not field.removed then table.insert(paths, path .. "." .. name) end
    add_paths(paths, field, path .. "." .. name)
  end
  if rule.items then add_paths(paths, rule.items, path .. "[]") end
  if rule.values then add_paths(paths, rule.values, path .. ".any") end
  return paths
end
function mk.config.declare(schema) error(("<%s>"):format(table.concat(add_paths({}, { fields = schema }, ""), " ")), 0) end
require(mk.config.get "script")
"""


class Settings(unittest.TestCase):
    def setUp(self):
        self.directory = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))

    def lint(self, binary, config):
        path = self.directory / "node.lua"
        path.write_text("return " + config)
        return subprocess.run(
            [binary, "lint", "-c", path],
            capture_output=True,
            text=True,
            env=environment(),
            check=False,
        ).stderr

    def list_settings(self, binary, scripts):
        """Returns "SCRIPT settings: PATH" for each setting. `scripts` is a writable copy of the directory scripts/."""
        names = [path.stem for path in scripts.glob("*.lua") if ".declare" in path.read_text()]
        self.assertIn("worker", names)
        (scripts / "list.lua").write_text(LIST_SETTINGS)
        settings = set()
        for name in names:
            app = f"{{ script = '{scripts}/list.lua', config = {{ script = '{name}' }} }}"
            paths = re.search("<(.*)>", self.lint(binary, f"{{ apps = {{ {app} }} }}"))[1]
            settings |= {f"{name} settings: {path[1:]}" for path in paths.split()}
        return settings

    def list_released_settings(self, release):
        source = extract_release(release, self.directory / "release", "scripts")
        return self.list_settings(released_binary(release), source / "scripts")

    @needs_release
    def test_no_setting_disappears_unannounced(self):
        current = self.list_settings(
            BINARY, shutil.copytree(SOURCE / "scripts", self.directory / "scripts")
        )
        if complaint := describe_unannounced(NEWEST, self.list_released_settings(NEWEST), current):
            self.fail(complaint)


if __name__ == "__main__":
    main()
