#!/usr/bin/env python3
"""Runs the examples of the newest release and their scenarios, unchanged, on this build."""
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import unittest
from xml.etree import ElementTree

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "lib"))
from command import BINARY, environment, main  # noqa: E402
from releases import NEWEST, SOURCE, extract_release, read_examples  # noqa: E402
from scheduling import cpu_bound  # noqa: E402

# The intended differences from the release; see "Corrected behavior" in COMPATIBILITY.md. Each maps the name
# of a scenario that must now fail to a phrase from the release note that explains why.
DIFFERENCES = {}

# The scenario files in tests/scenarios/recipes/, with the pages in lua/ whose examples they test.
PAGES = {
    "explore.lua": ["guide/recipes.md", "reference/events.md", "reference/kv.md"],
    "choices.lua": ["guide/one-node.md", "guide/reacting.md"],
    "role.lua": ["guide/reacting.md"],
}
# One fault takes the place of each search, which would run for minutes.
ONE_RUN = "--seed", "1", "--jobs", "1", "--schedule", "{fault='crash', delay_ms=1000}"


@cpu_bound
class Examples(unittest.TestCase):
    def setUp(self):
        directory = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.source = extract_release(NEWEST, directory, "lua", "tests/scenarios")

    def prepare_recipes(self, file):
        """Copies a scenario file and its examples to a new directory, and returns the path of the copy."""
        scenarios, directory = (
            self.source / "tests/scenarios",
            self.source / pathlib.Path(file).stem,
        )
        shutil.copytree(scenarios / "lib", directory / "lib")
        for page in PAGES[file]:
            for name, text in read_examples(self.source / "lua" / page).items():
                (directory / name).write_text(text)
                if name == "audit.lua":  # The page describes this variant in prose.
                    (directory / "audit_from_index.lua").write_text(
                        text.replace("{ name =", "{ from_index = 1, name =")
                    )
        return shutil.copy(scenarios / "recipes" / file, directory / "test.lua")

    def find_failures(self, path):
        """Runs a scenario file, and returns the message of each failed scenario by name."""
        # The command rejects a schedule that no scenario uses.
        options = ONE_RUN if "c:explore" in path.read_text() else ("--seed", "1")
        result = subprocess.run(
            [BINARY, "test", path.name, "--format", "junit", *options],
            cwd=path.parent,
            env=environment(),
            capture_output=True,
            text=True,
            check=False,
        )
        self.assertIn("<testcase", result.stdout, result.stderr)
        failures = {
            case.get("name"): case.find("failure").get("message")
            for case in ElementTree.fromstring(result.stdout).iterfind(".//testcase[failure]")
        }
        self.assertEqual(result.returncode, 1 if failures else 0, result.stderr)
        return failures

    def test_only_the_intended_differences_fail(self):
        examples = sorted(self.source.glob("lua/examples/*/*_test.lua"))
        self.assertTrue(examples)
        failures = {}
        for path in *examples, *map(self.prepare_recipes, PAGES):
            failures |= self.find_failures(path)
        self.assertEqual(set(failures), set(DIFFERENCES), "\n".join(failures.values()))
        notes = (SOURCE / "CHANGELOG.md").read_text().partition(f"\n## {NEWEST} ")[0]
        for phrase in DIFFERENCES.values():
            self.assertIn(phrase, " ".join(notes.split()))


if __name__ == "__main__":
    main()
