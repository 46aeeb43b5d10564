#!/usr/bin/env python3
"""Checks that no variable that moonkeeper gives to programs acts as a flag with another meaning.

Usage: variables.py BINARY

Flags are read from the environment without being named in the source. A variable that the source does
name, and that matches a flag, must therefore be listed here or in flags_without_variable."""
import pathlib
import re
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
SAME_MEANING = {"config", "data-dir", "endpoints", "keys", "token-file"}
# Container runtimes set these; see is_service_link().
FOREIGN = {"name", "port"}


def list_variables():
    """Yields each variable in the source, spelled as a flag."""
    for pattern in "src/**/*.[ch]", "lua/moonkeeper/**/*.lua", "scripts/**/*.lua":
        for path in ROOT.glob(pattern):
            for name in re.findall(r"MOONKEEPER_([A-Z_]+)", path.read_text()):
                yield name.lower().replace("_", "-")


def main():
    commands = subprocess.check_output([sys.argv[1], "manual", "markdown"], text=True)
    flags = set(re.findall(r"(?m)^- `(?:-\w, )?--([\w-]+) ", commands))
    parser = (ROOT / "src/cli/args.c").read_text()
    table = re.search(r"flags_without_variable\[\] = \{([^}]*)", parser)[1]
    listed = set(re.findall(r'"(.*?)"', table))
    expected = flags.intersection(list_variables()) - SAME_MEANING - FOREIGN
    if listed != expected:
        sys.exit(f"src/cli/args.c: flags_without_variable must be {', '.join(sorted(expected))}")


if __name__ == "__main__":
    main()
