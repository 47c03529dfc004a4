"""The suite also runs without the data plane and with delay, and no thread can fail unnoticed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from unit_test.support.sample import SAMPLE, repeats_a_suite

pytestmark = [pytest.mark.live, pytest.mark.slow]

HERE = Path(__file__).parent
ROOT = HERE.parent.parent


def run(*arguments, **variables):
    command = [sys.executable, "-m", *map(str, arguments)]
    return subprocess.run(
        command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True
    )


@pytest.mark.skipif(SAMPLE in os.environ, reason="the run with coverage has done that")
@pytest.mark.timeout(600)  # the whole suite in one process, beside the other tests
def test_the_rules_hold_without_the_data_plane_too(tmp_path):
    version = run("libevrpc.cli", "--version")
    if "data plane: C" not in version.stdout + version.stderr:
        pytest.skip("this run is on the Python path itself")
    # Runs that share pytest's temporary folder can fail while they remove its old entries.
    own = f"--basetemp={tmp_path / 'run'}"
    done = run("pytest", "-qx", own, HERE, "--ignore", __file__, LIBEVRPC_PURE="1")
    assert done.returncode == 0, done.stdout


@repeats_a_suite
@pytest.mark.timeout(600)
def test_the_rules_hold_over_a_delayed_link_too(tmp_path):
    own = f"--basetemp={tmp_path / 'run'}"
    once = "-k", "not interceptor- and not tls- and not values_of_every_type"
    done = run(
        "pytest", "-qx", own, HERE, "--ignore", __file__, *once, LIBEVRPC_TEST_DELAY_S="0.005"
    )
    assert done.returncode == 0, done.stdout


def test_an_uncaught_exception_in_a_thread_fails_the_run(tmp_path):
    (path := tmp_path / "test_thread.py").write_text(
        "import threading\n"
        "def test_it():\n"
        "    (thread := threading.Thread(target=lambda: 1 / 0)).start()\n"
        "    thread.join()\n"
    )
    done = run(
        "pytest",
        "-c",
        "setup.cfg",
        "-p",
        "no:cacheprovider",
        f"--basetemp={tmp_path / 'run'}",
        path,
    )
    assert (done.returncode, "ZeroDivisionError" in done.stdout) == (1, True)
