"""Writes a value by its own type, where the annotation is `Any` or is not known."""

import enum
from collections.abc import Callable, Iterator
from itertools import chain
from uuid import UUID

import msgspec
from msgspec.msgpack import Ext

from libevrpc.encoding.typed.other_types import (
    SCALARS,
    TIMES,
    Plain,
    Value,
    has_pydantic,
    have_whole_minutes,
    in_whole_minutes,
    is_array_value,
    is_model,
    simplified,
)
from libevrpc.encoding.typed.own_types import REGISTERED, conversion_for
from libevrpc.encoding.typed.problems import UnfitError, unsendable
from libevrpc.encoding.typed.records import Record, record_of
from libevrpc.encoding.typed.writing import Purpose, Writing, Written, stays_with_caller, unwrapped

_AS_THEY_ARE = SCALARS - TIMES
_CONTAINERS = frozenset({dict, list, tuple})
_ARRAYS = (list, tuple, set, frozenset)
_LEVELS_SCANNED_MAX = 8
"""A deeper value may contain itself, which `write_untyped` then finds out."""
_SAFE_KEY_TYPES: tuple[set[type], ...] = (set(), {str}, {int})
"""Keys of one of these types alone are sent as they are, and no two of them become equal."""


def are_ready(values: list[Value]) -> bool:
    """Return True if `write_untyped` would change nothing in these values.

    It looks at one level of all values at a time, which leaves most of the work to loops in C.
    """
    for _ in range(_LEVELS_SCANNED_MAX):
        kinds = set(map(type, values)) - _AS_THEY_ARE
        if kinds & TIMES and not have_whole_minutes([v for v in values if type(v) in TIMES]):
            return False
        if kinds <= TIMES:
            return True
        for kind in kinds - TIMES - _CONTAINERS:
            if (parts_of := _taking_apart(kind, values)) is None:
                return False
            values = [parts_of(each) if type(each) is kind else each for each in values]
        # Each container counts once, or one that contains itself would multiply at each level.
        containers = {id(each): each for each in values if type(each) in _CONTAINERS}.values()
        maps = [each for each in containers if type(each) is dict]
        if set(map(type, chain.from_iterable(maps))) not in _SAFE_KEY_TYPES:
            return False
        arrays = [each for each in containers if type(each) is not dict]
        values = list(chain.from_iterable([*map(dict.values, maps), *arrays]))
    return False


def _taking_apart(kind: type, values: list[Value]) -> Callable[[Value], Value] | None:
    """Return what makes a container of an object that msgspec writes whole; else None."""
    if REGISTERED.keys() & kind.__mro__:
        return None
    if kind in (set, frozenset):
        return list
    # msgspec would ignore an enum's own property `value`.
    definers = [each for each in kind.__mro__ if "value" in vars(each)]
    if definers == [enum.Enum] and not record_of(kind):
        return lambda member: [member.value]
    return vars if _are_plain_dataclasses(kind, values) else None


def _are_plain_dataclasses(kind: type, values: list[Value]) -> bool:
    """Return True if the values of a class are dataclasses whose `__dict__` has just the fields."""
    record = record_of(kind)
    if not (record and record.has_attributes and hasattr(kind, "__dataclass_fields__")):
        return False
    if not kind.__dictoffset__:
        return False
    names = record.fields.keys()
    return all(vars(each).keys() == names for each in values if type(each) is kind)


def write_untyped(value: Value, how: Writing) -> Value:
    """Return a value in types that msgspec writes whole.

    Raises:
        UnfitError: a part of it cannot be sent.
    """
    kind = type(value)
    if kind in _AS_THEY_ARE:
        return value
    if kind not in _CONTAINERS:
        value = _outer_layer(value, how)
        if (kind := type(value)) not in _CONTAINERS:
            return value
    # These loops call no helper, so that each level of a value takes one of Python's frames.
    if kind is dict:
        written = value.copy()
        parts = value.items()
    elif _AS_THEY_ARE.issuperset(map(type, value)):
        return value
    else:
        written = list(value)
        parts = enumerate(value)
    for key, part in parts:
        if type(part) not in _AS_THEY_ARE:
            try:
                written[key] = write_untyped(part, how)
            except UnfitError as error:
                raise error.within(key) from None
    if kind is not dict:
        return kind(written)  # a tuple may be a key
    if set(map(type, value)) in _SAFE_KEY_TYPES:
        return written
    return with_keys([write_untyped(each, how) for each in value], list(written.values()), how)


def with_keys(keys: list[Value], values: list[Value], how: Writing) -> dict[Value, Value]:
    """Return the dict of written keys and values.

    Raises:
        UnfitError: a key cannot be sent, or two are sent alike, such as 1 and "1" in JSON.
    """
    keys = list(map(unwrapped, keys))
    try:
        sent = msgspec.to_builtins(dict.fromkeys(keys), str_keys=how.is_json)
    except TypeError as exc:
        raise unsendable(f"a key: {exc}") from None
    if len(sent) < len(keys):
        raise unsendable("two keys would become the same")
    return dict(zip(keys, values, strict=True))


def _outer_layer(value: Value, how: Writing) -> Value:
    """Return a value as a built-in container of its parts, or as one that needs no more work."""
    kind = type(value)
    if kind in TIMES:
        return in_whole_minutes(value)
    if conversion := conversion_for(value):
        return write_untyped(conversion.encoded(value), how)
    if isinstance(value, enum.Enum):
        return write_untyped(value.value, how)
    if isinstance(value, dict):
        return dict(value.items())
    if isinstance(value, _ARRAYS):
        return tuple(value)
    if isinstance(value, UUID | Ext | Written) or is_array_value(value):
        return value
    record = record_of(kind)
    # Under `Any`, a dataclass of Pydantic is sent like other dataclasses.
    if is_model(kind) or (record and record.is_pydantic and how.purpose is Purpose.BY_NAME):
        from libevrpc.encoding.typed.models.adapter import write_by_class

        return write_by_class(value, how)
    if record:
        return _fields_of(value, record, how)
    return _simplest(value, how)


def _fields_of(value: Value, record: Record, how: Writing) -> Plain:
    """Return the fields of an object. msgspec would miss those that only its class holds."""
    found = record.tag_map()
    for each in record.fields.values():
        if stays_with_caller(each, how):
            continue
        part = getattr(value, each.name, msgspec.UNSET)
        if part is not msgspec.UNSET and not record.omits(each, part):
            found[each.name if record.is_pydantic else each.key] = part
    if record.is_array:
        return tuple(found.values())
    return found


def _simplest(value: Value, how: Writing) -> Value:
    """Return an object of any other class as a built-in one."""
    try:
        return simplified(value)
    except UnfitError:
        # It may be a scalar that only Pydantic knows, such as an IP address.
        if isinstance(value, Iterator | type) or not has_pydantic():
            raise
        from libevrpc.encoding.typed.models.adapter import write_scalar

        if (written := write_scalar(value, how)) is None:
            raise
        return written
