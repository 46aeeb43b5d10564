#!/usr/bin/env python3
"""Runs the simulations in stalls.lua, and prints their results.

    ./do bench stalls"""
import pathlib
import re
import subprocess
import sys

SOURCE = pathlib.Path(__file__).resolve().parents[2]


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    binary = pathlib.Path(sys.argv[1]).resolve()
    # The output of a scenario that passes appears only in its trace.
    argv = [binary, "test", "tests/bench/stalls.lua", "--trace", "/dev/stdout"]
    with subprocess.Popen(argv, cwd=SOURCE, stdout=subprocess.PIPE) as process:
        for line in process.stdout:
            if b"result: " in line:
                print(re.search(r"result: (.*) app=", line.decode())[1], flush=True)
    if process.returncode != 0:
        sys.exit("the simulation has failed; run moonkeeper test tests/bench/stalls.lua")


if __name__ == "__main__":
    main()
