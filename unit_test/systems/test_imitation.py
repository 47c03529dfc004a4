"""The library works in a Python that lacks Linux's own names, as that of macOS does."""

import contextlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from unit_test.support.manual import ROOT, TUTORIAL, Reader
from unit_test.support.sample import repeats_a_suite

pytestmark = [pytest.mark.live, pytest.mark.spread]

IMITATION = Path(__file__).parent / "without_linux"


def imitated(*arguments, **variables):
    """Run Python and all its children in the imitation; return what it prints."""
    environ = os.environ | {"PYTHONPATH": str(IMITATION), "LIBEVRPC_PURE": ""} | variables
    words = [sys.executable, *map(str, arguments)]
    done = subprocess.run(words, cwd=ROOT, env=environ, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_imitation_takes_effect():
    assert "needs Linux" in imitated("-m", "libevrpc", "--version")


@repeats_a_suite
@pytest.mark.slow
@pytest.mark.timeout(600)  # a whole suite in one process, beside the other tests
# `make test-windows` runs the slow setups of the contract suite on a system other than Linux.
@pytest.mark.parametrize(("suite", "marks"), [("contract", "not slow"), ("systems/portable", "")])
def test_a_suite_passes(suite, marks, tmp_path):
    # Runs that share pytest's temporary folder can fail while they remove its old entries.
    options = "-qx", f"--basetemp={tmp_path / 'run'}", "--ignore=unit_test/contract/test_run.py"
    without_codecs = "-k", "not values_of_every_type"  # They do not depend on the system.
    imitated("-m", "pytest", *options, *without_codecs, "-m", marks, f"unit_test/{suite}")


@pytest.mark.slow
def test_the_demo_fails_no_call(tmp_path):
    log = tmp_path / "programs"
    printed = imitated("tools/demo.py", "--plain", LIBEVRPC_TEST_IMITATED=str(log))
    result = json.loads(printed.splitlines()[-1])
    assert (result["failed"], result["failed_by_key"], result["wrong_counts"]) == (0, 0, 0)
    assert (printed.count("restart counter"), printed.count("SIGKILL counter")) == (3, 1)
    for program in ("-m center", "server.py", "load.py", "counter.py"):
        assert program in log.read_text()


@pytest.mark.slow
def test_the_tutorial_works(tmp_path):
    with contextlib.closing(Reader(tmp_path)) as reader:
        reader.run(f"export PYTHONPATH={IMITATION}", "")
        for page in TUTORIAL:
            reader.follow((ROOT / page).read_text())


@pytest.mark.parametrize("name", [*TUTORIAL, "README.md", "centers_list.example"])
def test_a_newcomer_needs_no_other_loopback_address_than_macos_has(name):
    assert set(re.findall(r"\b127(?:\.\d+){3}", (ROOT / name).read_text())) == {"127.0.0.1"}


@pytest.mark.slow
def test_a_failed_import_shows_its_cause():
    program = "import socket; del socket.AF_INET6, socket.AF_UNIX; from libevrpc import RpcClient"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert re.match(r"ImportError: .*RpcClient.*AF_", done.stderr.splitlines()[-1]), done.stderr
