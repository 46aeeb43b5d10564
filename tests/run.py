#!/usr/bin/env python3
"""Runs tests with CTest and prints a summary.

The last line of output is "N passed, N failed, N skipped". A test program reports each case that it
cannot run with a line "skipped: REASON", and then counts as skipped even if its other cases pass.

If MK_ALLOWED_SKIPS is set, a skipped test whose name does not match that regular expression counts
as failed. So does a test with a scenario that exceeds the budget of the default suite."""
import argparse
import collections
import contextlib
import os
import re
import subprocess
import sys
import tempfile
from xml.etree import ElementTree

FAILURE_LINES = 100
OUTPUT_BYTES = str(16 << 20)
CPUS = len(os.sched_getaffinity(0))
SYNC_DELAY_US = 10000
# The suites, with the number of tests that run at the same time. Tests on real processes are mostly idle.
# A test's suite is its CTest label, and a test without a label is in the default suite. The label
# "unsupported" marks a test that does not apply to the build's sanitizer or emulator.
SLOTS = {
    "default": CPUS + 1,
    "slow": CPUS + 1,
    "real": 6 * CPUS,
    "long": CPUS + 2,
    "explorations": CPUS,
    "interop": CPUS + 2,
    "systemd": CPUS + 2,
    "vm": 1,
}
# The budget of the scenarios that are not marked as slow, in the steps that types/steps.c counts. It keeps
# the default suite below two minutes on two cores, so mark scenarios instead of raising it.
SCENARIO_STEPS_MAX = 50_000
TOTAL_STEPS_MAX = 18_000_000
SLOW_MARK = "[slow]"
LONG_MARK = "[long]"
LARGEST_SCENARIOS = 10


def list_steps(case):
    """Returns the steps and the name of each scenario of a JUnit test case that counts toward the budget."""
    runs = re.findall(r"^steps: (\d+) (.*)", case.findtext("system-out") or "", re.MULTILINE)
    return [
        (int(steps), name)
        for steps, name in runs
        if SLOW_MARK not in name and LONG_MARK not in name
    ]


def check_total(scenarios):
    """Prints the total steps of the scenarios, and returns whether it is within the budget."""
    total = sum(steps for steps, _ in scenarios)
    if scenarios:
        print(f"default scenarios: {total:,} of {TOTAL_STEPS_MAX:,} steps")
    if total > TOTAL_STEPS_MAX:
        print(
            f'the default suite exceeds its budget; add "{SLOW_MARK}" to the names of some scenarios. The largest are:',
            *(
                f"{steps:,} {name}"
                for steps, name in sorted(scenarios, reverse=True)[:LARGEST_SCENARIOS]
            ),
            sep="\n    ",
        )
    return total <= TOTAL_STEPS_MAX


def classify(case):
    """Returns the outcome of a JUnit test case and the lines that explain it."""
    output = case.findtext("system-out") or ""
    not_run = case.find("skipped")
    # ctest also marks a test as skipped when its executable is missing.
    message = not_run.get("message") if not_run is not None else ""
    if case.get("status") != "run" and not message.startswith("SKIP_"):
        return "failed", output.splitlines()[-FAILURE_LINES:] or [message]
    excesses = [
        f"{name}: {steps:,} steps" for steps, name in list_steps(case) if steps > SCENARIO_STEPS_MAX
    ]
    if excesses:
        return "failed", [
            *excesses,
            f"a scenario of the default suite may take {SCENARIO_STEPS_MAX:,} steps; "
            f'shorten it, or add "{SLOW_MARK}" to its name',
        ]
    reasons = sorted(set(re.findall(r"^skipped: (.*)", output, re.MULTILINE)))
    if not reasons and not_run is None:
        return "passed", []
    if not re.fullmatch(os.environ.get("MK_ALLOWED_SKIPS", ".*"), case.get("name")):
        return "failed", ["unexpected skip", *reasons]
    return "skipped", reasons


def positive_integer(text):
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f'expected a positive integer, got "{text}"')
    return int(text)


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("build_dir")
    parser.add_argument(
        "--suite",
        action="append",
        choices=SLOTS,
        help="suite to select tests from; can be repeated (default: default, slow and real)",
    )
    parser.add_argument(
        "--repeat",
        type=positive_integer,
        default=1,
        metavar="N",
        help="run each test N times; it fails if any run fails",
    )
    parser.add_argument(
        "--stress", action="store_true", help="load every CPU and delay every disk sync"
    )
    parser.add_argument(
        "-R", dest="pattern", default=".", metavar="REGEX", help="run only the matching tests"
    )
    parser.add_argument(
        "-E", dest="excluded", default="^$", metavar="REGEX", help="omit the matching tests"
    )
    parser.add_argument(
        "--parallel", type=positive_integer, metavar="N", help="number of tests at the same time"
    )
    return parser.parse_args()


def select_suites(suites):
    """Returns the CTest options that run the tests of these suites."""
    if "default" in suites:
        option, labels = "--label-exclude", {*SLOTS, "unsupported"} - set(suites)
    else:
        option, labels = "--label-regex", suites
    return [option, f"^({'|'.join(labels)})$"]


def start_stress(build_dir, cleanup):
    """Runs one busy loop per CPU until the cleanup. Returns a command prefix that delays syncs."""
    launcher = os.path.join(build_dir, "tests", "real", "delay_syncs")
    if not os.path.exists(launcher):
        sys.exit(
            f"cannot find {launcher}; build it with: cmake --build {build_dir} --target delay_syncs"
        )
    for _ in range(CPUS):
        # The loop also ends if this process is killed.
        loop = cleanup.enter_context(
            subprocess.Popen(["sh", "-c", "while kill -0 $PPID; do :; done"])
        )
        cleanup.callback(loop.kill)
    return [launcher, str(SYNC_DELAY_US)]


def main():
    arguments = parse_arguments()
    suites = arguments.suite or ["default", "slow", "real"]
    slots = arguments.parallel or min(SLOTS[suite] for suite in suites)
    # Each of several hundred tests would otherwise compile the modules in lib/ again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ["MK_SHARES_CPUS"] = "1"  # See wait_until() in lib/cluster.py.
    with contextlib.ExitStack() as cleanup:
        report = cleanup.enter_context(tempfile.NamedTemporaryFile(suffix=".xml"))
        launcher = start_stress(arguments.build_dir, cleanup) if arguments.stress else []
        ctest = subprocess.run(
            [
                *launcher,
                "ctest",
                "--test-dir",
                arguments.build_dir,
                "--output-on-failure",
                "--no-tests=error",
                "--output-junit",
                report.name,
                "--test-output-size-passed",
                OUTPUT_BYTES,
                "--test-output-size-failed",
                OUTPUT_BYTES,
                "--repeat",
                f"until-fail:{arguments.repeat}",
                "--parallel",
                str(slots),
                "-R",
                arguments.pattern,
                "-E",
                arguments.excluded,
                *select_suites(suites),
            ],
            check=False,
        )
        if os.path.getsize(report.name) == 0:
            return "ctest did not run any tests"
        cases = list(ElementTree.parse(report.name).iter("testcase"))
    counts = collections.Counter()
    for case in cases:
        outcome, lines = classify(case)
        counts[outcome] += 1
        if outcome != "passed":
            print(f"{case.get('name')} {outcome}:", *lines, sep="\n    ")
    if not check_total([scenario for case in cases for scenario in list_steps(case)]):
        counts["failed"] += 1
    print(", ".join(f"{counts[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped")))
    return 1 if counts["failed"] or ctest.returncode else 0


if __name__ == "__main__":
    sys.exit(main())
