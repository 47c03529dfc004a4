"""Limits the memory that a message takes once it has its annotated types.

`VALUES_MAX` assumes 100 bytes for each value. With types, one byte of a message can become far
more: an empty set, a dataclass with a hundred defaults, or a hundred errors of Pydantic. So the
memory of a long message is estimated before its objects are made.

The sizes below were measured with CPython 3.11 to 3.14 and Pydantic 2.11 to 2.14, and rounded up.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Hashable, Iterator, Set, Sized
from decimal import Decimal
from functools import lru_cache
from types import NoneType
from typing import Any

import msgspec
from msgspec import NODEFAULT

from libevrpc.encoding import values
from libevrpc.encoding.typed.other_types import JSON_SCALARS, SCALARS
from libevrpc.encoding.typed.own_types import conversion_of
from libevrpc.encoding.typed.parts import ANYWHERE, Place, hints_in, place_of, places_in, records_in
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, found_at, record_of

_VALUE = 100
"""The bytes that `VALUES_MAX` allows for a value. A field that is not sent counts as one."""
_SCALAR, _DECIMAL, _OTHER_OBJECT = 60, 130, 600
_LIST, _SET, _SET_ITEM, _DEQUE = 80, 290, 100, 900
_DICT, _DICT_ENTRY = 100, 100
_SLOTTED_OBJECT, _OBJECT, _ATTRIBUTE = 80, 420, 10
_MODEL, _MODEL_FIELD = 550, 160
_PARSED = 40
"""Pydantic parses all of its JSON before it validates."""
_ERROR, _ERROR_OF_VALIDATOR = 460, 800
"""Pydantic collects all its errors, each with a copy of the parsed value that it concerns."""
_PYDANTIC_DEPTH_MAX = 200
"""The limit of its parser, jiter."""
_PLAIN_PACKAGES = ("builtins", "typing", "collections", "msgspec")
_NO_CONTAINERS = bytes(set(range(256)) - {*range(0x80, 0xA0), *range(0xDC, 0xE0)})
"""The bytes with which no map or array of msgpack begins."""


class MemoryLimit:
    """The limit for the messages of one hint. Immutable, any thread.

    Args:
        by_pydantic: Pydantic reads a part of the hint.

    Attributes:
        harmless_bytes: a message of this length needs no `check`.
    """

    def __init__(self, hint: Any, by_pydantic: bool) -> None:
        self._root = place_of(hint)
        self._by_pydantic = by_pydantic
        records = records_in(hint)
        costs = [_costs_at(place_of(each)) for each in hints_in(hint)]
        self._most_for_value = max(each.scalar for each in costs) + max(c.item for c in costs)
        self._most_for_container = max([c.array for c in costs] + [*map(_most_for, records)])
        self._most_copies = 0
        if by_pydantic:
            errors = max(each.most_errors for each in costs)
            members = max(each.members for each in costs)
            self._most_for_value += _PARSED + _ERROR_OF_VALIDATOR * members
            self._most_for_container += _ERROR * errors
            self._most_copies = errors * _depth_of(self._root, {})
        self.harmless_bytes = _budget() // self._upper_bound(1, 1, 1)

    def check(self, payload: bytes, is_json: bool) -> None:
        """Raise BoundError if a message has too many values, or they would take too much memory."""
        if self._most_for_container <= _VALUE >= self._most_for_value:
            (values.check_json if is_json else values.check_msgpack)(payload)
            return
        count = (values.count_json if is_json else values.count_msgpack)(payload)
        if self._upper_bound(len(payload), count, count) <= _budget():
            return
        if is_json:
            containers = payload.count(b"{") + payload.count(b"[")
        else:
            containers = len(payload.translate(None, _NO_CONTAINERS))
        if self._upper_bound(len(payload), count, containers) <= _budget():
            return
        untyped = (msgspec.json if is_json else msgspec.msgpack).decode(payload)
        if self.count(untyped) > values.VALUES_MAX:
            text = "objects, omitted fields and invalid values count by the memory that they take"
            raise values.BoundError(f"{values.too_many()}; {text}")

    def count(self, untyped: Any) -> int:
        """Return as how many values a message counts that was read without types."""
        estimate = _Estimate(self._by_pydantic)
        estimate.add(untyped, self._root, False, 1)
        return -(-estimate.total // _VALUE)

    def _upper_bound(self, length: int, count: int, containers: int) -> int:
        made = count * self._most_for_value + containers * self._most_for_container
        return made + self._most_copies * (2 * length + count * _PARSED)


def _budget() -> int:
    return values.VALUES_MAX * _VALUE


class _Costs:
    """The bytes that each kind of value takes at one place, without its parts.

    Attributes:
        place: the place, with the types as which its registered classes are sent.
        item: what each item adds to an array.
        members, most_errors: of a union, Pydantic reports the errors of all members.
        always_valid: the JSON types of the scalars that no validation refuses here.
    """

    def __init__(self, place: Place) -> None:
        sent_as = [each.sent_as for each in filter(None, map(conversion_of, place.classes))]
        self.place = place_of(*place.members, *sent_as) if sent_as else place
        classes = self.place.classes
        self.converted = _OTHER_OBJECT if sent_as or any(map(_is_other, classes)) else 0
        self.scalar = self.converted or (_DECIMAL if Decimal in classes else _SCALAR)
        is_set = any(issubclass(each, Set) for each in classes)
        self.array = self.converted + (_DEQUE if deque in classes else _SET if is_set else _LIST)
        self.item = _SET_ITEM if is_set else 0
        self.members = max(1, len(set(map(id, place.members)) - {id(NoneType)}))
        fields = (field for each in place.records.values() for field in each.fields.values())
        self.most_errors = self.members + sum(each.required for each in fields)
        self.takes_arrays = place.is_open or bool(self.place.items.members)
        self.takes_maps = place.is_open or bool(self.place.keys.members)
        plain = {each for each in place.members if isinstance(each, type)} & JSON_SCALARS
        self.always_valid = (
            JSON_SCALARS if place.is_open else plain | ({int} if float in plain else set())
        )


_costs_at = lru_cache(maxsize=KEPT_MAX)(_Costs)


def _is_other(kind: type) -> bool:
    """Return True for a class such as a path, a URL or an array of numpy."""
    is_plain = kind in SCALARS or kind.__module__.partition(".")[0] in _PLAIN_PACKAGES
    return not (is_plain or issubclass(kind, enum.Enum) or record_of(kind))


def _size_of(record: Record) -> int:
    """Return the bytes of an object without the values of its fields."""
    if record.is_pydantic:
        return _MODEL + _DICT * 2 * bool(getattr(record.kind, "__private_attributes__", ()))
    if record.is_dict:
        return _DICT * 2
    return _OBJECT if record.kind.__dictoffset__ else _SLOTTED_OBJECT


def _most_for(record: Record) -> int:
    """Return the most bytes of an object, whichever of its fields are sent."""
    sent = _MODEL_FIELD if record.is_pydantic else _ATTRIBUTE
    return _size_of(record) + sum(max(sent, each) for each in _defaults_of(record).values())


@lru_cache(maxsize=KEPT_MAX)
def _defaults_of(record: Record) -> dict[Field, int]:
    """Return the bytes that each field takes if it is not sent."""
    return {field: _default_size(record, field, place, 4) for field, place in places_in(record)}


def _default_size(record: Record, field: Field, place: Place, depth: int) -> int:
    if field.required or record.is_dict:
        return 0
    # Pydantic copies a default that has no hash for each object.
    if field.factory is None and (isinstance(field.default, Hashable) or not record.is_pydantic):
        return _VALUE
    items = len(field.default) if isinstance(field.default, Sized) else 0
    sizes = [_costs_at(place).array + _SCALAR + items * _VALUE]
    for inner in place.records.values() if depth else ():
        defaults = (_default_size(inner, *each, depth - 1) for each in places_in(inner))
        sizes.append(_size_of(inner) + sum(defaults))
    return max(_VALUE, *sizes)


def _depth_of(place: Place, known: dict[Record, int]) -> int:
    """Return how many classes may lie within each other at a place."""
    inner = list(filter(None, map(record_of, hints_in(*place.members, in_records=False))))
    for record in inner:
        if record not in known:
            known[record] = _PYDANTIC_DEPTH_MAX  # this is the answer if it contains itself
            depths = (_depth_of(each, known) for _, each in places_in(record))
            known[record] = min(_PYDANTIC_DEPTH_MAX, 1 + max(depths, default=0))
    return max(map(known.__getitem__, inner), default=1)


class _Estimate:
    """Adds up the bytes of one message, and stops soon after they are above the limit."""

    def __init__(self, by_pydantic: bool) -> None:
        self.total = 0
        self._by_pydantic = by_pydantic
        self._budget = _budget()

    def add(self, value: Any, place: Place, has_rules: bool, tries: int) -> None:
        """Add a value.

        Args:
            has_rules: constraints or validators may refuse it although it has the right type.
            tries: how many members of the unions around it may report it as an error.
        """
        left = [iter([(value, place, has_rules, tries)])]
        while left and self.total <= self._budget:
            if (found := next(left[-1], None)) is None:
                left.pop()
            elif type(found[0]) is dict or type(found[0]) is list:
                left.append(self._container(*found))
            else:
                self.total += self._scalar(type(found[0]), *found[1:])

    def _scalar(self, kind: type, place: Place, has_rules: bool, tries: int) -> int:
        costs = _costs_at(place)
        if not self._by_pydantic:
            return costs.scalar
        if has_rules or place.is_annotated:
            return max(costs.scalar, _ERROR_OF_VALIDATOR * costs.members)
        if kind in costs.always_valid:
            return costs.scalar + _PARSED
        may_be_valid = kind is str and not place.classes <= {*place.records, int, float, bool}
        return max(costs.scalar, _ERROR * (1 if may_be_valid else costs.members * tries))

    def _container(self, value: Any, place: Place, has_rules: bool, tries: int) -> Iterator[Any]:
        """Add a map or an array itself, and yield the arguments of `add` for its parts."""
        costs, is_map = _costs_at(place), type(value) is dict
        place = costs.place
        records = place.records_for_data(value if is_map else {}) if place.records else []
        records = [each for each in records if each.is_array != is_map or each.is_root_model]
        tries = max(tries, costs.members)
        if records:
            self.total += costs.converted
            yield from self._object(value, records, costs, tries)
        elif not (costs.takes_maps if is_map else costs.takes_arrays) and self._by_pydantic:
            self._add_errors(costs.most_errors if is_map else tries, value)
            # A validator may still find models in it.
            yield from ((each, place, False, 1) for each in (value.values() if is_map else value))
        elif is_map:
            key = self._scalar(str, place.keys, False, 1) - _SCALAR
            self.total += costs.converted + _DICT + len(value) * (_DICT_ENTRY + key)
            yield from ((each, place.entries, False, tries) for each in value.values())
        else:
            self.total += costs.array + len(value) * costs.item + _PARSED * self._by_pydantic
            kinds = set(map(type, value))
            if kinds.isdisjoint((dict, list)):
                sizes = (self._scalar(each, place.items, False, tries) for each in kinds)
                self.total += len(value) * max(sizes, default=0)
            else:
                yield from ((v, place.at(n, False), False, tries) for n, v in enumerate(value))

    def _object(
        self, value: Any, records: list[Record], costs: _Costs, tries: int
    ) -> Iterator[Any]:
        """Add a value as the class that it fits, and of several such classes as the largest."""
        record = records[0]
        if len(records) > 1:
            record = min(records, key=lambda r: (_count_missing(r, value), -_most_for(r)))
        given = _given(record, value)
        self.total += _size_of(record)
        defaults = _defaults_of(record)
        for field, place in places_in(record):
            if field in given:
                self.total += _MODEL_FIELD if record.is_pydantic else _ATTRIBUTE
                yield given[field], place, field.has_rules, tries
            else:
                self.total += defaults[field]
        if not self._by_pydantic:
            return
        if len(given) < len(record.fields) and (missing := _count_missing(record, value)):
            self._add_errors(missing if costs.members == 1 else costs.most_errors, value)
        if type(value) is dict and len(given) < len(value) and not record.is_root_model:
            known = set(map(id, given.values()))
            is_error = record.config.get("extra") == "forbid"
            self.total += (len(value) - len(given)) * (_ERROR if is_error else _DICT_ENTRY)
            yield from ((v, ANYWHERE, False, 1) for v in value.values() if id(v) not in known)

    def _add_errors(self, count: int, value: Any) -> None:
        size, left = _ERROR, [value]
        for each in left:
            size += _PARSED + (len(each.encode()) * 3 // 2 if isinstance(each, str) else 0)
            if isinstance(each, dict | list):
                left += each
                left += each.values() if isinstance(each, dict) else ()
        self.total += count * size


def _given(record: Record, value: Any) -> dict[Field, Any]:
    """Return the fields of a record that a received map or array has."""
    fields = record.fields.values()
    if record.is_root_model:
        return dict.fromkeys(fields, value)
    if record.is_array:
        return dict(zip(fields, value[bool(record.tag) :], strict=False))
    given = {}
    for field in fields:
        for path in (*field.read_paths, (field.key,)):
            if (part := found_at(value, path, NODEFAULT)) is not NODEFAULT:
                given[field] = part
                break
    return given


def _count_missing(record: Record, value: Any) -> int:
    given = _given(record, value)
    return sum(each.required and each not in given for each in record.fields.values())
