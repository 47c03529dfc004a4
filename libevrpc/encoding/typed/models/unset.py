"""Carries which fields of a model were not set, although their values are sent.

Usually such a field is left out. But the receiver cannot make the same value of a factory such as
`uuid4`, and needs the tag of a union's member. Such a map begins with a *mark*:

    {"id": {"**unset": ["id"]}, "id": "5f0c...", "name": "Ada"}

The mark repeats a key of the map. A reader that does not know marks keeps the last value of a key,
so a server of 0.2.0 accepts the map even if its model forbids unknown keys.
"""

from __future__ import annotations

import contextlib
import json
from collections import deque
from collections.abc import Hashable, Iterable, Mapping, Set
from typing import Any, Final

import msgpack

from libevrpc.encoding.typed.other_types import is_model
from libevrpc.encoding.typed.records import Field, Record, found_at, held, record_of

_KEY: Final = "**unset"
MARK: Final = _KEY.encode()
"""A message without these bytes has no mark."""


class _RepeatedKey(str):
    """A key that a dict keeps beside the text that it equals."""

    __slots__ = ()
    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return self is other


class _MarkedMap(dict[Any, Any]):
    """A received map, with the names in its mark."""

    __slots__ = ("unset",)
    unset: frozenset[str]


def marked(data: dict[str, Any], unset: list[str]) -> dict[str, Any]:
    """Return the map of a model with a mark for these fields, if there are any."""
    return {_RepeatedKey(next(iter(data))): {_KEY: unset}, **data} if unset and data else data


def load_marked(message: bytes, is_json: bool) -> Any:
    """Read a message without types, and keep its marks for `apply_marks`."""
    if is_json:
        return json.loads(message, object_pairs_hook=_map_of)
    return msgpack.unpackb(message, object_pairs_hook=_map_of, strict_map_key=False)


def names_in_mark(pairs: list[tuple[Any, Any]]) -> list[str]:
    """Return the names in the mark with which the pairs of a received map begin, if they do."""
    match pairs:
        case [(key, {"**unset": list(names), **rest}), (repeated, _), *_] if key == repeated:
            return names if {str}.issuperset(map(type, names)) and not rest else []
    return []


def _map_of(given: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    pairs = list(given)
    if not (names := names_in_mark(pairs)):
        return dict(pairs)
    found = _MarkedMap(pairs)
    found.unset = frozenset(names)
    return found


def apply_marks(data: Any, value: Any) -> None:
    """Let the fields that the marks in `data` name count as not set in the validated value."""
    if not isinstance(data, dict | list):
        return
    record = record_of(type(value))
    if record and record.is_root_model:
        apply_marks(data, value.root)
    elif isinstance(data, list):
        items = _in_sent_order(data, value) if isinstance(value, Set) else value
        if isinstance(items, list | tuple | deque) and len(items) == len(data):
            for pair in zip(data, items, strict=True):
                apply_marks(*pair)
    elif record:
        _apply_to_object(data, value, record)
    elif isinstance(value, Mapping):
        has_same_keys = value.keys() <= data.keys() or len(value) != len(data)
        sent = map(data.get, value) if has_same_keys else data.values()
        for pair in zip(sent, value.values(), strict=True):
            apply_marks(*pair)


def _apply_to_object(data: dict[Any, Any], value: Any, record: Record) -> None:
    unset = getattr(data, "unset", ())
    for field in record.fields.values():
        part = held(value, field.name, None)
        apply_marks(found_at(data, field.read_path, None), part)
        if field.name in unset and _may_be_unset(field, part):
            getattr(value, "model_fields_set", set()).discard(field.name)


def _may_be_unset(field: Field, value: Any) -> bool:
    """Return False if no instance of the class has this value in a field that was not set.

    A handler may check `"is_admin" in user.model_fields_set`, which a mark must not get around.
    """
    may_vary = field.factory is not None or not isinstance(field.default, Hashable)
    return may_vary or field.is_default(value)


def _in_sent_order(data: list[Any], value: Set[Any]) -> list[Any]:
    """Return the member of a set of models that each received item has become."""
    members = {each: each for each in value}
    ordered = [None] * len(data)
    kind: Any
    for kind in filter(is_model, set(map(type, value))):
        for index, each in enumerate(data):
            with contextlib.suppress(ValueError):  # the item is of another class
                read = kind.model_validate_json(json.dumps(each))
                ordered[index] = members.get(read, ordered[index])
    return ordered
