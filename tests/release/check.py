#!/usr/bin/env python3
"""Runs the steps in tests/release/steps.txt that have no result for the current files, and prints a
summary. Exits with 0 only if every step has passed on these files.

The results are in tests/release/results.jsonl, which can be committed, and the logs are in
build/release-check/. An interrupted step has no result, so the next run starts with it. A failed step
does not stop the others, and runs again only if it is named or its files change."""
import argparse
import collections
import datetime
import fcntl
import hashlib
import json
import os
import pathlib
import re
import signal
import subprocess
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
STEPS = pathlib.Path("tests/release/steps.txt")
RESULTS = pathlib.Path("tests/release/results.jsonl")
RELEASES = pathlib.Path("tests/releases.txt")
LOGS = pathlib.Path("build/release-check")
EXIT_INTERRUPTED = 130
SECONDS_MAX = 30 * 60
# The areas that every step reads.
COMMON_AREAS = {"product", "lib"}
# The lines in which `swarm` and `moonkeeper test` name the seeds that have failed.
FAILED_SEEDS = re.compile(
    r"(?:(?:run again|to reproduce): .* --seed|failed with \d+ of \d+ seeds:) (\d+(?:, \d+)*)"
)


def git(*arguments):
    return subprocess.check_output(["git", *arguments], text=True).rstrip()


def find_area(path):
    """Returns "product", "pages", or the name of a directory of tests/. "lib" includes the other
    files that any test may depend on."""
    parts = path.split("/")
    if path.endswith(".md"):
        return "pages"
    if parts[0] != "tests":
        return "product"
    if len(parts) == 2 or parts[-1] == "CMakeLists.txt":
        return "lib"
    return parts[1]


class Tree:
    """The files of a commit."""

    def __init__(self, commit):
        self.commit = git("rev-parse", "--short=12", commit)
        self.series = re.search(r"project\(\w+ VERSION (\d+\.\d+)", self.read("CMakeLists.txt"))[1]
        self.areas = {}  # By area, the mode, hash and path of each file.
        for entry in git("ls-tree", "-rz", commit).rstrip("\0").split("\0"):
            path = entry.partition("\t")[2]
            if path != str(RESULTS):
                self.areas.setdefault(find_area(path), []).append(entry)

    def read(self, path):
        """Returns the text of a file, which is empty if the file does not exist."""
        if not git("ls-tree", self.commit, path):
            return ""
        return git("show", f"{self.commit}:{path}")

    def digest(self, areas, command=""):
        entries = [self.areas.get(area) for area in sorted(areas)]
        return hashlib.sha256(json.dumps([command, entries]).encode()).hexdigest()[:16]

    def draw_seed(self):
        """Returns a first seed that depends only on the product, and lies beyond the fixed seeds."""
        return 10**6 + int(self.digest({"product"}), 16) % 10**9


def read_checkout():
    """Returns the Tree of the current commit. Exits if the checkout differs from it."""
    # Untracked files count, because the build finds its sources by their names.
    changes = git("status", "--porcelain", "--untracked-files=normal", "--", f":!{RESULTS}")
    if changes:
        sys.exit(
            f"cannot check a release with uncommitted changes; commit or remove them:\n{changes}"
        )
    return Tree("HEAD")


class Step:
    """A line of steps.txt, with its recorded runs.

    A run is { step, input, outcome, seconds, commit, started, seed?, failed_seeds? }, where `input`
    identifies what it has tested."""

    def __init__(self, line, tree, all_runs):
        self.name, areas, self.command = line.split(maxsplit=2)
        self.tree = tree
        self.is_for_series = areas == "series"
        self.input = tree.series if self.is_for_series else self.digest_areas(areas)
        self.runs = [run for run in all_runs if run["step"] == self.name]  # oldest first

    def digest_areas(self, text):
        areas = set(self.tree.areas if text == "all" else text.split(","))
        for area in areas - set(self.tree.areas):
            sys.exit(f'{STEPS}: {self.name} reads "{area}", which is not a directory of tests/')
        return self.tree.digest(areas | COMMON_AREAS, self.command)

    def current_runs(self):
        return [run for run in self.runs if run["input"] == self.input]

    def outcome(self):
        runs = self.current_runs()
        return runs[-1]["outcome"] if runs else "not run"

    def failed_seeds(self):
        """Returns the seeds that have failed, on any version, and have not passed since."""
        return self.runs[-1].get("failed_seeds", []) if self.runs else []

    def run(self):
        """Runs the command, and replaces the runs that have tested other files."""
        run = {
            "step": self.name,
            "input": self.input,
            "commit": self.tree.commit,
            "started": datetime.datetime.now(datetime.timezone.utc).strftime("%Y-%m-%dT%H:%M"),
        }
        earlier = self.current_runs()
        log = self.locate_log(len(earlier) + 1)
        log.write_text("")
        print(f"{time.strftime('%H:%M')} running {self.name}; output in {log}", flush=True)
        start = time.monotonic()
        if "$SEED" in self.command:
            has_passed = self.search(run, log)
        else:
            has_passed = run_command(self.command, log)
        run["outcome"] = "passed" if has_passed else "failed"
        run["seconds"] = round(time.monotonic() - start)
        self.runs = [*earlier, run]

    def search(self, run, log):
        """Repeats the failed seeds, and then runs those of this version. Returns true if all pass."""
        failed = {
            seed
            for seed in self.failed_seeds()
            if not run_command(self.command, log, SEED=str(seed), COUNT="1")
        }
        run["seed"] = self.tree.draw_seed()
        has_passed = run_command(self.command, log, SEED=str(run["seed"]), COUNT="")
        for seeds in FAILED_SEEDS.findall(log.read_text(errors="replace")):
            failed.update(map(int, seeds.split(", ")))
        run["failed_seeds"] = sorted(failed)
        return has_passed and not failed

    def locate_log(self, number):
        return LOGS / f"{self.name}.{self.input}.{number}.log"

    def seconds(self):
        runs = self.current_runs()
        return runs[-1]["seconds"] if runs else 0

    def describe(self):
        """Returns a line of the summary. A later success does not hide a failure."""
        line = f"{self.name:18}{self.outcome()}"
        if self.current_runs():
            line += f"  {datetime.timedelta(seconds=self.seconds())}"
        if self.seconds() > SECONDS_MAX:
            line += "  (too long; split this step)"
        if self.failed_seeds():
            line += f"  failed seeds: {', '.join(map(str, self.failed_seeds()))}"
        for number, run in enumerate(self.current_runs(), 1):
            if run["outcome"] == "failed":
                line += f"  failure in {self.locate_log(number)}"
        return line


def run_command(command, log, **variables):
    """Returns true if a shell command succeeds. Passes an interruption on to its process group."""
    # A variable that is left over from a manual run could weaken a test.
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("MK_")}
    with log.open("a") as output:
        process = subprocess.Popen(
            command,
            shell=True,
            env={**inherited, **variables},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        return process.wait() == 0
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGINT)
            process.wait()


def parse_results(text):
    runs = []
    for number, line in enumerate(text.splitlines(), 1):
        try:
            runs.append(json.loads(line))
        except ValueError:
            sys.exit(f"{RESULTS}:{number}: invalid JSON; correct or delete the line")
    return runs


def write_results(steps):
    """Replaces the file atomically, so that even a power failure leaves a valid one."""
    temporary = LOGS / RESULTS.name
    with temporary.open("w") as file:
        file.writelines(json.dumps(run) + "\n" for step in steps for run in step.runs)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(RESULTS)


def read_steps(tree, results):
    """Returns the steps by name, in the order of the file. `results` is the text of RESULTS."""
    runs = parse_results(results)
    lines = tree.read(STEPS).replace("\\\n", "").splitlines()
    steps = [Step(line, tree, runs) for line in lines if line and not line.startswith("#")]
    return {step.name: step for step in steps}


def run_steps(selected, steps, tree):
    LOGS.mkdir(parents=True, exist_ok=True)
    with open(LOGS / "lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("another release check is running in this checkout; follow it with --status")
        for step in selected:
            step.run()
            # The results may be committed during a run, so the commit itself can change.
            if read_checkout().areas != tree.areas:
                sys.exit(f"cannot record {step.name}: the files have changed; run the check again")
            write_results(steps)
            print(f"      {step.outcome()}", flush=True)


def describe_last_release(tree):
    """Names the newest release whose own commit records a pass of every step."""
    for version, commit in reversed(re.findall(r"(?m)^([\d.]+) (\w+)$", tree.read(RELEASES))):
        if subprocess.run(["git", "cat-file", "-e", commit], capture_output=True).returncode:
            return f"last release that passed: unknown; this clone lacks the commit of {version}"
        release = Tree(commit)
        steps = read_steps(release, release.read(RESULTS)).values()
        if {step.outcome() for step in steps} == {"passed"}:
            return f"last release that passed: {version}, commit {release.commit}"
    return "last release that passed: none"


def print_summary(steps, title):
    print(f"\n{title}")
    for step in steps:
        print(step.describe())
    print(f"total duration: {datetime.timedelta(seconds=sum(step.seconds() for step in steps))}")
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
    parser.add_argument(
        "--status",
        action="store_true",
        help="only print the summary, and the last release that passed",
    )
    parser.add_argument(
        "--series", action="store_true", help="use the list of steps that run once per series"
    )
    arguments = parser.parse_args()

    os.chdir(ROOT)
    tree = read_checkout()
    steps = read_steps(tree, RESULTS.read_text() if RESULTS.exists() else "")
    listed = [step for step in steps.values() if step.is_for_series == arguments.series]
    for name in arguments.names:
        if name not in steps:
            parser.error(f'unknown step "{name}"; see {STEPS}')
        if steps[name] not in listed:
            parser.error(f'step "{name}" is in the other list; add or remove --series')
    if arguments.names:
        selected = [steps[name] for name in arguments.names]
    else:
        selected = [step for step in listed if not step.current_runs()]

    interrupt_on_signals()
    try:
        if not arguments.status:
            run_steps(selected, steps.values(), tree)
        status = 0 if all(step.outcome() == "passed" for step in listed) else 1
    except KeyboardInterrupt:
        print("interrupted; run the same command to resume")
        status = EXIT_INTERRUPTED
    subject = f"series {tree.series}" if arguments.series else tree.commit
    print_summary(listed, f"release check of {subject}")
    if arguments.status:
        print(describe_last_release(tree))
    return status


if __name__ == "__main__":
    sys.exit(main())
