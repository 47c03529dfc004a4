"""Run this folder on the Python reference, where this process has loaded the data plane."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from unit_test.support.pausing import ROOT


@pytest.mark.slow
@pytest.mark.live
def test_the_races_pass_on_the_python_path(request):
    files = sorted(Path(__file__).parent.glob("test_*_races.py"))
    assert files
    options = ["-q", "-pno:cacheprovider", f"--race-pauses={request.config.option.race_pauses}"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *files],
        cwd=ROOT,
        env=os.environ | {"LIBEVRPC_PURE": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode or "skipped" in done.stdout:
        pytest.fail(done.stdout + done.stderr, pytrace=False)
