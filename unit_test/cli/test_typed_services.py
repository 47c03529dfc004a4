"""`describe` and `call` with typed services, and `call` with streams."""

import json
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

import libevrpc
from libevrpc import RpcError, StatusCode, testing
from libevrpc.cli.descriptions import compiled_service
from unit_test.support.typed import TYPES, Colour, Line, Tree, echo_service

pytestmark = pytest.mark.live


@dataclass
class GoneError(Exception):
    """It is sold out."""

    line: Line


@libevrpc.service(errors=[GoneError])
class Orders:
    """Takes orders."""

    def place(self, tree: Tree, key: bytes = b"", colour: Colour = Colour.RED) -> bytes:
        """Place an order.

        Really.\x1b[2J
        """
        return key

    def each(self, count: int) -> Iterator[Line]:
        yield from (Line("bolt", each) for each in range(count))

    def upload(self, lines: Iterator[Line]) -> None:
        pass


class Plain:
    def count(self, stop):
        yield from range(stop)
        raise RpcError(StatusCode.ABORTED, "enough")

    def endless(self, controller):
        yield controller.wait_stopping()


@pytest.fixture
def address():
    echoes = echo_service({name: hint for name, (hint, _) in TYPES.items()})
    with testing.serve(Orders(), Plain(), echoes()) as served:
        yield served.address


@pytest.mark.slow
def test_describe_shows_fields_and_docstrings(run, address):
    text = run("describe", address, "Orders.place").out
    assert text.partition("\n// libevrpc call")[0] == (
        r'''Orders  (typed service)
  """Takes orders."""
  place(tree: Tree, key: bytes = b'', colour: Colour = Colour.RED) -> bytes
    """Place an order.

    Really.\x1b[2J"""

class Tree:
  colour: Colour
  due: datetime | None = None
  children: list[Tree] = ...

class Colour(Enum):
  """A colour."""
  RED = 'red'
  BLUE = 'blue'

class GoneError(Exception):
  """It is sold out."""
  line: Line

class Line:
  """So many of an item."""
  item: str
  count: Annotated[int, Meta(ge=0)] = 1
'''
    )
    assert run("describe", address, "Dog").out.split() == (
        ["class", "Dog:", "type:", "Literal['Dog']", "goodBoy:", "bool", "=", "True"]
    )
    assert "  madeAt: datetime\n" in run("describe", address, "Model").out


@pytest.mark.slow
def test_the_examples_of_describe_can_be_called(run, address):
    lines = [each for each in run("describe", address).out.splitlines() if each.startswith("//")]
    assert len(lines) == len(TYPES) + 2
    failed = [words[2] for each in lines if run(*(words := shlex.split(each)[2:])).status]
    assert failed == []


@pytest.mark.slow
def test_call_sends_json_by_the_annotations(run, address):
    data = {"tree": {"colour": "red"}, "key": "AP8="}
    assert run("call", address, "Orders.place", "-d", json.dumps(data)).json == "AP8="
    wrong = run("call", address, "Orders.place", "-d", '[{"colour": 1}]')
    assert (wrong.status, "tree.colour: Expected `str`" in wrong.err) == (1, True)


@pytest.mark.slow
def test_call_prints_each_response_on_a_line(run, address):
    done = run("call", address, "Orders.each", "-d", "[2]")
    assert [json.loads(each)["count"] for each in done.out.splitlines()] == [0, 1]
    failed = run("call", address, "Plain.count", "-d", '{"stop": 2}')
    assert (failed.status, failed.out, "enough" in failed.err) == (1, "0\n1\n", True)
    assert "DEADLINE_EXCEEDED" in run("call", address, "Plain.endless", "--timeout", "0.2").err
    assert "streams its requests" in run("call", address, "Orders.upload").err
    assert "only single calls" in run("bench", address, "Orders.each", "-d", "[1]").err


def test_call_reads_the_stream_of_a_protobuf_method(run, tmp_path):
    (path := tmp_path / "ticks.proto").write_text(
        'syntax = "proto3"; message Tick { int32 n = 1; }'
        " service Ticks { rpc Down(Tick) returns (stream Tick);"
        " rpc Up(stream Tick) returns (Tick); }"
    )
    handlers = SimpleNamespace(down=lambda request: [request] * request.n, up=next)
    with testing.serve((handlers, compiled_service(str(path), "Ticks.Down"))) as served:
        assert run("call", served.address, "Ticks.Down", "-d", '{"n": 2}').out == '{"n": 2}\n' * 2
        assert "streams its requests" in run("call", served.address, "Ticks.Up").err
