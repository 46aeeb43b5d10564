"""Tests random mutations of the shipped Lua code.

A mutant deletes a statement, negates a condition, or replaces an operator with its opposite.
Constants and boundaries, such as `<` instead of `<=`, are not mutated. The command prints each
survivor with a diff, and exits with 1 if there is any.

The first run takes longer, because it records the statements that each test reaches. A mutant
then runs only the tests that reach it, for at most 45 s. Delete `build-mutate/survey.jsonl`
after changing shared test code or much of the Lua.

A failure counts only if the test passes with the original code plus a comment, which excludes
broken tests and tests that compare the bytes of a state machine."""
import difflib
import glob
import itertools
import math
import os
import random
import re
import subprocess
import sys
import time

from lua_source import Source
from survey import Survey

# Limit on the tests for one mutant of a sample, as the sum of their durations in the survey.
BUDGET_S = 45


def read_sources(tree):
    tree.update()
    paths = sorted(
        path
        for top in ("lua", "scripts")
        for path in glob.glob(f"{top}/**/*.lua", root_dir=tree.source, recursive=True)
    )
    return [Source(path, tree.read(path)) for path in paths if "/meta/" not in path]


def select_sources(sources, paths):
    """Returns the sources in the given files and directories, or all sources if there are none."""
    chosen = set()
    for path in map(os.path.normpath, paths):
        found = {source for source in sources if f"{source.path}/".startswith(f"{path}/")}
        if not found:
            sys.exit(f"{path} contains no shipped Lua code; specify a path in lua/ or scripts/")
        chosen |= found
    return [source for source in sources if source in chosen or not paths]


def compiles(mutant):
    return (
        subprocess.run(
            ["luac5.4", "-p", "-"], input=mutant.text().encode(), capture_output=True
        ).returncode
        == 0
    )


def related_tests(mutant, tests):
    """Returns the tests that reach the mutant. Those that are fast, that run much of its file, or that are
    named after it come first."""
    path = mutant.source.path
    words = set(path.split(".")[0].split("/")) - {"lua", "moonkeeper", "scripts"}

    def rank(test):
        share = len(test.reached[path]) / len(mutant.source.statements)
        is_namesake = any(word in test.file for word in words)
        return test.seconds / share / (4 if is_namesake else 1)

    return sorted(
        (test for test in tests if mutant.statements & test.reached.get(path, set())), key=rank
    )


def detects(tree, test, mutant):
    """Returns whether the test fails because of the mutant's behavior."""

    def passes(text):
        with tree.changed({mutant.source.path: text}):
            return test.run(tree, 5 + 3 * test.seconds)[0]

    if passes(mutant.text()):
        return False
    # The control changes only a comment. It fails if the test is broken, if it compares the bytes of the
    # source, or if the host is overloaded. A failure that load may have caused must also occur again.
    return passes(mutant.source.text + "-- control\n") and (
        test.is_simulated or not passes(mutant.text())
    )


def try_mutant(tree, mutant, tests, budget_s):
    """Returns (caught, explanation)."""
    related, count = related_tests(mutant, tests), 0
    for test in related:
        if count == 0 or test.seconds <= budget_s:
            if detects(tree, test, mutant):
                return True, test.name
            count, budget_s = count + 1, budget_s - test.seconds
    return (
        False,
        f"ran {count} of the {len(related)} tests that reach it"
        if related
        else "no test reaches it",
    )


def print_survivor(mutant):
    lines = difflib.unified_diff(
        mutant.source.text.splitlines(), mutant.text().splitlines(), n=1, lineterm=""
    )
    shown = [
        line for line in list(lines)[2:] if not re.fullmatch(r"\+\s*;?", line)
    ]  # Omits the padding.
    print(f"\n./do mutate --mutant {mutant.name}", *shown, sep="\n")


def test_mutants(tree, sources, mutants, budget_s):
    tests = Survey(tree, sources).run()
    start, survivors = time.monotonic(), []
    for mutant in mutants:
        caught, explanation = try_mutant(tree, mutant, tests, budget_s)
        if not caught:
            survivors.append(mutant)
        print(
            f"{'caught' if caught else 'SURVIVES':9}{mutant.name}\n         {explanation}",
            flush=True,
        )
    for mutant in survivors:
        print_survivor(mutant)
    print(
        f"\n{len(mutants) - len(survivors)} of {len(mutants)} mutants caught; {time.monotonic() - start:.0f} s"
    )
    return 1 if survivors else 0


def test_sample(tree, paths, count, seed):
    sources = read_sources(tree)
    mutants = [mutant for source in select_sources(sources, paths) for mutant in source.mutants]
    if seed is None:
        seed = random.randrange(1_000_000)
    random.Random(seed).shuffle(mutants)
    chosen = list(itertools.islice(filter(compiles, mutants), count))
    print(f"seed {seed}: {len(chosen)} of {len(mutants)} possible mutants", flush=True)
    return test_mutants(tree, sources, chosen, BUDGET_S)


def test_named(tree, names):
    sources = read_sources(tree)
    mutants = {mutant.name: mutant for source in sources for mutant in source.mutants}
    for name in names:
        if name not in mutants:
            sys.exit(f"unknown mutant {name}; its line or column may have changed since the sample")
    return test_mutants(tree, sources, [mutants[name] for name in names], math.inf)


def list_unreached(tree, paths):
    sources = read_sources(tree)
    chosen, tests = select_sources(sources, paths), Survey(tree, sources).run()
    total = missed = 0
    for source in chosen:
        reached = set().union(*(test.reached.get(source.path, ()) for test in tests))
        offsets = [
            offset for number, offset in enumerate(source.statements) if number not in reached
        ]
        total, missed = total + len(source.statements), missed + len(offsets)
        lines = source.text.split("\n")
        for line in sorted({source.line_at(offset) for offset in offsets}):
            print(f"{source.path}:{line}: {lines[line - 1].strip()}")
    print(f"{total - missed} of {total} statements reached")
    return 0
