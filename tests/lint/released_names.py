#!/usr/bin/env python3
"""Checks that the names of the releases in tests/releases.txt still exist.

A stable name must exist forever, and an internal RPC method until the end of the next series.

Most names come from the generated references and the declarations of the Lua API, which other tests
compare with the binary. Each name includes its owner, so a flag of one subcommand does not stand in
for that of another. tests/real/upgrades/released_settings.py covers the settings of the bundled scripts."""
import collections
import os
import pathlib
import re
import subprocess
import sys

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "docs"))
from reference import ROOT, take_type  # noqa: E402

# The exceptions in COMPATIBILITY.md.
UNSTABLE = r"mk\.unstable|/dashboard/"
# The prefix of the name of an internal RPC method.
INTERNAL = "internal "
# These Git pathspecs match conf/reference/, and also conf/, where the pages were before 0.9.
COMMANDS_PAGE = "conf/*COMMANDS.md"
REFERENCE_PAGE = "conf/*REFERENCE.md"
# tests/real/cli/automation.py compares the documented fields with the output.
JSON_PAGES = ["conf/reference/JSON.md", "scripts/cron.md"]
JSON_BASELINE = pathlib.Path(ROOT, "tests/lint/json_fields.txt")


def read_files(commit, *paths):
    """Returns the concatenated files of a commit or, if it is None, of the working tree."""
    grep = ["git", "grep", "-hI", "-e", "", commit or "--untracked", "--", *paths]
    try:
        return subprocess.check_output(grep, cwd=ROOT, text=True)
    except (FileNotFoundError, subprocess.CalledProcessError):
        sys.exit(f"cannot read {paths[0]} from git; comparing releases requires a full clone")


def list_commands(text):
    """Yields the subcommands with their actions and flags."""
    for level, title, body in re.findall(r"(?ms)^(##+) ([^\n]+)\n(.*?)(?=^##|\Z)", text):
        command = "moonkeeper" if level == "##" else f"moonkeeper {title}"
        yield command
        for flags in re.findall(r"(?m)^- `(-[^`]*)`", body):
            yield from (f"{command} {flag}" for flag in re.findall(r"(?<!\S)--?[\w-]+", flags))
        # Some actions have no section of their own, and appear only in the synopsis.
        for synopsis in re.findall(r"\A\n```text\n(.*)", body):
            for actions in re.findall(rf"\b{title} \[?([a-z][a-z|-]*)", synopsis):
                yield from (f"{command} {action}" for action in actions.split("|"))


def list_aliases(text):
    """Yields the alternative names of actions, which appear only in the source."""
    for action, alias in re.findall(r'name = "([\w-]+)",\s+alias = "([\w-]+)"', text):
        yield f"{alias} (alias of the action {action})"


def list_variables(text):
    """Returns the environment variables that moonkeeper reads or passes to programs."""
    return re.findall(r"\bMOONKEEPER_[A-Z_]+", text)


def list_items(text):
    """Yields the settings, endpoints, methods, codes, events and metrics in generated sections."""
    for kind, topic, body in re.findall(
        r"(?s)<!-- (topic|metrics|commands): (\S+) -->(.*?)<!-- end -->", text
    ):
        for name, rest in re.findall(r"(?m)^[-|] `([^`]+?)(?: \*)?`(.*(?:\n  .*)*)", body):
            item = f"{name} ({kind if kind == 'metrics' else topic})"
            is_internal = topic == "methods" and re.search(r"\):\s+Internal:", rest)
            yield INTERNAL + item if is_internal else item
            if kind == "commands":
                arguments = re.findall(r"`(\w+)`", re.match(r"(?:\s+\([^)]*)?", rest)[0])
                yield from (f"{argument} of {item}" for argument in arguments)


def list_script_metrics(text):
    """Yields the names in the first column of each table of metrics."""
    for table in re.findall(r"(?m)^\| Metrics? \|.*\n((?:\|.*\n)+)", text):
        for row in table.splitlines():
            yield from (f"{name} (metrics)" for name in re.findall(r"`(\w+)`", row.split("|")[1]))


def list_json_fields(text):
    """Yields "COMMAND -o json: FIELD" for the names in each list item that describes JSON output."""
    for command, body in re.findall(r"(?m)^- `([\w -]+ -o json)`:(.*(?:\n  .*)*)", text):
        for code in re.findall(r"`([^`]*)`", body):
            yield from (f"{command}: {field}" for field in re.findall(r"[\w.]+", code))


def list_current_json_fields():
    return set(
        list_json_fields("".join(pathlib.Path(ROOT, page).read_text() for page in JSON_PAGES))
    )


def check_json_baseline():
    """Exits if a field in JSON_BASELINE is no longer documented. Does not need git."""
    promised = set()
    for command, fields in re.findall(r"(?m)^(\w.*): (.*)", JSON_BASELINE.read_text()):
        promised |= {f"{command} -o json: {field}" for field in fields.split()}
    if removed := sorted(promised - list_current_json_fields()):
        sys.exit("\n    ".join(["these JSON fields are gone; restore them:", *removed]))


def list_type_parts(annotation):
    """Returns the string literals and the table fields in the type that starts an annotation."""
    type_ = re.sub(
        r"fun\([^()]*\)", "", take_type(annotation)[0]
    )  # Callers never see the names of parameters.
    return re.findall(r'"[^"]*"|\b\w+(?=\??: )', type_)


def list_declarations(text):
    """Yields the functions, fields, options and enumerated values in annotations for the language server."""
    members, parents, classes = collections.defaultdict(list), {}, {}
    owner, signature = (
        None,
        [],
    )  # the current class or alias; the parts of the next function's types
    for line in text.splitlines():
        if match := re.match(r"---@class (?:\(\w+\) )?([\w.]+)(?:: ([\w.]+))?", line):
            owner, parents[match[1]] = match.groups()
        elif match := re.match(r"---@alias (?:\(\w+\) )?([\w.]+) ?(.*)", line):
            owner = match[1]
            members[owner] += list_type_parts(match[2])
        elif match := re.match(r"---\| (.*)", line):
            members[owner] += list_type_parts(match[1])
        elif match := re.match(r"---@field (\w+)\?? (.*)", line):
            members[owner] += [
                match[1],
                *(f"{match[1]}.{part}" for part in list_type_parts(match[2])),
            ]
        elif match := re.match(r"---@(?:param \S+|return) (.*)", line):
            signature += list_type_parts(match[1])
        elif match := re.match(r"local ([A-Z]\w*) =", line):
            classes[match[1]] = owner
        elif match := re.match(r"(?:function )?(\w+)([\w.:]*)(?:\(| =)", line):
            name = classes.get(match[1], match[1]) + match[2]
            yield from (name, *(f"{part} of {name}" for part in signature))
            signature = []
    # A field may move to a parent class.
    for name in {*members, *parents}:
        ancestor = name
        while ancestor:
            yield from (f"{name}.{member}" for member in members[ancestor])
            ancestor = parents.get(ancestor)


SOURCES = {
    list_commands: [COMMANDS_PAGE],
    list_aliases: ["lua/moonkeeper/cli"],
    list_variables: [COMMANDS_PAGE, REFERENCE_PAGE, "lua/reference", "scripts/*.md"],
    list_items: [REFERENCE_PAGE, "lua/reference"],
    list_script_metrics: ["scripts/*.md", "conf/*.md", "lua/*.md"],
    list_json_fields: [*JSON_PAGES, "conf/JSON.md"],
    list_declarations: ["lua/moonkeeper/meta", ":!lua/moonkeeper/meta/core.lua"],
}


def list_names(commit):
    names = set()
    for parse, paths in SOURCES.items():
        found = set(parse(read_files(commit, *paths)))
        assert found, f"{parse.__name__} no longer understands {paths[0]}"
        names |= found
    return {name for name in names if not re.search(UNSTABLE, name)}


def parse_series(version):
    major, minor, _ = version.split(".")
    return int(major), int(minor)


def select_internal(names):
    """Returns the internal names, without their prefix."""
    return {name.removeprefix(INTERNAL) for name in names if name.startswith(INTERNAL)}


def find_removed(releases, current_version, current_names):
    """Yields (version, name) for each name that must still exist, but does not.

    releases maps each version to its names, oldest first."""
    current_series = parse_series(current_version)
    earlier_series = [series for series in map(parse_series, releases) if series < current_series]
    previous_series = max(earlier_series, default=current_series)

    for version, names in releases.items():
        internal = select_internal(names)
        stable = {name for name in names if not name.startswith(INTERNAL)}
        removed = stable - current_names
        if parse_series(version) >= previous_series:
            removed |= internal - current_names - select_internal(current_names)
        yield from ((version, name) for name in sorted(removed))


def main():
    check_json_baseline()
    commits = re.findall(r"(?m)^([\d.]+) (\w+)", read_files(None, "tests/releases.txt"))
    releases = {version: list_names(commit) for version, commit in commits}
    project = re.search(r"project\(.* VERSION ([\d.]+)", read_files(None, "CMakeLists.txt"))
    if removed := list(find_removed(releases, project[1], list_names(None))):
        sys.exit(
            "these names are gone or have become internal; restore them (see COMPATIBILITY.md):"
            + "".join(f"\n    {name}, of release {version}" for version, name in removed)
        )


if __name__ == "__main__":
    main()
