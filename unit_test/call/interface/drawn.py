"""Draws a type, a changed version of it and values of both, and tells what arrives unchanged."""

import dataclasses
import enum
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import cache
from pathlib import Path
from random import Random
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, get_args, get_origin
from uuid import UUID

import attrs
import msgspec
import pydantic
from typing_extensions import TypedDict

from libevrpc.encoding.hints import union_of

_POSITIVE = Annotated[int, msgspec.Meta(gt=0)]
SCALARS = {
    None: [None],
    bool: [True, False],
    int: [3, 0, -7, 1],
    float: [1.5, 0.0, 2.0],
    str: ["text", "", "1", "a", "YWJj"],
    bytes: [b"abcd", b"", b"\xff\x00"],
    UUID: [UUID(int=5)],
    Decimal: [Decimal("1.50"), Decimal(2)],
    Path: [Path("a/b")],
    date: [date(2030, 1, 2)],
    datetime: [datetime(2030, 1, 2, 3, tzinfo=UTC), datetime(2030, 1, 2, 3, 4, 5, 6)],
    timedelta: [timedelta(seconds=3), timedelta(days=400)],
    Any: [1, "a", b"abcd", None, [1.5]],
    _POSITIVE: [3, 1],
    Annotated[int, pydantic.Field(ge=0)]: [3, 0],
    Annotated[int, pydantic.Field(gt=1)]: [3],
    Annotated[str, pydantic.Field(max_length=1)]: ["a", ""],
    Literal["a"]: ["a"],
    Literal["a", "b"]: ["a", "b"],
    Literal[1, "a", None]: [1, "a", None],
}
_STRUCTS = {
    "struct": {},
    "omitting": {"omit_defaults": True},
    "closed struct": {"forbid_unknown_fields": True},
    "array": {"array_like": True},
    "tagged": {"tag": True},
}
_MODELS = {"model": "ignore", "closed model": "forbid", "open model": "allow"}
STYLES = [*_STRUCTS, *_MODELS, "model", "dataclass", "dataclass", "attrs", "dict", "named tuple"]
_MEMBERS = ("Ua", "Ub", "Uc", "Ud")
"""The names of the members of unions without tags. None of them may arrive as another."""
_ABSENT = object()


@dataclass(frozen=True)
class Slot:
    """A field or a member of an enum. Its `identity` stays when it is renamed or moved."""

    identity: int
    name: str
    shape: Shape | None = None
    default_seed: int | None = None
    alias: str = ""
    value: Any = None


@dataclass(frozen=True)
class Shape:
    """A type: a scalar, a container of `parts`, an enum, or a class in one of the `STYLES`."""

    kind: Any
    parts: tuple[Shape, ...] = ()
    slots: tuple[Slot, ...] = ()
    name: str = ""


def draw(random: Random, depth: int = 2) -> Shape:
    roll = random.random() if depth else random.random() * 0.35
    if roll < 0.28:
        return Shape(random.choice(list(SCALARS)))
    if roll < 0.35:
        values = random.choice([(1, 2), ("a", "b"), ("a", "c", "d")])
        return Shape("enum", slots=tuple(Slot(i, f"M{i}", value=v) for i, v in enumerate(values)))
    if roll < 0.45:
        return Shape(random.choice(["list", "list", "set"]), (draw(random, depth - 1),))
    if roll < 0.5:
        key = Shape(random.choice([str, int, UUID]))
        return Shape("map", (key, draw(random, depth - 1)))
    if roll < 0.63:
        kind = random.choice(["union", "union", "tuple"])
        return Shape(kind, (draw(random, depth - 1), draw(random, depth - 1)))
    if roll < 0.7:
        style = random.choice(STYLES)
        return Shape("union", tuple(_tagged(random, style, tag, depth) for tag in "ab"))
    if roll < 0.76:
        return draw_untagged(random)
    slots = tuple(_slot(random, depth) for _ in range(random.randint(1, 3)))
    return Shape(random.choice(STYLES), slots=slots, name=f"C{random.randrange(99)}")


def draw_untagged(random: Random) -> Shape:
    """Return a union of classes that share some fields, alone or in a model."""
    names = random.sample(_MEMBERS, random.randint(2, 3))
    union = Shape("union", tuple(_untagged(random, name) for name in names))
    return random.choice([union, Shape("model", slots=(Slot(9, "f9", union),), name="Around")])


def _untagged(random: Random, name: str) -> Shape:
    slots = tuple(_shared_slot(random, e) for e in random.sample(range(1, 5), random.randint(1, 3)))
    style = random.choice([*_MODELS, "model", "model", "model", "dataclass"])
    return Shape(style, slots=slots, name=name)


def _shared_slot(random: Random, identity: int) -> Slot:
    kind = random.choice([int, int, str, float, Literal["a"], Literal["b"], Literal["a", "b"]])
    return Slot(identity, f"f{identity}", Shape(kind), random.choice([None, 1]))


def _changed_untagged(random: Random, shape: Shape) -> Shape:
    """Change the members of a union, or give one of them a field that another may have."""
    parts = shape.parts
    name = next(each for each in _MEMBERS if each not in [part.name for part in parts])
    added = _untagged(random, name)
    index = random.randrange(len(parts))
    slots = parts[index].slots
    slot = _shared_slot(random, random.randrange(1, 5))
    others = tuple(each for each in slots if each.identity != slot.identity)
    with_slot = _with(parts, index, replace(parts[index], slots=(*others, slot)))
    choices = [(added, *parts), (*parts, added), parts[::-1], parts[1:], *[with_slot] * 4]
    return replace(shape, parts=random.choice(choices))


def _tagged(random: Random, style: str, tag: str, depth: int) -> Shape:
    kind = Slot(
        0, "kind", Shape(Literal["a"] if tag == "a" else Literal["b"]), random.choice([0, None])
    )
    return Shape(style, slots=(kind, _slot(random, depth)), name=f"T{tag}")


def _slot(random: Random, depth: int) -> Slot:
    identity = random.randrange(1, 10**6)
    return Slot(identity, f"f{identity}", draw(random, depth - 1), random.choice([None, 1, 2]))


def changed(random: Random, shape: Shape) -> Shape:
    """Return a type with one change, at any depth."""
    inner = [each for each in shape.slots if each.shape]
    if shape.kind == "union" and shape.parts[0].name in _MEMBERS and random.random() < 0.5:
        return _changed_untagged(random, shape)
    if shape.name == "Around":
        return replace(shape, slots=(replace(inner[0], shape=changed(random, inner[0].shape)),))
    if shape.parts and random.random() < 0.7:
        index = random.randrange(len(shape.parts))
        return replace(shape, parts=_with(shape.parts, index, changed(random, shape.parts[index])))
    if inner and random.random() < 0.35:
        index = random.randrange(len(inner))
        slot = replace(inner[index], shape=changed(random, inner[index].shape))
        return replace(shape, slots=_with(shape.slots, index, slot))
    if shape.slots and random.random() < 0.9:
        return _changed_slots(random, shape)
    wider = Shape("union", random.choice([(shape, draw(random, 1)), (draw(random, 1), shape)]))
    choices = [wider, draw(random, 0), draw(random, 0), draw(random, 1), *shape.parts]
    if len(shape.parts) == 1:
        choices += [replace(shape, kind="set" if shape.kind == "list" else "list")] * 3
    if shape.kind == "tuple":
        choices += [Shape("list", shape.parts[:1])] * 2
    return random.choice(choices)


def _changed_slots(random: Random, shape: Shape) -> Shape:
    slots = shape.slots
    index = random.randrange(len(slots))
    slot = slots[index]
    choices = [_with(slots, index, replace(slot, name=f"{slot.name}x")), slots[::-1]]
    choices.append(slots[:index] + slots[index + 1 :] or slots)
    if shape.kind == "enum":
        choices.append((*slots, Slot(9, "M9", value=slot.value * 9)))
        choices.append(
            tuple(replace(a, value=b.value) for a, b in zip(slots, slots[::-1], strict=True))
        )
        return replace(shape, slots=random.choice(choices))
    if random.random() < 0.35:
        return replace(shape, kind=random.choice(STYLES), name=random.choice([shape.name, "D"]))
    choices += [(*slots, _slot(random, 1)), (_slot(random, 1), *slots)]
    choices += [_with(slots, index, replace(slot, default_seed=each)) for each in (None, 3)]
    choices.append(_with(slots, index, replace(slot, name=f"{slot.name}x", alias=slot.name)))
    return replace(shape, slots=random.choice(choices))


def _with(items: tuple[Any, ...], index: int, item: Any) -> tuple[Any, ...]:
    return (*items[:index], item, *items[index + 1 :])


@cache
def hint_of(shape: Shape) -> Any:
    """Return the annotation of a type. A library raises its own error if there is none."""
    parts = tuple(map(hint_of, shape.parts))
    if shape.kind == "union":
        members = get_args(union_of(parts))
        # The garbage collector crashes on a decoder of msgspec 0.23 for such a union.
        if _POSITIVE in members and tuple in map(get_origin, members):
            raise TypeError("a tuple beside a constrained number")
        if Any in members:
            raise TypeError("its other members mean nothing")
        return union_of(parts)
    if parts:
        return {"list": list, "set": frozenset, "tuple": tuple, "map": dict}[shape.kind][parts]
    if shape.kind == "enum":
        return enum.Enum("Choice", {each.name: each.value for each in shape.slots})
    return _class_of(shape) if shape.slots else shape.kind


def _class_of(shape: Shape) -> type:
    style, name = shape.kind, shape.name
    fields = [(each, hint_of(each.shape), _default_of(each)) for each in shape.slots]
    if style in _MODELS:
        made = {
            each.name: (
                hint,
                pydantic.Field(... if default is _ABSENT else default, alias=each.alias or None),
            )
            for each, hint, default in fields
        }
        config = pydantic.ConfigDict(extra=_MODELS[style])
        return pydantic.create_model(name, __config__=config, **made)
    if style == "dict":
        return TypedDict(
            name, {e.name: h if d is _ABSENT else NotRequired[h] for e, h, d in fields}
        )
    if style == "named tuple":
        return NamedTuple(name, [(each.name, hint) for each, hint, _ in fields])
    listed = []
    for each, hint, default in fields:
        options = {} if default is _ABSENT else {"default": default}
        if style in _STRUCTS:
            listed.append((each.name, hint, msgspec.field(name=each.alias or None, **options)))
        elif style == "attrs":
            listed.append((each.name, attrs.field(type=hint or type(None), **options)))
        else:
            listed.append((each.name, hint, dataclasses.field(**options)))
    if style in _STRUCTS:
        return msgspec.defstruct(name, listed, kw_only=True, **_STRUCTS[style])
    if style == "attrs":
        return attrs.make_class(name, dict(listed), kw_only=True)
    return dataclasses.make_dataclass(name, listed, kw_only=True)


def _default_of(slot: Slot) -> Any:
    if slot.default_seed is None:
        return _ABSENT
    return value_of(Random(slot.default_seed), slot.shape)


def value_of(random: Random, shape: Shape) -> Any:
    """Return a value of a type. It leaves about half of the fields with defaults unset."""
    kind = shape.kind
    if kind == "union":
        return value_of(random, random.choice(shape.parts))
    if kind == "tuple":
        return tuple(value_of(random, each) for each in shape.parts)
    if kind == "map":
        return {value_of(random, shape.parts[0]): value_of(random, shape.parts[1])}
    if shape.parts:
        items = [value_of(random, shape.parts[0]) for _ in range(2)]
        hashable = (each for each in items if not isinstance(each, list))
        return frozenset(hashable) if kind == "set" else items + items[:1]
    if kind == "enum":
        return random.choice(list(hint_of(shape)))
    if not shape.slots:
        return random.choice(SCALARS.get(kind, ["b"]))
    given = {}
    for slot in shape.slots:
        if slot.default_seed is None or kind == "named tuple" or random.random() < 0.5:
            key = slot.alias if slot.alias and kind in _MODELS else slot.name
            given[key] = value_of(random, slot.shape)
    return hint_of(shape)(**given)


def has_arrived(sent: Any, own: Shape, read: Any, other: Shape, needs: str) -> bool:
    """Return True if a received value means what was sent.

    Args:
        needs: whose fields must all have travelled: "sender", "receiver" or "neither".
    """
    if own.kind == "union" or other.kind == "union":
        return any(
            has_arrived(sent, mine, read, theirs, needs)
            for mine in _members_for(sent, own)
            for theirs in _members_for(read, other)
        )
    if own.kind == other.kind == "enum" and isinstance(read, enum.Enum):
        mine = next(each for each in own.slots if each.name == sent.name)
        theirs = next(each for each in other.slots if each.name == read.name)
        return sent.value == read.value and (
            mine.identity == theirs.identity
            or mine.identity not in [e.identity for e in other.slots]
        )
    if own.kind in STYLES and other.kind in STYLES:
        return _fields_have_arrived(sent, own, read, other, needs)
    if own.kind == other.kind == "map":
        pairs = zip(*sent.items(), own.parts, *read.items(), other.parts, strict=True)
        return all(has_arrived(*each, needs) for each in pairs)
    mine, theirs = _items_of(sent, own), _items_of(read, other)
    if mine is None or theirs is None:
        return _plain(sent) == _plain(read)
    if own.kind == "set":
        found = (any(has_arrived(*a, *b, needs) for b in theirs) for a in mine)
        return all(found)
    pairs = zip(mine, theirs, strict=False)
    return (len(mine) == len(theirs) or own.kind in STYLES or other.kind in STYLES) and all(
        has_arrived(*a, *b, needs) for a, b in pairs
    )


def _members_for(value: Any, shape: Shape) -> list[Shape]:
    if shape.kind == "union":
        return [each for part in shape.parts for each in _members_for(value, part)]
    classes = {"list": list, "set": frozenset, "tuple": tuple, "map": dict, "dict": dict}
    if shape.kind in classes:
        return [shape] * (type(value) is classes[shape.kind])
    if shape.kind is Any:
        return [shape]
    if shape.slots:
        return [shape] * (type(value) is hint_of(shape))
    return [shape] * (type(value) in {type(each) for each in SCALARS.get(shape.kind, ["b"])})


def _fields_have_arrived(sent: Any, own: Shape, read: Any, other: Shape, needs: str) -> bool:
    if own.name != other.name and own.name in _MEMBERS and other.name in _MEMBERS:
        return False
    mine, theirs = ({slot.identity: slot for slot in each.slots} for each in (own, other))
    if mine.keys().isdisjoint(theirs) and {own.kind, other.kind} <= {"array", "named tuple"}:
        return True  # Unrelated classes are sent alike, so the drawing does not say what is meant.
    needed = {"sender": mine, "receiver": theirs, "neither": {}}[needs]
    for identity in needed.keys() - (mine.keys() & theirs.keys()):
        if needed[identity].shape.kind not in (Literal["a"], Literal["b"]):
            return False
    for identity in mine.keys() & theirs.keys():
        a, b = _field(sent, mine[identity]), _field(read, theirs[identity])
        if a is _ABSENT or b is _ABSENT:
            if a is not b and mine[identity].shape.kind not in (Literal["a"], Literal["b"]):
                return False
        elif not has_arrived(a, mine[identity].shape, b, theirs[identity].shape, needs):
            return False
    return True


def _field(value: Any, slot: Slot) -> Any:
    return value.get(slot.name, _ABSENT) if type(value) is dict else getattr(value, slot.name)


def _items_of(value: Any, shape: Shape) -> list[tuple[Any, Shape]] | None:
    if shape.kind in ("list", "set"):
        return [(each, shape.parts[0]) for each in value]
    if shape.kind == "tuple":
        return list(zip(value, shape.parts, strict=False))
    if shape.kind in ("array", "named tuple"):
        return [(_field(value, each), each.shape) for each in shape.slots]
    return None


def _plain(value: Any) -> Any:
    if isinstance(value, enum.Enum):
        return value.value
    return str(value) if isinstance(value, UUID | Decimal | Path) else value
