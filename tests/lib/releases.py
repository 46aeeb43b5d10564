"""Builds the oldest release in tests/releases.txt. The results are cached in the build directory."""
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


def current_cluster_version():
    """Returns the cluster version that the source tree supports."""
    header = (SOURCE / "src/machine/machine.h").read_text()
    return int(re.search(r"#define MACHINES_CLUSTER_VERSION +(\d+)", header)[1])


def oldest_commit():
    """Returns the commit of the oldest release. Raises SkipTest if the checkout lacks it."""
    lines = (SOURCE / "tests/releases.txt").read_text().splitlines()
    release, commit = next(line.split() for line in lines if not line.startswith("#"))
    if subprocess.run(["git", "-C", SOURCE, "cat-file", "-e", commit], stderr=subprocess.DEVNULL, check=False).returncode:
        raise unittest.SkipTest(f"this checkout does not contain commit {commit} of release {release}")
    return commit


def extract_source(commit, directory):
    """Empties the directory, and returns a subdirectory with the files of the commit."""
    shutil.rmtree(directory, ignore_errors=True)
    source = directory / "source"
    source.mkdir(parents=True)
    archive = subprocess.run(["git", "-C", SOURCE, "archive", commit], stdout=subprocess.PIPE, check=True)
    subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
    return source


def released_binary():
    """Returns the path of a debug binary. MK_OLDER overrides it."""
    if "MK_OLDER" in os.environ:
        return os.path.abspath(os.environ["MK_OLDER"])
    commit = oldest_commit()
    build = BUILD / "older" / commit
    with open(BUILD / "older.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Tests that run in parallel share the build.
        if not (build / "moonkeeper").exists():
            source = extract_source(commit, build.parent)
            for step in (["-S", source, "-B", build, "-G", "Ninja", "-DCMAKE_BUILD_TYPE=Debug"],
                         ["--build", build, "--target", "moonkeeper"]):
                subprocess.run(["cmake", *step], check=True, stdout=subprocess.DEVNULL)
    return str(build / "moonkeeper")


def released_package():
    """Returns the path of the package that the release's own `./do package` builds. MK_OLDER_PACKAGE overrides it."""
    if "MK_OLDER_PACKAGE" in os.environ:
        return pathlib.Path(os.environ["MK_OLDER_PACKAGE"]).resolve()
    commit = oldest_commit()
    package = BUILD / "older-package" / f"{commit}.deb"
    if not package.exists():
        print(f"building the package of commit {commit}, which takes several minutes", flush=True)
        source = extract_source(commit, package.parent)
        # The script would otherwise derive the package's revision from the enclosing checkout.
        result = subprocess.run([source / "do", "package"], capture_output=True, text=True, check=False,
                                env={**os.environ, "GIT_CEILING_DIRECTORIES": str(package.parent)})
        assert result.returncode == 0, f"cannot build the package:\n{result.stderr}"
        (source / result.stdout.strip()).rename(package)
        shutil.rmtree(source)
    return package


def write_next_package(package, output):
    """Writes a copy of a package that has the version 99 and contains NEXT_BINARY."""
    with tempfile.TemporaryDirectory() as tree:
        subprocess.run(["dpkg-deb", "--raw-extract", package, tree], check=True)
        shutil.copy(NEXT_BINARY, f"{tree}/usr/bin/moonkeeper")
        control = pathlib.Path(tree, "DEBIAN/control")
        control.write_text(re.sub("(?m)^Version: .*", "Version: 99", control.read_text()))
        os.chmod(tree, 0o755)
        subprocess.run(["dpkg-deb", "-Znone", "--build", tree, output], check=True, stdout=subprocess.DEVNULL)
