"""Keeps on the server what a subclass holds back, although its base class serialises it.

Pydantic writes an instance by its annotated class. It so ignores that a subclass excludes or masks
one of the fields. And it writes what a serializer returns by its own class, with all its fields.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from libevrpc import compat
from libevrpc.encoding.typed.models.schemas import dump_scalar, schema_of
from libevrpc.encoding.typed.other_types import is_model, pydantic_fields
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
        if other.is_excluded > field.is_excluded
        or (other.serializers and not field.serializers)
        or (_model_serializers(own) and not _model_serializers(declared) and not field.serializers)
        or getattr(pydantic_fields(kind)[other.name], "exclude_if", None)
    ]


def _model_serializers(record: Record) -> Any:
    return record.is_pydantic and record.kind.__pydantic_decorators__.model_serializers


def check_withheld(value: Any, field: Field) -> None:
    """Raise UnfitError if a field that an object excludes would seem to have another value."""
    is_blank = field.starts_empty or field.default in (None, "", b"", [], {}, ())
    if not (is_blank or field.is_default(held(value, field.name, None))):
        text = f"{type(value).__name__} excludes this field, which has no empty default"
        raise UnfitError(text).within(field.key)


def outermost_in(value: Any) -> set[int]:
    """Return the ids of the objects in a result that lie within no other object."""
    left, seen = [value], {id(value)}
    for each in left:
        if isinstance(each, Mapping | list | tuple | set | frozenset | deque):
            parts = each.values() if isinstance(each, Mapping) else each
            new = {id(part): part for part in parts if id(part) not in seen}
            seen.update(new)
            left += new.values()
    return seen


def narrow(value: Any, data: Any, place: Place, outermost: set[int]) -> None:
    """Correct the JSON of a value in place. Raises as `check_withheld`.

    Only the `outermost` objects hold fields back. A model decides how its own fields are written.
    """
    if not isinstance(data, dict | list) or place.has_mark("SerializeAsAny"):
        return
    record = place.record_for(type(value))
    if any(type(each).__name__.endswith("Serializer") for each in place.marks):
        _remove_own_fields(value, data, place)
    elif record and record.is_root_model:
        narrow(value.root, data, places_in(record)[0][1], outermost)
    elif record and isinstance(data, dict):
        _narrow_object(value, data, record, outermost)
    elif isinstance(value, Mapping) and isinstance(data, dict):
        for (key, each), written in zip(value.items(), data.values(), strict=False):
            at(key, narrow, each, written, place.at(key, True), outermost)
    elif isinstance(value, list | tuple | set | frozenset):
        for index, pair in enumerate(zip(value, data, strict=False)):
            at(index, narrow, *pair, place.at(index, False), outermost)


def _narrow_object(value: Any, data: dict[str, Any], record: Record, outermost: set[int]) -> None:
    for field, place in places_in(record):
        part = held(value, field.name, None)
        if field.serializers or _model_serializers(record):  # they may reorder the items
            _remove_own_fields(part, data.get(field.key), place)
        else:
            at(field.key, narrow, part, data.get(field.key), place, outermost)
    kind: Any = type(value)
    if kind is record.kind or not is_model(kind) or id(value) not in outermost:
        return
    overridden = [each for each in _overridden(kind, record) if each[0].key in data]
    own_json = schema_of(kind).dump(value, include=set(record.fields)) if overridden else {}
    for field, own in overridden if isinstance(own_json, dict) else ():
        if own.key not in own_json:
            check_withheld(value, field)
            data[field.key] = dump_scalar(field.make_default())
        elif isinstance(held(value, field.name, None), str):  # a mask; other values keep their form
            data[field.key] = own_json[own.key]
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
