#!/usr/bin/env python3
"""Runs the examples of earlier releases and their scenarios, unchanged, on this build."""
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from xml.etree import ElementTree

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "lib"))
from command import BINARY, environment, main  # noqa: E402
from releases import BASELINE, NEWEST, SOURCE, extract_release, read_examples  # noqa: E402
from scheduling import cpu_bound  # noqa: E402

# The intended differences from each release. Each maps the name of a scenario or a script that must
# now fail to a phrase from the release note that explains why.
DIFFERENCES = {BASELINE: {}}

# The scenario files in tests/scenarios/recipes/ of each release, with the pages and directories in lua/
# whose examples they test.
RECIPES = {
    BASELINE: {
        "explore.lua": ["guide/recipes.md", "reference/events.md", "reference/kv.md"],
        "choices.lua": ["guide/one-node.md", "guide/reacting.md"],
        "role.lua": ["guide/reacting.md"],
    },
    "0.12.0": {
        "explore.lua": ["examples/discovery", "reference/events.md", "reference/kv.md"],
        "choices.lua": [
            "guide/at-a-glance.md",
            "../tests/scenarios/recipes/settings",
            *(f"examples/{name}" for name in ("audit", "mirror", "role_file", "sweep")),
        ],
        "role.lua": ["guide/at-a-glance.md"],
    },
}
MANUAL = "README.md", "conf/**/*.md", "lua/**/*.md", "scripts/*.md"
# These blocks of the manual cannot be checked.
OMITTED = {
    "conf/guide/apps.md: block_1.lua": "the manual does not contain the script of these settings",
    "lua/guide/recipes.md: web.lua": "the script of these settings does not declare them",
    "lua/guide/testing.md: incident_test.lua": "the reader provides the script under test",
    "lua/guide/testing.md: rollout_test.lua": "the reader provides the script under test",
}
# One fault takes the place of each search, which would run for minutes.
ONE_RUN = "--seed", "1", "--jobs", "1", "--schedule", "{fault='crash', delay_ms=1000}"


def run(*arguments, cwd):
    return subprocess.run(
        [BINARY, *arguments],
        cwd=cwd,
        env=environment(),
        capture_output=True,
        text=True,
        check=False,
    )


def read_blocks(page):
    """Returns all Lua blocks of a page by file name. A block without a name gets a number."""
    blocks = read_examples(page)
    for number, text in enumerate(re.findall(r"(?s)```lua\n(.*?)```", page.read_text()), 1):
        if text not in blocks.values():
            blocks[f"block_{number}.lua"] = text
    return blocks


def write_files(directory, files):
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (directory / name).write_text(text)


def is_script(name, text):
    return name.endswith(".sm.lua") or 'require "moonkeeper' in text


def is_settings(name, text):
    return not is_script(name, text) and re.search(r"(?m)^return ", text)


@cpu_bound
class Examples(unittest.TestCase):
    def extract(self, release):
        """Returns the source tree of a release."""
        paths = "README.md", "conf", "lua", "scripts", "tests/scenarios"
        return extract_release(release, self.directory / "release", *paths)

    def run_scenarios(self, path):
        """Runs a scenario file, and returns the message of each failed scenario by name."""
        # The command rejects a schedule that no scenario uses.
        options = ONE_RUN if "c:explore" in path.read_text() else ("--seed", "1")
        result = run("test", path.name, "--format", "junit", *options, cwd=path.parent)
        self.assertIn("<testcase", result.stdout, result.stderr)
        failures = {
            case.get("name"): case.find("failure").get("message")
            for case in ElementTree.fromstring(result.stdout).iterfind(".//testcase[failure]")
        }
        self.assertEqual(result.returncode, 1 if failures else 0, result.stderr)
        return failures

    def prepare_recipes(self, source, file, places):
        """Copies a scenario file and its examples to a new directory, and returns the copy's path."""
        scenarios, directory = source / "tests/scenarios", self.directory / pathlib.Path(file).stem
        shutil.copytree(scenarios / "lib", directory / "lib")
        for path in (source / "lua" / place for place in places):
            if path.is_dir():
                examples = {script.name: script.read_text() for script in path.glob("*.lua")}
            else:
                examples = read_examples(path)
            if audit := examples.get("audit.lua"):  # The page describes this variant in prose.
                variant = audit.replace("{ name =", "{ from_index = 1, name =")
                examples["audit_from_index.lua"] = variant
            write_files(directory, examples)
        return shutil.copy(scenarios / "recipes" / file, directory / "test.lua")

    def check_examples(self, release, source):
        """Runs the scenarios of lua/examples/ and of the recipes, and returns their failures."""
        paths = sorted(source.glob("lua/examples/*/*_test.lua"))
        self.assertTrue(paths)
        paths += [self.prepare_recipes(source, *recipe) for recipe in RECIPES[release].items()]
        failures = {}
        for path in paths:
            failures |= self.run_scenarios(path)
        return failures

    def check_page(self, page, blocks, bundled):
        """Runs the scenarios of a page, and loads its scripts and settings. Returns the failures."""
        directory = self.directory / "manual" / page
        scripts = [name for name, text in blocks.items() if is_script(name, text)]
        failures = {}
        for name, text in blocks.items():
            if f"{page}: {name}" in OMITTED:
                continue
            if name.endswith("_test.lua"):
                failures |= self.run_scenarios(directory / name)
            elif name in scripts:
                if (result := run("lint", name, cwd=directory)).returncode != 0:
                    failures[f"{page}: {name}"] = result.stderr
            elif is_settings(name, text):
                # A bundled script rejects unknown keys, so only the intended one accepts a file.
                readers = bundled + [s for s in scripts if "config.declare" in blocks[s]]
                if all(run("lint", r, "-c", name, cwd=directory).returncode for r in readers):
                    failures[f"{page}: {name}"] = "no script accepts these settings"
        return failures

    def check_manual(self, source):
        paths = sorted(path for pattern in MANUAL for path in source.glob(pattern))
        pages = {path.relative_to(source): read_blocks(path) for path in paths}
        # A page may require an example of another page, but its own files take precedence.
        shared = {name: text for blocks in pages.values() for name, text in blocks.items()}
        self.assertIn("pay_test.lua", shared)
        bundled = [
            "bundled:" + path.stem
            for path in sorted(source.glob("scripts/*.lua"))
            if ".declare" in path.read_text()
        ]
        failures = {}
        for page, blocks in pages.items():
            write_files(self.directory / "manual" / page, shared | blocks)
            failures |= self.check_page(page, blocks, bundled)
        return failures

    def assert_intended(self, release, failures):
        differences = DIFFERENCES.get(release, {})
        self.assertEqual(set(failures), set(differences), "\n".join(failures.values()))
        notes = (SOURCE / "CHANGELOG.md").read_text().partition(f"\n## {release} ")[0]
        for phrase in differences.values():
            self.assertIn(phrase, " ".join(notes.split()))

    def test_only_the_intended_differences_fail(self):
        for release in sorted({BASELINE, NEWEST}):
            with self.subTest(release), tempfile.TemporaryDirectory() as directory:
                self.directory = pathlib.Path(directory)
                source = self.extract(release)
                failures = self.check_examples(release, source)
                if release == BASELINE:
                    failures |= self.check_manual(source)
                self.assert_intended(release, failures)


if __name__ == "__main__":
    main()
