"""Each shortcut gives the messages, values and errors of the general way."""

import json
import math
import random
import re
from collections import OrderedDict
from dataclasses import dataclass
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
    create_model,
    field_validator,
)

from libevrpc import RpcError
from libevrpc.encoding.objects import encode_value
from libevrpc.encoding.protobufs import ContentType
from libevrpc.encoding.typed import shortcuts
from libevrpc.encoding.typed.codec import JSON, Codec
from libevrpc.encoding.typed.forms import Form
from unit_test.support.codecs import BOTH, failing, one, passed, shown
from unit_test.support.models import state_of
from unit_test.support.typed import TYPES, Card, Cash, Link, Part, exactly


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
    "lossless model": (Part, lambda rng: rng.choice([Part(weight=1), {"weight": 2}])),
    "subclass": (Link, lambda rng: Private("a")),
}


def never_ready(form, value, how):
    written = form.write(value, how)
    return form._validated(written, how) if how.is_result else written  # noqa: SLF001


def outcomes(hint, value, kind):
    """Return the message and the value, or the error, of an argument and of a result."""
    found = []
    for errno, write in (1003, Codec.encode), (2002, Codec.encode_checked):
        try:
            message = write(made := Codec(hint, "it", errno), value, kind)
            found.append(exactly(made.decode(message, kind)))
            # The order of a set depends on how it was built, and an array's data has two forms.
            if not re.search("set|ndarray|NDArray", str(hint)):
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
    monkeypatch.setattr(Form, "sealed", never_ready)
    for each in "argument_writer", "result_writer", "model_reader":
        monkeypatch.setattr(shortcuts, each, lambda *_: None)
    assert [outcomes(hint, value, kind) for value in values] == by_plan


@dataclass
class Row:
    id: int
    note: str = ""


@pytest.mark.parametrize("kind", [JSON, ContentType.MSGPACK])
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
    assert Codec(dict[float, int], "result", 2002).encode_checked({1e-7: 1}, JSON) == (
        b'{"1e-07":1}'
    )
    key = uuid4()
    with pytest.raises(RpcError, match="two keys"):
        Codec(dict[UUID, int], "result", 2002).encode_checked({key: 1, str(key): 2}, JSON)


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


@BOTH
def test_an_everyday_order_is_dumped_and_validated_once_on_each_side(kind):
    order = Order(email="A", items=[Item(), Item(count=2)], payments={"a": [Cash(), Card()]})
    runs.clear()
    assert (passed(Order, order, kind), len(runs)) == (order, 2)


@pytest.mark.parametrize("more", [{"key": "a"}, {"note": "a"}, {"note": ""}])
def test_a_field_that_needs_writing_leaves_the_others_alone(more):
    order = Order(id=uuid4(), email="a", items=[Item()] * 3, **more)
    expected = order.model_copy(update={"note": ""})
    expected.model_fields_set.remove("note")  # It is excluded.
    assert state_of(passed(Order, order)) == state_of(expected)


def test_what_a_dump_would_lose_arrives_or_is_refused():
    order = Order(email="a", items=[Item(), Item()])
    order.items[0].tags.append("changed in place")
    assert passed(Order, order) == order
    for hint, value in (Item, item := Item()), (Order, Order(email="a", items=[item])):
        item.tags = iter(["a"])
        with pytest.raises(RpcError, match="tags: value cannot be sent: a list_iterator"):
            passed(hint, value)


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


def test_a_subclass_arrives_as_the_class_of_each_place():
    class Base(BaseModel):
        kind: str

    class Admin(Base):
        key: UUID = Field(default_factory=uuid4)

    class Guest(Base):
        kind: str = "guest"

    team = create_model("Team", members=(list[Base], ...), lead=(Admin, ...))
    admin = Admin(kind="admin")
    assert passed(team, team(members=[admin], lead=admin)).lead == admin
    assert passed(list[Base], [Guest()]) == [Base(kind="guest")]


class Node(BaseModel):
    parent: Node | None = None
    children: list[Node] = []


def test_a_circle_through_an_unset_field_or_through_data_is_refused():
    root = Node()
    root.children.extend([Node(parent=root), Node(parent=root)])
    data = {"children": []}
    data["children"] += [data] * 5000
    for value in root, data:
        with failing("body: values are nested too deeply"):
            passed(Node, value)


def test_only_the_fields_with_code_are_read_back():
    order = Order(email="a", items=[Item()])
    assert Codec(Order).form.adapter.schema.skipped[Order] >= {"items", "id", "payments"}
    assert "email" not in Codec(Order).form.adapter.schema.skipped[Order]
    order.email = "A"
    with failing("it.email: the value would arrive changed"):
        passed(Order, order)


def test_json_has_no_needless_escapes_and_refuses_what_is_not_finite():
    rng = random.Random(1)
    texts = ["".join(rng.choices('a"\\\n\0\x7fé名😀\u2028', k=5)) for _ in range(200)]
    value = [None, 2**70, 0.5, {text: [text] for text in texts}]
    expected = json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode()
    assert Codec(Any).encode(value, JSON) == encode_value(value, JSON) == expected
    for number in math.nan, -math.inf:
        with failing("[4]: "):
            Codec(Any).encode([*value, number], JSON)
        with failing("[1]: "):
            Codec(Any).encode([None, number], JSON)
