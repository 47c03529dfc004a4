"""Programs that were right with 0.1.0, with and without `LIBEVRPC_COMPAT=0.1`.

They use only names of that release, so that the cases with the switch also run on its packages.
"""

import asyncio
import contextvars
import functools
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool
from google.protobuf.wrappers_pb2 import StringValue

from libevrpc import RpcClient, RpcError, RpcServer, service_base, testing
from libevrpc.cli.main import main

pytestmark = pytest.mark.live

JSON, TEXT = 1, ".google.protobuf.StringValue"
FILE = descriptor_pb2.FileDescriptorProto(name="old.proto", package="old", syntax="proto3")
FILE.dependency.append("google/protobuf/wrappers.proto")
METHODS = FILE.service.add(name="Rows").method
METHODS.add(name="Put", input_type=TEXT, output_type=TEXT, client_streaming=True)
METHODS.add(name="Get", input_type=TEXT, output_type=TEXT)
descriptor_pool.Default().AddSerializedFile(FILE.SerializeToString())
ROWS = descriptor_pool.Default().FindServiceByName("old.Rows")


@pytest.fixture(params=["0.1", ""], ids=["switched", "default"])
def old(request, monkeypatch):
    monkeypatch.setenv("LIBEVRPC_COMPAT", request.param)
    return bool(request.param)


@dataclass
class Query:
    count: int
    note: str | None


class Orders:
    def __init__(self):
        self.cached = functools.lru_cache(self._price)
        self.static = functools.lru_cache(self._static)
        self.fixed = functools.partial(self._price)
        self.logged = (lambda method: lambda *given: method(*given))(self._price)
        self.alias = self._price
        self.foreign = functools.lru_cache(json.JSONEncoder().encode)
        self.function = json.dumps

    def _price(self, item):
        return 3

    @staticmethod
    def _static(item):
        return 3

    def find(self, query: Query):
        return query

    def show(self, data: bytes):
        return repr(data)

    def same(self, value):
        return value

    def digest(self):
        return {b"\xfe": b"\xff"}


class Rows(service_base(ROWS)):
    def put(self, rows):
        return list(rows)[-1]

    def get(self, request):
        return StringValue(value="get")

    def Get(self, request):  # noqa: N802 - as in the .proto
        return StringValue(value="Get")


def outcome(served, method, *arguments, **options):
    try:
        return served.client.call(f"Orders.{method}", *arguments, **options)
    except RpcError as error:
        return error.code.name


def test_an_own_method_that_the_constructor_wraps(old):
    with testing.serve(Orders()) as served:
        for name in ("cached", "static", "fixed", "logged", "alias"):
            assert outcome(served, name, "nut") == (3 if old else "UNIMPLEMENTED"), name


def test_the_switch_serves_no_callable_of_another_object(monkeypatch):
    monkeypatch.setenv("LIBEVRPC_COMPAT", "0.1")
    with testing.serve(Orders()) as served:
        assert outcome(served, "foreign", 1) == outcome(served, "function", 1) == "UNIMPLEMENTED"


def test_omitted_fields(old):
    with testing.serve(Orders()) as served:
        assert outcome(served, "find", count=1) == {"count": 1, "note": None}
        assert outcome(served, "same", {"count": 1}, result=Query) == Query(1, None)
        zero = {"count": 0, "note": "a"}
        assert outcome(served, "find", note="a") == (zero if old else "INVALID_ARGUMENT")


def test_text_for_bytes_in_json(old):
    with testing.serve(Orders()) as served:
        assert outcome(served, "show", "YWJj", content_type=JSON) == ("'YWJj'" if old else "b'abc'")


def test_bytes_on_the_command_line(old, capsys):
    with testing.serve(Orders()) as served:
        assert main(["call", served.server.address, "Orders.digest"]) == 0
    assert json.loads(capsys.readouterr().out) == ({"fe": "ff"} if old else {"/g==": "/w=="})


def test_the_thread_of_an_uploads_generator(old):
    rows = (StringValue(value=threading.current_thread().name) for _ in range(2))
    with testing.serve(Rows()) as served:
        assert (served.client.stub(ROWS).Put(rows).value == threading.current_thread().name) == old


def test_a_handler_with_both_spellings(old):
    with testing.serve(Rows()) as served:
        assert served.client.stub(ROWS).Get(StringValue()).value == ("get" if old else "Get")


@pytest.mark.parametrize("settings", [{}, {"concurrency_max": 9}], ids=["plain", "limited"])
def test_the_deadline_in_a_copied_context(old, settings):
    def inherits():
        return client.call("Front.left", timeout_s=50) <= 20

    def here_and_on_a_thread():
        with ThreadPoolExecutor(1) as pool:
            return [inherits(), pool.submit(contextvars.copy_context().run, inherits).result()]

    class Front:
        def left(self, controller):
            return controller.time_remaining_s()

        def plain(self):
            return here_and_on_a_thread()

        async def coroutine(self):
            return await asyncio.to_thread(inherits)

    class Protobuf(service_base(ROWS)):
        def get(self, request):
            return StringValue(value=str(here_and_on_a_thread()))

    wanted = [True, bool(settings) or not old]
    with RpcServer("127.0.0.1:0", **settings) as server, RpcClient(server.address) as client:
        server.add_object(Front())
        server.add_service(Protobuf())
        assert client.call("Front.plain", timeout_s=20) == wanted
        assert client.stub(ROWS).Get(StringValue(), timeout_s=20).value == str(wanted)
        assert client.call("Front.coroutine", timeout_s=20)
