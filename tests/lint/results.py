#!/usr/bin/env python3
"""Checks in the declarations of the Lua API that the second result of every function is the error.

That result must be named `err` or have the type `mk.Error?`. A function that passes on the results of a callback
declares them as `...`."""
import os
import sys

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "docs"))
from reference import DECLARATIONS, parse_api, read  # noqa: E402


def find_violations(path):
    for name, (_, declaration) in parse_api(read(path))[1].items():
        results = declaration.results()
        if len(results) > 1 and results[1] not in ("err", "mk.Error?", "..."):
            yield f"{os.path.basename(path)}: the second result of {name} is {results[1]}, but must be the error"


def main():
    paths = DECLARATIONS, os.path.join(os.path.dirname(DECLARATIONS), "test.lua")
    sys.exit("\n".join(line for path in paths for line in find_violations(path)) or None)


if __name__ == "__main__":
    main()
