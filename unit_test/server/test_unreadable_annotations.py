"""Annotations may name what is imported for a type checker only."""

import sys

import pytest

from libevrpc import RpcClient, RpcServer, UsageError, service
from libevrpc.server.services.services import shown_signature
from samples.echo import echo_pb2

pytestmark = pytest.mark.live

ECHO = echo_pb2.DESCRIPTOR.services_by_name["EchoService"]

PROGRAM = """
from dataclasses import dataclass
from libevrpc import service
from samples.echo import echo_pb2

@dataclass
class Pair:
    a: int
    b: int

class Plain:
    def add(self, pair: Pair, controller: ServerController) -> Unknown:
        return pair.a + pair.b

class Echo:
    def Echo(self, request: pb.EchoRequest, given: ServerController = None) -> pb.EchoResponse:
        assert given is not None
        return echo_pb2.EchoResponse(response=request.request)

@service
class Typed:
    def double(self, a: int, controller: ServerController) -> int:
        return 2 * a

def hook() -> Unknown:
    pass

class Own:
    class ServerController:
        def Echo(self, request, extra: Unknown = 5):
            return echo_pb2.EchoResponse(response=str(extra))

class Unreadable:
    def take(self, a: list[Unknown]) -> int: ...
"""


@pytest.fixture
def program(monkeypatch):
    monkeypatch.setitem(sys.modules, "lazy_program", module := type(sys)("lazy_program"))
    exec(PROGRAM, vars(module))
    return module


def test_handlers_and_hooks_work(program):
    server = RpcServer("127.0.0.1:0", on_start=program.hook)
    server.add_object(program.Plain())
    server.add_object(program.Typed())
    server.add_service(program.Echo(), ECHO)
    with server, RpcClient(server.address) as client:
        assert client.call("Plain.add", {"a": 1, "b": 2}) == 3
        assert client.proxy(program.Typed).double(4) == 8
        assert client.stub(ECHO).Echo(echo_pb2.EchoRequest(request="hi")).response == "hi"


def test_a_typed_service_names_what_it_cannot_read(program):
    with pytest.raises(UsageError, match="Unknown"), RpcClient("127.0.0.1:1") as client:
        client.proxy(service(program.Unreadable))


def test_callers_see_the_annotations_as_they_are_written(program):
    assert shown_signature(program.Unreadable().take) == "(a: 'list[Unknown]') -> 'int'"


def test_the_name_of_a_class_is_not_taken_for_an_annotation(program):
    server = RpcServer("127.0.0.1:0")
    server.add_service(program.Own.ServerController(), ECHO)
    with server, RpcClient(server.address) as client:
        assert client.stub(ECHO).Echo(echo_pb2.EchoRequest(request="hi")).response == "5"
