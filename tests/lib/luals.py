"""Runs the Lua language server, which the first call installs from conda-forge."""

import json
import pathlib
import subprocess
import tempfile
import urllib.parse

from conda_forge import find_program


def find_luals() -> str:
    """Returns the path of the program. Raises unittest.SkipTest if it cannot be installed."""
    return find_program("lua-language-server", "lua-language-server=3.17.1")


def list_warnings(project: pathlib.Path, settings: dict) -> list[tuple[str, int, str]]:
    """Returns the file, line and message of each warning or error in a scratch directory.

    The file is relative to that directory, into which the settings are written."""
    project = project.resolve()
    (project / ".luarc.json").write_text(json.dumps({"runtime.version": "Lua 5.4", **settings}))
    with tempfile.TemporaryDirectory(prefix="moonkeeper-") as logs:
        report = pathlib.Path(logs, "check.json")
        flags = "--checklevel=Warning", "--check_format=json", f"--metapath={logs}/meta"
        argv = find_luals(), f"--check={project}", f"--logpath={logs}", *flags
        done = subprocess.run(argv, capture_output=True, text=True, check=False)
        # The exit status does not distinguish a warning from a crash.
        if not report.exists():
            raise RuntimeError(f"lua-language-server has failed:\n{done.stdout}{done.stderr}")
        found = json.loads(report.read_text()) or {}
    return sorted(
        (
            urllib.parse.unquote(uri).removeprefix(f"file://{project}/"),
            warning["range"]["start"]["line"] + 1,
            warning["message"],
        )
        for uri, warnings in found.items()
        for warning in warnings
    )
