"""Which tests of a release `make test-released` keeps, and how it reports their failures."""

from __future__ import annotations

import ast
import re
import sys
from pathlib import Path
from unittest import mock

import pytest
from launch.process import ROOT

# The script imports the module beside it.
with mock.patch.object(sys, "path", [str(ROOT / "tools/checks"), *sys.path]):
    import released
    from public_tests import PublicNames, keep_public_tests
    from released import Release, Stage, find_release, run_stage

PUBLIC = PublicNames(["center.embed.CenterNode", "libevrpc.RpcClient", "libevrpc.lars.Agent"])
OTHER_FILES = {
    "conftest.py": 'pytest_plugins = ["unit_test.plugin"]',
    "plugin.py": """
import pytest
from libevrpc.net import Loop
@pytest.fixture
def loop(): return Loop()
@pytest.fixture
def number(): return 1
""",
    "area/conftest.py": "import pytest\n@pytest.fixture\ndef turn(loop): ...",
    "area/program.py": "from libevrpc.net import Loop\nclass Service(Loop): ...",
}


def reduced(root: Path, source: str) -> str:
    """Return what remains of a file of tests."""
    (root / "unit_test/area").mkdir(parents=True)
    files = OTHER_FILES | {"area/test_it.py": source}
    for name, text in files.items():
        (root / "unit_test" / name).write_text(text)
    keep_public_tests(root, [root / "unit_test" / name for name in files], PUBLIC, ["pool"])
    return (root / "unit_test/area/test_it.py").read_text()


@pytest.mark.parametrize(
    "source",
    [
        "from libevrpc import RpcClient\ndef test_it(): RpcClient.call",
        "import libevrpc.lars\ndef test_it(): libevrpc.lars.Agent, libevrpc.__file__",
        "from unit_test.plugin import number\ndef test_it(): number",
        "def test_it(number): loop = 1",
        "def loop(): ...\ndef test_it(loop): ...",
        "class Own:\n def f(self): self._own = 1\ndef test_it(): Own()._own",
        "import os\ndef test_it(): os._exit(0)",
        "def test_it(): 'libevrpc.ini', 'from libevrpc import RpcClient'",
    ],
)
def test_a_test_of_public_names_stays(source: str, tmp_path: Path) -> None:
    assert reduced(tmp_path, source) == source


@pytest.mark.parametrize(
    "source",
    [
        "from libevrpc.net import Loop as Other\ndef test_it(): Other",
        "def test_it():\n from libevrpc.net import Loop",
        "from libevrpc import lars\ndef test_it(): lars.database",
        "from libevrpc import lars\ndef test_it(patch): patch.setattr(lars, 'LIMIT', 1)",
        "def test_it(patch): patch.setattr('libevrpc.lars.LIMIT', 1)",
        "def test_it(): run('from libevrpc.lars import Agent, database')",
        "from center.__main__ import limits\ndef test_it(): limits",
        "def test_it(server): server._threads",
        "def test_it(server): vars(server)['_threads']",
        "def test_it(server): server.pool",
        "import center.core\nA = center.core.B\ndef c(): A\ndef test_it(): c()",
        "from unit_test.plugin import Loop\ndef test_it(): Loop",
        "from unit_test import plugin\ndef test_it(): plugin.loop",
        "def test_it(turn): ...",
        "@pytest.mark.usefixtures('loop')\ndef test_it(): ...",
        "pytestmark = pytest.mark.usefixtures('loop')\ndef test_it(): ...",
        "def test_it(): run(HERE / 'program.py')",
        "def test_it(): run('-m', 'unit_test.area.program')",
    ],
)
def test_a_test_that_depends_on_an_internal_name_is_removed(source: str, tmp_path: Path) -> None:
    assert "test_it" not in ast.dump(ast.parse(reduced(tmp_path, source)))


def test_the_other_tests_of_a_file_keep_their_imports_and_their_lines(tmp_path: Path) -> None:
    source = """from libevrpc import (
    RpcClient, net
)
@mark
def test_inside(): net
def test_outside(): RpcClient"""
    remainder = "from libevrpc import RpcClient\n\n\n\n\ndef test_outside(): RpcClient"
    assert reduced(tmp_path, source) == remainder


def test_a_release_is_found_by_its_commit_or_its_version() -> None:
    assert find_release("34c4a97c") == find_release("34c4a97") == find_release("0.2.0")
    with pytest.raises(SystemExit, match="1234567 is not a release"):
        find_release("1234567")


def test_every_recorded_face_has_a_release() -> None:
    faces = {find_release(version).face for version in released.TABLE["release"]}
    assert faces == {path.name for path in released.FACES.glob("promised*.json")}


@pytest.mark.live
@pytest.mark.slow
def test_the_summary_tells_breaks_from_tests_that_fail_once(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_old.py").write_text("""
import os, pathlib
def test_switch(): assert os.environ["LIBEVRPC_COMPAT"] == "0.2"
def test_known(): assert False
def test_broken(): assert False
def test_once():
    existed = os.path.exists("mark")
    pathlib.Path("mark").touch()
    assert existed
""")
    release = Release(
        "abc", "", {"LIBEVRPC_COMPAT": "0.2"}, exceptions={"test_old.py::test_known": ""}
    )
    words = [f"--basetemp={tmp_path / 'run'}"]
    has_passed, lines = run_stage(tmp_path, release, Stage("all", words, is_repeated=True))
    assert not has_passed
    assert re.fullmatch(r"FAILED +\d+ s  all", lines[0])
    assert lines[1:] == [
        "  break: test_old.py::test_broken",
        "  passed only the second time: test_old.py::test_once",
    ]
