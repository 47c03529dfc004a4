"""Run mypy on the programs that a test has written."""

import os
import subprocess
import sys

import pytest
from launch.process import ROOT


@pytest.fixture
def mypy(cache):
    """Return a function that checks programs strictly, and returns the finished process.

    All tests use one cache and the same options, so libevrpc and protobuf are analysed only once.
    They stay in one process (see `parallel.py`), so no two of them write to the cache at once.
    """
    options = "--strict", f"--cache-dir={cache.mkdir('mypy')}"
    # mypy cannot follow the import hook of an editable install.
    environ = os.environ | {"PYTHONPATH": str(ROOT)}

    def check(folder, *words):
        command = [sys.executable, "-m", "mypy", *options, *words]
        return subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True)

    return check
