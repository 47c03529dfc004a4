"""Limits the memory that a message takes once it has its annotated types.

With types, one byte of a message can become far more than `VALUE_BYTES`: an empty set, or an object
with a hundred defaults. A message passes if its length shows it to fit, or else the number of its
values, or else the sum of what each value takes at its place. Pydantic's errors are bounded where
it reads (models/adapter.py).

The sizes were measured on CPython and Pydantic, and rounded up. A test compares them with the
memory of a real process.
"""

import enum
import json
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Set
from functools import lru_cache
from itertools import chain
from typing import NamedTuple

import msgpack

from libevrpc.encoding import values
from libevrpc.encoding.hints import Hint
from libevrpc.encoding.typed.contents import objects_in
from libevrpc.encoding.typed.other_types import JSON_SCALARS, SCALARS, Plain
from libevrpc.encoding.typed.own_types import conversion_of
from libevrpc.encoding.typed.places import Place, hints_in, place_of, places_in, records_in
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, kept_by_hint, record_of
from libevrpc.encoding.typed.writing import VALUE_BYTES

_OTHER_OBJECT, _SET, _SET_ITEM, _DEQUE = 600, 290, 120, 900
_SLOTTED, _OBJECT, _MODEL, _MODEL_FIELD, _ERROR = 80, 420, 550, 130, 500


class _Costs(NamedTuple):
    """The bytes of each kind of value at one place, without its parts."""

    scalar: int
    container: int
    part: int  # what each item or entry adds to its container


class MemoryLimit:
    """The estimate for the messages of one hint. Immutable, any thread; made by `limit_of`.

    Attributes:
        worst_bytes: the most that one value takes, and so one byte of a message.
    """

    def __init__(self, hint: Hint) -> None:
        self._root = place_of(hint)
        places = set(map(place_of, hints_in(hint)))
        places.update(place for each in records_in(hint) for _, place in places_in(each))
        costs = list(map(_costs_at, places))
        self._keeps_errors = any(map(_keeps_errors, records_in(hint)))
        self.worst_bytes = max(max(e[:2]) for e in costs) + max(each.part for each in costs)
        self.worst_bytes += max(self._error_bytes([{"": 0}], each) for each in places)
        self._has_json = any(each.has_mark("Json") for each in places)

    def fits(self, payload: bytes, is_json: bool, bytes_max: int) -> bool:
        """Return whether a message fits; raise ValueError for one that cannot be read."""
        try:
            counter = values.count_json if is_json else values.count_msgpack
            count = counter(payload, bytes_max // VALUE_BYTES)
        except values.TooManyError:
            return False
        if count * self.worst_bytes <= bytes_max and not self._has_json:
            return True
        if is_json:
            data = json.loads(payload, object_pairs_hook=_without_repeats)
        else:
            data = msgpack.unpackb(
                payload, object_pairs_hook=_without_repeats, strict_map_key=False
            )
        return self.size(data) <= bytes_max

    def size(self, data: Plain) -> int:
        """Return the bytes of a value that was read without types. It takes a level at a time."""
        size = 0
        left = deque([([data], self._root)])
        while left:
            level, place = left.popleft()
            place = _with_sent_types(place)
            costs = _costs_at(place)
            if self._has_json and place.has_mark("Json"):
                size += self.worst_bytes * sum(len(each) for each in level if type(each) is str)
            maps = [each for each in level if type(each) is dict]
            arrays = [each for each in level if type(each) is list]
            size += (len(maps) + len(arrays)) * (costs.container - costs.scalar)
            size += len(level) * costs.scalar + sum(map(len, chain(maps, arrays))) * costs.part
            size += self._error_bytes(level, place)
            parts: dict[Place, list[Plain]] = defaultdict(list)
            if arrays:
                parts[place.items] += chain.from_iterable(arrays)
            for key, part in chain.from_iterable(map(dict.items, maps)):
                parts[place.entry(key)].append(part)
            if not place.records:  # An object keeps no keys.
                size += sum(map(len, maps)) * _costs_at(place.keys).scalar
            left += ((each, inner) for inner, each in parts.items())
        return size

    def _error_bytes(self, level: list[Plain], place: Place) -> int:
        """Return the bytes of the errors and extra fields that these values may cause."""
        count = len(level) * len(place.members) * self._keeps_errors
        for record in place.records.values():
            keys = [each.keys() for each in level if type(each) is dict]
            if record.config.get("extra", "ignore") != "ignore":
                count += sum(len(each - record.read_keys) for each in keys)
            if self._keeps_errors:
                required = {each.read_path[0] for each in record.fields.values() if each.required}
                count += sum(len(required - each) for each in keys)
        return count * _ERROR


limit_of: Callable[[Hint], MemoryLimit] = kept_by_hint(MemoryLimit)


def _keeps_errors(record: Record) -> bool:
    """Return True for a model with many parts whose own `__init__` collects all their errors."""
    typed = (each for _, each in places_in(record) if not each.is_any)
    has_parts = any(each.records or each.items.members or each.keys.members for each in typed)
    return has_parts and getattr(record.kind, "__pydantic_custom_init__", False)


def _without_repeats(pairs: list[tuple[Plain, Plain]]) -> dict[Plain, Plain]:
    """Return a map. The typed decoder would build a value that a repeated key hides here."""
    found = {repr(key) if type(key) in (list, dict) else key: each for key, each in pairs}
    if len(found) < len(pairs):
        raise values.BoundError("a map has the same key twice")
    return found


@lru_cache(maxsize=KEPT_MAX)
def _with_sent_types(place: Place) -> Place:
    """Add to a place the types as which its registered classes and root models are sent."""
    sent_as = [each.sent_as for kind in place.classes if (each := conversion_of(kind))]
    roots = (each for each in place.records.values() if each.is_root_model)
    sent_as += (inner.hints[0] for each in roots for _, inner in places_in(each))
    wider = place_of(*place.hints, *sent_as)
    return place if all(each in place.hints for each in sent_as) else _with_sent_types(wider)


@lru_cache(maxsize=KEPT_MAX)
def _costs_at(place: Place) -> _Costs:
    classes = place.classes
    other = _OTHER_OBJECT * any(map(_is_other, classes))
    scalar = other or (VALUE_BYTES if classes <= JSON_SCALARS or place.is_any else 2 * VALUE_BYTES)
    is_set = any(issubclass(each, Set) for each in classes)
    container = other + (_DEQUE if deque in classes else _SET if is_set else VALUE_BYTES)
    records = place.records.values()
    part = _SET_ITEM * is_set
    return _Costs(scalar, max([container, *(_record_bytes(each, 4) for each in records)]), part)


def _is_other(kind: type) -> bool:
    """Return True for a class such as a path, a URL or an array of numpy."""
    is_plain = kind.__module__.partition(".")[0] in ("builtins", "typing", "collections", "msgspec")
    is_known = is_plain or kind in SCALARS or issubclass(kind, enum.Enum) or record_of(kind)
    return bool(conversion_of(kind)) or not is_known


@lru_cache(maxsize=KEPT_MAX)
def _record_bytes(record: Record, depth: int) -> int:
    """Return the bytes of an object with all its defaults, which may be objects themselves."""
    size = _OBJECT if record.is_dict or record.kind.__dictoffset__ else _SLOTTED
    if record.is_pydantic:
        size = _MODEL * (1 + bool(getattr(record.kind, "__private_attributes__", ())))
        size += len(record.fields) * _MODEL_FIELD
    return size + sum(_default_bytes(*pair, depth) for pair in places_in(record))


def _default_bytes(field: Field, place: Place, depth: int) -> int:
    """Return the bytes of a field's own copy of its default. No factory is run to find them."""
    if field.factory is None:
        copies = () if isinstance(field.default, Hashable) else objects_in(field.default)
        return 10 + sum(_MODEL if record_of(type(each)) else 2 * VALUE_BYTES for each in copies)
    inner = (_record_bytes(each, depth - 1) for each in place.records.values() if depth)
    return max([_DEQUE if deque in place.classes else _SET, *inner])
