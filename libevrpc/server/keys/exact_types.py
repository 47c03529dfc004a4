"""A quick proof that a plain value comes back from its JSON unchanged, without reading it back."""

import dataclasses
from collections.abc import Callable, Iterable
from itertools import chain
from math import isfinite
from operator import attrgetter
from types import NoneType
from typing import Any, get_args, get_origin

from libevrpc.encoding.hints import UNIONS
from libevrpc.encoding.typed.own_types import REGISTERED
from libevrpc.encoding.typed.records import record_of

type Check = Callable[[Iterable[Any]], bool]
"""Takes all values at one place of a hint. False only means that they have to be read back."""

_SCALARS = frozenset({str, int, bool, NoneType})
_NESTING_MAX = 8
"""A deeper hint gets no check, so that of a recursive class ends."""


def exact_check(hint: Any, depth: int = 0) -> Check | None:
    """Return a check that values have exactly the classes of a hint; None if that proves nothing.

    It proves something for JSON's own types, and for dataclasses and Structs of them that have
    neither constraints nor code that runs when they are read.
    """
    origin, arguments = get_origin(hint), get_args(hint)
    members = frozenset(arguments) if origin in UNIONS else frozenset([origin or hint])
    if members <= _SCALARS:
        return lambda values: members.issuperset(map(type, values))
    if hint is float:
        return lambda values: all(type(each) is float and isfinite(each) for each in values)
    if depth >= _NESTING_MAX:
        return None
    if (origin is list and arguments) or (origin is dict and arguments[:1] == (str,)):
        return _container_check(origin, exact_check(arguments[-1], depth + 1))
    return _record_check(hint, depth) if isinstance(hint, type) else None


def _container_check(kind: type, are_items_exact: Check | None) -> Check | None:
    def check(values: Iterable[Any]) -> bool:
        values = list(values)
        if not exact.issuperset(map(type, values)):
            return False
        if kind is dict:
            if not text.issuperset(map(type, chain.from_iterable(values))):
                return False
            values = map(dict.values, values)
        return are_items_exact(chain.from_iterable(values))  # type: ignore[misc]

    exact, text = {kind}, {str}
    return are_items_exact and check


def _record_check(kind: type, depth: int) -> Check | None:
    record = record_of(kind)
    if record is None or record.is_pydantic or record.has_post_init or kind in REGISTERED:
        return None
    if not (record.is_struct or dataclasses.is_dataclass(kind)):
        return None
    columns = []
    for field in record.fields.values():
        if not (field.is_in_init and (column := exact_check(field.hint, depth + 1))):
            return None
        columns.append((attrgetter(field.name), column))
    names = record.fields.keys()

    def check(values: Iterable[Any]) -> bool:
        values = list(values)
        for each in values:  # An attribute that is no field would be lost.
            if type(each) is not kind or (kind.__dictoffset__ and each.__dict__.keys() != names):
                return False
        for get, are_exact in columns:  # noqa: SIM110 - a generator is slower
            if not are_exact(map(get, values)):
                return False
        return True

    return check
