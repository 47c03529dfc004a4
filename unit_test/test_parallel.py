"""How the processes of one run share the tests, and what the programs that they start keep."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.live, pytest.mark.slow]
ROOT = Path(__file__).parents[1]


def run_shared(folder: Path, processes: str, *runner: str, **environ: str) -> str:
    """Run the tests in `folder` in processes that share them; `runner` starts pytest."""
    arguments = ["-q", "-n", processes, "--dist", "loadgroup", "--no-loadscope-reorder"]
    # Without the compiled files of this run, each process would compile pytest and its plugins.
    environ.setdefault("PYTHONPYCACHEPREFIX", sys.pycache_prefix or "")
    done = subprocess.run(
        [sys.executable, *runner, "-m", "pytest", *arguments, "-p", "no:cacheprovider", folder],
        cwd=folder,
        env={"PYTHONPATH": f"{ROOT}:{ROOT}/tools", "PATH": "/usr/bin:/bin", **environ},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


TOGETHER = """
import os
import pathlib

import pytest

LOG = pathlib.Path({log!r})


@pytest.fixture(scope="session")
def etcd_kept():
    return os.getpid()


@pytest.mark.parametrize("number", range(3))
def test_of_a_file(number):
    with LOG.open("a") as log:
        log.write(f"{name} {{os.getpid()}}\\n")


@pytest.mark.parametrize("number", range(3))
def test_of_a_service(number, etcd_kept):
    with LOG.open("a") as log:
        log.write(f"etcd {{etcd_kept}}\\n")
"""


def test_tests_of_a_file_and_of_a_service_stay_together(tmp_path: Path) -> None:
    log = tmp_path / "log"
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["unit_test.support.parallel"]\n')
    for name in ("a", "b", "c"):
        (tmp_path / f"test_{name}.py").write_text(TOGETHER.format(log=str(log), name=name))
    run_shared(tmp_path, "2")
    lines = [line.split() for line in log.read_text().splitlines()]
    assert len(lines) == 18
    assert len({process for _, process in lines}) == 2, "nothing ran side by side"
    for group in ("a", "b", "c", "etcd"):
        assert len({process for of, process in lines if of == group}) == 1, group


COMPILING = """
import subprocess
import sys

ASKED = "import sys; print(sys.dont_write_bytecode, sys.pycache_prefix)"


def test_programs():
    words = [sys.executable, "-c", ASKED]
    told = subprocess.run(words, capture_output=True, text=True, check=True).stdout.strip()
    assert told.startswith("False ")
    assert told.endswith("/compiled")
"""


def test_programs_keep_compiled_files_where_the_environment_forbids_it(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["unit_test.support.parallel"]\n')
    (tmp_path / "test_compiling.py").write_text(COMPILING)
    run_shared(tmp_path, "0", PYTHONDONTWRITEBYTECODE="1", PYTHONPYCACHEPREFIX="")


QUICKENED = """
import subprocess
import sys

import coverage
import pytest
from hypothesis import given, settings, strategies


@settings(derandomize=True)
@given(strategies.booleans())
def test_a_property(value):
    pass


@pytest.mark.untraced
def test_with_coverage_paused():
    pass


def is_traced():
    return coverage.Coverage.current() is not None


def test_memory(memory_used):
    assert not is_traced()
    with memory_used() as memory:
        kept = bytearray(100_000)
        bytearray(200_000)
    assert len(kept) <= memory.kept_bytes < 110_000
    assert 300_000 <= memory.peak_bytes < 310_000


def test_coverage_goes_on():
    assert is_traced()


def test_programs():
    words = [sys.executable, "-c", "import sys; print('coverage' in sys.modules)"]
    assert subprocess.run(words, capture_output=True, text=True, check=True).stdout == "False\\n"
"""


def test_coverage_leaves_programs_and_measured_memory_alone(tmp_path: Path) -> None:
    plugins = [f"unit_test.support.{name}" for name in ("memory", "parallel", "speed")]
    (tmp_path / "conftest.py").write_text(f"pytest_plugins = {plugins}\n")
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = untraced\nfilterwarnings = error\n")
    (tmp_path / "test_quickened.py").write_text(QUICKENED)
    run_shared(tmp_path, "0", "-m", "coverage", "run", f"--rcfile={ROOT}/setup.cfg")


LEFT_OUT = """
import pytest

from unit_test.support.services import require


@pytest.mark.parametrize("program", ["etcd", "etcd", "go", ""])
def test_with_a_program(program):
    require(program)


def test_of_another_machine():
    pytest.skip("no IPv6")


@pytest.mark.slow
@pytest.mark.parametrize("number", range(5))
def test_slow(number):
    raise AssertionError
"""


def test_a_run_says_what_it_left_out_and_which_commands_add_it(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["unit_test.support.skips"]\n')
    options = "-m 'not slow' --ignore=unit_test/faults"
    (tmp_path / "pytest.ini").write_text(f"[pytest]\nmarkers = slow\naddopts = {options}\n")
    (tmp_path / "test_left_out.py").write_text(LEFT_OUT)
    *lines, last = run_shared(tmp_path, "1").splitlines()
    assert lines[-6:] == [
        "   2 skipped, not installed: etcd",
        "   1 skipped, not installed: go",
        "   1 skipped, no IPv6",
        "`sudo make services` installs the programs for 3 of these tests.",
        "`make test-full` adds 5 slow tests.",
        "`sudo make test-faults` runs unit_test/faults.",
    ]
    assert last.startswith("1 passed, 4 skipped")
