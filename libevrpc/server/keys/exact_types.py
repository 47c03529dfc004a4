"""A quick proof that a plain value comes back from its JSON unchanged, without reading it back."""

import dataclasses
from collections.abc import Callable, Iterable
from math import isfinite
from types import NoneType
from typing import Any, get_args, get_origin

from libevrpc.encoding.hints import UNIONS
from libevrpc.encoding.typed.own_types import REGISTERED
from libevrpc.encoding.typed.records import record_of

type Check = Callable[[Any], bool]
"""False only means that the value has to be read back."""

_SCALARS = frozenset({str, int, bool, NoneType})
_TEXT = frozenset({str})
_NESTING_MAX = 8
"""A deeper hint gets no check, so that of a recursive class ends."""


def exact_check(hint: Any, depth: int = 0) -> Check | None:
    """Return a check that a value has exactly the classes of a hint; None if that proves nothing.

    It proves something for JSON's own types, and for dataclasses and Structs of them that have
    neither constraints nor code that runs when they are read.
    """
    origin, arguments = get_origin(hint), get_args(hint)
    if scalars := _scalars_of(hint):
        return lambda value: type(value) in scalars
    if hint is float:
        return lambda value: type(value) is float and isfinite(value)
    if depth >= _NESTING_MAX:
        return None
    if origin is list and arguments:
        return _items_check(list, arguments[0], depth)
    if origin is dict and arguments[:1] == (str,):
        if (are_exact := _items_check(type({}.values()), arguments[1], depth)) is None:
            return None
        return lambda value: (
            type(value) is dict and _TEXT.issuperset(map(type, value)) and are_exact(value.values())
        )
    return _record_check(hint, depth) if isinstance(hint, type) else None


def _scalars_of(hint: Any) -> frozenset[Any]:
    """Return the classes of a hint that allows nothing but `_SCALARS`; else none."""
    members = get_args(hint) if get_origin(hint) in UNIONS else [hint]
    are_scalars = all(isinstance(each, type) and each in _SCALARS for each in members)
    return frozenset(members if are_scalars else ())


def _items_check(kind: type[Iterable[Any]], hint: Any, depth: int) -> Check | None:
    if scalars := _scalars_of(hint):
        return lambda items: type(items) is kind and scalars.issuperset(map(type, items))
    if (is_exact := exact_check(hint, depth + 1)) is None:
        return None
    return lambda items: type(items) is kind and all(map(is_exact, items))


def _record_check(kind: type, depth: int) -> Check | None:
    record = record_of(kind)
    if record is None or record.is_pydantic or record.has_post_init or kind in REGISTERED:
        return None
    if not (record.is_struct or dataclasses.is_dataclass(kind)):
        return None
    fields = []
    for field in record.fields.values():
        if not (field.is_in_init and (is_exact := exact_check(field.hint, depth + 1))):
            return None
        fields.append((field.name, is_exact))
    names, has_dict = record.fields.keys(), bool(kind.__dictoffset__)

    def check(value: Any) -> bool:
        # An attribute that is no field would be lost.
        if type(value) is not kind or (has_dict and value.__dict__.keys() != names):
            return False
        for name, is_exact in fields:  # noqa: SIM110 - a generator is slower
            if not is_exact(getattr(value, name)):
                return False
        return True

    return check
