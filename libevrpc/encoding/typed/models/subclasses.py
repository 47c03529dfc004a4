"""Keeps on the server what a subclass holds back, although its base class serialises it.

Pydantic writes an instance by its annotated class. It so ignores that a subclass excludes or masks
one of the fields. And it writes what a serializer returns by its own class, with all its fields.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from libevrpc import compat
from libevrpc.encoding.typed.models.schemas import schema_of
from libevrpc.encoding.typed.other_types import is_model
from libevrpc.encoding.typed.parts import Place, hints_in, place_of, places_in
from libevrpc.encoding.typed.problems import UnfitError, at
from libevrpc.encoding.typed.records import (
    KEPT_MAX,
    Field,
    Record,
    held,
    objects_in,
    record_of,
)


def sends_subclasses(declared: Record) -> bool:
    """Return True if a subclass's fields are sent as extra fields, as 0.2.0 sent them."""
    return declared.config.get("extra") == "allow" and compat.like_0_2()


def needs_narrowing(kind: type, declared: Record) -> bool:
    """Return True if `narrow` changes the JSON of an instance of this subclass."""
    return bool(_overridden(kind, declared)) or sends_subclasses(declared)


@lru_cache(maxsize=KEPT_MAX)
def _overridden(kind: type, declared: Record) -> list[tuple[Field, Field]]:
    """Return the declared fields that a subclass writes otherwise, each with its own field."""
    own = record_of(kind) or declared
    pairs = ((each, own.fields[name]) for name, each in declared.fields.items())
    return [
        (field, other)
        for field, other in pairs
        if other.is_excluded > field.is_excluded or other.serializers not in ((), field.serializers)
    ]


def narrow(value: Any, data: Any, place: Place) -> None:
    """Correct the JSON of a value in place; raise UnfitError if a required field is held back."""
    if not isinstance(data, dict | list) or place.has_mark("SerializeAsAny"):
        return
    record = place.record_for(type(value))
    if any(type(each).__name__.endswith("Serializer") for each in place.marks):
        _remove_own_fields(value, data, place)
    elif record and record.is_root_model:
        narrow(value.root, data, places_in(record)[0][1])
    elif record and isinstance(data, dict):
        _narrow_object(value, data, record)
    elif isinstance(value, Mapping) and isinstance(data, dict):
        for (key, each), written in zip(value.items(), data.values(), strict=False):
            at(key, narrow, each, written, place.at(key, True))
    elif isinstance(value, list | tuple | set | frozenset):
        for index, pair in enumerate(zip(value, data, strict=False)):
            at(index, narrow, *pair, place.at(index, False))


def _narrow_object(value: Any, data: dict[str, Any], record: Record) -> None:
    for field, place in places_in(record):
        correct = _remove_own_fields if field.serializers else narrow
        at(field.key, correct, held(value, field.name, None), data.get(field.key), place)
    kind: Any = type(value)
    if kind is record.kind or not is_model(kind):
        return
    for field, own in _overridden(kind, record):
        if field.key not in data:
            continue
        if not own.is_excluded:
            data[field.key] = schema_of(kind).dump(value, include={own.name})[own.key]
        elif field.required:
            raise UnfitError(f"{kind.__name__} excludes this required field").within(field.key)
        else:
            data |= schema_of(record.kind).dump(record.kind.model_construct(), include={field.name})
    if sends_subclasses(record):
        data |= schema_of(kind).dump(value, exclude=set(record.fields))


def _remove_own_fields(value: Any, data: Any, place: Place) -> None:
    """Remove the fields of subclasses from what a serializer has made, in whichever order."""
    within = place_of(*hints_in(*place.hints))
    kinds = set(map(type, objects_in(value)))
    for own in filter(None, map(record_of, kinds)):
        if (declared := within.record_for(own.kind)) and not within.has_mark("SerializeAsAny"):
            written = {each.key for each in own.fields.values() if not each.is_excluded}
            names = own.fields.keys() - declared.fields.keys()
            computed = own.computed_fields.keys() - declared.computed_fields.keys()
            private = {own.fields[name].key for name in names}
            private |= {own.computed_fields[name].alias or name for name in computed}
            _remove_keys(data, written, private)


def _remove_keys(data: Any, written: set[str], private: set[str]) -> None:
    left = [data]
    for each in left:
        if isinstance(each, dict) and each.keys() >= written:
            for key in private:
                each.pop(key, None)
        if isinstance(each, dict | list):
            left += each.values() if isinstance(each, dict) else each
