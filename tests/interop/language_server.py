#!/usr/bin/env python3
"""Checks the manual's examples with the Lua language server and lua/moonkeeper/meta. Requires micromamba."""
import pathlib
import re
import sys
import tempfile
import textwrap
import unittest

SOURCE = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(SOURCE / "tests/lib"))
from command import main  # noqa: E402
from luals import list_warnings  # noqa: E402

PAGES = "README.md", "conf/**/*.md", "lua/**/*.md", "scripts/*.md"
BLOCK = re.compile(r"(?ms)^ *```lua\n(.*?)^ *```")
# A block that is only part of a scenario uses its cluster.
PRELUDE = "local c ---@type t.Cluster"
# Uses of the API that the manual describes without an example.
VALID = """local mk = require "moonkeeper"
local function fail() return nil, "failed" end
mk.on("leader_elected", function() return fail() end)
mk.timer.every(1000, function() return nil, "failed" end)
mk.singleton("a", function() return nil, "failed" end)
mk.lock.with("a", {}, function(lock) return lock.token end)
"""
INVALID = """local mk = require "moonkeeper"
mk.on("leader_elected", function(ev) print(ev.is_leader) end)
mk.lock.with("a", function(lock) print(lock.tokn) end)
"""
SETTINGS = {"workspace.library": [str(SOURCE / "lua/moonkeeper/meta")]}


def list_examples():
    """Yields the file name and the text of each code block. Its lines have the same numbers as in the page."""
    for page in (page for pattern in PAGES for page in SOURCE.glob(pattern)):
        text = page.read_text()
        for block in BLOCK.finditer(text):
            line = text.count("\n", 0, block.start(1))
            code = textwrap.dedent(block[1])
            yield f"{page.relative_to(SOURCE)}/{line}.lua", PRELUDE + "\n" * line + code


class LanguageServer(unittest.TestCase):
    maxDiff = None

    def check(self, files):
        """Returns the warnings about the files, which are pairs of a name and a text."""
        with tempfile.TemporaryDirectory(prefix="moonkeeper-") as directory:
            project = pathlib.Path(directory)
            for name, text in files:
                (project / name).parent.mkdir(parents=True, exist_ok=True)
                (project / name).write_text(text)
            warnings = list_warnings(project, SETTINGS)
        return [f"{name}:{line}: {message}" for name, line, message in warnings]

    def test_only_mistakes_get_warnings(self):
        files = [*list_examples(), ("valid.lua", VALID), ("invalid.lua", INVALID)]
        for path in SOURCE.glob("lua/examples/**/*.lua"):
            files.append((path.relative_to(SOURCE), path.read_text()))
        self.assertEqual(
            self.check(files),
            [
                "invalid.lua:2: Undefined field `is_leader`.",
                "invalid.lua:3: Undefined field `tokn`.",
            ],
        )


if __name__ == "__main__":
    main()
