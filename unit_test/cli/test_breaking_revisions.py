"""`libevrpc breaking` with a whole module as a side, and with a revision of Git as the old one."""

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

import libevrpc
from libevrpc.cli.commands import breaking
from libevrpc.cli.revisions import export
from libevrpc.errors import UsageError
from unit_test.support.parallel import tracing
from unit_test.support.versions import sources_of

pytestmark = [
    pytest.mark.live,
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("git"), reason="needs git"),
]

OLD, NEW = sources_of("""
from dataclasses import dataclass
@dataclass
class Order:
    <<dry_run ~ simulate>>: bool = False
""")
RENAMED = "breaks: Shop.place, Order.dry_run"


def service(name: str = "Shop", models: str = "models") -> str:
    return f"""
import libevrpc
from {models} import Order
@libevrpc.service
class {name}:
    def place(self, order: Order, count: int = 1) -> None: ...
"""


def git(*words: str) -> None:
    identity = ["-c", "user.name=Ada", "-c", "user.email=ada@example.org"]
    subprocess.run(["git", *identity, *words], check=True, capture_output=True)


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def commit(files: dict[str, str]) -> None:
    write(files)
    git("add", "--all")
    git("commit", "-m", "Change")


def set_path(monkeypatch: pytest.MonkeyPatch, *folders: object) -> None:
    own = Path(libevrpc.__file__).parents[1]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(map(str, (*folders, own))))


@pytest.fixture(autouse=True)
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Give an empty repository, which is the working folder."""
    for name in [each for each in os.environ if each.startswith("GIT_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path))
    for name, value in tracing("libevrpc/cli", ends_abruptly=True).items():
        monkeypatch.setenv(name, value)
    set_path(monkeypatch)
    git("init", "--initial-branch=main", str(tmp_path / "my shop"))
    monkeypatch.chdir(tmp_path / "my shop")
    return Path.cwd()


@pytest.mark.parametrize("side", ["shop", "shop:Shop", "shop.py", "{}/shop.py:Shop"])
@pytest.mark.thinned
def test_a_revision_leaves_the_repository_alone(
    run: Any, repository: Path, side: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("PYTHONDONTWRITEBYTECODE", "PYTHONPYCACHEPREFIX"):
        monkeypatch.delenv(name, raising=False)
    commit({"shop.py": service(), "models.py": OLD, ".gitattributes": "models.py export-ignore"})
    git("config", "core.splitIndex", "true")
    write({"models.py": NEW, ".git/hooks/post-index-change": "#!/bin/sh\ntouch hooked"})
    git("add", "models.py")
    Path(".git/hooks/post-index-change").chmod(0o755)

    def state() -> dict[Path, object]:
        return {
            e: e.is_file() and (e.read_bytes(), e.stat().st_mtime_ns) for e in Path().rglob("*")
        }

    before = state()
    answer = run("breaking", side.format(repository), "--against", "git:main")
    assert (answer.status, answer.out.startswith(RENAMED)) == (1, True)
    assert state() == before


@pytest.mark.parametrize(
    ("variables", "has_dot_git"),
    [
        ({"GIT_DIR": "{}/.git", "GIT_INDEX_FILE": ".git/index"}, True),
        ({"GIT_DIR": ".git", "GIT_WORK_TREE": "."}, True),
        ({"GIT_COMMON_DIR": "other", "GIT_OBJECT_DIRECTORY": "other/objects"}, True),
        ({"GIT_DIR": "../../store", "GIT_WORK_TREE": ".."}, False),
    ],
)
def test_a_revision_is_found_from_a_subfolder_whatever_a_hook_has_set(
    repository: Path, variables: dict[str, str], has_dot_git: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit({"backend/shop.py": "", "models.py": OLD})
    if not has_dot_git:
        os.rename(".git", "../store")
    monkeypatch.chdir("backend")
    for name, value in variables.items():
        monkeypatch.setenv(name, value.format(repository))
    copy = export("HEAD", repository.parent)
    assert copy.original == repository.resolve()
    assert {each.name for each in copy.root.rglob("*.py")} == {"shop.py", "models.py"}


def test_all_services_of_a_package(run: Any) -> None:
    stop = "raise SystemExit"
    files = {"shop/__main__.py": stop, "shop/tests/fakes.py": stop, "shop/__init__.py": ""}
    files |= {"shop/reset.py": stop, "shop/migrations/env.py": stop}
    files |= {
        "shop/api.py": service(),
        "shop/more/stock_test.py": service("Stock"),
        "models.py": OLD,
    }
    commit(files)
    answer = run("breaking", "shop", "--against", "git:HEAD", "--json").json
    assert answer == {"verdict": "compatible", "services": ["Shop", "Stock"], "findings": []}
    shutil.rmtree("shop/more")
    Path("shop/api.py").unlink()
    answer = run("breaking", "shop", "--against", "git:HEAD")
    assert (answer.status, answer.out.count("new servers lack the service")) == (1, 2)


@pytest.mark.parametrize(
    "start",
    [
        "from shop.api import Shop as Api\nclass Real(Api):",
        "from libevrpc import RpcError, service as rpc\n@rpc\nclass Real:",
        "import libevrpc\nclient = libevrpc.RpcClient()\n@libevrpc.service\nclass Real:",
    ],
)
def test_a_service_is_found_however_its_module_is_written(run: Any, start: str) -> None:
    real = start + "\n    def place(self, order: Order, count: int = {}) -> None: pass\n"
    real = "from models import Order\n" + real
    commit({"shop/api.py": service(), "models.py": OLD, "shop/real.py": real.format(1)})
    write({"shop/real.py": real.format(2)})
    assert run("breaking", "shop", "--against", "git:main").status == 1
    assert "is a folder" in run("breaking", "shop/", "--against", "git:main").err


def test_a_subclass_does_not_hide_a_service_that_has_a_body(run: Any) -> None:
    place = "    def place(self, count: int = {}) -> int: return 1\n"
    real = "import libevrpc\n@libevrpc.service\nclass Shop:\n" + place
    fake = "from shop.api import Shop\nclass Fake(Shop):\n" + place.format(1)
    commit({"shop/api.py": real.format(1), "shop/fake.py": fake})
    write({"shop/api.py": real.format(2)})
    assert "several versions of Shop" in run("breaking", "shop", "--against", "git:main").err


def test_an_implementation_stands_for_its_imported_declaration(run: Any) -> None:
    own = "class {}(Shop):\n    def place(self, order, count={}): pass\n"
    start = "from api import Shop\n"
    commit({"api.py": service(), "models.py": OLD, "shop.py": start + own.format("Real", 1)})
    write({"shop.py": start + own.format("Real", 2)})
    assert "breaks: Shop.place, count" in run("breaking", "shop", "--against", "git:main").out
    write({"shop.py": start + own.format("Real", 2) + own.format("Other", 1)})
    assert "several versions of Shop" in run("breaking", "shop", "--against", "git:main").err
    write({"shop.py": start})
    assert run("breaking", "shop", "--against", "git:main").status == 0


@pytest.mark.parametrize("entry", ["../src", "{}/src"])
def test_a_subfolder_with_its_source_on_the_path(
    run: Any, repository: Path, monkeypatch: pytest.MonkeyPatch, entry: str
) -> None:
    commit({"src/app/shop.py": service(models="app.models"), "src/app/models.py": OLD})
    write({"src/app/models.py": NEW, "untracked/notes": ""})
    monkeypatch.chdir("untracked")
    set_path(monkeypatch, entry.format(repository))
    assert run("breaking", "app.shop", "--against", "git:main").out.startswith(RENAMED)


FINDER = """
import sys
from importlib.util import spec_from_file_location
class Finder:
    def find_spec(name, path=None, target=None):
        return spec_from_file_location(name, {!r}) if name == "models" else None
sys.meta_path.append(Finder)
"""


@pytest.mark.parametrize("kind", ["editable", "unrecorded", "copied"])
def test_types_that_are_installed_from_the_work_tree(
    run: Any, repository: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    commit({"shop.py": service(), "lib/models.py": OLD})
    site = ".venv/site-packages"
    files = {"sitecustomize.py": FINDER.format(str(repository / "lib/models.py"))}
    files["lib-1.dist-info/RECORD"] = "sitecustomize.py,,"
    if kind == "copied":
        files = {"models.py": NEW, "lib-1.dist-info/RECORD": "models.py,,"}
    if kind != "unrecorded":
        origin = {"url": (repository / "lib").as_uri(), "dir_info": {"editable": kind != "copied"}}
        files["lib-1.dist-info/direct_url.json"] = json.dumps(origin)
        files["lib-1.dist-info/METADATA"] = "Name: lib"
    write({"lib/models.py": NEW} | {f"{site}/{name}": text for name, text in files.items()})
    set_path(monkeypatch, repository / site)
    answer = run("breaking", "shop", "--against", "git:main")
    if kind == "editable":
        assert answer.out.startswith(RENAMED)
    else:
        assert (answer.status, "models.py; put the folder" in answer.err) == (2, True)


def test_a_module_from_outside_of_the_repository(
    run: Any, monkeypatch: Any, tmp_path: Path
) -> None:
    commit({"models.py": OLD})
    write({"../shop.py": service()})
    set_path(monkeypatch, tmp_path)
    answer = run("breaking", "shop", "--against", "git:main")
    assert (answer.status, f"it imports {tmp_path / 'shop.py'}" in answer.err) == (2, True)


def test_files_that_are_not_committed(run: Any) -> None:
    program = "open('.env').close()" + service()
    commit({".gitignore": ".env\nmodels.py", "models.py": OLD, ".env": "", "shop.py": program})
    write({"stock.py": service("Stock")})
    for side, words in (("shop", "No module named 'models' (shop.py"), ("stock", "no module")):
        answer = run("breaking", side, "--against", "git:main")
        assert (answer.status, words in answer.err) == (2, True)
        assert "a revision lacks uncommitted and generated files" in answer.err


def test_the_advice_for_a_shallow_clone(run: Any, repository: Path, monkeypatch: Any) -> None:
    commit({"shop.py": service(), "models.py": OLD})
    git("switch", "-c", "topic")
    commit({"models.py": NEW})
    git("clone", "--depth=1", repository.as_uri(), "../clone")
    monkeypatch.chdir("../clone")
    answer = run("breaking", "shop", "--against", "git:main")
    assert (answer.status, "git:main: no such revision; in a shallow" in answer.err) == (2, True)
    git("fetch", "origin", "main")
    assert run("breaking", "shop", "--against", "git:FETCH_HEAD").out.startswith(RENAMED)


def test_a_revision_that_cannot_be_read(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    commit({"shop.py": service(), "models.py": OLD})
    assert "cannot begin with '-'" in run("breaking", "shop", "--against", "git:--all").err
    assert "can only be OLD" in run("breaking", "git:main", "--against", "shop").err
    shutil.rmtree(".git")
    monkeypatch.setenv("LC_ALL", "C")
    assert "not a git repository" in run("breaking", "shop", "--against", "git:main").err
    monkeypatch.setenv("PATH", "")
    assert "cannot run git" in run("breaking", "shop", "--against", "git:main").err


def test_earlier_meanings_of_a_side_remain(run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    write({"git.py": service(), "shop.py": service(), "models.py": OLD})
    write({"shop": run("describe", "git:Shop", "--json").out, "models.py": NEW})
    assert run("breaking", "git:Shop", "--against", "shop").out.startswith(RENAMED)

    def survey(text: str, given: object) -> None:
        raise UsageError(f"asked the servers of {text}")

    monkeypatch.setattr(breaking, "survey", survey)
    assert "asked the servers of git:8899" in run("breaking", "shop", "--against", "git:8899").err
