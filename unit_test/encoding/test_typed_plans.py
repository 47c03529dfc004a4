"""Each shortcut gives the messages, values and errors of the general way."""

import math
import random
from collections import OrderedDict
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID, uuid4

import msgspec
import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    Field,
    Json,
    PlainSerializer,
    SecretStr,
    field_validator,
)

from libevrpc import RpcError
from libevrpc.encoding.protobufs import JSON_FOR_HTTP, ContentType
from libevrpc.encoding.typed import codec, plans
from libevrpc.encoding.typed.codec import Codec
from libevrpc.encoding.typed.models import fields
from unit_test.support.codecs import BOTH, failing, never_dump, one, passed, shown
from unit_test.support.models import model_kind, state_of, without_excluded
from unit_test.support.typed import TYPES, Card, Cash, Line, Link, Part, exactly


@dataclass
class Checked:
    count: int
    size: int = None

    def __post_init__(self):
        assert self.count


@dataclass
class Unfit:
    size: int = None


@dataclass
class Noted:
    serial: int
    note: str | None = None
    share: float = 0.5


@dataclass
class Private(Link):
    owner: str = "secret"


@dataclass(frozen=True)
class Tag:
    name: str = "a"


def noted(rng):
    return rng.choice(
        [Noted(1), Noted(2, "a", 1), {"serial": 4}, {"serial": 3, "note": "", "share": 1}]
    )


HINTS = TYPES | {
    "many defaults": (dict[str, tuple[Noted | None, ...]], lambda rng: {"a": [noted(rng), None]}),
    "set of defaults": (frozenset[Tag], lambda rng: [Tag(), Tag()]),
    "post_init": (list[Checked], lambda rng: [Checked(rng.randrange(1, 9))]),
    "unfit": (Unfit, lambda rng: Unfit()),
    "null": (list[str | None], lambda rng: [None, rng.choice(["null", "é", "\x7f", "a"])]),
    "nan": (dict[int, float | None], lambda rng: {1: None, 2: rng.choice([math.nan, math.inf])}),
    "defaults": (Noted, lambda rng: rng.choice([Noted(1), Noted(2, "é", math.nan), {"serial": 3}])),
    "subclass": (Link, lambda rng: Private("a")),
}


@pytest.mark.parametrize(
    ("hint", "plan"),
    [
        (list[Line], plans.DirectPlan),
        (Unfit, plans.PackedPlan),
        (dict[str, datetime], plans.NativePlan),
        (Any, plans.NativePlan),
        (list[Path], plans.GeneralPlan),
        (Part, plans.GeneralPlan),
        (list[Checked], plans.PostInitPlan),
    ],
)
def test_a_hint_gets_its_plan(hint, plan):
    assert type(Codec(hint).plan) is plan


def general_plan(hint, form):
    plan = plans.GeneralPlan(hint, form)
    if isinstance(plans.plan_for(hint, form), plans.PostInitPlan):
        return plans.PostInitPlan(plan)
    return plan


def outcomes(hint, value, kind):
    """Return the message and the value, or the error, of an argument and of a result."""
    found = []
    for errno, write in (1003, Codec.encode), (2002, Codec.encode_checked):
        try:
            message = write(made := Codec(hint, "it", errno), value, kind)
            found.append(exactly(made.decode(message, kind)))
            if "set" not in str(hint):  # its order depends on how it was built
                found.append(message)
        except RpcError as error:
            found.append(str(error) if errno == 2002 else error.errno)  # either side may refuse
    return found


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize("name", HINTS)
def test_a_plan_agrees_with_the_general_one(name, kind, monkeypatch):
    hint, make = HINTS[name]
    rng = random.Random(name)
    wrong = [other(rng) for _, other in rng.sample(list(HINTS.values()), 6)]
    values = [make(rng), make(rng), make(rng), object(), *wrong]
    by_plan = [outcomes(hint, value, kind) for value in values]
    monkeypatch.setattr(codec, "plan_for", general_plan)
    assert [outcomes(hint, value, kind) for value in values] == by_plan


@dataclass
class Row:
    id: int
    note: str = ""


@pytest.mark.parametrize("kind", [JSON_FOR_HTTP, ContentType.MSGPACK])
def test_an_iterator_that_fails_is_no_shorter_result(kind):
    rows = Codec(list[Row], "result", 2002)
    with pytest.raises(RpcError, match=r"\[1\]\.note"):
        rows.encode_checked(iter([Row(1), Row(2, None), Row(3)]), kind)
    with pytest.raises((RpcError, ValueError), match="invalid literal"):
        rows.encode_checked(map(Row, map(int, "1x3")), kind)


def test_a_result_has_the_default_that_its_object_leaves_to_the_class():
    assert "note" not in vars(row := msgspec.convert({"id": 1}, Row))
    assert shown(list[Row], [row], ContentType.MSGPACK) == [{"id": 1, "note": ""}]


def test_the_keys_of_a_json_result_are_spelled_by_python_and_stay_distinct():
    assert Codec(dict[float, int], "result", 2002).encode_checked({1e-7: 1}, JSON_FOR_HTTP) == (
        b'{"1e-07":1}'
    )
    key = uuid4()
    with pytest.raises(RpcError, match="two keys"):
        Codec(dict[UUID, int], "result", 2002).encode_checked({key: 1, str(key): 2}, JSON_FOR_HTTP)


# -- Pydantic's own dump, beside the writing of each field --------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(n, n + 25) for n in (0, 25, 50, 75)])
def test_a_dump_arrives_as_the_fields_would(seeds, monkeypatch):
    cases = []
    for rng in map(random.Random, seeds):
        hint, make = model_kind(rng, 1)
        cases += [(hint, make(rng)) for _ in range(3)]
    by_dump = [without_excluded(state_of(passed(*each))) for each in cases]
    never_dump(monkeypatch)
    assert [without_excluded(state_of(passed(*each))) for each in cases] == by_dump


class Item(BaseModel):
    count: int = 1
    tags: list[str] = Field(default_factory=list)


class Order(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    email: str
    items: list[Item]
    payments: dict[str, list[Annotated[Card | Cash, Field(discriminator="kind")]]] = {}
    key: SecretStr | None = None
    note: str = Field("", exclude=True)

    @field_validator("email")
    @classmethod
    def lower(cls, text):
        runs.append(text)
        return text.lower()


runs = []


@pytest.fixture
def by_fields(monkeypatch):
    """The classes of the models that are written field by field."""
    classes, write = [], fields.FieldWriter.write

    def noting(self, value, *others):
        if isinstance(value, BaseModel):
            classes.append(type(value))
        return write(self, value, *others)

    monkeypatch.setattr(fields.FieldWriter, "write", noting)
    return classes


@BOTH
def test_an_everyday_order_is_dumped_and_validated_once_on_each_side(kind, by_fields):
    order = Order(email="A", items=[Item(), Item(count=2)], payments={"a": [Cash(), Card()]})
    runs.clear()
    assert state_of(passed(Order, order, kind)) == state_of(order)
    assert (by_fields, len(runs)) == ([], 2)


@pytest.mark.parametrize("more", [{"key": "a"}, {"note": "a"}, {"note": ""}])
def test_a_field_that_needs_writing_leaves_the_others_to_pydantic(more, by_fields):
    order = Order(email="a", items=[Item()] * 3, **more)
    expected = order.model_copy(update={"note": ""})
    expected.model_fields_set.remove("note")  # It is excluded.
    assert state_of(passed(Order, order)) == state_of(expected)
    assert by_fields == [Order]


def test_what_a_dump_would_lose_arrives():
    order = Order(email="a", items=[Item(), Item()])
    order.items[0].tags.append("changed in place")
    assert state_of(passed(Order, order)) == state_of(order)
    for hint, value in (Item, item := Item()), (Order, Order(email="a", items=[item])):
        item.tags = iter(["a"])
        assert "tags=['a']" in repr(passed(hint, value))


@pytest.mark.parametrize(
    ("hint_around", "around"),
    [
        (lambda model: model, lambda value: value),
        (lambda model: OrderedDict[str, model], lambda value: OrderedDict(a=value)),
        (lambda model: Json[model], lambda value: "{}"),
    ],
)
def test_the_receivers_factory_does_not_replace_the_senders(hint_around, around):
    where = ["client"]
    inner = one(str, Field(default_factory=lambda: where[0]))
    outer = one(hint_around(inner))
    message = Codec(outer).encode(value := outer(x=around(inner())))
    where[0] = "server"
    assert Codec(outer).decode(message) == value


def test_a_serializer_of_models_sets_no_fields():
    model = one(Annotated[list[Item], PlainSerializer(lambda x: [each.model_dump() for each in x])])
    assert not passed(model, model(x=[Item()])).x[0].model_fields_set


def test_no_validator_sees_the_mask_of_a_secret():
    seen = []
    model = one(Annotated[SecretStr, AfterValidator(lambda x: seen.append(x) or x)])
    passed(model, model(x="a"))
    assert set(seen) == {SecretStr("a")}


def test_a_class_cannot_hide_a_change_by_its_own_equality():
    class Equal(one(Annotated[int, AfterValidator(lambda x: x + 1)])):
        def __eq__(self, other):
            return True

    with failing("it.x: the value would arrive changed"):
        passed(Equal, Equal(x=1))
