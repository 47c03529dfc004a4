"""Type hints and descriptors decide which texts of JSON are base64."""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, TypedDict

import pytest

from libevrpc.encoding.base64_text import from_base64, to_base64
from libevrpc.encoding.byte_places import places_of
from libevrpc.encoding.protobufs import ContentType, parse_text
from libevrpc.errors import ProtocolError, RpcError
from libevrpc.gen.internal_pb2 import DescribeResponse

RAW, TEXT = b"\x00\xff", "AP8="


@dataclass
class Node:
    data: bytes = field(metadata={"gob": "Data"})
    next: Node | None


class Pair(NamedTuple):
    name: str
    data: bytes


class Entry(TypedDict):
    data: NotRequired[bytes]


@dataclass
class Unreadable:
    data: Missing  # noqa: F821


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (bytes | bytearray | int, RAW),
        (Annotated[NewType("Digest", bytes), []], RAW),
        (Mapping[str, Sequence[bytes]], {TEXT: [RAW]}),
        (tuple[bytes, ...], [RAW, RAW]),
        (tuple[str, bytes], [TEXT, RAW]),
        (Pair, [TEXT, RAW]),
        (Entry, {"data": RAW, "other": TEXT}),
        (Node, {"next": {"Data": RAW, "next": None}}),
    ],
)
def test_declared_bytes_go_there_and_back(hint, value):
    places = places_of(hint)
    written = places.converted(value, to_base64)
    assert repr(written) == repr(value).replace(repr(RAW), repr(TEXT))
    assert places.converted(written, from_base64) == value


@pytest.mark.parametrize("hint", [None, Any, list, bytes | str, int | None, Literal[1], Unreadable])
def test_nothing_is_guessed(hint):
    assert places_of(hint) is None


def test_depth_is_limited():
    value = None
    for _ in range(sys.getrecursionlimit()):
        value = {"next": value}
    with pytest.raises(ProtocolError, match="too deeply"):
        places_of(Node).converted(value, from_base64)


def test_fields_of_protobuf_are_checked():
    assert parse_text(DescribeResponse, b'{"files": ["_w"]}', ContentType.JSON).files == [b"\xff"]
    with pytest.raises(RpcError, match="base64"):
        parse_text(DescribeResponse, b'{"files": ["AP8=", "????"]}', ContentType.JSON)


def test_keys_that_stand_for_the_same_bytes_are_refused():
    with pytest.raises(ProtocolError, match="same bytes"):
        places_of(dict[bytes, int]).converted({"YQ==": 1, "YR==": 2}, from_base64)


def test_a_class_whose_hints_cannot_be_read_has_no_places():
    assert places_of(TypedDict("Unread", {"data": bytes, "other": "Missing"})) is None  # noqa: F821
