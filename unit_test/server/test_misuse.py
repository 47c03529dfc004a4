"""Mistakes of programs are refused at once, with a text that names the remedy."""

from collections.abc import Callable
from typing import Any, cast

import pytest

from libevrpc import ConfigError, RpcClient, RpcError, RpcServer, UsageError
from unit_test.support.rpc import ECHO, Foo, Serving, echo_pb2

pytestmark = pytest.mark.live


class Moody:
    """Has a property that raises when it is read."""

    @property
    def mood(self) -> str:
        raise RuntimeError("bad")

    def answer(self) -> int:
        return 42


def test_a_class_is_refused() -> None:
    with pytest.raises(UsageError, match=r"serve an object of it, Foo\(\)"):
        RpcServer("127.0.0.1:0").add_object(Foo)


def test_a_generator_for_a_single_response_is_refused() -> None:
    def echo(request: object) -> object:
        yield request

    server = RpcServer("127.0.0.1:0")
    with pytest.raises(UsageError, match="Echo is a generator"):
        server.add_service({"echo": echo}, ECHO)
    with pytest.raises(UsageError, match="needs the service's descriptor.*use add_object"):
        server.add_service({"echo": echo}, cast(Any, echo_pb2))


def test_a_class_is_no_protobuf_handler() -> None:
    class Handler:
        def echo(self, request: object) -> object:
            return request

    server = RpcServer("127.0.0.1:0")
    with pytest.raises(UsageError, match=r"Handler is a class: serve an object of it, Handler\(\)"):
        server.add_service(Handler, ECHO)


def test_properties_are_left_alone() -> None:
    server = RpcServer("127.0.0.1:0")
    server.add_object(Moody())
    with server, RpcClient(server.address) as client:
        assert client.call("Moody.answer") == 42


def test_wrong_arguments_of_a_client_are_refused(serve: Callable[..., Serving]) -> None:
    with pytest.raises(ConfigError, match="target is a tuple"):
        RpcClient(cast(Any, ("127.0.0.1", 9998)))
    client = serve().client()
    with pytest.raises(UsageError, match="service descriptor, not a str"):
        client.stub(cast(Any, "echo.EchoService"))
    with pytest.raises(RpcError, match=r"has no method 'Sun'; it has .*Sum"):
        client.call("Foo.Sun")
    with pytest.raises(RpcError, match=r"From Python: client.stub"):
        client.call("echo.EchoService/Echo", "x")
