"""Looks for what Pydantic's serializer would silently get wrong in the models within a value.

It reads one field of all objects of a class at a time, which leaves most of the work to loops in C.
"""

from __future__ import annotations

from datetime import datetime
from functools import lru_cache
from itertools import chain
from operator import itemgetter
from types import NoneType
from typing import Any

from libevrpc.encoding.typed.other_types import (
    SCALARS,
    TIMES,
    have_whole_minutes,
    is_model,
    pydantic_fields,
)
from libevrpc.encoding.typed.parts import Place, hints_in, places_in
from libevrpc.encoding.typed.records import KEPT_MAX, Record

_UNREMARKABLE = SCALARS - TIMES
_PLACES_UNGUARDED_MAX = 3
"""After so many places, each object is visited only once: objects may refer to each other."""


def load_fields(model: Any) -> bool:
    """Read the fields that a model lacks, so that an ORM loads them; return True if it has all.

    A row of SQLModel lacks all its fields after a commit, and would be written as `{}`.
    """
    names = pydantic_fields(type(model)).keys()
    for name in names - vars(model).keys():
        getattr(model, name, None)
    return bool(names <= vars(model).keys())


def has_alike_keys(value: dict[Any, Any]) -> bool:
    """Return True if Pydantic may write two keys as the same text, as it does 1 and "1"."""
    texts = (str(key).lower() if type(key) is bool else getattr(key, "value", key) for key in value)
    return len(set(map(str, texts))) < len(value)


def is_complete(
    value: Any, place: Place, *, as_argument: bool = False, subclasses: set[Any] | None = None
) -> bool:
    """Return False if a value has a fault that the serializer would not notice.

    These are a missing field, None in place of a value, a UTC offset with seconds, and two keys
    that are written alike.

    Args:
        as_argument: also for an object that is not exactly of its annotated class, and for a field
            that was not set but that the receiver would fill otherwise.
        subclasses: gets each subclass that stands for an annotated class, with the latter's record.
    """
    left, seen = [([value], place)], set[int]()
    for values, place in left:
        kinds = set(map(type, values))
        for kind in kinds - _UNREMARKABLE:
            alike: Any = values if len(kinds) == 1 else [v for v in values if type(v) is kind]
            if kind in TIMES:
                if not have_whole_minutes(alike):
                    return False
                continue
            if len(left) > _PLACES_UNGUARDED_MAX:
                alike = list({id(each): each for each in alike if id(each) not in seen}.values())
                seen.update(map(id, alike))
            is_declared = kind in place.classes or (place.is_open and kind in (dict, list))
            if as_argument and not is_declared:
                return False
            if issubclass(kind, dict):
                if len(set(map(type, chain.from_iterable(alike)))) > 1 and any(
                    map(has_alike_keys, alike)
                ):
                    return False
                left.append((list(chain.from_iterable(map(dict.values, alike))), place.entries))
            elif issubclass(kind, list | tuple | set | frozenset):
                left.append((list(chain.from_iterable(alike)), place.items))
            elif (record := place.record_for(kind)) is None:
                for each in alike if is_model(kind) else ():
                    load_fields(each)
            elif checks := _checks_of(record):
                if subclasses is not None and kind is not record.kind:
                    subclasses.add((kind, record))
                if not checks.have_values(alike) or (
                    as_argument and not checks.have_defaults(alike)
                ):
                    return False
                left += ((list(map(get, map(vars, alike))), inner) for get, inner in checks.inner)
            else:
                left += (
                    ([getattr(each, field.name, None) for each in alike], inner)
                    for field, inner in places_in(record)
                )
    return True


class _Checks:
    """The checks of the objects of one model.

    Attributes:
        inner: a getter and the place of each field that may hold models, times or dicts.
    """

    def __init__(self, record: Record) -> None:
        self._names = frozenset(record.fields)
        self._fields = record.fields
        names = [
            field.name
            for field, place in places_in(record)
            if not (place.is_open or NoneType in place.classes or field.default is None)
        ]
        # With a single name, `itemgetter` would return no tuple.
        self._never_none = itemgetter(names[0], *names) if names else lambda fields: ()
        self.inner = [
            (itemgetter(field.name), place)
            for field, place in places_in(record)
            if any(
                is_model(each) or each in (datetime, Any, object, dict)
                for each in hints_in(field.hint)
            )
            or (place.items.is_open and bool(place.items.members))
        ]

    def have_values(self, models: list[Any]) -> bool:
        """Return True if no field is missing, and None is only where it is allowed."""
        maps = list(map(vars, models))
        if not (all(map(self._names.issubset, maps)) or all(map(load_fields, models))):
            return False
        return NoneType not in set(map(type, chain.from_iterable(map(self._never_none, maps))))

    def have_defaults(self, models: list[Any]) -> bool:
        """Return True if each field is set, or has the value that a receiver would give it."""
        for model in models:
            for name in self._names - model.__pydantic_fields_set__:
                if not self._fields[name].is_default(vars(model)[name]):
                    return False
        return True


@lru_cache(maxsize=KEPT_MAX)
def _checks_of(record: Record) -> _Checks | None:
    return _Checks(record) if is_model(record.kind) else None
