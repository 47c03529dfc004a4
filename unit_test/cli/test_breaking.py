"""The sides of `libevrpc breaking`, its output and its errors; and what `describe` saves for it."""

import codecs
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from libevrpc import RpcClient, testing
from libevrpc.cli import declarations
from libevrpc.cli.descriptions import compiled_service, describe
from libevrpc.cli.main import main
from unit_test.support.net import dead_address
from unit_test.support.versions import modules_of, sources_of

pytestmark = pytest.mark.live

ORDER = """
from dataclasses import dataclass
@dataclass
class Order:
    lines: frozenset[str] = frozenset("abcdef")
    <<dry_run ~ simulate>>: bool = False
"""
SHOP = """
import libevrpc
@libevrpc.service(name="shop.Shop")
class Shop:
    def place(self, order: Order) -> None: ...
"""
SAMPLE = Path(__file__).parents[1] / "interop/compat/interface_1.json"
Serve = Callable[..., str]


class Plain:
    def ping(self) -> int:
        return 1


@pytest.fixture
def serve() -> Iterator[Serve]:
    """Give a function that starts a server of some services, and returns its address."""
    with ExitStack() as stack:
        yield lambda *services: stack.enter_context(testing.serve(*services)).address


@pytest.fixture
def shops() -> list[Any]:
    """Give an old and a new object. The new one has renamed a field."""
    return [each["Shop"]() for each in modules_of(ORDER + SHOP)]


@pytest.fixture
def in_this_process(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    """Import the modules of `tmp_path` here, which saves the start of a process for each."""

    def call(command: list[str], **options: Any) -> int:
        declarations.write_description(command[-2], Path(command[-1]), None, bool(command[-3]))
        return 0

    monkeypatch.setattr(subprocess, "call", call)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.chdir(tmp_path)
    yield
    for name in ("drafted", "drafted_types"):
        sys.modules.pop(name, None)


@pytest.mark.slow
def test_two_folders_with_modules_of_the_same_names(
    run: Any, serve: Serve, shops: list[Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = f"from models import Order\n{SHOP}    def __init__(self): raise SystemExit\nprint(1)"
    for folder, source in zip(("old", "new"), sources_of(ORDER), strict=True):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "models.py").write_text(source)
        (tmp_path / folder / "shop.py").write_text(program)
    monkeypatch.chdir(tmp_path / "new")
    answer = run("breaking", "shop:Shop", "--against", "../old/shop.py:Shop")
    assert answer.status == 1
    finding, remedy, conclusion, limits = answer.out.splitlines()
    assert finding.startswith("breaks: shop.Shop.place, Order.dry_run: new servers silently ignore")
    assert remedy.startswith("  remedy: keep the old name")
    assert conclusion == "The change breaks old clients."
    assert "validators" in limits

    # That process has another order of sets than this one.
    saved = run("describe", "shop.py:Shop", "--json")
    assert saved.json["interface"] == run("describe", serve(shops[1]), "--json").json["interface"]
    assert '\n                "name": "simulate",\n' in saved.out


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_saved_description_as_shells_write_it(
    run: Any, serve: Serve, shops: list[Any], tmp_path: Path, encoding: str
) -> None:
    old, new = map(serve, shops)
    saved = tmp_path / "api.json"
    saved.write_text(run("describe", old, "--json").out, encoding, newline="\r\n")
    assert "in any order" in run("breaking", old, "--against", str(saved)).out
    assert run("breaking", new, "--against", str(saved)).status == 1
    assert run("breaking", str(saved), "--against", new).status == 1


@pytest.mark.slow
def test_servers_that_disagree(
    run: Any, serve: Serve, shops: list[Any], tmp_path: Path, capsys: Any
) -> None:
    old, new, other_old = serve(shops[0]), serve(shops[1]), serve(shops[0], Plain())
    fleet = f"list://{old},{new},{other_old}"
    assert main(["describe", fleet]) == 0
    out, err = capsys.readouterr()
    assert f"shop.Shop disagree: version 1 at {old}, {other_old}; version 2 at {new}." in err
    assert ("dry_run" in out, "simulate" in out, "Plain" in err) == (True, False, False)
    assert run("describe", f"list://{old},{other_old}").status == 0

    assert main(["describe", fleet, "Shop.place", "--json"]) == 0
    saved = capsys.readouterr().out
    assert json.loads(saved)["disagreements"] == {"shop.Shop": [[old, other_old], [new]]}
    (tmp_path / "api.json").write_text(saved)
    for side in (old, new):
        assert run("breaking", side, "--against", str(tmp_path / "api.json")).status == 1
        answer = run("breaking", fleet, "--against", side)
        assert (answer.status, "note: shop.Shop: its servers disagree" in answer.out) == (1, True)


def test_a_server_without_interfaces(run: Any, serve: Serve, shops: list[Any], caplog: Any) -> None:
    module, _ = modules_of(
        "class Odd:\n    def __repr__(self): raise KeyError\n"
        "@service\nclass Shop:\n    def place(self, odd: Any = Odd()) -> None: ..."
    )
    silent = serve(module["Shop"]())
    module["Odd"].__repr__, failing = object.__repr__, module["Odd"].__repr__
    describing = serve(module["Shop"]())
    assert run("breaking", describing, "--against", describing).status == 0
    module["Odd"].__repr__ = failing
    answer = run("breaking", describing, "--against", silent)
    assert (answer.status, answer.out.partition(":")[0]) == (1, "cannot tell")
    assert "interface cannot be described service=Shop" in caplog.text
    answer = run("breaking", f"list://{silent},{describing}", "--against", describing)
    assert "note: Shop: its servers disagree" in answer.out


def test_the_interface_is_sent_only_on_request(serve: Serve, shops: list[Any]) -> None:
    with RpcClient(serve(shops[0])) as client:
        assert "dry_run" in describe(client, with_interfaces=True).services[0].interface
        assert not describe(client).services[0].interface


@pytest.mark.slow
def test_services_of_other_kinds(run: Any, serve: Serve, shops: list[Any], tmp_path: Path) -> None:
    servers = []
    for kind in ("int32", "string"):
        (tmp_path / "item.proto").write_text(
            f'syntax = "proto3"; message Item {{ {kind} id = 1; }}'
        )
        (tmp_path / "stock.proto").write_text(
            'syntax = "proto3"; import "item.proto";service Stock { rpc Put(Item) returns (Item); }'
        )
        descriptor = compiled_service(str(tmp_path / "stock.proto"), "Stock.Put")
        servers.append(serve(shops[0], Plain(), (SimpleNamespace(put=lambda x: x), descriptor)))
    old, new = servers
    same = run("breaking", old, "--against", old)
    assert (same.status, same.out.partition(": it is")[0]) == (0, "note: Plain")
    changed = run("breaking", new, "--against", old)
    assert (changed.status, "cannot tell: Stock" in changed.out) == (1, True)
    assert "buf breaking" in changed.out
    assert run("breaking", new, "--against", old, "--service", "Shop").status == 0
    for name, words in (("Stock", "buf breaking"), ("Shops", "services: Plain, Stock, shop.Shop")):
        refused = run("breaking", new, "--against", old, "--service", name)
        assert (refused.status, words in refused.err) == (2, True)

    typed, _ = modules_of("@service\nclass Plain:\n    def ping(self) -> int: ...")
    lines = run("breaking", serve(typed["Plain"]()), "--against", old).out.splitlines()
    assert [each.split(": ")[:2] for each in lines[:6:2]] == [
        ["breaks", "shop.Shop"],
        ["breaks", "Stock"],
        ["cannot tell", "Plain"],
    ]


def test_a_server_that_does_not_answer_is_no_pass(run: Any, serve: Serve, shops: list[Any]) -> None:
    address = serve(shops[0])
    assert run("breaking", address, "--against", dead_address()).status == 3
    answer = run("breaking", address, "--against", f"list://{address},{dead_address()}")
    assert (answer.status, "1 of 2 servers" in answer.err) == (3, True)


def test_a_token_reaches_both_sides(run: Any, shops: list[Any], tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("a" * 32)
    token.chmod(0o600)
    with testing.serve(shops[0], token_file=str(token)) as served:
        words = ("breaking", served.address, "--against", served.address)
        assert "UNAUTHENTICATED" in run(*words).err
        assert run(*words, "--token-file", str(token)).status == 0


@pytest.mark.usefixtures("in_this_process")
@pytest.mark.parametrize(
    ("name", "source"),
    [
        ("shop", "shop = Shop()"),
        ("both", "both = [Shop, Shop()]"),
        ("Part", "class Part(Shop): ..."),
        ("server", "server = libevrpc.RpcServer('127.0.0.1:0'); server.add_object(Shop())"),
    ],
)
def test_what_a_name_may_stand_for(run: Any, name: str, source: str) -> None:
    Path("drafted.py").write_text(sources_of(ORDER)[0] + SHOP + source)
    assert run("breaking", f"drafted.py:{name}", "--against", "drafted:Shop").status == 0
    assert "// libevrpc call HOST:PORT shop.Shop/place" in run("describe", f"drafted:{name}").out


@pytest.mark.usefixtures("in_this_process")
@pytest.mark.parametrize(
    ("side", "source", "words"),
    [
        ("drafted:Shap", "Shop = 1", "did you mean"),
        ("absent:Shop", "", "no module 'absent'"),
        ("drafted:make", "def make(): raise SystemExit", "is no typed service"),
        ("drafted:Stock", "class Stock: DESCRIPTOR = None", "buf breaking"),
        ("drafted:Shop", "\n1 / 0", "ZeroDivisionError: division by zero (./drafted.py, line 2)"),
        ("drafted:Shop", "class", "SyntaxError"),
        ("absent.py", "", "absent.py: no such file"),
        ("localhost", "", "no such file; write MODULE:NAME"),
        ("localhost:99999", "", "port"),
        ("shop.proto", "", "buf breaking"),
    ],
)
def test_a_wrong_name(run: Any, side: str, source: str, words: str, tmp_path: Path) -> None:
    Path("drafted.py").write_text(source)
    answer = run("breaking", side, "--against", str(SAMPLE))
    assert answer.status == 2
    assert words in answer.err.replace(str(tmp_path), ".")


@pytest.mark.usefixtures("in_this_process")
@pytest.mark.parametrize("root", [".", "src"])
def test_a_copy_that_imports_the_types_of_the_working_folder(run: Any, root: str) -> None:
    Path("old/app").mkdir(parents=True)
    Path("old/app/drafted.py").write_text(f"from drafted_types import Order{SHOP}")
    sys.path.append(str(Path(root).absolute()))  # as an editable installation does
    for folder, source in zip(("old", "."), sources_of(ORDER), strict=True):
        Path(folder, root).mkdir(exist_ok=True)
        Path(folder, root, "drafted_types.py").write_text(source)
    answer = run("describe", "old/app/drafted.py:Shop")
    assert answer.status == 2
    assert "imports drafted_types from the working folder" in answer.err


@pytest.mark.slow
def test_a_neighbour_in_a_package_hides_no_installed_module(
    run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("shop").mkdir()
    Path("shop/__init__.py").touch()
    Path("shop/colorsys.py").write_text("raise SystemExit")
    Path("shop/orders.py").write_text(f"import colorsys\nOrder = int{SHOP}")
    assert run("describe", "shop/orders.py:Shop").status == 0


def test_an_import_that_hangs_or_ends_its_process(run: Any, monkeypatch: Any) -> None:
    def hang(command: list[str], timeout: float, **options: Any) -> int:
        raise subprocess.TimeoutExpired(command, timeout)

    for call, words in ((hang, "start a server?"), (lambda *_, **__: -11, "status -11")):
        monkeypatch.setattr(subprocess, "call", call)
        answer = run("describe", "shop:Shop")
        assert (answer.status, words in answer.err) == (2, True)


def interface(services: str = "", number: object = 1) -> bytes:
    return f'{{"interface": {{"format": {number}, "services": [{services}]}}}}'.encode()


def with_result(result: str) -> bytes:
    return interface(f'{{"name": "A", "methods": {{"b": {{"result": {result}}}}}}}')


DAMAGED = [
    (b"", "not JSON"),
    (b"[" * 100_000, "not JSON"),
    (b"9" * 5000, "not JSON"),
    (b"\xff", "UTF-8"),
    (codecs.BOM_UTF8 + b'{"error": {}}', "libevrpc describe"),
    (interface(), "has no service"),
    (interface("7", 3), "format 3, and this release reads format 2"),
    (interface(number=0), "no format 0"),
    (interface('{"name": "A", "more": 1}'), "unknown field `more`"),
    (with_result('{"kind": "class", "name": "\\u001b[2J"}'), "lacks the class '\\x1b[2J'"),
    (with_result('{"kind": "list"}'), "has 0 parts"),
    (with_result('{"kind": "list", "parts": [' * 70 + '{"kind": "int"}' + "]}" * 70), "too deeply"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("content", "words"), DAMAGED, ids=range(len(DAMAGED)))
def test_a_damaged_file(run: Any, tmp_path: Path, content: bytes, words: str) -> None:
    (tmp_path / "api.json").write_bytes(content)
    answer = run("breaking", str(SAMPLE), "--against", str(tmp_path / "api.json"))
    assert answer.status == 2
    assert "api.json" in answer.err
    assert words in answer.err


def damaged(random: Random, text: str) -> str:
    """Return a description in which one value is replaced, mostly by another one of it."""
    data = json.loads(text)
    places = [(data, "interface")]
    for holder, key in places:
        inner = holder[key]
        if isinstance(inner, dict | list):
            places += ((inner, k) for k in (inner if type(inner) is dict else range(len(inner))))
    holder, key = random.choice(places)
    alike = [h[k] for h, k in places if type(h[k]) is type(holder[key])]
    other = random.choice(alike if random.random() < 0.8 else [None, {}, [], "\ud800", 2**70])
    holder[key] = json.loads(json.dumps(other))
    return json.dumps(data)


@pytest.mark.slow
def test_no_damage_ends_in_a_traceback(run: Any, tmp_path: Path) -> None:
    random, statuses = Random(1), set()
    for _ in range(80):
        (tmp_path / "api.json").write_text(damaged(random, SAMPLE.read_text()))
        statuses.add(run("breaking", str(tmp_path / "api.json"), "--against", str(SAMPLE)).status)
    assert statuses == {0, 1, 2}
