#!/usr/bin/env python3
"""Checks the order of the layers in src/node and src/script: call_layers.py OBJECT_FILE...

A layer may reference only symbols that are defined in the same or an earlier layer. The check reads
object files because the layers of a directory all include the header of their shared state."""
import os
import re
import subprocess
import sys

LAYERS = [
    "script/core",
    "script/debug",
    "script/protobuf",
    "script/tasks",
    "script/sandbox",
    "script/hooks",
    "script/status",
    "script/http",
    "script/calls",
    "script/api",
    "script/apps",
    "script",
    "node/core",
    "node/events",
    "node/kv",
    "node/requests",
    "node/membership",
    "node/apply",
    "node/health",
    "node/api",
    "node",
]
# Directories that belong to the layer of another one. Leader-only work is a kind of hook.
SHARED_LAYERS = {"script/lead": "script/hooks"}
# Every layer of src/node submits events to the Raft core through this function.
ALLOWED = {"node_turn"}


def list_symbols(objects, option):
    """Returns a list of (path, symbol)."""
    output = subprocess.check_output(
        ["nm", "--extern-only", "--portability", "--print-file-name", option, *objects], text=True
    )
    return re.findall(r"^(.*): (\S+)", output, re.MULTILINE)


def layer_of(path):
    directory = os.path.dirname(path.rpartition("/src/")[2])
    directory = SHARED_LAYERS.get(directory, directory)
    if directory not in LAYERS:
        sys.exit(f"src/{directory} is not a known layer; add it to {sys.argv[0]}")
    return LAYERS.index(directory)


def main(objects):
    owners = {name: layer_of(path) for path, name in list_symbols(objects, "--defined-only")}
    if set(owners.values()) != set(range(len(LAYERS))):
        return "cannot find the symbols of every layer in the object files"
    return (
        "\n".join(
            f"{path.rpartition('/src/')[2]}: {name} belongs to the higher layer {LAYERS[owners[name]]}"
            for path, name in list_symbols(objects, "--undefined-only")
            if name not in ALLOWED and owners.get(name, 0) > layer_of(path)
        )
        or 0
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
