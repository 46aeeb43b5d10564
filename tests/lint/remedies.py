#!/usr/bin/env python3
"""Checks that remedies.txt accounts for each command that a node can advise an operator to run.

The check finds the commands that change something in the string literals of the node and the
bundled scripts. It cannot tell which of them belong to an error or a critical problem, except in
problem_codes.def, so remedies.txt must also list the others.
"""

import collections
import pathlib
import re
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
INVENTORY = "tests/lint/remedies.txt"
CODES = "src/wire/problem_codes.def"
SOURCES = "src/**/*.c", "lua/moonkeeper/**/*.lua", "scripts/**/*.lua"
# These files cannot contribute to a health problem.
UNRELATED = re.compile(
    r"src/(auth|backup|cli|config|net/rpc|net/tls|scenario|sim)/|src/daemon/provision\.c"
    r"|lua/moonkeeper/(cli|meta|test)/|scripts/\w+/commands\.lua"
)
READ_ONLY = re.compile(
    r"(status|events|diagnostics|log|members|labels|backup|lint|start|run|cron|tasks|quota"
    r"|\w+ (list|logs|history|show|tasks|hooks|render))$"
)
# Subcommands that the reference describes under the heading of their parent.
UNLISTED = "apps hooks skip", "log skip", "snapshot resync", "join --refresh", "backup --local"
MEMBER_ACTIONS = "add", "update", "promote", "remove", "replace"

STRING = r""""(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*'"""
COMMENT = {".c": r"/\*.*?\*/", ".def": r"/\*.*?\*/", ".lua": r"--[^\n]*"}
# The monitors of cron and tasks build their commands with this function.
FORMAT_COMMAND = re.compile(r'format_command\(\w+, "(\w+)')
SYSTEMCTL = re.compile(r"(?:run|:) (systemctl (?!status)[a-z-]+)")


def list_subcommands():
    """Returns the subcommands, with the longest first."""
    reference = (ROOT / "conf/reference/COMMANDS.md").read_text()
    names = re.findall(r"^####? (.+)", reference, re.M)
    names += [*UNLISTED, *(f"members {action}" for action in MEMBER_ACTIONS)]
    return sorted(names, key=len, reverse=True)


COMMAND = re.compile(r"moonkeeper (%s)\b" % "|".join(list_subcommands()))


def find_texts(source, suffix):
    """Yields the string literals, and joins those that are concatenated."""
    series = rf"(?:{STRING})(?:\s*(?:\.\.\s*)?(?:{STRING}))*"
    for token in re.finditer(rf"{COMMENT[suffix]}|({series})", source, re.S):
        if token[1]:
            yield "".join(literal[1:-1] for literal in re.findall(STRING, token[1]))


def find_commands(source, suffix, family=None):
    """Returns the commands that change something. `family` is that of format_command()."""
    commands = [f"{family} {action}" for action in FORMAT_COMMAND.findall(source)]
    for text in find_texts(source, suffix):
        commands += COMMAND.findall(text) + SYSTEMCTL.findall(text)
    return [command for command in commands if not READ_ONLY.match(command)]


def find_advice():
    """Yields the problem code or the path, and the command, for each occurrence of a command."""
    for declaration in re.split(r"^PROBLEM\(", (ROOT / CODES).read_text(), flags=re.M)[1:]:
        code, severity = re.match(r'\s*\w+, "(\w+)", (\w+)', declaration).groups()
        description = next(text for text in find_texts(declaration, ".def") if text != code)
        if severity != "WARNING" or "This is an error" in description:
            for command in find_commands(declaration, ".def"):
                yield code, command
    for pattern in SOURCES:
        for path in ROOT.glob(pattern):
            name = str(path.relative_to(ROOT))
            family = "cron" if "cron" in name else "tasks"
            if not UNRELATED.match(name):
                for command in find_commands(path.read_text(), path.suffix, family):
                    yield name, command


def read_inventory():
    """Yields the problem code or the path, the command and the verdict of each entry."""
    origin = None
    for line in (ROOT / INVENTORY).read_text().replace("\n    ", " ").splitlines():
        if line.startswith(" "):
            yield origin, *line.strip().split(": ", 1)
        elif line and not line.startswith("#"):
            origin = line


def is_valid(verdict):
    if re.fullmatch(r"warning|message|untested, because .+", verdict):
        return True
    name, _, test = verdict.partition(" ")
    path = ROOT / "tests" / name
    return path.is_file() and re.search(rf"(def|class) {test}\(", path.read_text())


def main():
    entries = list(read_inventory())
    listed = collections.Counter(entry[:2] for entry in entries)
    found = collections.Counter(find_advice())
    errors = [f"{origin}: add an entry for {command}" for origin, command in found - listed]
    errors += [f"{origin}: no longer names {command}" for origin, command in listed - found]
    errors += [
        f"{entry[0]}: no such test: {entry[2]}" for entry in entries if not is_valid(entry[2])
    ]
    for error in sorted(errors):
        print(f"{INVENTORY}: {error}")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
