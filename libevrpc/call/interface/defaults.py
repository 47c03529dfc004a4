"""Writes defaults and other constants so that those of two programs can be compared."""

from __future__ import annotations

import enum
import hashlib
import json
import math
import re
from collections.abc import Mapping
from pathlib import PurePath

from msgspec import UNSET

from libevrpc.call.interface.format import FIELDS_KEY, UNSTATED
from libevrpc.encoding.typed.contents import held
from libevrpc.encoding.typed.other_types import SCALARS, Plain, Value, is_array_value
from libevrpc.encoding.typed.own_types import conversion_for
from libevrpc.encoding.typed.records import record_of

_DEPTH_MAX = 16
"""A default may contain itself."""
_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")


def constant(value: Value, depth: int = 0) -> Plain:
    """Return a value in JSON's types, and the same ones in every process."""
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
        return constant(conversion.encode(value), depth)
    if record := record_of(type(value)):
        sent = (name for name, field in record.fields.items() if not field.is_excluded)
        return {FIELDS_KEY: {name: constant(held(value, name, None), depth) for name in sent}}
    if isinstance(value, Mapping):
        entries = {str(constant(key, depth)): constant(each, depth) for key, each in value.items()}
        return dict(sorted(entries.items()))
    if isinstance(value, set | frozenset):
        return sorted((constant(each, depth) for each in value), key=json.dumps)
    if isinstance(value, list | tuple):
        return [constant(each, depth) for each in value]
    if is_array_value(value):
        return constant(value.tolist(), depth)
    # The text of an unknown object may not be meant for callers, so only its digest is shown.
    text = _ADDRESS.sub("", repr(value)).replace(f"{type(value).__module__}.", "")
    return f"<{type(value).__name__} {digest_of(text.encode(errors='replace'))}>"


def digest_of(data: bytes) -> str:
    """Return a short text that changes with the data."""
    return hashlib.sha256(data).hexdigest()[:16]


def concealed(plain: Plain) -> Plain:
    """Return what stands for a constant that callers must not see.

    An object keeps the names of its fields, so that a new field is no change of its value.
    """
    if isinstance(plain, dict) and isinstance(fields := plain.get(FIELDS_KEY), dict):
        return {FIELDS_KEY: {name: concealed(each) for name, each in fields.items()}}
    return f"<private {digest_of(json.dumps(plain).encode())}>"


def are_equal(first: Plain, second: Plain) -> bool:
    """Return True for equal constants. A field that only one of two objects has does not count."""
    if UNSET not in (first, second) and (first == concealed(second) or second == concealed(first)):
        return True
    if isinstance(first, dict) and isinstance(second, dict):
        own, other = first.get(FIELDS_KEY), second.get(FIELDS_KEY)
        if isinstance(own, dict) and isinstance(other, dict):
            return all(are_equal(own[name], other[name]) for name in own.keys() & other.keys())
        return first.keys() == second.keys() and all(are_equal(first[k], second[k]) for k in first)
    if isinstance(first, list) and isinstance(second, list):
        return len(first) == len(second) and all(map(are_equal, first, second))
    return bool(first == second) and isinstance(first, bool) == isinstance(second, bool)
