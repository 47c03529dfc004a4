"""Type checkers find misspelt names and settings, and editors offer only what users may use."""

import ast
import inspect
import pkgutil
import re
from collections.abc import Iterator
from enum import Enum
from functools import cache, cached_property
from itertools import pairwise
from typing import Any

import pytest

from libevrpc.config.base import Settings, rules_of
from tools.checks.api import ENTRY, MODULES, PAGES

SERVER = 'security="none", drain_s=3, workers=2, registry=["a", "b"], tls=True, config=path'
CLIENT = 'wire="grpc", timeout_s=3, balancer=libevrpc.Balancer, token_file=path'
ENTRY_POINTS = {
    "libevrpc.RpcServer(": SERVER,
    "libevrpc.grpc.server(": SERVER,
    "libevrpc.grpc.aio.server(": SERVER,
    "libevrpc.testing.serve(": f'{SERVER}, listen="a:1", on_start=print',
    "fixture(": SERVER,
    "libevrpc.mprpc.RpcProvider(": f"{SERVER}, interceptors=[print]",
    'libevrpc.tinyrpc.NewServer().Listen("tcp", "a:1", ': SERVER,
    'libevrpc.tinyrpc.NewServer().Accept("tcp", "a:1", ': SERVER,
    "libevrpc.RpcClient(": CLIENT,
    "libevrpc.aio.RpcClient(": CLIENT,
    "libevrpc.mprpc.MprpcChannel(": f"{CLIENT}, interceptors=[print]",
    **{
        f'{module}.{function}("a:1", {credentials}': CLIENT
        for module in ("libevrpc.grpc", "libevrpc.grpc.aio")
        for function, credentials in (
            ("channel", ""),
            ("insecure_channel", ""),
            ("secure_channel", "libevrpc.grpc.ssl_channel_credentials(), "),
        )
    },
    "center.embed.CenterNode(": 'tls="off", data_dir=path, lease_s=1, register={"Stock": "stock"}',
    "libevrpc.lars.Agent(": 'security="none", routes=["a:1"], err_rate=0.5',
    "libevrpc.lars.RouteService(": 'security="none", database=path, threads=2',
    "libevrpc.lars.Reporter(": 'security="none", database=path, writers=2',
    'libevrpc.lars.TcpServer("a:1", ': 'security="none"',
    'libevrpc.lars.UdpServer("a:1", ': 'security="none"',
    "libevrpc.tinyrpc.Option(": 'Dialect="geerpc", CodecType="application/json"',
}
"""How each call that takes settings begins, and correct arguments that start with a choice."""

PROGRAM = """
from pathlib import Path
from typing import Final, assert_type

path = Path("a")
CODEC: Final = "json"
fixture: libevrpc.pytest_plugin.Serve = libevrpc.testing.serve
client = libevrpc.RpcClient(codec=CODEC, wire=libevrpc.RpcClient().settings.wire)
libevrpc.RpcClient(wire="gprc")  # wrong
libevrpc.RpcClient(balancer="roundrobin")  # wrong
client.refined  # wrong
from libevrpc import RPCClient  # wrong

@libevrpc.service(key="user", spill=False)
class Quota:
    def __init__(self) -> None:
        self.plain = libevrpc.PerKey(self.load, self.save, save_within_s=60, size_max=10)
        self.awaited = libevrpc.PerKey(self.load_async)
    def load(self, user: str, fence: int) -> list[int]: return [fence]
    async def load_async(self, user: str, fence: int) -> list[int]: return [fence]
    async def save(self, user: str, value: list[int]) -> None: ...
    async def admit(self, user: str) -> None:
        with self.plain.hold(user, shared=True) as value:
            value.append(1)
            value.append("plain")  # wrong
        async with self.awaited.hold(user) as other:
            other.append(1)
            other.append("awaited")  # wrong
        self.plain.hold(7)  # wrong

libevrpc.service(key=["user"])  # wrong
libevrpc.RpcServer().add_service(Quota(), key="user", spill=True)

def intercept(call: libevrpc.Call) -> None:
    call.controller.response_fields["a"] = call.controller.identity
    call.controller.attachment = call.controller.response_attachment
    of_server: libevrpc.ServerController = call.controller
    of_client: libevrpc.ClientController = call.controller
    call.controller.identiy  # wrong
    call.controller = libevrpc.ClientController()
    of_server.abort(libevrpc.StatusCode.NOT_FOUND)

class Stock:
    def count(self, key: str) -> int: return 1
    async def names(self, limit: int) -> list[str]: return []

stock = client.proxy(Stock)
assert_type(client.future(stock.count, key="a").result(), int)
assert_type(client.future(stock.names, 1).result(), list[str])
assert_type(client.future("Stock.count", "a", result=int).result(), int)
assert_type(client.broadcast(stock.count, "a"), dict[str, int])
assert_type(client.broadcast(stock.names, 1), dict[str, list[str]])
assert_type(client.broadcast_all(stock.count, "a"), dict[str, int | Exception])
assert_type(client.broadcast_all(stock.names, 1), dict[str, list[str] | Exception])
client.oneway(stock.names, limit=1)
client.future(stock.count, 1)  # wrong
client.future(stock.names, 1, timeout_s=1)  # wrong
client.oneway(stock.count)  # wrong
client.broadcast(stock.count, "a", mode="all")  # wrong
client.broadcast_all(stock.names, "a")  # wrong

async def await_stock(client: libevrpc.aio.RpcClient) -> None:
    assert_type(await client.future(stock.count, key="a"), int)
    assert_type(await client.future(stock.names, 1), list[str])
    assert_type(await client.broadcast(stock.count, "a"), dict[str, int])
    assert_type(await client.broadcast(stock.names, 1), dict[str, list[str]])
    assert_type(await client.broadcast_all(stock.count, "a"), dict[str, int | Exception])
    assert_type(await client.broadcast_all(stock.names, 1), dict[str, list[str] | Exception])
    await client.oneway(stock.count, "a")
    await client.future(stock.count, 1)  # wrong
    await client.oneway(stock.names, "a")  # wrong
    await client.broadcast(stock.count, item="a")  # wrong
    await client.broadcast_all(stock.names)  # wrong

def abort(controller: libevrpc.ServerController) -> None:
    controller.abort("NOT_FOUND")  # wrong
"""


def program_lines() -> Iterator[str]:
    """Yield a program in which exactly the lines that end in `# wrong` have a mistake."""
    yield from (f"import {module}" for module in MODULES)
    yield from PROGRAM.splitlines()
    for module, names in MODULES.items():
        yield from (f"{module}.{name}" for name in names or pkgutil.resolve_name(module).__all__)
        yield f"{module}.misspelt  # wrong"
    for call, arguments in ENTRY_POINTS.items():
        misspelt_choice = arguments.replace('="', '="x', 1)
        yield f"{call}{arguments})"
        yield f"{call}{arguments}, misspelt=1)  # wrong"
        yield f"{call}{misspelt_choice})  # wrong"


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_mypy_finds_each_misspelt_name_setting_and_choice(tmp_path, mypy):
    lines = list(program_lines())
    (tmp_path / "program.py").write_text("\n".join(lines))
    output = mypy(tmp_path, "program.py").stdout
    numbers = re.findall(r"program\.py:(\d+): error", output)
    reported = {lines[int(number) - 1] for number in numbers}
    assert reported == {line for line in lines if line.endswith("# wrong")}, output


@cache
def documented_objects() -> dict[str, object]:
    """Return everything that the API reference has an entry for."""
    names = (name for page in PAGES.glob("*.md") for name in ENTRY.findall(page.read_text()))
    return {name: pkgutil.resolve_name(name) for name in names}


def our_bases(kind: type) -> list[type]:
    return [each for each in kind.__mro__ if each.__module__.startswith(("libevrpc", "center"))]


def members_in(source: str) -> Iterator[tuple[str, bool]]:
    """Yield each name that the source of a class defines, and whether it is documented there."""
    (kind,) = ast.parse(source).body
    attributes = (ast.get_docstring(kind) or "").partition("Attributes:")[2]
    arguments = (ast.get_docstring(kind) or "").partition("Args:")[2]
    described = re.findall(r"^    (\w+)(?: \(.*\))?:", attributes + arguments, re.MULTILINE)
    for node in ast.walk(kind):
        body = getattr(node, "body", None)
        for statement, following in pairwise([*body, None] if isinstance(body, list) else []):
            match statement:
                case ast.FunctionDef() | ast.AsyncFunctionDef() if node is kind:
                    yield statement.name, bool(ast.get_docstring(statement))
                case ast.Assign([target, *_]) | ast.AnnAssign(target):
                    has_text = isinstance(following, ast.Expr) and isinstance(
                        following.value, ast.Constant
                    )
                    pattern = r"\w+" if node is kind else r"(?<=\bself\.)\w+(?![\w.\[])"
                    for name in re.findall(pattern, ast.unparse(target)):
                        yield name, has_text or name in described


@cache
def members_of(kind: type) -> list[tuple[str, bool]]:
    return list(members_in(inspect.getsource(kind)))


@pytest.mark.slow
def test_each_member_that_an_editor_offers_is_documented():
    undocumented = []
    for path, kind in documented_objects().items():
        if isinstance(kind, type) and not issubclass(kind, Enum):
            members = [member for base in our_bases(kind) for member in members_of(base)]
            known = {name for name, is_documented in members if is_documented}
            known.update(rules_of(kind) if issubclass(kind, Settings) else ())
            offered = {name for name, _ in members if not name.startswith("_")}
            undocumented += [f"{path}.{name}" for name in offered - known]
    assert not undocumented, f"document these for users, or spell them _name_: {undocumented}"


def test_the_search_for_members():
    source = '''class A:
    """A class.

    Attributes:
        listed (int): a number.
    """
    bare = 1
    def __init__(self):
        self.listed = local = 1
        self.one, self.two = self.other.three = 1, 2
        self.told = 1
        """A number."""
    def method(self):
        def inner(): ...
'''
    undocumented = {name for name, is_documented in members_in(source) if not is_documented}
    assert undocumented == {"bare", "__init__", "one", "two", "method"}


def functions_of(value: object) -> Iterator[object]:
    """Yield a function, or the functions that a class has from our code, also in properties."""
    owners = our_bases(value) if isinstance(value, type) else []
    for each in (value, *(each for owner in owners for each in vars(owner).values())):
        if isinstance(each, property | cached_property):
            each = each.fget if isinstance(each, property) else each.func
        if inspect.isfunction(each := getattr(each, "__func__", each)):
            yield each


def test_tools_can_read_every_public_signature():
    """Reading an annotation evaluates it, so a name that only type checkers import needs quotes."""
    unreadable = set()
    for value in documented_objects().values():
        owners = our_bases(value) if isinstance(value, type) else []
        for each in (*owners, *functions_of(value)):
            try:
                inspect.get_annotations(each)  # noqa: TID251 - as users' tools do
            except NameError as error:
                unreadable.add(f"{each.__module__}.{each.__qualname__}: {error.name}")
    assert not unreadable


def test_no_public_function_takes_untyped_settings():
    untyped = []
    for path, value in documented_objects().items():
        for function in functions_of(value):
            hints = function.__annotations__
            if Any in (hints.get("settings"), hints.get("options")):
                untyped.append(f"{path}: {function.__name__}")
    assert not untyped, "annotate these keywords with Unpack, and add them to ENTRY_POINTS"
