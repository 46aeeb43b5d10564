#!/usr/bin/env python3
"""Prints the new files that match the Git pathspecs, one per line: new_files.py PATHSPEC...

A file is new if it was added after the commit BASE, even if it is not yet known to Git. A moved
file stays old, provided that Git can tell that it is the same: half of it must survive the move."""
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

BASE = "65602c7b328f01cfba8e034414ceea405f3c195f"
ROOT = pathlib.Path(__file__).resolve().parents[2]
RENAMES = "--find-renames", "-l0", "--diff-filter=R", "--name-status", "-z"


def git(*arguments: str) -> list[str]:
    """Returns the fields of the output, which must be separated by null bytes."""
    output = subprocess.check_output(["git", *arguments], cwd=ROOT, text=True)
    return [field for field in output.split("\0") if field]


def require_history() -> None:
    command = "git", "merge-base", "--is-ancestor", BASE, "HEAD"
    if not shutil.which("git") or subprocess.run(command, cwd=ROOT, capture_output=True).returncode:
        sys.exit(
            f"cannot find commit {BASE[:9]} in the Git history, so new files cannot be told from "
            "old ones; use a full clone, or run git fetch --unshallow"
        )


def list_old_paths() -> set[str]:
    """Returns the paths that the files of BASE have had since."""
    paths = set(git("ls-tree", "-r", "--name-only", "-z", BASE))
    # Following each commit recognizes a file that was moved in one and rewritten in others. The
    # comparison with BASE recognizes one that was copied in one commit and deleted in another.
    renames = [
        *git("log", "--reverse", "--topo-order", "--format=", *RENAMES, f"{BASE}..HEAD"),
        *git("diff", *RENAMES, "HEAD"),
        *git("diff", *RENAMES, BASE),
    ]
    for source, destination in zip(renames[1::3], renames[2::3]):
        if source in paths:
            paths.add(destination)
    return paths


def main() -> None:
    require_history()
    with tempfile.TemporaryDirectory() as directory:
        # Git finds a move only among the files in the index, so add the others to a copy of it.
        index = git("rev-parse", "--git-path", "index")[0].rstrip("\n")
        os.environ["GIT_INDEX_FILE"] = shutil.copy2(ROOT / index, directory)
        git("add", "--all", "--intent-to-add")
        for path in sorted(set(git("ls-files", "-z", "--", *sys.argv[1:])) - list_old_paths()):
            print(path)


if __name__ == "__main__":
    main()
