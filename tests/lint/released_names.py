#!/usr/bin/env python3
"""Checks that each documented name of the newest release still exists, or that the changelog names
it in a later section.

Usage: released_names.py BINARY [--save]

The names come from the binary's help, the declarations of the Lua API, and the pages. Each name
includes its owner, so a flag of one subcommand does not stand in for that of another.
tests/real/upgrades/released_settings.py covers the settings of the bundled scripts.

Git has all of these for a release, except for the help. Therefore, run --save with the binary of
each release that is added to tests/releases.txt."""
import collections
import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "docs"))
from reference import ROOT, take_type, topic_rows  # noqa: E402

# The exceptions in COMPATIBILITY.md.
UNSTABLE = r"mk\.unstable|/dashboard/"
# The prefix of the name of an internal RPC method.
INTERNAL = "internal "
WORD = r"[\w-]+|[*/!<=>]"
# The first line is the release.
SAVED_NAMES = pathlib.Path(ROOT, "tests/released_names.txt")
# Releases up to 0.11 have their help in these pages instead.
COMMANDS_PAGE = "conf/reference/COMMANDS.md"
REFERENCE_PAGE = "conf/reference/REFERENCE.md"
# tests/real/cli/automation.py compares the documented fields with the output.
JSON_PAGE = "conf/reference/JSON.md"
USER_PAGES = ["conf/guide", "conf/reference", "lua/reference", "scripts/*.md"]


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
    return set(list_json_fields(pathlib.Path(ROOT, JSON_PAGE).read_text()))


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
    list_variables: USER_PAGES,
    list_items: ["lua/reference"],
    list_script_metrics: ["scripts/*.md", "conf/*.md", "lua/*.md"],
    list_json_fields: [JSON_PAGE, "scripts/*.md"],
    list_declarations: ["lua/moonkeeper/meta", ":!lua/moonkeeper/meta/core.lua"],
}
HELP_PAGES = {list_commands: [COMMANDS_PAGE], list_items: [REFERENCE_PAGE]}


def list_names(commit, sources):
    names = set()
    for parse, paths in sources.items():
        found = set(parse(read_files(commit, *paths)))
        assert found, f"{parse.__name__} no longer understands {paths[0]}"
        names |= found
    return {name for name in names if not re.search(UNSTABLE, name)}


def list_help_names(binary):
    """Returns the names in the generated references, and the internal methods."""
    with tempfile.TemporaryDirectory() as output:
        script = os.path.join(ROOT, "conf/packaging/write_reference.cmake")
        command = ["cmake", f"-Dbinary={binary}", f"-Doutput={output}", "-P", script]
        subprocess.run(command, check=True)
        pages = {path.stem: path.read_text() for path in pathlib.Path(output).iterdir()}
    names = {*list_variables("".join(pages.values())), *list_commands(pages.pop("commands"))}
    for topic, text in pages.items():
        names |= {f"{name} ({topic})" for name in re.findall(r"(?m)^- `([^`]+)`", text)}
    names |= {f"{INTERNAL}{row[0]} (methods)" for row in topic_rows(binary, "internal-methods")}
    return {name for name in names if not re.search(UNSTABLE, name)}


def list_released_help_names(release, commit):
    if subprocess.check_output(["git", "ls-tree", commit, "--", COMMANDS_PAGE], cwd=ROOT):
        return list_names(commit, HELP_PAGES)
    lines = SAVED_NAMES.read_text().splitlines() if SAVED_NAMES.exists() else []
    if lines[:1] != [release]:
        sys.exit(f"run tests/lint/released_names.py BINARY --save with the binary of {release}")
    return set(lines[1:])


def list_new_entries(changelog, release):
    """Returns the words in backticks of each paragraph, list item and table row that precedes the
    section of a release, if the changelog still has one."""
    parts = re.split(rf"(?m)^## {re.escape(release)}\b", changelog)
    return [
        set(re.findall(WORD, " ".join(re.findall(r"`([^`]*)`", entry))))
        for entry in re.split(r"\n(?=\n|\|| *(?:-|\d+\.) )", parts[0])
    ]


def list_required_words(name):
    """Returns the words by which a user knows a name, and which its entry must therefore have."""
    for pattern in (
        # One entry covers a flag in all actions of a subcommand.
        r"moonkeeper (?:([a-z][\w-]*) (?:\S+ )*)?(-\S+)",
        r"moonkeeper (.*)",
        r"(.*) -o json: (.*)",
        r"(\w+) settings: (?:.*\.)?(.*)",
        r"(.*?) of .*",
        rf"(?:{INTERNAL})?(.*) \(.*\)",
        # Users do not write the names of classes.
        r"(?:\w+\.)+[A-Z]\w*[.:](?:\w+\.)*(.*)",
    ):
        if match := re.fullmatch(pattern, name):
            return re.findall(WORD, " ".join(match.groups("")))
    return re.findall(WORD, name)


def find_unannounced(released, current, entries):
    """Yields the released names that are neither current nor in an entry of the changelog."""
    # The CLI of the last release needs its internal methods during an upgrade. Such a method may
    # become public, but the reverse is a removal.
    removed = released - current - {INTERNAL + name for name in current}
    for name in sorted(removed):
        is_part = any(
            name.endswith(f" of {owner}")
            or name.startswith((f"{owner} ", f"{owner}.", f"{owner}["))
            for owner in removed
        )
        words = list_required_words(name)
        if not is_part and not any(entry.issuperset(words) for entry in entries):
            yield name


def describe_unannounced(release, released, current):
    """Returns a complaint about the names that are gone without an entry in the changelog, or None."""
    entries = list_new_entries(pathlib.Path(ROOT, "CHANGELOG.md").read_text(), release)
    lines = [
        f"\n    {name}: `{' '.join(list_required_words(name))}`"
        for name in find_unannounced(released, current, entries)
    ]
    if not lines:
        return None
    return (
        f"these names of release {release} are gone; restore each, or give it an entry with these "
        f"words in backticks in the section of CHANGELOG.md for the coming release:{''.join(lines)}"
    )


def main():
    if len(sys.argv) < 2 or sys.argv[2:] not in ([], ["--save"]):
        sys.exit("usage: released_names.py BINARY [--save]")
    binary = os.path.abspath(sys.argv[1])
    help_names = list_help_names(binary)
    if sys.argv[2:]:
        version = json.loads(subprocess.check_output([binary, "version", "-o", "json"]))["version"]
        SAVED_NAMES.write_text("\n".join([version, *sorted(help_names)]) + "\n")
        return
    releases = re.findall(r"(?m)^([\d.]+) (\w+)", read_files(None, "tests/releases.txt"))
    release, commit = releases[-1]
    released = list_names(commit, SOURCES) | list_released_help_names(release, commit)
    sys.exit(describe_unannounced(release, released, list_names(None, SOURCES) | help_names))


if __name__ == "__main__":
    main()
