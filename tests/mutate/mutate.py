#!/usr/bin/env python3
"""Mutation testing: disables each safety rule in turn and checks that its test fails.

    tests/mutate/mutate.py                 test all rules, building in build-mutate/
    tests/mutate/mutate.py RULE...         test the given rules
    tests/mutate/mutate.py --check         check that the rules match the source
    tests/mutate/mutate.py --who RULE...   find the tests that detect a mutation (slow)

    tests/mutate/mutate.py --sample N [--seed S] [PATH...]   test N random mutants of the shipped Lua
    tests/mutate/mutate.py --mutant NAME...                  repeat mutants from a sample
    tests/mutate/mutate.py --unreached [PATH...]             list the Lua lines that no test runs

Exits with 1 if a mutation survives or cannot be tested.

The designated tests must first pass without mutations. A rule whose test does not, or whose
mutation does not build, is reported as FAILED. A rule in a .rules file has this format:

    rule own_term_commit
    says Only entries from the current term are committed by counting replicas. §5.4.2, Figure 8
    file src/raft/leader.c
      - index <= r->commit_index || trail_term(&r->trail, index) != r->term
      + index <= r->commit_index
    caught by traces/figure8

The `+` text replaces the `-` text, and matching ignores whitespace. `caught by` names a CTest
test with an optional case, a scenario (`scenario FILE: NAME`, without the directory and `.lua`),
or a range of swarm seeds."""
import argparse
import contextlib
import os
import re
import shutil
import subprocess
import sys
import time

import sample
import survey

ROOT = os.path.realpath(os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", ".."))
COPIED = ["CMakeLists.txt", "conf", "src", "tests", "lua", "scripts"]
TIMEOUT_S = 900
TIMEOUT_MESSAGE = f"still running after {TIMEOUT_S} s"


class Edit:
    def __init__(self, path):
        self.path, self.old, self.new = path, "", ""

    def pattern(self):
        """Returns a pattern that ignores whitespace, so that reformatting does not break rules."""
        return re.compile(r"\s+".join(re.escape(word) for word in self.old.split()))


class Rule:
    def __init__(self, name):
        self.name = name
        self.says, self.edits, self.test, self.case = "", [], "", ""


def read_rules(directory):
    rules = []
    for file in sorted(os.listdir(directory)):
        if file.endswith(".rules"):
            with open(os.path.join(directory, file)) as text:
                parse(text, f"tests/mutate/{file}", rules)
    return rules


def parse(text, file, rules):
    side = None
    for number, line in enumerate(text, 1):
        word, _, rest = line.strip().partition(" ")
        if not word or word.startswith("#"):
            side = None
        elif word == "rule":
            rules.append(Rule(rest))
        elif word == "says":
            rules[-1].says = rest
        elif word == "file":
            rules[-1].edits.append(Edit(rest))
        elif word == "-":
            side, rules[-1].edits[-1].old = "old", rest
        elif word == "+":
            side, rules[-1].edits[-1].new = "new", rest
        elif word == "caught":
            rules[-1].test, _, rules[-1].case = rest.removeprefix("by ").partition(" ")
            if rules[-1].test == "scenario":
                scenario, _, rules[-1].case = rules[-1].case.partition(": ")
                rules[-1].test = f"scenario/{scenario}"
        elif side:
            edit = rules[-1].edits[-1]
            setattr(edit, side, getattr(edit, side) + "\n" + line.strip())
        else:
            sys.exit(f'{file}:{number}: unknown keyword "{word}"')


def find_scenario_files(test):
    """Returns the files, relative to the root, that match a test name of the form scenario/FILE."""
    name = test.removeprefix("scenario/")
    paths = [f"tests/scenarios/{subject}/{name}.lua" for subject in survey.SUBJECTS]
    return [path for path in paths if os.path.exists(os.path.join(ROOT, path))]


def names_existing_case(rule):
    """Returns false if the rule refers to a unit test case that is not defined."""
    path = os.path.join(ROOT, "tests", rule.test + ".c")
    if not rule.case or not os.path.exists(path):
        return True
    with open(path) as source:
        return rule.case in source.read()


def check(rules):
    """Checks that each rule is complete and that its edits match the source exactly once."""
    error_count = 0
    for name in sorted({r.name for r in rules if sum(r.name == o.name for o in rules) > 1}):
        print(f"{name}: duplicate rule name")
        error_count += 1
    for rule in rules:
        for edit in rule.edits:
            with open(os.path.join(ROOT, edit.path)) as source:
                found = len(edit.pattern().findall(source.read()))
            if found != 1:
                print(f"{rule.name}: found {found} times in {edit.path}: {edit.old}")
                error_count += 1
        if not rule.edits or not rule.test or not rule.says:
            print(f"{rule.name}: a rule needs 'says', 'file' and 'caught by' lines")
            error_count += 1
        if rule.test.startswith("scenario/") and len(find_scenario_files(rule.test)) != 1:
            print(f"{rule.name}: {rule.test} must match exactly one file")
            error_count += 1
        if not names_existing_case(rule):
            print(f"{rule.name}: {rule.test} has no case {rule.case}")
            error_count += 1
        if rule.test.startswith("unit/") and not os.path.exists(
            os.path.join(ROOT, "tests", rule.test + ".c")
        ):
            print(f"{rule.name}: test {rule.test} does not exist")
            error_count += 1
    print(f"{len(rules)} rules, {error_count} errors")
    return error_count == 0


# ---- Working copy for mutations ------------------------------------------------------------------


class BuildError(Exception):
    """Has the command that failed, and the end of its output."""


class Tree:
    def __init__(self, directory):
        self.source = os.path.join(directory, "source")
        self.build_dir = os.path.join(directory, "build")

    def update(self):
        """Copies only changed files, to keep the build incremental."""
        for name in COPIED:
            self._copy(os.path.join(ROOT, name), os.path.join(self.source, name))
        self._run(
            [
                "cmake",
                "-S",
                self.source,
                "-B",
                self.build_dir,
                "-G",
                "Ninja",
                "-DCMAKE_BUILD_TYPE=Release",
                "-DCMAKE_C_FLAGS=-w",
                "-DMK_TESTS=ON",
                "-DMK_MUTATE=ON",
            ]
        )

    def _copy(self, source, target):
        if os.path.isdir(source):
            os.makedirs(target, exist_ok=True)
            for name in set(os.listdir(target)) - set(os.listdir(source)):
                gone = os.path.join(target, name)
                shutil.rmtree(gone) if os.path.isdir(gone) else os.remove(gone)
            for name in os.listdir(source):
                self._copy(os.path.join(source, name), os.path.join(target, name))
        elif not os.path.exists(target) or read(source) != read(target):
            os.makedirs(os.path.dirname(target), exist_ok=True)
            shutil.copy(source, target)

    @staticmethod
    def _run(command):
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        if done.returncode != 0:
            raise BuildError(f"{' '.join(command)}\n{done.stdout[-4000:]}")

    def build(self, targets):
        self._run(["ninja", "-C", self.build_dir, *targets])

    def read(self, path):
        return read(os.path.join(self.source, path)).decode()

    def write(self, texts):
        for path, text in texts.items():
            with open(os.path.join(self.source, path), "w") as out:
                out.write(text)

    @contextlib.contextmanager
    def changed(self, texts):
        """Temporarily replaces the contents of files, which are given by relative path."""
        before = {path: self.read(path) for path in texts}
        try:
            self.write(texts)
            yield
        finally:
            self.write(before)

    def mutated(self, rule):
        """Temporarily applies the edits of a rule."""
        texts = {edit.path: self.read(edit.path) for edit in rule.edits}
        for edit in rule.edits:
            texts[edit.path], count = edit.pattern().subn(lambda _: edit.new, texts[edit.path])
            assert count == 1, f"{rule.name}: its edits overlap in {edit.path}"
        return self.changed(texts)

    def run(self, test, case):
        """Runs a ctest test, a range of swarm seeds or a scenario test. Returns (passed,
        output)."""
        first, _, last = test.removeprefix("swarm:").partition("-")
        if test.startswith("swarm:"):
            seeds = int(last) - int(first) + 1
            command = [
                os.path.join(self.build_dir, "swarm"),
                "--seed",
                first,
                "--seeds",
                str(seeds),
            ]
        elif test.startswith("scenario/"):
            command = [
                os.path.join(self.build_dir, "moonkeeper"),
                "test",
                *find_scenario_files(test),
                "--filter",
                case,
            ]
        else:
            command = [
                "ctest",
                "--test-dir",
                self.build_dir,
                "-R",
                f"^{re.escape(test)}$",
                "--output-on-failure",
                "--no-tests=error",
            ]
        try:
            done = subprocess.run(
                command,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                timeout=TIMEOUT_S,
                cwd=self.source,
                env={**os.environ, "MK_UNIT_CASE": case or "*"},  # See unit_case.c.
            )
        except subprocess.TimeoutExpired:
            return False, TIMEOUT_MESSAGE
        return done.returncode == 0, done.stdout.decode(errors="replace")


def read(path):
    with open(path, "rb") as file:
        return file.read()


def test_of(rule):
    return f"swarm:{rule.case}" if rule.test == "swarm" else rule.test


def target_of(test):
    if test.startswith("swarm/changes"):
        return "moonkeeper"
    if test.startswith(("swarm:", "swarm/")):
        return "swarm"
    if test.startswith(("scenario/", "real/")):
        return "moonkeeper"
    if test.startswith("model/"):
        return "raft_model"
    kind, _, rest = test.partition("/")
    return "raft_traces" if kind == "traces" else test.replace("/", "_")


# ---- Results -------------------------------------------------------------------------------------


def expected_case_failed(rule, output):
    """Returns whether the unit test case that the rule names, if any, failed or crashed."""
    if not rule.case or rule.test == "swarm" or rule.test.startswith("scenario/"):
        return True
    if re.search(r"\[  FAILED  \] " + re.escape(rule.case), output):
        return True
    begun = re.findall(r"\[ RUN      \] (\w+)", output)
    return (
        bool(begun)
        and begun[-1] == rule.case
        and "[==========] " not in output.split(begun[-1])[-1]
    )


def failure_summary(output):
    for pattern in (
        r"violated: ([^\n]*)",
        r"ASSERT[^\n]*",
        r"assertion failed: [^\n]*",
        r"\[  ERROR   \] --- ([^\n]*)",
        r"first difference[^\n]*",
        r"still running[^\n]*",
    ):
        found = re.search(pattern, output)
        if found:
            return found.group(found.lastindex or 0)[:60]
    return ""


def build_and_run(tree, rule):
    """Runs the test of a rule. Returns (passed, output), or raises BuildError."""
    tree.build([target_of(test_of(rule))])
    return tree.run(test_of(rule), rule.case)


def try_rule(tree, rule):
    """Tests one mutation. Returns (caught, explanation)."""
    try:
        with tree.mutated(rule):
            passed, output = build_and_run(tree, rule)
    except BuildError as error:
        return False, f"the mutation does not build: {error}"
    if passed:
        return False, "SURVIVES"
    if output == TIMEOUT_MESSAGE:  # A slow machine must not pass for a detection.
        return False, output
    if not expected_case_failed(rule, output):
        return False, f"detected, but not by {rule.case}"
    return True, failure_summary(output)


def find_broken_tests(tree, rules):
    """Returns the pairs of test and case that fail without mutations, and prints their output."""
    broken = set()
    for (test, case), rule in {(r.test, r.case): r for r in rules}.items():
        try:
            passed, output = build_and_run(tree, rule)
        except BuildError as error:
            passed, output = False, str(error)
        if not passed:
            broken.add((test, case))
            print(f"{test} {case} fails without mutations:\n{output[-4000:]}", flush=True)
    return broken


def find_detecting_tests(tree, rule, tests):
    with tree.mutated(rule):
        tree.build(sorted({target_of(t) for t in tests}))
        for test in tests:
            passed, output = tree.run(test, "")
            if not passed:
                cases = re.findall(r"\[  FAILED  \] (\w+)", output)
                print(
                    f"{rule.name}: {test} {' '.join(dict.fromkeys(cases))} {failure_summary(output)}",
                    flush=True,
                )
    print(f"{rule.name}: done", flush=True)


def candidates():
    names = [
        f"traces/{n.removesuffix('.trace')}"
        for n in sorted(os.listdir(f"{ROOT}/tests/traces"))
        if n.endswith(".trace")
    ]
    for directory in ("raft", "store", "node", "sim"):
        names += [
            f"unit/{directory}/{n.removesuffix('.c')}"
            for n in sorted(os.listdir(f"{ROOT}/tests/unit/{directory}"))
            if n.startswith("test_") and n.endswith(".c") and "linear" not in n
        ]
    return [*names, "swarm:1-400"]


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help="rules, paths or mutants, depending on the mode"
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--check", action="store_true", help="only check that the rules match the source"
    )
    mode.add_argument("--who", action="store_true", help="find the tests that detect each mutation")
    mode.add_argument(
        "--sample",
        type=int,
        metavar="N",
        help="test N random mutants of the Lua files in the paths",
    )
    mode.add_argument(
        "--mutant", action="store_true", help="repeat the named mutants from a sample"
    )
    mode.add_argument(
        "--unreached", action="store_true", help="list the Lua lines in the paths that no test runs"
    )
    parser.add_argument(
        "--seed", type=int, metavar="S", help="seed that selects the sample (default: random)"
    )
    arguments = parser.parse_args()
    if arguments.sample is not None and arguments.sample < 1:
        parser.error("--sample must be positive")
    if arguments.seed is not None and not arguments.sample:
        parser.error("--seed requires --sample")
    if arguments.mutant and not arguments.names:
        parser.error("--mutant requires the name of a mutant")
    return arguments


def main():
    arguments = parse_arguments()
    tree = Tree(os.path.join(ROOT, "build-mutate"))
    if arguments.sample:
        return sample.test_sample(tree, arguments.names, arguments.sample, arguments.seed)
    if arguments.mutant:
        return sample.test_named(tree, arguments.names)
    if arguments.unreached:
        return sample.list_unreached(tree, arguments.names)
    rules = read_rules(os.path.join(ROOT, "tests", "mutate"))
    if not check(rules):
        return 1
    if arguments.check:
        return 0
    unknown = set(arguments.names) - {r.name for r in rules}
    if unknown:
        sys.exit(f"unknown rule: {', '.join(sorted(unknown))}")
    chosen = [r for r in rules if not arguments.names or r.name in arguments.names]
    tree.update()
    if arguments.who:
        for rule in chosen:
            find_detecting_tests(tree, rule, candidates())
        return 0
    start_time = time.monotonic()
    broken = find_broken_tests(tree, chosen)
    failed = []
    for rule in chosen:
        if (rule.test, rule.case) in broken:
            caught, word = False, "its test fails without mutations"
        else:
            caught, word = try_rule(tree, rule)
        if not caught:
            failed.append(rule.name)
        print(
            f"{'caught' if caught else 'FAILED':7}{rule.name:38}{rule.test} {rule.case}\n"
            f"       {rule.says}\n       {word}",
            flush=True,
        )
    print(
        f"{len(chosen) - len(failed)} of {len(chosen)} mutations caught; "
        f"{time.monotonic() - start_time:.0f} s"
    )
    if failed:
        print(f"failed rules: {', '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except BuildError as error:
        sys.exit(str(error))
