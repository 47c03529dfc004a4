"""What programs and commands must not import, so that they start quickly."""

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

import libevrpc

pytestmark = pytest.mark.live
LATER = {
    "asyncio",
    "center",
    "difflib",
    "google.protobuf.descriptor_pb2",
    "google.protobuf.json_format",
    "hashlib",
    "json",
    "libevrpc.protocols.http.messages",
    "msgpack",
    "multiprocessing",
    "psutil",
    "ssl",
    "subprocess",
    "zmq",
}
"""Expensive modules that are imported where they are first needed."""


def modules_of(program: str) -> set[str]:
    """Return the modules that a process has imported after `program`."""
    # coverage imports much of its own
    environ = {name: each for name, each in os.environ.items() if not name.startswith("COVERAGE")}
    words = [sys.executable, "-c", f"import sys; {program}\nprint(*sys.modules)"]
    done = subprocess.run(words, env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return set(done.stdout.splitlines()[-1].split())


RECORD_OUR_IMPORTS = """
import builtins, sys
usual, ours = builtins.__import__, set()
def record(name, globals=None, locals=None, fromlist=(), level=0):
    if str((globals or {}).get("__name__")).partition(".")[0] in ("libevrpc", "center"):
        ours.update({name}, {f"{name}.{each}" for each in fromlist or ()})
    return usual(name, globals, locals, fromlist, level)
builtins.__import__ = record
from libevrpc import RpcClient, RpcServer
print(*ours)
"""


@pytest.mark.slow
def test_our_modules_leave_expensive_imports_for_later() -> None:
    # What a dependency imports by itself is its own affair and changes with its releases.
    environ = {name: each for name, each in os.environ.items() if not name.startswith("COVERAGE")}
    words = [sys.executable, "-c", RECORD_OUR_IMPORTS]
    done = subprocess.run(words, env=environ, capture_output=True, text=True, check=True)
    found = set(done.stdout.split())
    assert "google.protobuf.message" in found or "google.protobuf" in found
    assert not LATER.intersection(found)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "there", "not_there"),
    [
        ("import center.__main__", "libevrpc.server", "libevrpc.client"),
        ("from libevrpc import RpcClient", "libevrpc.client", "libevrpc.server"),
    ],
)
def test_a_center_does_without_the_client_and_a_client_without_the_server(
    program: str, there: str, not_there: str
) -> None:
    found = modules_of(program)
    assert there in found
    assert not_there not in found


def test_every_public_name_is_found_and_listed() -> None:
    found = dir(libevrpc)
    for name in libevrpc.__all__:
        assert getattr(libevrpc, name) is not None
        assert name in found
    with pytest.raises(AttributeError, match="no attribute 'RpcServr'"):
        _ = libevrpc.RpcServr


@pytest.mark.slow
def test_a_command_of_the_program_imports_no_other_command() -> None:
    modules = modules_of("from libevrpc.cli.main import parser; parser('call')")
    assert "libevrpc.cli.commands.call" in modules
    assert not modules & {"libevrpc.cli.commands.serve", "libevrpc.server.server"}


SERVER_SIDE = (
    "libevrpc.cluster.reporting",
    "libevrpc.config.center_settings",
    "libevrpc.config.lars_settings",
    "libevrpc.config.server_settings",
    "libevrpc.protocols.prpc.server",
    "libevrpc.registry.announcement",
    "libevrpc.server",
)
UNUSED_BY_A_CLIENT = (
    *SERVER_SIDE,
    *(f"libevrpc.protocols.{each}" for each in ("grpc", "http", "http2", "mprpc", "tinyrpc")),
    "asyncio",
    "google_crc32c",
    "httptools",
    "libevrpc.client.connectivity",
    "libevrpc.config.inifile",
    "libevrpc.net.proxy",
    "rich",
    "ssl",
    "subprocess",
    "zmq",
)
UNUSED_WITHOUT_A_REGISTRY = (*UNUSED_BY_A_CLIENT, "libevrpc.cluster", "libevrpc.registry.backends")
UNUSED_WITHOUT_A_CALL = (*SERVER_SIDE, "google.protobuf", "libevrpc.client", "libevrpc.protocols")
TYPED_CALL = """import libevrpc
@libevrpc.service
class Echo:
    def echo(self, text: str) -> str: ...
with libevrpc.RpcClient({address!r}) as client:
    echo = client.proxy(Echo).echo
    before = set(sys.modules)
    assert echo("a") == "a"
    assert not sys.modules.keys() - before, "the call has imported something"
"""


@libevrpc.service
class Echo:
    def echo(self, text: str) -> str:
        return text


@pytest.fixture
def address() -> Iterator[str]:
    with libevrpc.RpcServer("127.0.0.1:0") as server:
        server.add_object(Echo())
        yield server.address


def among(modules: set[str], packages: tuple[str, ...]) -> set[str]:
    """Return the modules that are these packages, or parts of them."""
    starts = tuple(f"{each}." for each in packages)
    return {each for each in modules if f"{each}.".startswith(starts)}


def modules_of_command(*words: str, status: int = 0) -> set[str]:
    return modules_of(
        "from libevrpc.cli.main import main\n"
        f"try: status = main({words!r})\n"
        "except SystemExit as exc: status = exc.code\n"
        f"assert status == {status}"
    )


@pytest.mark.slow
def test_a_typed_client_imports_only_what_it_uses_and_all_of_it_before_its_call(
    address: str,
) -> None:
    found = modules_of(TYPED_CALL.format(address=address))
    unused = "libevrpc.call.exceptions.declared", "libevrpc.encoding.typed.models.members"
    assert "libevrpc.protocols.prpc.client" in found
    assert not among(found, (*UNUSED_WITHOUT_A_REGISTRY, *unused))


ASYNC_CALLS = """import logging, libevrpc
class Echo:
    async def echo(self): ...
server = libevrpc.RpcServer("127.0.0.1:0", asyncio_reads=True)
server.add_object(Echo())
with server, libevrpc.RpcClient(server.address) as client:
    client.call("Echo.echo")
    before = set(logging.root.manager.loggerDict)
    for _ in range(500):
        client.call("Echo.echo")
    assert not (made := logging.root.manager.loggerDict.keys() - before), made
"""


@pytest.mark.slow
def test_a_server_that_becomes_busy_makes_no_logger() -> None:
    """A logger from another thread can fail any test: pytest 9 lists the loggers without a lock."""
    assert "libevrpc.server.executors.asyncio_handover" in modules_of(ASYNC_CALLS)


@pytest.mark.slow
def test_a_client_of_centers_imports_only_its_own_end_of_that_registry() -> None:
    # A client connects at its first call, so nothing is sent to this address.
    found = modules_of("import libevrpc; libevrpc.RpcClient('center://127.0.0.1:1').close()")
    backends = among(found, ("libevrpc.registry.backends",)) - {"libevrpc.registry.backends"}
    assert {each.split(".")[3] for each in backends} == {"center"}
    assert not among(found, UNUSED_BY_A_CLIENT)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "status"), [(["--help"], 0), (["--version"], 0), (["cal"], 2), ([], 2)]
)
def test_help_and_usage_errors_import_no_command(words: list[str], status: int) -> None:
    found = modules_of_command(*words, status=status)
    assert not among(found, (*UNUSED_WITHOUT_A_CALL, "libevrpc.cli.commands", "libevrpc.config"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "unused"),
    [
        (["call", "{}", "Echo.echo", "-d", '["a"]'], UNUSED_WITHOUT_A_REGISTRY),
        (["health", "{}"], (*UNUSED_WITHOUT_A_REGISTRY, "msgspec")),
        (["list", "{}"], UNUSED_BY_A_CLIENT),
        (["status", "--help"], UNUSED_BY_A_CLIENT),
        (["drain", "--help"], ("libevrpc.server",)),
        (["keygen", "--help"], UNUSED_WITHOUT_A_CALL),
    ],
    ids=lambda each: each[0] if isinstance(each, list) else "",
)
def test_a_command_imports_only_what_it_uses(
    address: str, words: list[str], unused: tuple[str, ...]
) -> None:
    found = modules_of_command(*(each.format(address) for each in words))
    assert not among(found, unused)
