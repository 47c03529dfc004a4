"""A service with a `PerKey` refuses a key of two types, and several servers without centers."""

import contextlib
import enum
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal, NewType
from uuid import UUID

import pytest
from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.descriptor_pb2 import FileDescriptorProto

import libevrpc
from libevrpc import PerKey, RpcClient, RpcError, RpcServer, StatusCode, UsageError
from libevrpc.client.router import _is_one_server
from libevrpc.net.addresses import Endpoint
from unit_test.support.rpc import ECHO, EchoHandler, request, wait_until

pytestmark = pytest.mark.live


def new_state():
    return PerKey(lambda user, fence: [], size_max=100)


class Plan(enum.StrEnum):
    FREE = "free"


@dataclass
class Numbered:
    user: int


@dataclass
class Named:
    name: str

    @property
    def user(self) -> str:
        return self.name


def add_typed(first, second, key="key", spill=False, has_state=True):
    @libevrpc.service(key=key, spill=spill)
    class Service:
        def pay(self, key: first) -> None: ...
        def refund(self, key: second) -> None: ...

    service = Service()
    service.state = new_state() if has_state else None
    RpcServer("127.0.0.1:0").add_object(service)


@pytest.mark.parametrize(
    ("first", "second", "key", "named"),
    [
        (UUID, str, "key", "UUID in pay; str in refund"),
        (int | str, str, "key", "int in pay; str in pay, refund"),
        (Literal[1, "a"], int, "key", "int in pay, refund; str in pay"),
        (str, Any, "key", "int in refund; str in pay, refund"),
        (Numbered, Named, "key.user", "int in pay; str in refund"),
        (dict[str, bytes], Named, "key.user", "bytes in pay; str in refund"),
        (dict[str, str | float], Named, "key.user", "int in pay; str in pay, refund"),
        (dict, Named, "key.user", "int in pay; str in pay, refund"),
    ],
)
def test_a_key_of_two_types_is_refused_only_where_it_has_a_value(first, second, key, named):
    with pytest.raises(UsageError, match=named):
        add_typed(first, second, key)
    add_typed(first, second, key, spill=True)
    add_typed(first, second, key, has_state=False)


@pytest.mark.parametrize("other", [Plan, NewType("User", str), Literal["a"], Plan | str])
def test_the_subtypes_of_a_key_count_as_their_type(other):
    add_typed(str, other)


def add_protobuf(**kinds):
    file = FileDescriptorProto(name="wallets.proto")
    service = file.service.add(name="Wallets")
    for name, kind in kinds.items():
        file.message_type.add(name=name).field.add(name="user", number=1, type=kind, label=1)
        service.method.add(name=name.lower(), input_type=f".{name}", output_type=f".{name}")
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)

    class Wallets:
        def pay(self, request): ...
        def refund(self, request): ...

    (wallets := Wallets()).state = new_state()
    RpcServer("127.0.0.1:0").add_service(wallets, pool.FindServiceByName("Wallets"), key="user")


def test_the_fields_of_a_protobuf_key_have_one_kind():
    add_protobuf(Pay=Field.TYPE_INT32, Refund=Field.TYPE_UINT64)
    with pytest.raises(UsageError, match="bytes in refund; str in pay"):
        add_protobuf(Pay=Field.TYPE_STRING, Refund=Field.TYPE_BYTES)
    with pytest.raises(UsageError, match="int in refund; str in pay"):
        add_protobuf(Pay=Field.TYPE_STRING, Refund=Field.TYPE_INT64)


@libevrpc.service(key="user")
class Visits:
    def __init__(self):
        self._visits = new_state()

    def add(self, user: str) -> int:
        with self._visits.hold(user) as visits:
            visits.append(1)
            return len(visits)

    def watch(self, user: str) -> Iterator[int]:
        yield self.add(user)


@libevrpc.service(key="user", spill=True)
class Cache:
    def __init__(self):
        self._values = new_state()

    def fields(self, user: str, controller: libevrpc.ServerController) -> list[str]:
        return list(controller.metadata)


@pytest.fixture
def serve():
    def serve(listen="127.0.0.1:0", **settings):
        server = RpcServer(listen, **settings)
        server.add_object(Visits())
        server.add_object(Cache())
        (echo := EchoHandler()).state = new_state()
        server.add_service(echo, ECHO, key="request")
        return stack.enter_context(server)

    with contextlib.ExitStack() as stack:
        yield serve


def listed(*servers):
    return "list://" + ",".join(each.address for each in servers)


CALLS = {
    "proxy": lambda client: client.proxy(Visits).add("ada"),
    "options": lambda client: client.proxy(Visits, metadata={"a": "b"}).add("ada"),
    "future": lambda client: client.future(client.proxy(Visits).add, "ada").result(),
    "stream": lambda client: list(client.proxy(Visits).watch("ada")),
    "name": lambda client: client.call("Visits.add", "ada"),
    "stub": lambda client: client.stub(ECHO).Echo(request("ada")),
    "controller": lambda client: client.call(
        "Visits.add", "ada", controller=libevrpc.ClientController()
    ),
}


def assert_refused(call, client):
    with pytest.raises(RpcError, match="without centers owns all keys") as caught:
        call(client)
    assert caught.value.code is StatusCode.FAILED_PRECONDITION


@pytest.mark.parametrize("wire", ["prpc", "grpc"])
def test_servers_without_centers_refuse_a_client_that_lists_several(serve, wire):
    servers = serve(), serve()
    with RpcClient(listed(*servers), wire=wire) as client:
        for _ in range(4):  # The other service must neither be refused, nor vouch for this one.
            assert client.proxy(Cache).fields("ada") == []
            for call in CALLS.values():
                assert_refused(call, client)
    for server in servers:
        with RpcClient(listed(server), wire=wire) as client:
            assert client.proxy(Visits).add("ada") == 1


def test_a_refused_oneway_call_is_logged(serve, caplog):
    with RpcClient(listed(serve(), serve())) as client:
        client.oneway("Visits.add", "ada")
    wait_until(lambda: "one-way call refused method=Visits.add: it keeps state" in caplog.text)


def test_the_refusal_follows_a_list_that_changes(serve, tmp_path):
    servers, path = [serve(), serve()], tmp_path / "servers"

    def change(count):
        (draft := tmp_path / "draft").write_text("\n".join(e.address for e in servers[:count]))
        draft.replace(path)

    change(1)
    with RpcClient(f"file://{path}") as client:
        assert [CALLS["proxy"](client) for _ in range(2)] == [1, 2]
        change(2)
        wait_until(lambda: len(client.endpoints("Visits")) == 2)
        assert_refused(CALLS["proxy"], client)
        change(1)
        wait_until(lambda: len(client.endpoints("Visits")) == 1)
        assert CALLS["proxy"](client) == 3


def test_a_list_may_name_the_servers_of_centers(serve, fleet):
    target = listed(serve(registry=fleet.target), serve(registry=fleet.target))
    with RpcClient(target, timeout_s=30) as client:
        assert all(CALLS["name"](client) for _ in range(6))  # A key that moves starts anew.


def test_calls_take_the_shortcut_again_once_one_has_succeeded(serve):
    with RpcClient(listed(serve(), serve())) as client:
        for _ in range(2):
            client.proxy(Cache).fields("ada")
        (defaults,) = client._default_options_.values()
        assert not defaults.needs_attempts
        assert not defaults.router.must_ask(defaults.spec)


def test_a_server_may_be_listed_with_ipv4_and_ipv6(serve):
    server = serve()
    port = server.address.rpartition(":")[2]
    with RpcClient(f"list://{server.address},[::1]:{port}") as client:
        assert [CALLS["proxy"](client) for _ in range(4)] == [1, 2, 3, 4]


@pytest.mark.parametrize(
    "endpoints",
    [
        [],
        [Endpoint("127.0.0.1", 1), Endpoint("127.0.0.2", 1)],
        [Endpoint("127.0.0.1", 1), Endpoint("::1", 2)],
        [Endpoint("127.0.0.1", 1), Endpoint("::1", 1), Endpoint("::2", 1)],
        [Endpoint("", 0, "/a"), Endpoint("", 0, "/b")],
    ],
)
def test_other_lists_may_have_several_servers(endpoints):
    assert not _is_one_server(endpoints)
