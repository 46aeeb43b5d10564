"""Reads what the CLI declares, so that the tests of all subcommands cannot miss a new one."""
import os
import re
import sys

from command import moonkeeper

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "lint"))
from released_names import list_current_json_fields  # noqa: E402


def list_missing_subcommands(command_lines):
    """Returns the subcommands with which none of the command lines begins."""
    names = re.findall(r"^####? (.*)", moonkeeper("manual", "markdown").stdout, re.M)
    leaves = [name for name in names if not any(other.startswith(name + " ") for other in names)]
    return [
        name
        for name in leaves
        if not any(f"{line} ".startswith(name + " ") for line in command_lines)
    ]


def has_field(value, path):
    if not path:
        return True
    if isinstance(value, list):
        return any(has_field(element, path) for element in value)
    return isinstance(value, dict) and path[0] in value and has_field(value[path[0]], path[1:])


def list_documented_commands():
    """Returns the commands whose JSON fields are documented."""
    return {name.split(" -o json: ")[0] for name in list_current_json_fields()} - {"COMMAND"}


def list_missing_fields(commands, outputs):
    """Returns the documented JSON fields of the commands that no (command line, value) has."""
    missing = []
    for name in sorted(list_current_json_fields()):
        command, field = name.split(" -o json: ")
        values = [value for line, value in outputs if f"{line} ".startswith(command + " ")]
        if command in commands and not has_field(values, field.split(".")):
            missing.append(name)
    return missing
