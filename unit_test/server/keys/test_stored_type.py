"""A stored value comes back equal and of its class, and a deploy drops no field."""

import enum
import json
import math
import random
import re
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field, make_dataclass, replace
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import cached_property
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import attrs
import msgspec
import numpy as np
import pydantic
import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field, SecretStr

from libevrpc.errors import UsageError
from libevrpc.server.keys.exact_types import exact_check
from libevrpc.server.keys.stored_type import StoredType, StoredValueError

PRIVATE = "s3cr3t"


class Color(enum.StrEnum):
    RED = "red"


@dataclass
class Line:
    sku: str = ""
    count: int = 1


@dataclass(frozen=True)
class Tag:
    name: str = ""


@dataclass
class SpecialLine(Line):
    note: str = ""


@dataclass
class Cart:
    lines: list[Line] = field(default_factory=list)
    count: int = 0
    total: float | None = 0
    names: dict[str, int] = field(default_factory=dict)
    color: Color = Color.RED
    notes: Any = None


class Point(NamedTuple):
    x: int = 0


class Sizes(TypedDict):
    width: int


class Cat(BaseModel):
    name: str = ""


class Dog(BaseModel):
    name: str = ""


class TaggedCat(BaseModel):
    kind: Literal["cat"] = "cat"


class TaggedDog(BaseModel):
    kind: Literal["dog"] = "dog"


def holder(library, hint, default=None):
    """Return a class with the one field `part`."""
    if library == "dataclass":
        return make_dataclass("Holder", [("part", hint, field(default_factory=lambda: default))])
    if library == "attrs":
        return attrs.make_class("Holder", {"part": attrs.field(type=hint, factory=lambda: default)})
    if library == "struct":
        part = msgspec.field(default_factory=lambda: default)
        return msgspec.defstruct("Holder", [("part", hint, part)])
    return pydantic.create_model("Holder", part=(hint, Field(default_factory=lambda: default)))


@pytest.fixture(params=["dataclass", "attrs", "struct", "model"])
def library(request):
    return request.param


def row_of(data):
    return json.dumps(data).encode()


def round_trip(kind, value):
    """Return the parsed row of a value, which must come back equal and give the same row."""
    stored = StoredType(kind)
    row = stored.write(value, None)
    got, unknown = stored.read(row, True)
    assert (got, type(got), unknown) == (value, type(value), None)
    assert stored.write(got, None) == stored.write(value, None) == row
    return json.loads(row)


def refusal(kind, value, unknown=None):
    with pytest.raises(StoredValueError) as caught:
        StoredType(kind).write(value, unknown)
    assert PRIVATE not in str(caught.value)
    return str(caught.value)


# -- classes ----------------------------------------------------------------------------


class FrozenStruct(msgspec.Struct, frozen=True):
    count: int = 0


class FrozenModel(BaseModel, frozen=True):
    count: int = 0


@attrs.frozen
class FrozenAttrs:
    count: int = 0


@pytest.mark.parametrize(
    "kind",
    [int, str, tuple[int, ...], frozenset[str], Point, Tag, FrozenStruct, FrozenModel, FrozenAttrs],
)
def test_a_class_that_cannot_change_in_place_is_refused(kind):
    with pytest.raises(UsageError, match="cannot be changed in place"):
        StoredType(kind)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ([make_dataclass("Needy", [("count", int)])], r"starts as Needy\(\)"),
        ([Line()], "a new key starts as"),
        ([Line, "upgrade"], "upgrade must be a function"),
        ([list[threading.Thread]], "cannot be carried"),
        ([holder("dataclass", int, None)], r"Holder\.part cannot be stored"),
        ([defaultdict[str, list[int]]], "read back changed"),
    ],
)
def test_a_wrong_declaration_is_refused(arguments, text):
    with pytest.raises(UsageError, match=text):
        StoredType(*arguments)


def test_each_new_key_gets_its_own_value():
    stored = StoredType(Cart, upgrade=pytest.fail)
    stored.read(None, True)[0].lines.append(Line())
    assert stored.read(None, True) == (Cart(), None)


# -- values -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "value", "data"),
    [
        (dict[str, int], {"b": 1, "a": 2}, {"b": 1, "a": 2}),
        (dict[int, Line], {7: Line("a")}, {"7": {"sku": "a", "count": 1}}),
        (list[Line], [Line()], [{"sku": "", "count": 1}]),
        (set[str], set("hgfedcba"), list("abcdefgh")),
        (Counter[str], Counter("aab"), {"a": 2, "b": 1}),
        (Counter, Counter(a=0), {"a": 0}),
        (deque[int], deque([2, 1]), [2, 1]),
        (dict, {"a": [1.5, None]}, {"a": [1.5, None]}),
    ],
)
def test_a_container_is_plain_json(kind, value, data):
    assert round_trip(kind, value) == data


@pytest.mark.parametrize(
    ("hint", "part"),
    [
        (bytes, b"text"),
        (date, date(2020, 2, 29)),
        (datetime, datetime(2020, 1, 1, 1, 1, 1, 1, UTC)),
        (timedelta, timedelta(days=400, microseconds=1)),
        (Decimal, Decimal("1.10")),
        (UUID, UUID(int=5)),
        (Color, Color.RED),
        (Path, Path("a/b")),
        (IPv4Address, IPv4Address("127.0.0.1")),
        (int, 2**64 - 1),
        (str, "\0é😀"),
        (dict[int, str], {2: "b", 1: "a"}),
        (dict[date, frozenset[int]], {date.min: frozenset({8, 0})}),
        (tuple[int, str], (1, "a")),
        (Counter[str], Counter("aab")),
        (OrderedDict[str, int], OrderedDict(b=1, a=2)),
        (Point, Point(3)),
        (Sizes, {"width": 1}),
        (set[Tag], {Tag("a"), Tag("b")}),
        (list[TaggedCat | TaggedDog], [TaggedDog(), TaggedCat()]),
        (SecretStr, SecretStr(PRIVATE)),
        (Any, {"a": [1, 1.0, True, None]}),
    ],
)
def test_a_part_comes_back_equal(library, hint, part):
    kind = holder(library, hint | None)
    value = kind()
    value.part = part
    round_trip(kind, value)
    stored = StoredType(kind)
    assert type(stored.read(stored.write(value, None), False)[0].part) is type(part)


@pytest.mark.parametrize(
    ("hint", "part"),
    [
        (int, PRIVATE),
        (int, True),
        (int, 1.0),
        (int, 2**64),
        (float, math.nan),
        (float, math.inf),
        (float, 2**60 + 1),
        (str, "\ud800" + PRIVATE),
        (str, Color.RED),
        (Color, PRIVATE),
        (Color, "red"),
        (date, datetime(2020, 1, 1, tzinfo=UTC)),
        (Decimal, 1),
        (list[int], (1,)),
        (list[float | None], [math.nan]),
        (set[int], {"1"}),
        (dict[str, int], {PRIVATE: PRIVATE}),
        (dict[str, int], {"\ud800": 1}),
        (dict[str, int], {1: 1}),
        (dict[int, int], {1: 1, "1": 2}),
        (dict[str, int], defaultdict(int)),
        (deque[int], deque(maxlen=3)),
        (Line, {"sku": PRIVATE}),
        (Line, SpecialLine(note=PRIVATE)),
        (Sizes, {"width": 1, PRIVATE: 2}),
        (Cat | Dog, Dog()),
        (Any, b"a"),
        (Any, {1: 2}),
        (Any, [date.min]),
        (Any, Line()),
        (Any, threading.Lock()),
    ],
)
def test_a_part_that_would_change_is_refused_by_name(library, hint, part):
    kind = holder(library, hint | None)
    value = kind()
    value.part = part
    assert refusal(kind, value).startswith("Holder.part")


def test_an_error_names_an_inner_field():
    text = refusal(Cart, Cart([Line(), Line(count=PRIVATE)]))
    assert text == "Cart.lines.count cannot be stored: Expected `int`, got `str`"


def test_an_int_in_a_float_field_gives_the_row_of_that_float():
    stored = StoredType(Cart)
    assert stored.write(Cart(total=2), None) == stored.write(Cart(total=2.0), None)


@pytest.mark.parametrize("depth", [150, 5000])
def test_a_deep_value_is_refused(depth):
    cart = Cart()
    for _ in range(depth):
        cart.notes = [cart.notes]
    assert "nested too deeply" in refusal(Cart, cart)


def test_fields_at_their_default_are_written():
    class Sparse(msgspec.Struct, omit_defaults=True, rename="camel"):
        line_count: int = 1

    @attrs.define
    class Hidden:
        _count: int = 1

    assert round_trip(Sparse, Sparse()) == {"lineCount": 1}
    assert round_trip(Hidden, Hidden()) == {"_count": 1}
    assert round_trip(Cat, Cat()) == {"name": ""}
    stored = StoredType(Line)
    assert stored.write(*stored.read(b"{}", True)) == b'{"sku":"","count":1}'


def test_a_post_init_checks_each_write():
    @dataclass
    class Account:
        owner: str = ""

        def __post_init__(self):
            if self.owner == PRIVATE:
                raise LookupError(self.owner)
            self.owner = self.owner.lower()

    account = Account()
    account.owner = PRIVATE
    assert "__post_init__ refuses it" in refusal(Account, account)
    account.owner = "Ada"
    assert refusal(Account, account).startswith("Account.owner")


def test_a_post_init_that_adds_items_at_each_read_is_refused():
    @dataclass
    class Log:
        lines: list[str] = field(default_factory=list)

        def __post_init__(self):
            self.lines.append("made")

    with pytest.raises(UsageError, match=r"Log\.lines cannot be stored"):
        StoredType(Log)


def test_an_unset_field_stays_unset():
    kind = holder("struct", int | msgspec.UnsetType, msgspec.UNSET)
    stored = StoredType(kind)
    assert stored.write(*stored.read(b'{"new":1}', True)) == b'{"new":1}'


def test_an_array_keeps_its_type():
    stored = StoredType(list[np.ndarray])
    [got], _ = stored.read(stored.write([np.arange(3, dtype="int16")], None), True)
    assert (got.dtype, got.tolist()) == ("int16", [0, 1, 2])


def test_a_field_outside_the_constructor_is_stored():
    @dataclass
    class Visits:
        count: int = field(init=False)

        def __post_init__(self):
            self.count = 0

    visits = Visits()
    visits.count = 3
    assert round_trip(Visits, visits) == {"count": 3}


def test_an_attribute_that_is_no_field_is_refused_unless_it_is_a_cache():
    @dataclass
    class Box[Item]:
        items: list[Item] = field(default_factory=list)

        @cached_property
        def size(self):
            return len(self.items)

    box = Box[int]([1])
    assert box.size == 1
    assert round_trip(Box[int], box) == {"items": [1]}
    box.itmes = [2]
    assert "attribute itmes is no field" in refusal(Box[int], box)


class Profile(BaseModel, extra="allow", ser_json_bytes="base64", val_json_bytes="base64"):
    name: str = Field("", validation_alias=AliasChoices("n", "old"), serialization_alias="shown")
    city: str = Field("", validation_alias=AliasPath("address", "city"))
    token: str = Field("", exclude=True)
    password: SecretStr = SecretStr("")
    photo: bytes = b""
    card: Annotated[str, pydantic.PlainSerializer(lambda card: "****")] = ""
    packed: pydantic.Base64Str = ""
    age: int = Field(0, ge=0)
    scores: pydantic.RootModel[list[int]] = pydantic.RootModel[list[int]]([])
    _visits: int = 0

    @pydantic.computed_field
    def initial(self) -> str:
        return self.name[:1]


def test_a_model_stores_what_it_would_hide_or_rename():
    profile = Profile(hobby="chess")
    profile.name, profile.city, profile.token, profile.card = "Ada", "Rome", "t", "1234"
    profile.password, profile.photo, profile.packed = SecretStr("p"), b"\xff", "a"
    profile.scores.root.append(1)
    assert round_trip(Profile, profile) == {
        "n": "Ada",
        "address": {"city": "Rome"},
        "token": "t",
        "password": "p",
        "photo": "_w==",
        "card": "1234",
        "packed": "YQ==",
        "age": 0,
        "scores": [1],
        "hobby": "chess",
    }


@pytest.mark.parametrize(("name", "part"), [("_visits", 1), ("age", -1), ("hobby", (1,))])
def test_a_model_is_checked_although_it_does_not_validate_assignments(name, part):
    profile = Profile()
    setattr(profile, name, part)
    assert (name if name != "hobby" else "a tuple") in refusal(Profile, profile)


def test_binary_data_is_refused_where_a_model_writes_bytes_as_text():
    kind = holder("model", bytes, b"")
    assert refusal(kind, kind(part=b"\xff")).startswith("Holder.part")
    kind = holder("dataclass", bytes, b"")
    assert round_trip(kind, kind(b"\xff")) == {"part": "/w=="}


# -- deploys ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("row", "start"),
    [
        (row_of({"count": PRIVATE}), "Cart.count cannot be read"),
        (row_of({"color": PRIVATE}), "Cart.color cannot be read"),
        (row_of({"names": {PRIVATE: None}}), "Cart.names cannot be read"),
        (PRIVATE.encode(), "Cart cannot be read"),
    ],
)
def test_a_row_that_does_not_fit_fails_without_its_data(row, start):
    with pytest.raises(StoredValueError, match=re.escape(start)) as caught:
        StoredType(Cart).read(row, True)
    assert PRIVATE not in str(caught.value)


def test_unknown_fields_follow_their_objects(library):
    inner = holder(library, int, 0)
    stored = StoredType(holder(library, dict[int, list[inner]], {}))
    items = [{"part": 1, "new": "a"}, {"part": 1}, {"part": 1, "new": {"b": [None]}}]
    value, unknown = stored.read(row_of({"top": 1, "part": {"5": items}}), True)
    first, second, third = value.part.pop(5)
    third.part = 3
    value.part[6] = [third, inner(), second, first]
    row = stored.write(value, unknown)
    moved = [items[2] | {"part": 3}, {"part": 0}, items[1], items[0]]
    assert json.loads(row) == {"top": 1, "part": {"6": moved}}
    assert stored.write(*stored.read(row, False)) == row


def test_a_typed_dict_keeps_unknown_keys():
    stored = StoredType(list[Sizes])
    value, unknown = stored.read(b'[{"width":1,"height":2}]', True)
    value[0]["width"] = 3
    assert stored.write(value, unknown) == b'[{"width":3,"height":2}]'


def test_a_copy_cannot_replace_an_object_with_unknown_fields():
    value, unknown = StoredType(list[Tag]).read(b'[{"name":"a","new":1},{"name":"b"}]', True)
    value[1] = replace(value[1], name="c")
    assert StoredType(list[Tag]).write(value, unknown) == b'[{"name":"a","new":1},{"name":"c"}]'
    value[0] = replace(value[0], name="d")
    for _ in range(2):
        assert "replacing a Tag would drop" in refusal(list[Tag], value, unknown)


def test_a_removed_object_takes_its_unknown_fields_along():
    stored = StoredType(list[Tag])
    value, unknown = stored.read(b'[{"name":"a","new":1}]', True)
    removed = value.pop()
    assert stored.write(value, unknown) == b"[]"
    value.append(Tag("a"))
    assert stored.write(value, unknown) == b'[{"name":"a"}]'
    value[0] = removed
    assert stored.write(value, unknown) == b'[{"name":"a","new":1}]'


def test_a_bounded_history_with_unknown_fields_moves_on_in_two_holds():
    stored = StoredType(list[Tag])
    value, unknown = stored.read(b'[{"name":"a","new":1},{"name":"b","new":2}]', True)
    assert "in two holds" in refusal(list[Tag], [value[1], Tag("c")], unknown)
    value.append(Tag("c"))
    stored.write(value, unknown)
    del value[0]
    assert stored.write(value, unknown) == b'[{"name":"b","new":2},{"name":"c"}]'


def test_an_object_with_unknown_fields_cannot_move_to_another_value():
    lines, unknown = StoredType(list[Line]).read(b'[{"new":1}]', True)
    assert "from another stored value" in refusal(Cart, Cart(lines))
    del unknown  # Its ids may now be those of other objects.
    round_trip(Cart, Cart(lines))


class Closed(msgspec.Struct, forbid_unknown_fields=True):
    count: int = 0


class ClosedModel(BaseModel, extra="forbid"):
    count: int = 0


class Listed(msgspec.Struct, array_like=True):
    count: int = 0


@dataclass
class Sorted:
    lines: list[Line] = field(default_factory=list)

    def __post_init__(self):
        self.lines.sort(key=lambda line: line.sku)


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        (Closed, {"new": 1}),
        (ClosedModel, {"new": 1}),
        (Listed, [1, 2]),
        (list[Point], [[1, 2]]),
        (set[Tag], [{"new": 1}, {"new": 2}]),
        (Sorted, {"lines": [{"sku": "b", "new": 1}, {"sku": "a"}]}),
        (Profile, {"address": {"city": "Rome", "new": 1}}),
    ],
)
def test_a_row_fails_if_its_unknown_fields_cannot_be_kept(kind, data):
    with pytest.raises(StoredValueError, match="cannot be read"):
        StoredType(kind).read(row_of(data), True)


def test_a_field_under_another_alias_is_not_unknown():
    class Renamed(BaseModel):
        name: str = Field("", validation_alias=AliasChoices("name", "old"))

    stored = StoredType(Renamed)
    assert stored.write(*stored.read(b'{"old":"a"}', True)) == b'{"name":"a"}'


def test_upgrade_gets_only_rows_from_the_database():
    def upgrade(data):
        data["count"] = data.pop("dozens") * 12
        return data

    stored = StoredType(Line, upgrade)
    row = stored.write(*stored.read(b'{"dozens":2,"new":1}', True))
    assert row == b'{"sku":"","count":24,"new":1}'
    assert stored.read(row, False)[0] == Line(count=24)
    with pytest.raises(StoredValueError, match="its upgrade fails with KeyError"):
        stored.read(row, True)


# -- drawn values -----------------------------------------------------------------------

SAMPLES = {
    int: [0, -(2**63), 2**70],
    float: [0.1, -0.0, 1e300, math.nan],
    str: ["", "1", "é\0", "\udc80"],
    bool: [True],
    bytes: [b"", b"abcd", b"\xff"],
    date: [date.max],
    Decimal: [Decimal("1.0"), Decimal("1E+3")],
    Color: [Color.RED],
    Any: [None, [1, "a"], {"a": 1.0}, (1,), {2: 3}],
}


def draw_type(rng, depth):
    """Return a hint, and a function that draws a value, which now and then has another type."""
    shape = rng.choice(["list", "dict", "set", "optional", "record"]) if depth else "leaf"
    if shape in ("leaf", "set"):
        hint = rng.choice([int, str, date] if shape == "set" else list(SAMPLES))
        if shape == "set":
            return set[hint], lambda: set(rng.choices(SAMPLES[hint], k=2))
        return hint, lambda: rng.choice(SAMPLES[rng.choice([hint] * 30 + list(SAMPLES))])
    hint, draw = draw_type(rng, depth - 1)
    if shape == "list":
        return list[hint], lambda: [draw() for _ in range(rng.randrange(3))]
    if shape == "dict":
        key = rng.choice([int, str, date])
        return dict[key, hint], lambda: {rng.choice(SAMPLES[key]): draw()}
    if shape == "optional":
        return hint | None, lambda: rng.choice([None, draw()])
    kind = holder(rng.choice(["dataclass", "dataclass", "attrs", "struct"]), hint)
    return kind, lambda: kind(draw())


def exactly(value):
    """Return what differs between two values of which any part has another class."""
    if isinstance(value, set):
        return sorted(map(repr, value))
    if isinstance(value, list | tuple | dict):
        parts = value.items() if isinstance(value, dict) else enumerate(value)
        return type(value), [(repr(key), exactly(each)) for key, each in parts]
    if hasattr(value, "part"):
        return type(value), exactly(value.part)
    is_number = type(value) in (int, float)  # An int may become the equal float.
    return value if is_number else repr(value)


def with_new_fields(data, rng):
    """Return JSON as newer code would write it, with a further field in some objects."""
    if isinstance(data, list):
        return [with_new_fields(each, rng) for each in data]
    if not isinstance(data, dict):
        return data
    new = {"new": rng.random()} if "part" in data and rng.random() < 0.7 else {}
    return {key: with_new_fields(each, rng) for key, each in data.items()} | new


def test_a_drawn_value_comes_back_exactly_or_is_refused():
    rng, outcomes = random.Random(1), Counter()
    for _ in range(120):
        hint, draw = draw_type(rng, rng.randrange(4))
        stored = StoredType(list[hint])
        for value in ([draw()] for _ in range(10)):
            try:
                row = stored.write(value, None)
            except StoredValueError:
                outcomes["refused"] += 1
                continue
            got, unknown = stored.read(row, True)
            assert (exactly(got), unknown) == (exactly(value), None)
            assert stored.write(got, None) == row
            newer = with_new_fields(json.loads(row), rng)
            got, unknown = stored.read(row_of(newer), True)
            assert json.loads(stored.write(got, unknown)) == newer
            outcomes["plain" if unknown is None else "kept"] += 1
    assert min(outcomes[each] for each in ("refused", "plain", "kept")) > 100


# -- values that are not read back ------------------------------------------------------------


@dataclass
class Plain:
    count: int = 0
    note: str | None = None
    price: float = 0.0
    words: list[str] = field(default_factory=list)
    prices: dict[str, list[float]] = field(default_factory=dict)
    lines: list[Line] = field(default_factory=list)


class Text(str):
    __slots__ = ()


@pytest.mark.parametrize(
    ("name", "part"),
    [
        ("count", True),
        ("count", 2**64),
        ("note", Text("a")),
        ("note", "\ud800"),
        ("price", math.inf),
        ("words", ("a",)),
        ("words", [next(iter(Color))]),
        ("prices", OrderedDict(a=[1.0])),
        ("prices", {1: [1.0]}),
        ("prices", {"a": [math.nan]}),
        ("lines", [{"item": "bolt"}]),
        ("stray", 1),
    ],
)
def test_the_quick_check_passes_nothing_that_would_change(name, part):
    value = Plain(1, "é", 0.5, ["a"], {"a": [1.0]})
    assert exact_check(Plain)(value)
    assert StoredType(Plain).read(StoredType(Plain).write(value, None), True) == (value, None)
    setattr(value, name, part)
    with pytest.raises(StoredValueError):
        StoredType(Plain).write(value, None)


@pytest.mark.parametrize(
    "hint",
    [Annotated[int, msgspec.Meta(ge=0)], dict[int, str], dict[str, Any], list[date], Cat, Sizes],
)
def test_a_hint_with_rules_of_its_own_has_no_quick_check(hint):
    assert exact_check(hint) is None
