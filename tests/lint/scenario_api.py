#!/usr/bin/env python3
"""Checks that meta/test.lua declares and describes the whole scenario API: scenario_api.py BINARY

lua/reference/scenarios.md is generated from that file, so the reference is then complete too."""
import glob
import os
import re
import subprocess
import sys

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "docs"))
from reference import ROOT, TEST_DECLARATIONS, fields_of, parse_api, read  # noqa: E402

# Names that only the framework itself uses.
INTERNAL_METHODS = {
    "Cluster:new",
    "Server:refuses",
    "Server:reset_connections",
    *(
        "Monitor:" + name
        for name in (
            "check_progress",
            "check_status",
            "check_unsettled",
            "fail",
            "find_expected_status",
            "find_healthy_node",
            "mark_page",
            "record_down",
            "record_up",
            "run",
            "sample",
            "settle",
            "show_outage_end",
            "show_outage_start",
            "step",
            "wait_for_resumption",
        )
    ),
}
INTERNAL_OPTIONS = {"inject": {"interval"}}
# The description of this function excludes a field of the type that it shares with others.
EXCLUDED_OPTIONS = {"check_no_overlap": {"url"}}
OPTION_PARAMETERS = {"opts", "how", "filter", "fault"}
# The types of those tables in check.OPTIONS that are not such a parameter of a method of the same name.
OPTION_TYPES = {
    "program": ["t.ProgramOptions"],
    "program result": ["t.ProgramResult"],
    "http_server": ["t.HttpResponse", "t.HttpFailureOptions"],
    "http_server result": ["t.HttpResponse"],
}


def list_lua_api(binary):
    """Returns the paths of the functions, the names of the options by function, and the faults."""
    result = subprocess.run(
        [binary, "test", "tests/lint/scenario_api.lua", "--trace", "/dev/stdout"],
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    if result.returncode != 0:
        sys.exit(result.stdout)
    functions = re.findall(r"defines (\S+)", result.stdout)
    for path in glob.glob("lua/moonkeeper/test/*.lua"):
        functions += re.findall(
            r"(?m)^function ((?:Connection|Hosts|Injection|Monitor|Server):[a-z]\w*)", read(path)
        )
    options = {
        name: known.split() for name, known in re.findall(r"options of (.*): (.*);", result.stdout)
    }
    return set(functions) - INTERNAL_METHODS, options, re.findall(r"injects (\S+)", result.stdout)


def list_simulated_settings(table):
    source = re.search(rf"(?s) {table}\[\] = (.*?)END,", read("src/config/schema.c"))[1]
    return [
        row.split('"')[1]
        for row in re.split(r"\b(?:SETTING|GROUP)\(", source)
        if ".simulated = true" in row
    ]


def compare(subject, implemented, declared):
    yield from (
        f"{subject} {name} is not declared" for name in sorted({*implemented} - {*declared})
    )
    yield from (
        f"{subject} {name} is declared, but does not exist"
        for name in sorted({*declared} - {*implemented})
    )


def list_declared_options(name, classes, functions):
    """Returns one set of options for each function of this name. Clusters and nodes share some names."""
    if name in OPTION_TYPES:
        return [{field for type_ in OPTION_TYPES[name] for field in fields_of(type_, classes)}]
    return [
        set(fields_of(type_, classes))
        for path, (_, declaration) in functions.items()
        if re.split("[.:]", path)[-1] == name.removesuffix(" with a function")
        for parameter, (type_, _) in declaration.params.items()
        if parameter in OPTION_PARAMETERS
    ]


def check_options(options, classes, functions):
    for name, implemented in options.items():
        for declared in list_declared_options(name, classes, functions) or [set()]:
            yield from compare(
                f"{name}: the option",
                {*implemented} - INTERNAL_OPTIONS.get(name, set()),
                declared - EXCLUDED_OPTIONS.get(name, set()),
            )


def check_cluster_options(classes):
    """These options are parsed in C."""
    source, declared = read("src/scenario/options.c"), fields_of("t.ClusterOptions", classes)
    own = re.findall(r'\{"(\w+)", (?:parse|skip)_', source)
    yield from compare(
        "t.cluster: the option", own + list_simulated_settings("config_schema"), declared
    )
    for group in "limits", "snapshot":
        yield from compare(
            f"t.cluster: {group}: the option",
            list_simulated_settings(group + "_settings"),
            fields_of(declared[group], classes),
        )
    yield from compare(
        "t.Script: the field",
        re.findall(r'bytes_is\(key, "(\w+)"\)', source),
        fields_of("t.Script", classes),
    )


def check_descriptions(classes, functions):
    for path, (_, declaration) in functions.items():
        if not declaration.words:
            yield f"{path} has no description"
        for type_, words in declaration.params.values():
            for option in fields_of(type_, classes) if type_.startswith("{") else ():
                if not re.search(rf"`{option}\b", " ".join([*declaration.words, words])):
                    yield f"{path}: the option {option} has no description"
    for name, declaration in classes.items():
        for field, _, words in declaration.fields:
            if not words or words.startswith("Default"):
                yield f"{name}.{field} has no description"


def main():
    binary = os.path.abspath(sys.argv[1])
    os.chdir(ROOT)
    classes, functions = parse_api(read(TEST_DECLARATIONS), method_prefix="")
    implemented, options, faults = list_lua_api(binary)
    errors = [
        *compare("the function", implemented, functions),
        *check_options(options, classes, functions),
        *compare("the fault", faults, dict(classes["t.FaultName"].values)),
        *check_cluster_options(classes),
        *check_descriptions(classes, functions),
    ]
    sys.exit(
        "\n".join(f"{os.path.relpath(TEST_DECLARATIONS)}: {error}" for error in errors) or None
    )


if __name__ == "__main__":
    main()
