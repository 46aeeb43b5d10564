#!/usr/bin/env python3
"""Checks files of lua/ and scripts/ with the Lua language server: lua_types.py FILE...

The server checks a whole directory. The named files are therefore copied to one, and the others to
a library, from which the server takes types without reporting its mistakes."""
import pathlib
import shutil
import sys
import tempfile
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.dont_write_bytecode = True
sys.path.insert(0, str(ROOT / "tests/lib"))
from luals import list_warnings  # noqa: E402

# The directories in which `require` finds modules. Without the strict path, "json" would match any
# file named json.lua.
SETTINGS = {
    "runtime.path": ["lua/?.lua", "lua/?/init.lua", "scripts/?.lua"],
    "runtime.pathStrict": True,
}


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="moonkeeper-") as directory:
        project, library = pathlib.Path(directory, "project"), pathlib.Path(directory, "library")
        for name in "lua/moonkeeper", "scripts":
            shutil.copytree(ROOT / name, library / name)
        for name in sys.argv[1:]:
            (library / name).unlink(missing_ok=True)
            (project / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, project / name)
        try:
            warnings = list_warnings(project, {**SETTINGS, "workspace.library": [str(library)]})
        except unittest.SkipTest as reason:
            sys.exit(str(reason))
    sys.exit("\n".join(f"{name}:{line}: {message}" for name, line, message in warnings) or None)


if __name__ == "__main__":
    main()
