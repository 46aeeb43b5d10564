"""Builds the releases in tests/releases.txt. Each result is cached in the build directory.

As a program, builds the binary of the newest release: releases.py BINARY"""
import contextlib
import fcntl
import os
import pathlib
import re
import shutil
import subprocess
import tempfile
import unittest

from command import BINARY

SOURCE = pathlib.Path(__file__).resolve().parents[2]
BUILD = pathlib.Path(BINARY).parent
# The current code with support for one more cluster version. It stands in for the next series.
NEXT_BINARY = str(BUILD / "moonkeeper_next")
COMMITS = dict(re.findall(r"(?m)^([\d.]+) (\w+)$", (SOURCE / "tests/releases.txt").read_text()))
NEWEST = list(COMMITS)[-1]
# Every later release runs the examples of this release, and the scripts in its manual.
BASELINE = "0.11.0"


def current_cluster_version():
    """Returns the cluster version that the source tree supports."""
    header = (SOURCE / "src/machine/machine.h").read_text()
    return int(re.search(r"#define MACHINES_CLUSTER_VERSION +(\d+)", header)[1])


def extract_source(commit, directory, *paths):
    """Empties the directory, and returns a subdirectory with the files of the commit, or only these paths."""
    shutil.rmtree(directory, ignore_errors=True)
    source = directory / "source"
    source.mkdir(parents=True)
    archive = subprocess.run(
        ["git", "-C", SOURCE, "archive", commit, *paths], stdout=subprocess.PIPE, check=True
    )
    subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
    return source


def extract_release(release, directory, *paths):
    """Like extract_source, for a version such as "0.7.0". Raises SkipTest if the checkout lacks its commit."""
    commit = COMMITS[release]
    if subprocess.run(
        ["git", "-C", SOURCE, "cat-file", "-e", commit], stderr=subprocess.DEVNULL, check=False
    ).returncode:
        raise unittest.SkipTest(
            f"this checkout does not contain commit {commit} of release {release}"
        )
    return extract_source(commit, directory, *paths)


def read_examples(page):
    """Returns the Lua examples in a Markdown file, by the file name in their first line."""
    return {
        name: text
        for text, name in re.findall(r"(?s)```lua\n(-- (\S+\.lua)\n.*?)```", page.read_text())
    }


@contextlib.contextmanager
def lock_cache(release):
    """Yields the directory for the results of a release. Tests that run in parallel thus share a build."""
    cache = BUILD / "releases" / COMMITS[release]
    cache.mkdir(parents=True, exist_ok=True)
    with open(cache / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield cache


def released_binary(release):
    """Returns the path of the release's binary. MK_OLDER overrides it."""
    if "MK_OLDER" in os.environ:
        return os.path.abspath(os.environ["MK_OLDER"])
    with lock_cache(release) as cache:
        if not (cache / "moonkeeper").exists():
            source = extract_release(release, cache / "work")
            build = source / "build"
            # CI makes this build in every run, so it has neither optimization nor debug information.
            for step in (
                [
                    "-S",
                    source,
                    "-B",
                    build,
                    "-G",
                    "Ninja",
                    "-DCMAKE_BUILD_TYPE=Debug",
                    "-DCMAKE_C_FLAGS_DEBUG=-O0",
                ],
                ["--build", build, "--target", "moonkeeper"],
            ):
                result = subprocess.run(
                    ["cmake", *step], capture_output=True, text=True, check=False
                )
                assert (
                    result.returncode == 0
                ), f"cannot build release {release}:\n{result.stdout}{result.stderr}"
            for program in (
                *build.glob("mk-supervisor-*"),
                build / "moonkeeper",
            ):  # The last one marks completion.
                program.rename(cache / program.name)
            shutil.rmtree(source.parent)
        return str(cache / "moonkeeper")


def released_package(release):
    """Returns the path of the package that the release's own `./do package` builds. MK_OLDER_PACKAGE overrides it."""
    if "MK_OLDER_PACKAGE" in os.environ:
        return pathlib.Path(os.environ["MK_OLDER_PACKAGE"]).resolve()
    with lock_cache(release) as cache:
        package = cache / "moonkeeper.deb"
        if package.exists():
            return package
        source = extract_release(release, cache / "work")
        print(f"building the package of release {release}, which takes several minutes", flush=True)
        # The script would otherwise derive the package's revision from the enclosing checkout.
        result = subprocess.run(
            [source / "do", "package"],
            capture_output=True,
            text=True,
            check=False,
            env={**os.environ, "GIT_CEILING_DIRECTORIES": str(source.parent)},
        )
        assert result.returncode == 0, f"cannot build the package:\n{result.stderr}"
        (source / result.stdout.strip()).rename(package)
        shutil.rmtree(source.parent)
        return package


def write_next_package(package, output):
    """Writes a copy of a package that has the version 99 and contains NEXT_BINARY."""
    with tempfile.TemporaryDirectory() as tree:
        subprocess.run(["dpkg-deb", "--raw-extract", package, tree], check=True)
        shutil.copy(NEXT_BINARY, f"{tree}/usr/bin/moonkeeper")
        control = pathlib.Path(tree, "DEBIAN/control")
        control.write_text(re.sub("(?m)^Version: .*", "Version: 99", control.read_text()))
        os.chmod(tree, 0o755)
        subprocess.run(
            ["dpkg-deb", "-Znone", "--build", tree, output], check=True, stdout=subprocess.DEVNULL
        )


if __name__ == "__main__":
    try:
        print(released_binary(NEWEST))
    except unittest.SkipTest as reason:
        print(f"skipped: {reason}")
