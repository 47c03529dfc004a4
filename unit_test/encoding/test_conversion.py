"""Values of JSON and msgpack become the types of type hints, and dataclasses maps."""

import enum
import sys
import typing
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, NamedTuple, NewType, TypedDict

import msgpack
import pytest

from libevrpc import RpcClient, RpcError, UsageError, testing
from libevrpc.encoding import conversion
from libevrpc.encoding.conversion import converter, to_plain, to_plain_json
from libevrpc.encoding.gob import GobEncoded, Typed, Uint, schema_of
from libevrpc.errors import ProtocolError
from libevrpc.protocols.tinyrpc.bodies import converter_with_zeros, gob_schema


@dataclass
class Inner:
    A: int = 5
    B: str = ""


@dataclass
class Outer:
    number: int = field(metadata={"gob": "Number"})
    Inners: list[Inner]
    By: dict[int, Inner]
    Pair: tuple[float, float] = (0.5, 0.5)
    Perhaps: Inner | None = None
    Raw: bytes = b""
    Any: typing.Any = None  # Within this class, the plain name is the default.
    Flag: bool = True


@pytest.mark.parametrize(
    ("value", "hint", "wanted"),
    [
        (5, int, 5),
        (5, Uint, 5),
        (5, float, 5.0),
        (0.5, float, 0.5),
        (True, bool, True),
        ("x", str, "x"),
        (b"x", bytes, b"x"),
        ("AP8=", bytes, b"\x00\xff"),
        ("AP8=", GobEncoded, b"\x00\xff"),
        ([1, 2], list[int], [1, 2]),
        ([1, 2], tuple[int, ...], (1, 2)),
        ((1, 2), tuple[int, int], (1, 2)),
        (None, list[int], []),
        (None, dict[str, int], {}),
        ({"1": 2}, dict[int, int], {1: 2}),
        ({1: 2}, dict[int, int], {1: 2}),
        ({"1": 2}, dict[str, int], {"1": 2}),
        (None, Inner | None, None),
        ({}, Inner | None, Inner(5, "")),
        ({"A": 1, "More": 2}, Inner, Inner(1, "")),
        ({"anything": [1]}, Any, {"anything": [1]}),
        (
            {"Number": 1, "Inners": [{"B": "b"}], "By": {"7": {}}, "Pair": [1, 2], "Any": "any"},
            Outer,
            Outer(1, [Inner(5, "b")], {7: Inner()}, (1.0, 2.0), None, b"", "any", True),
        ),
        ({}, Outer, Outer(0, [], {})),
    ],
)
def test_values_take_the_shape_of_their_hint(value: Any, hint: Any, wanted: Any) -> None:
    found = converter_with_zeros(hint)(value)
    assert found == wanted
    assert type(found) is type(wanted)


@pytest.mark.parametrize(
    ("value", "hint", "named"),
    [
        ("5", int, "'5' is no int"),
        (True, int, "True is no int"),
        (1, bool, "1 is no bool"),
        (0.5, int, "0.5 is no int"),
        (-1, Uint, "-1 is no Uint"),
        (True, float, "True is no float"),
        (1, str, "1 is no str"),
        ("?", bytes, "'?' is not base64"),
        ("ü", bytes, "'ü' is not base64"),
        (1, bytes, "1 is no bytes"),
        (1, complex, "1 is no complex"),
        (5, list[int], "5 is no list[int]"),
        ([1], tuple[int, int], "1 elements in a tuple[int, int]"),
        (None, tuple[int, int], "None is no tuple[int, int]"),
        ([1], dict[str, int], "[1] is no dict[str, int]"),
        ({"x": 1}, dict[int, int], "'x' is no int"),
        ([1], Inner, "[1] is no Inner"),
        ({"A": "x"}, Inner, "Inner.A: 'x' is no int"),
        ({"Number": 1, "Inners": [{"A": "x"}]}, Outer, "Outer.Inners: Inner.A: 'x' is no int"),
    ],
)
def test_values_of_another_shape_are_refused_by_name(value: Any, hint: Any, named: str) -> None:
    with pytest.raises(ProtocolError) as caught:
        converter(hint)(value)
    assert str(caught.value) == named


def test_an_int_too_large_for_a_float_is_none() -> None:
    with pytest.raises(ProtocolError, match=r"^1000.* is no float"):
        converter(float)(10**400)


@dataclass
class Node:
    Next: Node | None = None


def test_the_depth_of_nested_values_is_limited() -> None:
    value: Any = {}
    for _ in range(sys.getrecursionlimit()):
        value = {"Next": value}
    with pytest.raises(ProtocolError, match="a Node that is nested too deeply"):
        converter(Node)(value)
    assert converter(Node)({"Next": {"Next": {}}}) == Node(Node(Node()))


def test_fields_that_were_not_sent_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    @dataclass
    class Nine:
        Outers: tuple[Inner, Inner]
        First: int
        Second: Inner

    # two of them: the pair, its parts and theirs are seven, then come one, and three
    monkeypatch.setattr(conversion, "VALUES_MAX", 22)
    convert = converter_with_zeros(list[Nine])
    assert len(convert([{}, {}])) == 2
    monkeypatch.setattr(conversion, "VALUES_MAX", 21)
    with pytest.raises(ProtocolError, match="more than 21 values in one message"):
        convert([{}, {}])
    assert len(convert([{"First": 1}, {}])) == 2


def test_a_dataclass_may_refuse_its_fields() -> None:
    @dataclass
    class Picky:
        A: int

        def __post_init__(self) -> None:
            raise ValueError("never")

    with pytest.raises(ProtocolError, match="never"):
        converter(Picky)({"A": 1})
    with pytest.raises(ProtocolError, match="Picky refuses this: never"):
        converter(Picky, lenient=True)({"A": 1})


def test_dataclasses_and_namespaces_are_maps_for_encoders() -> None:
    outer = Outer(1, [], {})
    assert to_plain(outer)["Number"] == 1
    assert "number" not in to_plain(outer)
    assert to_plain(SimpleNamespace(A=1)) == {"A": 1}
    assert to_plain_json(Inner(1, "b")) == {"A": 1, "B": "b"}
    assert to_plain_json(b"\x00\xff") == "AP8="
    assert to_plain(Typed([], list[int])) == to_plain_json(Typed([], list[int])) == []
    for value, named in ((Inner, "a type"), (object(), "an object"), ({1}, "a set")):
        with pytest.raises(TypeError, match=f"^{named}$"):  # behind "value cannot be sent: "
            to_plain(value)


Colour = enum.Enum("Colour", {"RED": "red"})
Number = NewType("Number", int)


@dataclass
class Rich:
    colour: Colour
    due: dict[Colour, list[datetime]] = field(metadata={"gob": "Due"})
    inners: Sequence[Inner]
    pair: tuple[Number, bytes]
    tags: set[str]
    path: Path
    hidden: Missing  # noqa: F821


class Shop:
    def echo(self, rich: Rich | None):
        assert isinstance(rich, Rich)
        return rich


@pytest.mark.live
@pytest.mark.parametrize(
    "options",
    [{"content_type": 1}, {"content_type": 1001}, {"wire": "tinyrpc", "codec": "json"}],
    ids=str,
)
def test_a_sole_dataclass_arrives_as_one_whatever_its_fields(options: dict[str, Any]) -> None:
    due = datetime.fromisoformat("2030-01-31T12:00:00+01:00")
    rich = Rich(Colour.RED, {Colour.RED: [due]}, [Inner()], (Number(1), b"\xff"), {"a"}, "p", [1])
    call_options = {} if "wire" in options else options
    settings = options if "wire" in options else {}
    with testing.serve(Shop()) as served, RpcClient(served.address, **settings) as client:
        sent = client.call("Shop.echo", rich, **call_options)
        assert (sent["Due"], sent["tags"], sent["path"]) == ({"red": [due.isoformat()]}, ["a"], "p")
        again = client.call("Shop.echo", sent | {"inners": None}, **call_options)
        assert again == sent | {"inners": []}
        # Before these types were converted, programs sent them in forms of their own.
        own = sent | {"colour": "RED", "Due": {"red": [1700000000]}, "tags": None}
        assert client.call("Shop.echo", own, **call_options) == own
        with pytest.raises(RpcError, match=r"Rich\.inners: Inner\.A: 'x' is no int"):
            client.call("Shop.echo", sent | {"inners": [{"A": "x"}]}, **call_options)


def test_a_result_may_have_the_types_of_typed_services() -> None:
    assert converter(list[datetime])(["2030-01-31T12:00:00"]) == [datetime(2030, 1, 31, 12)]
    with pytest.raises(ProtocolError, match="Invalid enum value 'RED'"):
        converter(Colour)("RED")
    with pytest.raises(UsageError, match=r"Rich\.hidden: name 'Missing' is not defined"):
        converter(Rich)
    with pytest.raises(ProtocolError, match="two keys are the same int"):
        converter(dict[int, int])({"1": 1, "01": 1})


@dataclass
class Loose:
    colour: Colour | None = None
    note: str = None
    odd: dict[str] = None


@pytest.mark.parametrize(
    "value", [SimpleNamespace(a=1), msgpack.Timestamp(1), msgpack.ExtType(5, b"a"), {(1,): [2]}]
)
def test_a_field_keeps_what_msgpack_carries(value: Any) -> None:
    written = msgpack.packb([Loose(value, odd=value)], default=to_plain)
    assert written == msgpack.packb([{"colour": value, "note": None, "odd": value}], default=vars)


def test_none_is_taken_where_it_is_the_default() -> None:
    assert converter(Loose)({"note": None}) == Loose()


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (dict[str, list[Inner | None]], {"a": [{}, None]}),
        (tuple[tuple[Uint, Uint], ...], [[1, 2]]),
        (list[Any], ["a"]),
        (bytes, "AP8="),
    ],
)
def test_a_schema_stands_for_its_hint(hint: Any, value: Any) -> None:
    assert converter(schema_of(hint))(value) == converter(hint)(value)


def test_a_hint_without_a_hash_has_no_schema() -> None:
    assert gob_schema(Annotated[int, []]) is None


class Defaults(NamedTuple):
    a: int = 1
    b: int = 2


def test_the_defaults_that_msgspec_adds_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conversion, "VALUES_MAX", 2)  # each tuple with its defaults counts as one
    assert converter(list[Defaults])([[], []]) == [(1, 2)] * 2
    with pytest.raises(ProtocolError, match="more than 2 values"):
        converter(list[Defaults], lenient=True)([[], [], []])


@pytest.mark.parametrize(
    ("hint", "fitting"),
    [
        (Sequence[str], ["abc"]),
        (Iterable[int], [b"abc"]),
        (Sequence, ["abc", b"abc"]),
        (Sequence[Any], ["abc", b"abc"]),
        (Sequence[str | None], ["abc"]),
        (Sequence[Colour], []),
        (Sequence[float], []),
        (list[str], []),
        (tuple[int, ...], []),
    ],
)
@pytest.mark.parametrize("lenient", [False, True])
def test_a_string_is_a_collection_only_of_its_own_items(hint, fitting, lenient):
    convert = converter(hint, lenient=lenient)
    for value in ("abc", b"abc"):
        if value in fitting:
            assert convert(value) is value
        else:
            with pytest.raises(ProtocolError, match="is no"):
                convert(value)


def test_only_a_typed_dict_keeps_keys_as_they_came():
    known = TypedDict("known", {"colour": Colour})  # noqa: UP013
    for hint in (known, known | str | None, Annotated[known | int, "note"]):
        found = converter(hint, lenient=True)({"colour": "red", "more": 1})
        assert found == {"colour": Colour.RED, "more": 1}
    assert converter(dict[int, str] | str, lenient=True)({"1": "a"}) == {1: "a"}
    by_day = converter(dict[date, int] | str, lenient=True)
    assert by_day({"2020-01-01": 1}) == {date(2020, 1, 1): 1}


@dataclass
class Cents:
    amount: int
    id: int = field(default=0, init=False)

    def __post_init__(self):
        self.amount *= 100


@dataclass
class Page[T]:
    item: T


def test_a_result_keeps_the_fields_that_were_sent():
    [found] = converter(list[Cents])([{"amount": 100, "id": 7}])
    assert (type(found), found.amount, found.id) == (Cents, 100, 7)
    assert converter(Page[Decimal])({"item": "1.10"}) == Page(Decimal("1.10"))
