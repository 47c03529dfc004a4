"""Types that encode themselves are defined as such, and values may carry a type hint."""

from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest

from libevrpc.encoding.gob import (
    BinaryMarshaled,
    GobEncoded,
    GobError,
    GobReader,
    GobWriter,
    TextMarshaled,
    Typed,
    Uint,
    schema_of,
)
from libevrpc.encoding.gob.schema import Kind
from libevrpc.errors import UsageError
from unit_test.encoding.gob.gob_streams import values_of


@pytest.mark.parametrize(
    ("hint", "place", "name"),
    [
        (GobEncoded, 5, b"GobEncoder"),
        (BinaryMarshaled, 6, b"BinaryMarshaler"),
        (TextMarshaled, 7, b"TextMarshaler"),
    ],
)
def test_the_definition_is_what_go_writes(hint: Any, place: int, name: bytes) -> None:
    """Go defines time.Time as type 67 by 10 ff85 05 01 01 04"Time" 01 ff86 00 00 00."""
    type_id = schema_of(hint)._type_id_  # grows with the types that the process has defined
    number, negative = _unsigned(type_id << 1), _unsigned((type_id << 1) - 1)
    content = b"%b%c\1\1%c%b\1%b\0\0\0" % (negative, place, len(name), name, number)
    value = number + b"\0\2ab"
    assert GobWriter().message(b"ab", hint) == b"%c%b%c%b" % (
        len(content), content, len(value), value,
    )  # fmt: skip


def _unsigned(value: int) -> bytes:
    """Encode as gob does: a byte below 128, or how many bytes follow, negated, and those."""
    content = value.to_bytes((value.bit_length() + 7) // 8, "big")
    return content if value < 128 else bytes([256 - len(content)]) + content


@dataclass
class Inner:
    At: GobEncoded


@dataclass
class Sent:
    At: GobEncoded
    Link: BinaryMarshaled
    Raw: bytes
    Perhaps: GobEncoded | None
    List: list[GobEncoded]
    Pair: tuple[GobEncoded, GobEncoded]
    By: dict[GobEncoded, TextMarshaled]
    Deep: dict[str, list[GobEncoded]]
    Inners: list[Inner]
    Numbers: list[int]
    Other: tuple[GobEncoded, GobEncoded]


@dataclass
class PlainInner:
    At: bytes


@dataclass
class Plain:
    """The same as bytes, under another name, in another order."""

    Numbers: list[int]
    Link: bytes
    At: bytes
    Raw: bytes
    Perhaps: bytes | None
    List: list[bytes]
    Pair: tuple[bytes, bytes]
    By: dict[bytes, bytes]
    Deep: dict[str, list[bytes]]
    Inners: list[PlainInner]
    Other: list[bytes]
    Unknown: bytes = b""


SENT = Sent(
    b"a", b"b", b"c", b"d", [b"e"], (b"f", b"g"), {b"h": b"i"}, {"j": [b"k"]}, [Inner(b"l")], [1],
    (b"m", b"n"),
)  # fmt: skip


def test_bytes_go_back_as_the_type_that_they_were_read_from() -> None:
    reader = GobReader()
    reader.feed(GobWriter().message(SENT))
    raw = reader.next_value()
    assert raw is not None
    plain = raw.decode(Plain)
    [answer] = values_of(GobWriter(reader._table_).message(plain))
    assert answer.decode(Sent) == SENT
    types = answer._table_.types
    fields = {name: types[type_id] for name, type_id in types[answer._type_id_].fields}

    def inside(name: str) -> list[Kind]:
        return [types[part].kind for part in fields[name].needs]

    encoded = Kind.GOB_ENCODER
    assert fields["At"].kind is fields["Perhaps"].kind is encoded
    assert fields["Link"].kind is Kind.BINARY_MARSHALER
    assert fields["Raw"].kind is fields["Unknown"].kind is Kind.BYTES
    assert inside("List") == inside("Pair") == [encoded]
    assert inside("By") == [encoded, Kind.TEXT_MARSHALER]
    assert types[types[fields["Deep"].elem].elem].kind is encoded
    assert types[types[fields["Inners"].elem].fields[0][1]].kind is encoded
    assert inside("Numbers") == [Kind.INT]
    assert inside("Other") == [Kind.BYTES]  # a list that was an array


def test_without_a_peer_bytes_are_bytes() -> None:
    reader = GobReader()
    [answer] = values_of(GobWriter(reader._table_).message(PlainInner(b"x")))
    assert (
        answer._table_.types[answer._table_.types[answer._type_id_].fields[0][1]].kind is Kind.BYTES
    )


def message(value: Any, hint: Any = None) -> Any:
    [raw] = values_of(GobWriter().message(value, hint))
    return raw


def test_a_value_may_have_its_type_hint_with_it() -> None:
    raw = message(Typed([], list[int]))
    assert raw._table_.types[raw._table_.types[raw._type_id_].elem].kind is Kind.INT
    raw = message(Typed({}, dict[str, float]))
    assert [raw._table_.types[part].kind for part in raw._table_.types[raw._type_id_].needs] == [
        Kind.STRING, Kind.FLOAT,
    ]  # fmt: skip
    assert raw.decode() == {}
    assert message(Typed(5, Uint))._type_id_ == schema_of(Uint)._type_id_
    assert message(Typed(5, int | None)).decode() == 5
    raw = message(SimpleNamespace(Names=Typed(["a"], list[str]), At=Typed(b"x", GobEncoded)))
    assert raw.decode() == {"Names": ["a"], "At": b"x"}
    assert message([Typed(1, Uint), Typed([], list[str]), 2]).decode() == [1, [], 2]
    with pytest.raises(GobError, match="'x' is no int"):
        message(Typed("x", int))
    with pytest.raises(UsageError, match="gob has no type for set"):
        message(Typed(set(), set[int]))


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ([b"a"], r"a list\[bytes\]"),
        (Typed([], list[bytes]), r"a list\[bytes\]"),
        ([[1]], r"a list\[list\[int\]\]"),
        ([], r"a list\[Any\]"),
        ({"a": 1}, r"a dict\[str, int\]"),
        (Typed(b"x", GobEncoded), "a GobEncoded"),
    ],
)
def test_what_go_does_not_register_is_refused_by_name(value: Any, shown: str) -> None:
    with pytest.raises(GobError, match=f"an interface value cannot hold {shown}.*name="):
        message([value], list[Any])


def test_a_registered_name_allows_the_type() -> None:
    held = [Typed([b"a"], list[bytes], name="[][]uint8"), Typed(b"t", GobEncoded, name="time.Time")]
    data = GobWriter().message(held, list[Any])
    assert b"\x09[][]uint8" in data
    assert b"\x09time.Time" in data
    [raw] = values_of(data)
    assert raw.decode() == [[b"a"], b"t"]
