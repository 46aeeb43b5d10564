#!/usr/bin/env python3
"""Runs ctest and prints a summary: run.py BUILD_DIRECTORY [CTEST_OPTION...]

The last line of output is "N passed, N failed, N skipped". A test program reports each case that it
cannot run with a line "skipped: REASON", and then counts as skipped even if its other cases pass.

If MK_ALLOWED_SKIPS is set, a skipped test whose name does not match that regular expression counts
as failed."""
import collections
import os
import re
import subprocess
import sys
import tempfile
from xml.etree import ElementTree

FAILURE_LINES = 100
OUTPUT_BYTES = str(16 << 20)


def classify(case):
    """Returns the outcome of a JUnit test case and the lines that explain it."""
    output = case.findtext("system-out") or ""
    not_run = case.find("skipped")
    # ctest also marks a test as skipped when its executable is missing.
    message = not_run.get("message") if not_run is not None else ""
    if case.get("status") != "run" and not message.startswith("SKIP_"):
        return "failed", output.splitlines()[-FAILURE_LINES:] or [message]
    reasons = sorted(set(re.findall(r"^skipped: (.*)", output, re.MULTILINE)))
    if not reasons and not_run is None:
        return "passed", []
    if not re.fullmatch(os.environ.get("MK_ALLOWED_SKIPS", ".*"), case.get("name")):
        return "failed", ["unexpected skip", *reasons]
    return "skipped", reasons


def main(build_dir, *options):
    with tempfile.NamedTemporaryFile(suffix=".xml") as report:
        ctest = subprocess.run(
            ["ctest", "--test-dir", build_dir, "--output-on-failure", "--no-tests=error",
             "--output-junit", report.name, "--test-output-size-passed", OUTPUT_BYTES,
             "--test-output-size-failed", OUTPUT_BYTES, *options], check=False)
        if os.path.getsize(report.name) == 0:
            return "ctest did not run any tests"
        cases = ElementTree.parse(report.name).iter("testcase")
    counts = collections.Counter()
    for case in cases:
        outcome, lines = classify(case)
        counts[outcome] += 1
        if outcome != "passed":
            print(f"{case.get('name')} {outcome}:", *lines, sep="\n    ")
    print(", ".join(f"{counts[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped")))
    return 1 if counts["failed"] or ctest.returncode else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) > 1 else __doc__)
