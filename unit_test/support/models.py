"""Seeded Pydantic models as people write them, with values, subclasses and stored rows."""

import base64
import dataclasses
import itertools
import random
import re
import types
from collections.abc import Callable
from datetime import date, datetime, timedelta
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID, uuid4

import pydantic
from pydantic import AfterValidator, BeforeValidator, Field, PlainSerializer, SecretStr
from pydantic.alias_generators import to_camel

from unit_test.support.typed import Colour, moment, some, text


class Kind(NamedTuple):
    """A hint, and what makes a valid input for it from a `random.Random`."""

    hint: Any
    make: Callable[[random.Random], Any]


def small(rng):
    return rng.randrange(1, 5000)


Cents = Annotated[float, PlainSerializer(lambda cents: cents / 100)]
Words = Annotated[
    list[str],
    BeforeValidator(lambda value: str(value).split(",")),
    PlainSerializer(lambda words: ",".join(words), return_type=str),
]
SCALARS = [
    Kind(int, small),
    Kind(str, text),
    Kind(bool, lambda rng: rng.random() < 0.5),
    Kind(Decimal, lambda rng: Decimal(small(rng)) / 100),
    Kind(datetime, moment),
    Kind(date, lambda rng: moment(rng).date()),
    Kind(timedelta, lambda rng: timedelta(minutes=small(rng))),
    Kind(UUID, lambda rng: UUID(int=small(rng))),
    Kind(Colour, lambda rng: rng.choice([*Colour])),
    Kind(Path, lambda rng: f"a/{small(rng)}"),
    Kind(IPv4Address, lambda rng: f"127.0.0.{rng.randrange(256)}"),
    Kind(SecretStr, lambda rng: f"secret{small(rng)}"),
    Kind(Any, lambda rng: {text(rng): [small(rng), None]}),
    Kind(int | str, lambda rng: rng.choice([int, str])(small(rng))),
    Kind(pydantic.Base64Bytes, lambda rng: base64.b64encode(rng.randbytes(5))),
    Kind(Annotated[str, AfterValidator(str.lower)], lambda rng: f"Name{small(rng)}"),
    Kind(Annotated[str, PlainSerializer(lambda card: "*" + card[-1:])], text),
    Kind(Cents, small),
    Kind(Words, lambda rng: f"a,{small(rng)}"),
]
_numbers = itertools.count()


def any_kind(rng, depth):
    """Return the type of a field."""
    inner = model_kind(rng, depth - 1) if depth and rng.random() < 0.4 else rng.choice(SCALARS)
    return within(rng, inner) if rng.random() < 0.4 else inner


def within(rng, inner):
    """Return a container of a type."""
    hint, make = inner
    return rng.choice(
        [
            Kind(list[hint], some(make)),
            Kind(dict[str, hint], lambda rng: {text(rng): make(rng)}),
            Kind(dict[int, hint], lambda rng: {small(rng): make(rng)}),
            Kind(tuple[int, hint], lambda rng: (small(rng), make(rng))),
            Kind(hint | None, lambda rng: rng.choice([make(rng), None])),
        ]
    )


def model_kind(rng, depth):
    """Return a model or a tagged union of two. Some of its values are of a subclass."""
    if rng.random() < 0.8:
        made = Generated(rng, depth)
        return Kind(made.model, made.instance)
    members = [Generated(rng, depth, tag) for tag in ("one", "two")]
    hint = members[0].model | members[1].model
    if rng.random() < 0.5:
        hint = Annotated[hint, Field(discriminator="tag")]
    return Kind(hint, lambda rng: rng.choice(members).instance(rng))


def result_kind(rng):
    """Return a model whose values are instances, dicts, and objects with attributes."""
    made = Generated(rng, 2)
    makers = [made.instance, made.inputs, lambda rng: types.SimpleNamespace(**made.inputs(rng))]
    return Kind(made.model, lambda rng: rng.choice(makers)(rng))


def in_dataclass(inner):
    """Return a plain dataclass around a type."""
    kind = dataclasses.make_dataclass(f"Box{next(_numbers)}", [("größe", int), ("it", inner.hint)])
    return Kind(kind, lambda rng: kind(small(rng), inner.make(rng)))


class Generated:
    """A model with seeded fields and configuration, and a subclass with fields of its own."""

    def __init__(self, rng, depth, tag=None):
        names = rng.sample(
            ["first_name", "höhe", "item_count", "note", "名前"], rng.randrange(1, 5)
        )
        self._kinds = {name: any_kind(rng, depth) for name in names}
        hints = {name: each.hint for name, each in self._kinds.items()}
        body = {name: self._field(rng, name, each) for name, each in self._kinds.items()}
        if tag:
            hints["tag"], body["tag"] = Literal[tag], tag
        if rng.random() < 0.3:
            hints["token"], body["token"] = UUID, Field(default_factory=uuid4, exclude=True)
        if rng.random() < 0.4:
            body["is_computed"] = pydantic.computed_field(return_type=int)(property(lambda _: 5))
        body["model_config"] = {
            "extra": rng.choice(["ignore", "ignore", "forbid", "allow"]),
            "alias_generator": rng.choice([None, None, to_camel]),
            "populate_by_name": rng.random() < 0.3,
            "frozen": rng.random() < 0.2,
        }
        body |= {"__annotations__": hints, "__module__": __name__}
        self.model = type(f"Model{next(_numbers)}", (pydantic.BaseModel,), body)
        self._stored = pydantic.create_model("Stored", __base__=self.model, salt=(bytes, b"\xff"))

    @staticmethod
    def _field(rng, name, kind):
        aliases = ["alias", "serialization_alias", "validation_alias"]
        options = {rng.choice(aliases): f"{name}Alias"} if rng.random() < 0.3 else {}
        if rng.random() < 0.5:
            return Field(**options)
        default = pydantic.TypeAdapter(kind.hint).validate_python(kind.make(rng))
        options |= rng.choice([{"default": default}, {"default_factory": lambda: default}])
        return Field(**options, exclude=rng.random() < 0.1 or None)

    def inputs(self, rng):
        """Return the required fields and some others, by the keys that the model reads."""
        fields = self.model.model_fields
        return {
            fields[name].validation_alias or name: each.make(rng)
            for name, each in self._kinds.items()
            if fields[name].is_required() or rng.random() < 0.5
        }

    def instance(self, rng):
        """Return an object of the model or of its subclass."""
        extra = {"more": small(rng)} if self.model.model_config["extra"] == "allow" else {}
        return rng.choice([self.model, self.model, self._stored])(**self.inputs(rng), **extra)


def state_of(value, ignored=()):
    """Return all that a function sees of a value through its annotation, to compare it."""
    if isinstance(value, pydantic.BaseModel):
        kind = type(value).__base__ if type(value).__name__ == "Stored" else type(value)
        fields = {name: getattr(value, name) for name in kind.model_fields if name not in ignored}
        return kind, state_of(fields, ignored), value.model_fields_set, value.model_extra
    if dataclasses.is_dataclass(value):
        return type(value), state_of(vars(value), ignored)
    if isinstance(value, dict):
        return {key: state_of(each, ignored) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return type(value), [state_of(each, ignored) for each in value]
    return type(value), value.isoformat() if isinstance(value, datetime) else value


def without_excluded(value):
    """Return `state_of` a value, without the fields that stay with the caller.

    Tags and the values of factories do not show as set, since they may be sent though unset.
    """
    match value:
        case (type() as kind, dict(parts), set(names), extra):
            own = kind.model_fields
            kept = {name for name in own if own[name].exclude and not own[name].is_required()}
            parts = {name: each for name, each in parts.items() if name not in kept}
            sent = {name for name in own if name == "tag" or _may_be_sent(own[name])}
            return kind, without_excluded(parts), names - kept - sent, extra
        case dict():
            return {key: without_excluded(each) for key, each in value.items()}
        case list() | tuple():
            return list(map(without_excluded, value))
    return value


def _may_be_sent(field):
    """Return True for a field whose default is a secret or from a factory, or may hold one."""
    return field.default_factory is not None or bool(
        re.search("Model|Stored|Secret", repr(field.default))
    )
