#!/usr/bin/env python3
"""Runs the steps in tests/release/steps.txt that have no result for the current commit, and prints a
summary. Exits with 0 only if every step has passed on this commit.

The results and logs are in build/release-check/COMMIT/. An interrupted step has no result, so the
next run starts with it. A failed step does not stop the others, and runs again only if it is named."""
import argparse
import collections
import datetime
import fcntl
import json
import os
import pathlib
import signal
import subprocess
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
STEPS = pathlib.Path("tests/release/steps.txt")
RESULTS = pathlib.Path("build/release-check")
EXIT_INTERRUPTED = 130


class Step:
    """A command and its completed runs on one commit.

    `runs` is stored in NAME.json. It lists { outcome, seconds, log }, oldest first."""

    def __init__(self, name, command, commit):
        self.name = name
        self.command = command
        self.path = RESULTS / commit / f"{name}.json"
        self.runs = json.loads(self.path.read_text()) if self.path.exists() else []

    def outcome(self):
        return self.runs[-1]["outcome"] if self.runs else "not run"

    def run(self):
        """Runs the command, and returns the run without recording it."""
        log = self.path.with_suffix(f".{len(self.runs) + 1}.log")
        log.parent.mkdir(exist_ok=True)
        print(f"{time.strftime('%H:%M')} running {self.name}; output in {log}", flush=True)
        start = time.monotonic()
        status = run_command(self.command, log)
        return {
            "outcome": "passed" if status == 0 else "failed",
            "seconds": round(time.monotonic() - start),
            "log": str(log),
        }

    def record(self, run):
        """Adds a run atomically, so that even a power failure leaves a valid file."""
        self.runs.append(run)
        temporary = self.path.with_suffix(".new")
        with temporary.open("w") as file:
            json.dump(self.runs, file)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(self.path)

    def describe(self):
        """Returns a line of the summary. A later success does not hide a failure."""
        line = f"{self.name:18}{self.outcome()}"
        if self.runs:
            line += f"  {datetime.timedelta(seconds=self.runs[-1]['seconds'])}"
        for run in self.runs:
            if run["outcome"] == "failed":
                line += f"  failure in {run['log']}"
        return line


def run_command(command, log):
    """Returns the exit status of a shell command. Passes an interruption on to its process group."""
    with log.open("w") as output:
        process = subprocess.Popen(
            command,
            shell=True,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        return process.wait()
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGINT)
            process.wait()


def git(*arguments):
    return subprocess.check_output(["git", *arguments], text=True).rstrip()


def read_clean_commit():
    """Returns the current commit. Exits if the files differ from it."""
    # Untracked files count, because the build finds its sources by their names.
    changes = git("status", "--porcelain", "--untracked-files=normal")
    if changes:
        sys.exit(
            f"cannot check a release with uncommitted changes; commit or remove them:\n{changes}"
        )
    return git("rev-parse", "HEAD")


def read_steps(commit):
    """Returns the steps by name, in the order of the file."""
    steps = {}
    for line in STEPS.read_text().splitlines():
        if line and not line.startswith("#"):
            name, command = line.split(maxsplit=1)
            steps[name] = Step(name, command, commit)
    return steps


def run_steps(steps, commit):
    RESULTS.mkdir(parents=True, exist_ok=True)
    with open(RESULTS / "lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("another release check is running in this checkout; follow it with --status")
        for step in steps:
            run = step.run()
            if read_clean_commit() != commit:
                sys.exit(f"cannot record {step.name}: the commit has changed; run the check again")
            step.record(run)
            print(f"      {step.outcome()}", flush=True)


def print_summary(steps, commit):
    print(f"\nrelease check of {commit}")
    for step in steps:
        print(step.describe())
    counts = collections.Counter(step.outcome() for step in steps)
    print(", ".join(f"{counts[outcome]} {outcome}" for outcome in ("passed", "failed", "not run")))


def interrupt_on_signals():
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup ignores it.
        signal.signal(signal.SIGHUP, signal.default_int_handler)


def main():
    parser = argparse.ArgumentParser(prog="./do release-check", description=__doc__)
    parser.add_argument(
        "names", nargs="*", metavar="STEP", help="run only these steps, even if they have a result"
    )
    parser.add_argument("--status", action="store_true", help="only print the summary")
    arguments = parser.parse_args()

    os.chdir(ROOT)
    commit = read_clean_commit()
    steps = read_steps(commit)
    for name in arguments.names:
        if name not in steps:
            parser.error(f'unknown step "{name}"; see {STEPS}')
    if arguments.names:
        selected = [steps[name] for name in arguments.names]
    else:
        selected = [step for step in steps.values() if not step.runs]

    interrupt_on_signals()
    try:
        if not arguments.status:
            run_steps(selected, commit)
    except KeyboardInterrupt:
        print("interrupted; run ./do release-check to resume")
        return EXIT_INTERRUPTED
    finally:
        print_summary(steps.values(), commit)
    return 0 if all(step.outcome() == "passed" for step in steps.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
