"""The build and the Makefile."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent.parent


@pytest.mark.slow
@pytest.mark.live
def test_modules_of_an_earlier_version_do_not_get_into_a_build(tmp_path: Path) -> None:
    pytest.importorskip("setuptools")
    modules = tmp_path / "lib" / "libevrpc"
    modules.mkdir(parents=True)
    (modules / "of_long_ago.py").write_text("")
    subprocess.run(
        [sys.executable, "setup.py", "-q", "build_py", "--build-lib", str(tmp_path / "lib")],
        cwd=ROOT,
        check=True,
        capture_output=True,
    )
    built = {path.relative_to(tmp_path / "lib").as_posix() for path in modules.rglob("*.py")}
    assert "libevrpc/of_long_ago.py" not in built
    assert "libevrpc/errors.py" in built


@pytest.mark.slow
@pytest.mark.parametrize("target", ["demo", "test"])
def test_make_announces_what_takes_long(target: str, tmp_path: Path) -> None:
    command = ["make", "--dry-run", target, f"VENV={tmp_path}", "ARGS="]
    steps = subprocess.check_output(command, cwd=ROOT, text=True)
    assert steps.index("installing") < steps.index("pip install")
    if target == "test":
        assert steps.index("minutes") < steps.index("pytest -p")


def test_the_demo_installs_no_tool_of_the_tests(tmp_path: Path) -> None:
    command = ["make", "--dry-run", "demo", f"VENV={tmp_path}"]
    steps = subprocess.check_output(command, cwd=ROOT, text=True)
    assert [line.split()[-1] for line in steps.splitlines() if "pip install" in line] == ["'.'"]
