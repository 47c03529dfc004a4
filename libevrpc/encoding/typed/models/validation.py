"""Makes the annotated value of what a handler returns, such as a dict or a row of an ORM."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from itertools import chain
from types import NoneType, SimpleNamespace
from typing import Any, get_args, get_origin

from msgspec import NODEFAULT

from libevrpc.encoding.hints import UNIONS
from libevrpc.encoding.typed.models.arguments import ArgumentWriter
from libevrpc.encoding.typed.models.schemas import (
    InvalidError,
    Schema,
    schema_of,
    to_json,
)
from libevrpc.encoding.typed.models.subclasses import check_withheld
from libevrpc.encoding.typed.other_types import (
    SCALARS,
    has_items,
    is_pydantic_class,
    is_table,
    simplified,
)
from libevrpc.encoding.typed.parts import Place, hints_in, place_of
from libevrpc.encoding.typed.problems import UnfitError, at, each_item
from libevrpc.encoding.typed.records import Record, held, holds, record_of
from libevrpc.errors import with_article


def validator_of(hint: Any) -> Callable[[Any], Any]:
    """Return a function that validates a result, but leaves the instances in it as they are.

    Pydantic would run a model's "after" and "wrap" validators again on an instance.
    """
    origin, arguments = get_origin(hint), get_args(hint)
    whole = _Validator(hint)
    if not any(map(is_pydantic_class, hints_in(hint, in_records=False))):
        return whole
    if origin is list:
        item = validator_of(arguments[0])
        return lambda value: each_item(item, value) if has_items(value) else whole(value)
    if origin is dict and arguments[0] is str:
        entry = validator_of(arguments[1])
        return lambda value: (
            {key: at(key, entry, each) for key, each in value.items()}
            if isinstance(value, Mapping) and {str}.issuperset(map(type, value))
            else whole(value)
        )
    if origin in UNIONS and len(arguments) == 2 and NoneType in arguments:
        other = validator_of(arguments[arguments[0] is NoneType])
        return lambda value: None if value is None else other(value)
    return whole


class _Validator:
    """Validates the values of a hint that are not instances of its classes."""

    def __init__(self, hint: Any) -> None:
        self._hint = hint
        marks = (getattr(each, "__metadata__", ()) for each in hints_in(hint, in_records=False))
        has_validators = any(hasattr(each, "func") for each in chain.from_iterable(marks))
        self._trusted = tuple(
            kind
            for kind, record in place_of(hint).records.items()
            if record.is_pydantic
            and record.config.get("revalidate_instances", "never") == "never"
            and not has_validators
        )

    @cached_property
    def _schema(self) -> Schema:
        return schema_of(self._hint)

    def __call__(self, value: Any) -> Any:
        if isinstance(value, self._trusted):
            return value
        readable = _readable(value, self._schema.place)
        try:
            return self._schema.validate(readable)
        except InvalidError as error:
            refusal = error
        # JSON's rules take more: a date as text in a strict model, and a UUID in place of a text.
        if not holds(value, lambda each: isinstance(each, Iterator)):
            with contextlib.suppress(UnfitError):
                plain = ArgumentWriter(keeps_masks=True).verified(value, self._schema)
                if refusal.errors and all(_is_in(plain, each) for each in refusal.errors):
                    return self._schema.read(to_json(plain))
        raise refusal


def _readable(value: Any, place: Place) -> Any:
    """Prepare the objects within a result that Pydantic would silently misread.

    Raises:
        UnfitError: an object is not what its annotation means.
    """
    kind = type(value)
    if kind in SCALARS or place.is_open:
        return value
    if kind is dict or kind is list:
        if SCALARS.issuperset(map(type, value.values() if kind is dict else value)):
            return value
        if kind is list:
            return each_item(_readable, value, place.items)
        return {key: at(key, _readable, each, place.of_key(key)) for key, each in value.items()}
    if isinstance(value, Mapping | SimpleNamespace) or place.record_for(kind):
        return value
    if place.items.members and is_table(value):
        return simplified(value)
    if not place.takes_only_models:
        return value
    if (source := record_of(kind)) and (view := _View.of(value, source, place)):
        return view
    if not any(_can_fill(value, each) for each in place.records.values()):
        wanted = " or ".join(each.__name__ for each in place.records)
        raise UnfitError(f"{with_article(kind.__name__)} has none of the fields of {wanted}")
    return value


def _can_fill(value: Any, record: Record) -> bool:
    """Return False if the model that is made of an object would consist of defaults alone."""
    fields = record.fields.values()
    if not fields or any(each.required for each in fields) or record.looks_at_input:
        return True
    names = (str(path[0]) for each in fields for path in (*each.read_paths, (each.name,)))
    return record.is_root_model or any(hasattr(value, each) for each in names)


class _View:
    """An object of another class with the aliases, exclusions and masks of that class."""

    def __init__(self, value: Any, replaced: dict[Any, Any]) -> None:
        self._value = value
        self._replaced = replaced

    @classmethod
    def of(cls, value: Any, source: Record, place: Place) -> _View | None:
        """Return the view for the models at a place; None if they can read the object itself."""
        by_key = {each.key: each for each in source.fields.values()}
        replaced: dict[str, Any] = {}
        for field in (field for each in place.records.values() for field in each.fields.values()):
            key = str(field.read_path[0])
            if (own := by_key.get(key) or source.fields.get(field.name)) is None:
                continue
            part = held(value, own.name, NODEFAULT)
            if own.is_excluded and not field.required:
                check_withheld(value, field)
                part = NODEFAULT
            elif own.serializers and not field.serializers and type(part) is str:
                part = schema_of(source.kind).dump(value, include={own.name}).get(own.key, part)
            elif own.name == key:
                continue
            replaced |= {key: part, field.name: part}
        return cls(value, replaced) if replaced else None

    def __getattr__(self, name: str) -> Any:
        if name not in self._replaced:
            return getattr(self._value, name)
        if self._replaced[name] is NODEFAULT:
            raise AttributeError(name)
        return self._replaced[name]


def _is_in(plain: Any, error: Any) -> bool:
    """Return False if the refused value is not in the JSON, so that it would become a default."""
    steps = list(error["loc"])
    while steps and isinstance(plain, dict | list):
        try:
            plain = plain[steps.pop(0)]
        except (LookupError, TypeError):  # the path also names the members of unions
            if not steps:
                return bool(error["type"] == "missing")
    return True


def validated_as_json(value: Any, schema: Schema) -> Any:
    """Return a value with the types of its fields, unless validation would change it otherwise."""
    return schema.read(to_json(ArgumentWriter(keeps_masks=True).verified(value, schema)))
