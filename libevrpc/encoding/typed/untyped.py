"""Writes a value by its own type, where the annotation is `Any` or is not known."""

import enum
import re
from collections.abc import Callable, Hashable, Iterable
from functools import lru_cache
from itertools import chain
from uuid import UUID

import msgspec
from msgspec.msgpack import Ext

from libevrpc.encoding.typed.contents import held
from libevrpc.encoding.typed.other_types import (
    SCALARS,
    TIMES,
    Plain,
    Value,
    have_whole_minutes,
    in_whole_minutes,
    is_array_value,
    is_locked,
    is_model,
    is_secret,
    simplified,
)
from libevrpc.encoding.typed.own_types import REGISTERED, conversion_for
from libevrpc.encoding.typed.problems import UnfitError, unsendable
from libevrpc.encoding.typed.records import KEPT_MAX, Record, record_of
from libevrpc.encoding.typed.writing import Writing, Written, unwrapped

_AS_THEY_ARE = SCALARS - TIMES
_CONTAINERS = frozenset({dict, list, tuple})
_ARRAYS = (list, tuple, set, frozenset)
_SURROGATE = re.compile("[\ud800-\udfff]")
_LEVELS_SCANNED_MAX = 8
"""A deeper value may contain itself, which `write_untyped` then finds out."""
_SAFE_KEY_TYPES: tuple[set[type], ...] = (set(), {str}, {int})
"""Keys of one of these types alone are sent as they are, and no two of them become equal."""
CLASS_WRITERS: list[Callable[[Value, Writing], Written | None]] = []
"""The functions that write objects by their classes. They call this module for each `Any` in a
class, so it cannot import them, and codec.py adds them here."""


def kinds_in_data(values: list[Value]) -> set[type] | None:
    """Return the classes within values that `write_untyped` would leave as they are; else None.

    It looks at one level of all values at a time, which leaves most of the work to loops in C.
    """
    found: set[type] = set()
    for _ in range(_LEVELS_SCANNED_MAX):
        found |= (kinds := set(map(type, values)))
        kinds -= _AS_THEY_ARE
        if not all(map(is_plain_enum, kinds - TIMES - _CONTAINERS)):
            return None
        if kinds & TIMES and not have_whole_minutes([v for v in values if type(v) in TIMES]):
            return None
        if kinds.isdisjoint(_CONTAINERS):
            return found
        # Each container counts once, or one that contains itself would multiply at each level.
        containers = {id(each): each for each in values if type(each) in _CONTAINERS}.values()
        maps = [each for each in containers if type(each) is dict]
        if (keys := set(map(type, chain.from_iterable(maps)))) not in _SAFE_KEY_TYPES:
            return None
        if str in keys and not _is_unicode("".join(chain.from_iterable(maps))):
            return None
        found |= {Hashable} if int in keys else set()  # JSON has no such keys
        arrays = [each for each in containers if type(each) is not dict]
        values = list(chain.from_iterable([*map(dict.values, maps), *arrays]))
    return None


@lru_cache(maxsize=KEPT_MAX)
def is_plain_enum(kind: type) -> bool:
    """Return True for an enum of texts or integers. msgspec would ignore its own `value`."""
    definers = [each for each in kind.__mro__ if "value" in vars(each)]
    if definers != [enum.Enum] or REGISTERED.keys() & kind.__mro__:
        return False
    return all(type(each.value) in (str, int) for each in vars(kind)["_member_map_"].values())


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
    refuse_surrogates(value)
    if set(map(type, value)) in _SAFE_KEY_TYPES:
        return written
    return with_keys([write_untyped(each, how) for each in value], list(written.values()), how)


def refuse_surrogates(keys: Iterable[Value]) -> None:
    """Raise UnfitError for a key that is no Unicode text. Pydantic would replace its characters."""
    if not _is_unicode("".join([each for each in keys if type(each) is str])):
        raise unsendable("a key has a lone surrogate")


def _is_unicode(text: str) -> bool:
    return text.isascii() or not _SURROGATE.search(text)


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
    if is_secret(value) and not how.is_result:
        if is_locked(value):
            raise unsendable("a secret from a result has only its mask; replace it or leave it out")
        return write_untyped(value.get_secret_value(), how)
    if record := record_of(kind):
        return _by_class(value, how) or fields_of(value, record)
    try:
        return simplified(value)
    except UnfitError:
        if written := _by_class(value, how):
            return written
        raise


def _by_class(value: Value, how: Writing) -> Written | None:
    return next(filter(None, (write(value, how) for write in CLASS_WRITERS)), None)


def fields_of(value: Value, record: Record) -> Plain:
    """Return the fields of an object. msgspec would miss those that only its class holds."""
    found = record.tag_map()
    has_no_aliases = record.is_pydantic and not is_model(record.kind)
    for each in record.fields.values():
        part = held(value, each.name, msgspec.UNSET)
        if not (part is msgspec.UNSET or each.stays_local or record.omits(each, part)):
            found[each.name if has_no_aliases else each.key] = part
    return tuple(found.values()) if record.is_array else found
