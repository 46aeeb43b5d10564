#!/usr/bin/env python3
"""Checks the layers of lua/moonkeeper, which ARCHITECTURE.md describes.

A module may require only modules of its own layer and of earlier layers, even inside a function.
Every built-in module that the library or a bundled script requires must exist.
"""
import pathlib
import re
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]
LIBRARY = ROOT / "lua" / "moonkeeper"

# NAME stands for NAME.lua and the directory NAME/.
LAYERS = [
    ["util"],
    ["api"],
    ["work"],
    ["singleton"],
    ["queue"],
    ["init", "unstable"],
    ["runtime"],
    ["deploy"],
    ["apps/host", "apps/loop"],
    ["apps/leadership"],
    ["apps/history"],
    ["apps/manager"],
    ["cli"],
    ["test"],
]
NOT_MODULES = {"machines", "meta"}
# The modules that are implemented in C, and the layers to which they belong.
C_MODULES = {"core": "util", "protobuf": "util", "apps/host": "apps/host", "cli/core": "cli"}
REQUIRE = re.compile(r'\brequire[\s(,]*"(moonkeeper(?:\.\w+)*)"')


def find_layer(stem):
    """Returns the position in LAYERS of a path such as "api/kv", or None."""
    for position, names in enumerate(LAYERS):
        if any(f"{stem}/".startswith(f"{name}/") for name in names):
            return position
    return None


def find_stem(module):
    """Returns the path that determines the layer of a module, or None if it does not exist."""
    stem = "/".join(module.split(".")[1:]) or "init"
    if (LIBRARY / f"{stem}.lua").exists() or (LIBRARY / stem / "init.lua").exists():
        return stem
    return C_MODULES.get(stem)


def check_file(path, layer):
    code = re.sub(r"(?m)^ *--.*", "", path.read_text())
    for match in REQUIRE.finditer(code):
        line = code.count("\n", 0, match.start()) + 1
        location = f"{path.relative_to(ROOT)}:{line}"
        stem = find_stem(match[1])
        if stem is None:
            yield f"{location}: the module {match[1]} does not exist"
        elif (find_layer(stem) or 0) > layer:
            yield f"{location}: may not require {match[1]}, which is in a later layer"


def list_problems():
    for path in sorted(LIBRARY.rglob("*.lua")):
        stem = path.relative_to(LIBRARY).with_suffix("")
        layer = find_layer(stem)
        if layer is not None:
            yield from check_file(path, layer)
        elif stem.parts[0] not in NOT_MODULES:
            yield f"{path.relative_to(ROOT)}: not in a layer of tests/lint/lua_layers.py"
    for path in sorted((ROOT / "scripts").rglob("*.lua")):
        yield from check_file(path, len(LAYERS))


if __name__ == "__main__":
    sys.exit("\n".join(list_problems()) or 0)
