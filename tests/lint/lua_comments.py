#!/usr/bin/env python3
"""Checks that Lua comments end within 100 columns, because StyLua does not wrap them."""
import pathlib
import re
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
WIDTH = 100
# Any edit of a state machine requires a new version, and meta/ is the source of the reference.
EXEMPT = re.compile(r"^lua/moonkeeper/(machines|meta)/|\.sm\.lua$")
# Annotations and the directives of tools cannot be continued on another line.
DIRECTIVE = re.compile(r"---[@|]|-- (luacheck|stylua):")
# Strings are matched too, so that the dashes in them are not taken for comments.
TOKEN = re.compile(
    r"""
      (--)? \[ (?P<level>=*) \[ .*? \] (?P=level) \]
    | -- [^\n]*
    | " (\\. | [^"\\])* "
    | ' (\\. | [^'\\])* '
    """,
    re.DOTALL | re.VERBOSE,
)


def list_files(*options):
    command = ["git", "ls-files", *options, "--", "*.lua"]
    return set(subprocess.check_output(command, cwd=ROOT, text=True).splitlines())


def find_long_comments(text):
    """Yields the number of each line on which a comment exceeds WIDTH."""
    for token in TOKEN.finditer(text):
        if not token[0].startswith("--") or DIRECTIVE.match(token[0]):
            continue
        line_start = text.rfind("\n", 0, token.start()) + 1
        for offset, line in enumerate(text[line_start : token.end()].split("\n")):
            if len(line) > WIDTH:
                yield text.count("\n", 0, line_start) + 1 + offset


def find_errors():
    paths = list_files("--cached", "--others", "--exclude-standard") - list_files("--deleted")
    paths -= list_files("--cached", "--ignored", "--exclude-from=.styluaignore")
    for path in sorted(paths):
        if not EXEMPT.search(path):
            for number in find_long_comments((ROOT / path).read_text(encoding="utf-8")):
                yield f"{path}:{number}: the comment exceeds {WIDTH} columns; wrap it"


if __name__ == "__main__":
    sys.exit("\n".join(find_errors()) or 0)
