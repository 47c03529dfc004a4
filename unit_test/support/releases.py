"""Runs programs with the packages of an earlier commit."""

import subprocess
import sys

import pytest
from launch.process import ROOT


def unpacked(commit, tmp_path):
    """Return a folder beside `tmp_path` that has the packages of a commit. Do not change it.

    The tests of a process share it, so that its modules are compiled only once.
    """
    packages = tmp_path.parent / commit
    if packages.exists():
        return packages
    words = ["git", "archive", commit, "libevrpc", "center"]
    archive = subprocess.run(words, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this checkout lacks the commit {commit}")
    packages.mkdir()
    subprocess.run(["tar", "x"], cwd=packages, input=archive.stdout, check=True)
    return packages


def python_with(*folders):
    """Return the command and the variables of a Python that imports from these folders first."""
    # Without -S, an editable installation would supply today's compiled module.
    path = [*map(str, folders), *(each for each in sys.path if "-packages" in each)]
    return [sys.executable, "-P", "-S"], {"PYTHONPATH": ":".join(path)}
