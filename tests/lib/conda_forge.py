"""Installs programs that Debian lacks from conda-forge."""

import pathlib
import shutil
import subprocess
import unittest

PREFIXES = pathlib.Path(__file__).resolve().parents[2] / "build" / "conda-forge"


def find_program(name, package):
    """Returns the path of a program in `package`, which may have a version, as in "name=1.2".

    The first call installs the package in build/conda-forge/, and needs the network. It raises
    unittest.SkipTest if micromamba is missing."""
    prefix = PREFIXES / package.replace("=", "-")
    installed = prefix / ".installed"
    if not installed.exists():
        if not shutil.which("micromamba"):
            raise unittest.SkipTest(f"micromamba is required to install {package}")
        shutil.rmtree(prefix, ignore_errors=True)  # An interrupted installation is incomplete.
        create = "micromamba", "create", "--yes", "--quiet", f"--prefix={prefix}"
        channel = "--override-channels", "--channel=conda-forge"
        subprocess.run([*create, *channel, package], stdout=subprocess.DEVNULL, check=True)
        installed.touch()
    return str(prefix / "bin" / name)
