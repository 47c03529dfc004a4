"""Compares a value with what its receiver would make of it.

A receiver validates what it reads, and so runs a program's own code on a value that has passed
through that code already. This comparison finds out whether that changes the value.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Iterator, Mapping, Set
from typing import Any

from libevrpc.encoding.typed.other_types import JSON_SCALARS, SCALARS, TIMES, is_secret
from libevrpc.encoding.typed.parts import ANYWHERE, Place, places_in
from libevrpc.encoding.typed.problems import UnfitError
from libevrpc.encoding.typed.records import Record, held, record_of
from libevrpc.errors import with_article

_ARRAYS = (list, tuple, deque)
_ABSENT = object()
_SENT_ALIKE = "both are sent alike; use a union of classes that each have a Literal tag"
_CHANGED = (
    "the value would arrive changed, because it is validated again; let validators and"
    " __post_init__ leave their own results as they are, or pass a dict in place of the object"
)


class Comparison:
    """Finds the first difference between two values. Immutable, any thread.

    A value that does not have its annotated type may arrive as that type, and a value under `Any`
    as one of JSON's types. Neither is a difference.

    Args:
        validated: the whole value has been validated. Otherwise only the fields of its objects
            have, and the receiver's validators may change the rest.
        in_models: compare the fields of Pydantic's classes too.
        is_lenient: allow the usual clean-ups, which a field lacks if it was assigned. It is set
            for the fields of objects unless `validated` is.
    """

    def __init__(
        self, *, validated: bool = True, in_models: bool = True, is_lenient: bool = False
    ) -> None:
        self._reports_changes = validated
        self._in_models = in_models
        self._is_lenient = is_lenient
        self._in_objects = self if validated else Comparison(in_models=in_models, is_lenient=True)

    def difference(self, sent: Any, read: Any, place: Place) -> UnfitError | None:
        """Return the error that names the first difference; None if there is none."""
        kind = type(sent)
        if kind in SCALARS:
            return self._of_scalars(sent, read, place)
        if (record := record_of(kind)) and not isinstance(sent, tuple):
            return self._of_objects(sent, read, place)
        if is_secret(sent) and is_secret(read):
            return self.difference(sent.get_secret_value(), read.get_secret_value(), ANYWHERE)
        if isinstance(sent, _ARRAYS) and isinstance(read, (*_ARRAYS, Iterator)):
            return self._of_arrays(sent, list(read), place)
        if isinstance(sent, Mapping) and isinstance(read, Mapping):
            return self._of_maps(sent, read, place)
        if isinstance(sent, Mapping) and (record := place.record_for(type(read))):
            keys = {
                path[0]
                for each in record.fields.values()
                for path in (each.read_path, *each.read_paths)
            }
            if place.keys.members and not keys >= sent.keys():  # it was meant as the union's dict
                return _other_class(sent, read)
            return self._of_given_fields(sent, read, record)
        if isinstance(sent, Set) and isinstance(read, Set):
            declared = (each for each in sent if type(each) in place.items.classes)
            comparable = {each for each in declared if _is_comparable(type(each))}
            return None if comparable <= read else self._changed()
        return self._of_scalars(sent, read, place)

    def _of_scalars(self, sent: Any, read: Any, place: Place) -> UnfitError | None:
        if _are_equal(sent, read):
            return None
        if type(sent) is type(read):
            if self._is_lenient and type(sent) is str and _is_cleaned(sent, read):
                return None
            return self._changed()
        if place.is_open or place.classes.isdisjoint(type(sent).__mro__):
            return None
        is_member = read is not None and not place.classes.isdisjoint(type(read).__mro__)
        if is_member and not isinstance(sent, type(read) | None):
            return _other_class(sent, read)
        if self._reports_changes and not is_member and read is not None:
            return _other_class(sent, read, "its class does not validate it as that type")
        return self._changed()

    def _of_objects(self, sent: Any, read: Any, place: Place) -> UnfitError | None:
        if (declared := place.record_for(type(sent))) is None or place.is_open:
            return None
        if type(read) is not declared.kind:
            if type(read) is not type(sent):
                return _other_class(sent, read) if len(place.members) > 1 else self._changed()
            declared = record_of(type(read)) or declared  # a validator has chosen the subclass
        if declared.is_pydantic and not self._in_models:
            return None
        # The validators in the annotations of a plain dataclass run only when it is received.
        is_validated = declared.is_pydantic or declared.has_post_init
        comparison = self._in_objects if is_validated else self
        return next(iter(comparison.fields(sent, read, declared).values()), None)

    def fields(self, sent: Any, read: Any, record: Record) -> dict[str, UnfitError]:
        """Return the difference in each field of two objects that has one, by the field's name."""
        found = {}
        for field, place in places_in(record):
            one = held(sent, field.name, _ABSENT)
            other = held(read, field.name, _ABSENT)
            if one is other or one is _ABSENT or not field.is_compared:
                continue
            if type(one) in JSON_SCALARS and type(one) is type(other) and one == other:
                continue
            if error := self.difference(one, other, place):
                found[field.name] = error if record.is_root_model else error.within(field.name)
        if record.config.get("extra") == "allow" and getattr(sent, "model_extra", None):
            extra = {key: read.model_extra.get(key) for key in sent.model_extra}
            if error := self._of_maps(sent.model_extra, extra, ANYWHERE):
                found[""] = error
        return found

    def _of_given_fields(self, sent: Any, read: Any, record: Record) -> UnfitError | None:
        """Compare a dict that stands for an object; it may hold objects itself."""
        for field, place in places_in(record):
            if (key := field.read_path[0]) in sent and len(field.read_path) == 1:  # noqa: SIM102
                if error := self.difference(sent[key], held(read, field.name, None), place):
                    return error.within(key)
        return None

    def _of_arrays(self, sent: Any, read: list[Any], place: Place) -> UnfitError | None:
        if self._is_lenient and _is_deduplicated(sent, read):
            return None
        if len(sent) != len(read):
            return self._changed()
        if JSON_SCALARS.issuperset(map(type, sent)) and _are_equal(sent, read):
            return None
        for index, (one, other) in enumerate(zip(sent, read, strict=True)):
            if error := self.difference(one, other, place.at(index, False)):
                return error.within(index)
        return None

    def _of_maps(self, sent: Any, read: Any, place: Place) -> UnfitError | None:
        has_fixed_keys = any(each.is_dict for each in place.records.values())
        if len(sent) != len(read) and not has_fixed_keys:
            return self._changed()
        read_keys = list(read)
        for index, (key, one) in enumerate(sent.items()):
            inner = place.at(key, True)
            if key in read:
                error = self.difference(one, read[key], inner)
            elif has_fixed_keys:  # a TypedDict drops the keys that it does not declare
                error = self._changed() if inner.members else None
            else:
                error = self.difference(key, read_keys[index], place.keys)
                error = error or self.difference(one, read[read_keys[index]], inner)
            if error:
                return error.within(key)
        return None

    def _changed(self) -> UnfitError | None:
        return UnfitError(_CHANGED) if self._reports_changes else None


def _is_cleaned(sent: str, read: str) -> bool:
    cases = (str, str.lower, str.upper, str.title, str.capitalize, str.casefold)
    return any(read in (case(sent), case(sent.strip())) for case in cases)


def _is_deduplicated(sent: Any, read: list[Any]) -> bool:
    """Return True for the outcome of `list(set(items))`, whose order may change each time."""
    try:
        orders = {tuple(set(each)) for each in (sent, sent[::-1], read)}
        return list(set(sent)) == read and (len(read) < len(sent) or len(orders) > 1)
    except (TypeError, ValueError):  # an item has no hash
        return False


def _other_class(sent: Any, read: Any, reason: str = _SENT_ALIKE) -> UnfitError:
    one, other = (with_article(type(each).__name__) for each in (sent, read))
    return UnfitError(f"{one} would arrive as {other}, because {reason}")


def _are_equal(one: Any, other: Any) -> bool:
    """Return True for equal values, and for those that cannot be compared."""
    kind = type(one)
    try:
        if one == other or (one != one and other != other):  # NaN equals nothing
            return True
    except (ValueError, TypeError, ArithmeticError, RuntimeError):  # such as an array of numpy
        return True
    if kind is not type(other):
        return False
    if kind in TIMES:  # in a repeated hour, a time equals none of another zone (PEP 495)
        return bool(one.isoformat() == other.isoformat())
    return not _is_comparable(kind)


def _is_comparable(kind: Any) -> bool:
    return kind.__eq__ is not object.__eq__ or issubclass(kind, enum.Enum)
