"""What the codec of typed services refuses: hints, values, and messages that are too much."""

import collections
import dataclasses
import itertools
import json
import random
import re
import types
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date, datetime
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgpack
import msgspec
import numpy as np
import pydantic
import pytest
from numpy.typing import NDArray

from libevrpc import RpcError, UsageError
from libevrpc.encoding import values
from libevrpc.encoding.conversion import converter
from libevrpc.encoding.typed.builder import check_hint
from libevrpc.encoding.typed.codec import JSON, MSGPACK, Codec, encode
from libevrpc.encoding.typed.writing import BYTES_MAX
from unit_test.support.typed import TYPES, Address, Cat, Dog, Line, Model, Tree

BOTH = pytest.mark.parametrize("kind", [MSGPACK, JSON])


def refusal(hint, value, kind=MSGPACK, bytes_max=BYTES_MAX):
    codec = Codec(hint, "it").limited(bytes_max)
    with pytest.raises(RpcError) as caught:
        codec.decode(value if type(value) is bytes else encode(value, kind), kind)
    assert caught.value.errno == 1003
    return caught.value.text


@dataclass
class Holder:
    source: random.Random


@dataclass
class Unreadable:
    value: Missing  # noqa: F821


def model(field, hint=str, **config):
    inner = pydantic.create_model("Inner", name=(hint, field), __config__=config)
    return pydantic.create_model("Outer", inner=(list[inner], ...))


@pytest.mark.parametrize(
    ("hint", "words"),
    [
        (random.Random, "Random cannot be carried: see libevrpc.register_type"),
        (dict[str, Holder], "Holder.source: Random cannot be carried"),
        (Callable[[], int], "a class or a function has no form"),
        (type[int], "a class or a function has no form"),
        (len, "it is a function"),
        (collections.deque[Line], "ignores msgspec.Meta"),
        (Annotated[int, msgspec.Meta(max_length=1)] | Model, "Can only set `max_length`"),
        (dict[tuple[int, int], int], "keys of a dict"),
        (set[Tree], "no hash"),
        (set[list[int]], "no hash"),
        (msgspec.Raw, "Raw"),
        (Unreadable, "'Missing' is not defined; define or import it"),
        (dataclasses.make_dataclass("Once", [("key", dataclasses.InitVar[int])]), "InitVar"),
        (msgspec.defstruct("Page", [("size", int, pydantic.Field(5))]), "Page.size: Pydantic's"),
        (model(..., np.ndarray, arbitrary_types_allowed=True), "without a form in JSON"),
        (model(..., "Missing"), "Outer cannot be carried: name 'Missing'"),
        (np.ma.MaskedArray, "MaskedArray cannot be carried"),
    ],
)
def test_a_hint_that_cannot_be_carried_is_refused(hint, words):
    with pytest.raises(UsageError, match=re.escape(words)):
        check_hint(hint)


@dataclass
class Picky:
    count: int

    def __post_init__(self):
        assert self.count, "none"
        if self.count < 0:
            raise ValueError("negative")


@BOTH
@pytest.mark.parametrize(
    ("hint", "value", "text"),
    [
        (int, True, "it: Expected `int`, got `bool`"),
        (int, 1.5, "it: Expected `int`, got `float`"),
        (list[Line], [{}], "it[0].item: this required field is missing"),
        (Address, {"street": "", "since": "x"}, "it.since: Invalid RFC3339 encoded date"),
        (dict[int, int], {"x": 1}, "it: a key: Expected `int`, got `str`"),
        (date, datetime.fromisoformat("2030-01-31T00:00:00Z"), "it: Invalid RFC3339 encoded date"),
        (model(...), {"inner": [{}] * 3}, "it.inner[0].name: Field required (and 2 more)"),
        (model(...), {"inner": [{}] * 2000}, "it: 2000 values in it are wrong or missing"),
        (list[Picky], [{"count": -1}], "it[0]: negative"),
        (Picky, {"count": 0}, "it: AssertionError: none"),
        (
            list[Model],
            [{"madeAt": "2030-01-01T00:00:00", "parts": [{"weight": -1}]}],
            "it[0].parts[0].weight: Input should be greater than or equal to 0",
        ),
    ],
)
def test_an_error_begins_with_the_path(hint, value, text, kind):
    assert refusal(hint, value, kind).startswith(text)


def test_a_long_wrong_value_is_cut_behind_its_path():
    text = refusal(list[Tree], [{"colour": "x" * 100_000}])
    assert text.startswith("it[0].colour: Invalid enum value")
    assert len(text) < 400


def test_what_is_no_message_is_named():
    assert refusal(Any, b"\xc1").startswith("body is not MSGPACK")
    assert refusal(Any, b"[NaN]", JSON).startswith("body is not JSON")
    assert "content_type 0" in refusal(Any, b"", 0)


@pytest.mark.parametrize("end", [b"", b"\xc1"], ids=["cut", "unknown byte"])
def test_a_broken_message_is_named_also_where_its_depth_is_checked(end):
    data = msgpack.packb(["x" * values.DEPTH_MAX, 1])[:-1] + end
    assert refusal(Any, data).startswith("body is not MSGPACK")


@BOTH
@pytest.mark.parametrize(
    "value", [object(), np.array([None]), np.ma.array([1]), np.zeros(1, "i,i")]
)
def test_a_value_that_cannot_be_sent_is_named(value, kind):
    for write in (
        Codec(int).encode,
        Codec(int, errno=2002).encode_checked,
        Codec(Any, errno=2002).encode_checked,
    ):
        with pytest.raises(RpcError, match=r"cannot be sent: an? (object|array of|masked)"):
            write(value, kind)


def test_json_does_not_turn_nan_into_null():
    with pytest.raises(RpcError, match="cannot be sent"):
        Codec(float | None, errno=2002).encode_checked(float("nan"), JSON)


@dataclass(frozen=True)
class SecretLine(Line):
    price: int = 7


@BOTH
@pytest.mark.parametrize(
    ("hint", "value", "sent"),
    [
        (Line, SecretLine("a"), {"item": "a", "count": 1}),
        (list[Line | bytes], [SecretLine("a")], [{"item": "a", "count": 1}]),
        (Line, {"item": "a", "count": 2, "price": 7}, {"item": "a", "count": 2}),
        (tuple[float, int, bool], (np.float32(1), np.int64(2), np.True_), [1.0, 2, True]),
        (Sequence[int], collections.deque([1]), [1]),
        (Mapping[str, list[int]], types.MappingProxyType({"a": range(1)}), {"a": [0]}),
        (tuple[str, int], (type("S", (str,), {})("a"), type("I", (int,), {})(1)), ["a", 1]),
        (datetime, type("D", (datetime,), {})(2030, 1, 1), "2030-01-01T00:00:00"),
    ],
)
def test_a_result_is_converted_to_its_annotation(hint, value, sent, kind):
    data = Codec(hint, errno=2002).encode_checked(value, kind)
    assert (json.loads if kind == JSON else msgpack.unpackb)(data) == sent


@pytest.mark.slow
@pytest.mark.parametrize("hint", [Any, Tree, list[Any], Line])
def test_deep_nesting_is_refused(hint):
    opening = {Tree: '{"children":[', Line: '{"unknown":'}.get(hint, "[")
    # From Python 3.14 on, only the size of the stack limits a decoder in C.
    assert "nested too deeply" in refusal(hint, opening.encode() * 1_000_000, JSON)
    if hint in (Any, list[Any]):  # the limit of plain objects, whatever the Python allows
        assert "nested too deeply" in refusal(hint, b"\x91" * 1025 + b"\x90")
    packed = {Tree: b"\x81\xa8children\x91", Line: b"\x81\xa1?"}.get(hint, b"\x91")
    assert "nested too deeply" in refusal(hint, packed * 1_000_000 + b"\x90")


@BOTH
def test_too_many_values_are_refused(kind):
    assert len(Codec(list[Any]).limited(20_000).decode(encode([[]] * 150, kind), kind)) == 150
    assert "more than 20000 bytes" in refusal(list[Any], [[]] * 300, kind, 20_000)


Wide = dataclasses.make_dataclass("Wide", [(f"f{n}", int, 0) for n in range(50)])
WideModel = pydantic.create_model("WideModel", **{f"f{n}": (int, 0) for n in range(50)})
WideStruct = msgspec.defstruct("WideStruct", [(f"f{n}", int, 0) for n in range(50)], tag=True)


class Outer(pydantic.BaseModel):
    inner: list[WideModel]


class Pair(NamedTuple):
    lines: list[Line]
    wide: dict[str, Wide | None]


@dataclass
class Made:
    wide: Wide = field(default_factory=Wide)


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(
    ("hint", "make"),
    [
        (list[Wide], lambda count: [{}] * count),
        (list[Made], lambda count: [{}] * count),
        (tuple[int, list[Wide]], lambda count: [1, [{}] * count]),
        (Pair, lambda count: [[{"item": ""}] * 10, {str(n): {} for n in range(count)}]),
        (list[Cat | Dog | WideStruct], lambda count: [{"type": "WideStruct"}] * count),
        (model(..., list[Wide]), lambda count: {"inner": [{"name": [{}] * count}]}),
        (Outer | None, lambda count: {"inner": [{}] * count}),
    ],
)
def test_fields_that_are_not_sent_count_as_values(hint, make, kind):
    assert Codec(hint).limited(200_000).decode(encode(make(20), kind), kind)
    assert "more than 200000 bytes" in refusal(hint, make(400), kind, 200_000)


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(
    ("changed", "words"),
    [
        ({"shape": [3]}, "shape does not fit"),
        ({"shape": [2**62, 2**62, 4]}, "shape does not fit"),
        ({"shape": [2**40, 0], "data": b""}, "shape does not fit"),
        ({"shape": [-1]}, "Expected a shape"),
        ({"shape": [True, 2]}, "Expected a shape"),
        ({"shape": [1] * 100_000}, "Expected a shape"),
        ({"dtype": "|O", "shape": [1]}, "Expected a dtype"),
        ({"dtype": "O8", "shape": [1]}, "Expected a dtype"),
        ({"dtype": "<i4,O"}, "Expected a dtype"),
        ({"dtype": "<M8[0s]", "shape": [1]}, "Expected a dtype"),
        ({"dtype": "|V4"}, "Expected a dtype"),
        ({"dtype": "|S0", "data": b""}, "Expected a dtype"),
        ({"dtype": "<U1"}, "no Unicode"),
        ({"data": "?"}, "not base64"),
        ({"data": 8}, "Expected an array"),
        ({"dtype": None}, "Expected an array"),
    ],
)
def test_an_array_that_lies_is_refused(changed, words, kind):
    sent = {"dtype": "<i4", "shape": [2], "data": b"\xff" * 8} | changed
    assert words in refusal(np.ndarray, sent, kind)


@BOTH
def test_an_array_has_what_its_hint_names_and_can_be_written(kind):
    assert "array of float32, got one of float64" in refusal(NDArray[np.float32], np.ones(1), kind)
    matrix = np.ndarray[tuple[int, int], np.dtype[np.floating | np.int8]]
    assert "2 dimensions, got 1" in refusal(matrix, np.ones(1), kind)
    assert "floating or int8" in refusal(matrix, np.ones((1, 1), "i2"), kind)
    found = Codec(matrix).decode(encode(np.ones((1, 1)), kind), kind)
    assert (found.flags.writeable, found.flags.aligned) == (True, True)


class Tensor:
    """Iterates as one of PyTorch: its numbers are tensors without a dimension."""

    __slots__ = ("ndim",)

    def __init__(self, ndim):
        self.ndim = ndim

    def __len__(self):
        if not self.ndim:
            raise TypeError("len() of a 0-d tensor")
        return 1

    def __iter__(self):
        return iter([Tensor(self.ndim - 1)] * len(self))

    def __getitem__(self, index):
        return next(iter(self))

    __contains__ = __getitem__


@BOTH
@pytest.mark.parametrize("hint", [float, list[float], np.ndarray, Any])
@pytest.mark.parametrize("ndim", [0, 2])
def test_a_tensor_is_refused_with_its_remedy(hint, ndim, kind):
    with pytest.raises(RpcError, match=r"a Tensor; convert it with tolist\(\)"):
        Codec(hint).encode(Tensor(ndim), kind)


@pytest.mark.slow
@BOTH
def test_damaged_messages_raise_nothing_else(kind):
    rng = random.Random(27)
    for hint, make in TYPES.values():
        codec = Codec(hint)
        for _ in range(60):
            data = bytearray(encode(make(rng), kind))
            for _ in range(rng.randrange(1, 4)):
                at = rng.randrange(len(data) + 1)
                data[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
            try:
                codec.checked(codec.decode(bytes(data), kind))
            except RpcError as error:
                assert error.errno == 1003  # noqa: PT017


class Patch(pydantic.BaseModel):
    name: str | None = None
    height: int | None = None
    tags: list[str] = []
    number: int = pydantic.Field(default_factory=itertools.count().__next__)
    other: str = pydantic.Field("", validation_alias="alias")
    model_config = pydantic.ConfigDict(populate_by_name=True)


@BOTH
def test_a_model_in_a_request_keeps_its_unset_fields(kind):
    check_hint(Patch)
    (patch := Patch(height=None)).tags.append("changed in place")
    found = Codec(Patch).decode(Codec(Patch).encode(patch, kind), kind)
    assert (vars(found), found.model_fields_set) == (vars(patch), {"height", "tags", "number"})
    assert b"name" in Codec(Patch, "result", 2002).encode_checked(patch, kind)


def test_unset_fields_are_sent_where_another_class_is_built():
    tall = pydantic.create_model("Tall", __base__=Patch, height=(int, 9))()
    for hint in (tuple[Patch, Patch], tuple[Patch, type(tall)], tuple[Any, type(tall)]):
        assert json.loads(Codec(hint).encode((tall, tall), JSON))[0]["height"] == 9


def test_a_model_that_reads_its_json_needs_no_schema():
    own = Annotated[
        Path, pydantic.PlainValidator(lambda text: Path(text)), pydantic.PlainSerializer(str)
    ]
    check_hint(model(..., own))
    check_hint(model(pydantic.Field(validation_alias=pydantic.AliasPath("name"))))
    check_hint(model(pydantic.Field(len, exclude=True), Callable))


def test_a_result_in_json_has_the_fields_that_took_their_default():
    box = msgspec.defstruct("Box", [("lines", dict[str, list[Line]])])
    codec = Codec(box)
    received = codec.decode(b'{"lines": {"a": [{"item": ""}]}}', JSON)
    assert codec.encode_checked(received, JSON) == b'{"lines":{"a":[{"item":"","count":1}]}}'


def test_a_fault_of_a_class_is_not_blamed_on_the_caller():
    faulty = dataclasses.make_dataclass("Faulty", [], namespace={"__post_init__": lambda _: 1 / 0})
    with pytest.raises(ZeroDivisionError):
        Codec(faulty).decode(b"{}", JSON)
    with pytest.raises(RpcError, match=r"\(2002\): result: ZeroDivisionError"):
        Codec(faulty, "result", 2002).decode(b"{}", JSON)


def test_aliases_are_followed():
    names = {"np": np, "NDArray": NDArray, "Line": Line}
    exec("type F = np.float32; type Many[T] = list[T]; type Json = list[Json] | int", names)
    assert "array of float32" in refusal(NDArray[names["F"]], np.ones(1))
    check_hint(lines := names["Many"][Line])
    assert converter(lines)([{"item": "a"}]) == [Line("a")]
    assert Codec(names["Json"]).decode(b"[[1], 2]", JSON) == [[1], 2]
    assert "valid list" in refusal(names["Json"], ["a"])
