"""Writes defaults and other constants so that those of two programs can be compared."""

import enum
import hashlib
import json
import math
import re
from collections.abc import Mapping
from pathlib import PurePath

from msgspec import UNSET

from libevrpc.call.interface.format import FIELDS_KEY, HIDDEN, UNSTATED
from libevrpc.encoding.typed.contents import held, objects_in
from libevrpc.encoding.typed.other_types import SCALARS, Plain, Value, is_array_value
from libevrpc.encoding.typed.own_types import conversion_for
from libevrpc.encoding.typed.records import record_of

_DEPTH_MAX = 16
"""A default may contain itself."""
_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")
_COMPLETE_REPRS = tuple(each.__repr__ for each in (dict, set, frozenset, list, tuple))


def constant(value: Value, depth: int = 0) -> Plain:
    """Return a value in JSON's types, and the same ones in every process.

    A part that the `repr` of its holder does not show is `HIDDEN`.
    """
    if isinstance(value, enum.Enum):
        return constant(value.value, depth)
    if value is None or type(value) in (bool, int):
        return value
    if type(value) is str:  # JSON cannot hold half of a surrogate pair.
        return value.encode(errors="backslashreplace").decode()
    if type(value) is float and math.isfinite(value):
        return value
    if type(value) in SCALARS or isinstance(value, PurePath):
        return constant(str(value))
    if value is ... or depth > _DEPTH_MAX:
        return UNSTATED
    return _compound(value, depth + 1)


def _compound(value: Value, depth: int) -> Plain:
    if conversion := conversion_for(value):
        return if_shown(constant(conversion.encode(value), depth), value)
    if record := record_of(type(value)):
        sent = (name for name, field in record.fields.items() if not field.is_excluded)
        return {FIELDS_KEY: {name: _attribute(value, name, depth) for name in sent}}
    if isinstance(value, Mapping | set | frozenset | list | tuple):
        plain = _container(value, depth)
        return plain if type(value).__repr__ in _COMPLETE_REPRS else if_shown(plain, value)
    if is_array_value(value):
        return constant(value.tolist(), depth)
    # The text of an unknown object may not be meant for callers, so only its digest is shown.
    text = _ADDRESS.sub("", repr(value)).replace(f"{type(value).__module__}.", "")
    return f"<{type(value).__name__} {digest_of(text.encode(errors='replace'))}>"


def _attribute(value: Value, name: str, depth: int) -> Plain:
    """Return a field of an object, if its `repr` has it in the usual form `name=value`."""
    part = held(value, name, None)
    is_shown = re.search(rf"\b{re.escape(f'{name}={part!r}')}(?!\w)", repr(value))
    return constant(part, depth) if is_shown else HIDDEN


def _container(value: Value, depth: int) -> Plain:
    """Return a container. With hidden parts, its keys or a set's order could not be compared."""
    if isinstance(value, Mapping):
        entries = {str(constant(key, depth)): constant(each, depth) for key, each in value.items()}
        return HIDDEN if _has_hidden(list(entries)) else dict(sorted(entries.items()))
    items = [constant(each, depth) for each in value]
    if isinstance(value, list | tuple):
        return items
    return HIDDEN if _has_hidden(items) else sorted(items, key=json.dumps)


def if_shown(plain: Plain, holder: Value) -> Plain:
    """Return a constant from an object if the object's `repr` has all of it; else `HIDDEN`."""
    text = repr(holder)
    parts = (each for each in objects_in([plain]) if isinstance(each, list | dict))
    values = (each for part in parts for each in (part.values() if type(part) is dict else part))
    is_shown = all(isinstance(each, list | dict) or str(each) in text for each in values)
    return plain if is_shown else HIDDEN


def _has_hidden(plain: Plain) -> bool:
    return HIDDEN in json.dumps(plain)


def masked(own: Plain, other: Plain) -> Plain:
    """Return a part of an interface with `HIDDEN` wherever another version has it.

    A saved description may have the hidden values, and a comparison must not show them.
    """
    if other == HIDDEN:
        return HIDDEN
    if isinstance(own, dict) and isinstance(other, dict):
        return {key: masked(each, other.get(key)) for key, each in own.items()}
    if isinstance(own, list | tuple) and isinstance(other, list | tuple):
        partners = {_key_of(*each): each[1] for each in enumerate(other)}
        return [masked(each, partners.get(_key_of(index, each))) for index, each in enumerate(own)]
    return own


def _key_of(index: int, item: Plain) -> object:
    """Return what identifies an item of a list in both versions: a field's name, or the index."""
    return (
        str(item["name"]) if isinstance(item, dict) and {"name", "type"} <= item.keys() else index
    )


def digest_of(data: bytes) -> str:
    """Return a short text that changes with the data."""
    return hashlib.sha256(data).hexdigest()[:16]


def concealed(plain: Plain) -> Plain:
    """Return what stands for a constant that callers must not see.

    An object keeps the names of its fields, so that a new field is no change of its value.
    """
    if isinstance(plain, dict) and isinstance(fields := plain.get(FIELDS_KEY), dict):
        return {FIELDS_KEY: {name: concealed(each) for name, each in fields.items()}}
    if _has_hidden(plain):  # A saved description may have the digest of the hidden value.
        return HIDDEN
    return f"<private {digest_of(json.dumps(plain).encode())}>"


def are_equal(first: Plain, second: Plain) -> bool:
    """Return True for equal constants. A field that only one of two objects has does not count."""
    if UNSET in (first, second):
        return first is second
    if HIDDEN in (first, second) or first == concealed(second) or second == concealed(first):
        return True
    if isinstance(first, dict) and isinstance(second, dict):
        own, other = first.get(FIELDS_KEY), second.get(FIELDS_KEY)
        if isinstance(own, dict) and isinstance(other, dict):
            return all(are_equal(own[name], other[name]) for name in own.keys() & other.keys())
        return first.keys() == second.keys() and all(are_equal(first[k], second[k]) for k in first)
    if isinstance(first, list) and isinstance(second, list):
        return len(first) == len(second) and all(map(are_equal, first, second, strict=False))
    return bool(first == second) and isinstance(first, bool) == isinstance(second, bool)
