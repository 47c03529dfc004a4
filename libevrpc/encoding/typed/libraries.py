"""Finds out whether msgspec or Pydantic can carry an annotation, and whether they differ."""

import dataclasses
import sys
from collections import abc
from datetime import timedelta
from types import NoneType
from typing import Any, get_args

import msgspec

from libevrpc.encoding.hints import UNIONS, Hint, marks_of, origin_of, shown, union_of
from libevrpc.encoding.typed.other_types import BYTES, is_field_info
from libevrpc.encoding.typed.places import hints_in, place_of, places_in
from libevrpc.encoding.typed.records import Record, record_of
from libevrpc.errors import UsageError

ARRAYS: dict[Hint, type] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    frozenset: frozenset,
    tuple: tuple,
}
"""The class as which each kind of collection arrives."""
MAPS: dict[Hint, type] = dict.fromkeys((dict, abc.Mapping, abc.MutableMapping), dict)
if sys.version_info >= (3, 15):
    MAPS[frozendict] = frozendict  # noqa: F821 - PEP 814
CONSTRAINTS = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz")
_LENGTH_RULES = ("MinLen", "MaxLen", "Len")
"""Classes of the package annotated_types, whose attributes have the names of `msgspec.Meta`."""
HINT_ERRORS = (TypeError, ValueError, AttributeError, SyntaxError, NotImplementedError)
"""What msgspec raises for an annotation."""


def needs_pydantic(record: Record) -> bool:
    """Return True for a class that only Pydantic reads as it is written."""
    if record.is_pydantic:
        return True
    fields = record.fields.values()
    declared = getattr(record.kind, "__dataclass_fields__", {}).values()
    if any("InitVar" in str(each.type) for each in declared):
        raise UsageError(f"{shown(record.hint)} cannot be carried: its objects keep no InitVar")
    if getattr(record.kind, "__pydantic_config__", {}).get("arbitrary_types_allowed"):
        # Only this configuration lets Pydantic skip an unknown member, as in `str | IO[bytes]`.
        for hint in hints_in(*(each.hint for each in fields), in_records=False):
            if origin_of(hint) in UNIONS:
                others = place_of(hint).classes - place_of(hint).records.keys()
                if problem_for_msgspec(union_of([*others, None])):
                    return True
    if not (declared or record.is_dict):  # Pydantic reads no Struct and no attrs class
        return False
    return any(is_field_info(each.default) or describes_field(each.hint) for each in fields)


def problem_for_msgspec(hint: Hint) -> str:
    """Return why msgspec refuses a hint; empty: it does not."""
    try:
        msgspec.json.Decoder(hint)
    except HINT_ERRORS as exc:
        return str(exc).partition(" - type `")[0]
    return ""


def is_for_pydantic(mark: object) -> bool:
    """Return True for a mark of an `Annotated` that msgspec would silently ignore."""
    kind = mark if isinstance(mark, type) else type(mark)
    packages = {each.__module__.partition(".")[0] for each in kind.__mro__}
    return not packages.isdisjoint({"pydantic", "annotated_types"})


def is_constraint(mark: object) -> bool:
    """Return True for a `msgspec.Meta` that limits values, and does not only describe them."""
    is_meta = isinstance(mark, msgspec.Meta)
    return is_meta and any(getattr(mark, name) is not None for name in CONSTRAINTS)


def length_limits(marks: tuple[Any, ...]) -> dict[str, Any] | None:
    """Return the limits of a length in Pydantic's marks; None if they have any other rule."""
    rules = []
    for mark in marks:
        if is_field_info(mark):
            rules += mark.metadata
        else:
            rules.append(mark)
    limits: dict[str, Any] = {}
    for rule in rules:
        if getattr(rule, "__dict__", {}).keys() == {"union_mode"}:  # it only chooses a member
            continue
        if type(rule).__name__ not in _LENGTH_RULES:
            return None
        limits |= dataclasses.asdict(rule)
    return limits


def describes_field(hint: Hint) -> bool:
    """Return True if a `Field(...)` in a hint says what only the class around it can honour."""
    for info in filter(is_field_info, marks_of(hint)):
        has_alias = info.validation_alias or info.serialization_alias
        if has_alias or info.exclude or not info.is_required():
            return True
    return False


def differs_in_pydantic(union: Hint) -> bool:
    """Return True if Pydantic may send a part of a union otherwise than its form does."""
    for hint in hints_in(union, in_models=False):
        # It writes bytes as UTF-8 text, and durations with years, which msgspec does not read.
        if hint in (*BYTES, Any, object, timedelta):
            return True
        inner = list(get_args(hint))
        if inner and origin_of(hint) in MAPS and inner[0] is not str:
            return True  # it writes each key as text, also in msgpack
        if (record := record_of(hint)) and not record.is_pydantic:
            if _has_own_rules(record):
                return True
            inner += (field.hint for field in record.fields.values())
        # A container without type arguments holds `Any`.
        if any(each in (*ARRAYS, *MAPS) for each in inner):
            return True
    return False


def _has_own_rules(record: Record) -> bool:
    """Return True for a class of which Pydantic would not make the object that was sent."""
    if record.has_post_init:  # it would change a result a second time
        return True
    for field, place in places_in(record):
        has_unfit_default = field.default is None and not (
            place.is_open or NoneType in place.classes
        )
        if has_unfit_default or not field.is_in_init:
            return True
    return False
