"""Limits the memory that a message takes once it has its annotated types.

`VALUES_MAX` assumes 100 bytes for each value. With types, one byte of a message can become far
more: an empty set, a dataclass with a hundred defaults, or a hundred errors of Pydantic. So a
message that may exceed the limit is first read without types, and its memory is estimated.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Iterator
from itertools import chain
from operator import itemgetter
from typing import Any, NamedTuple

import msgpack
import msgspec
from msgspec import NODEFAULT

from libevrpc.encoding import values
from libevrpc.encoding.typed.costs import (
    DICT,
    DICT_ENTRY,
    ERROR,
    ERROR_OF_VALIDATOR,
    PARSED,
    PATH_STEP,
    VALUE,
    PlaceCosts,
    costs_at,
    costs_of,
)
from libevrpc.encoding.typed.models.unset import names_in_mark
from libevrpc.encoding.typed.parts import ANYWHERE, Place, hints_in, place_of, places_in, records_in
from libevrpc.encoding.typed.records import Field, Record, found_at, record_of

_PYDANTIC_DEPTH_MAX = 200
"""The limit of its parser, jiter."""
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
        places = {place for each in records for _, place in places_in(each)}
        costs = list(map(costs_at, places.union(map(place_of, hints_in(hint)))))
        self._has_json = any(each.is_json for each in costs)
        self._most_for_value = max(each.scalar for each in costs) + max(c.item for c in costs)
        objects = (costs_of(each).most for each in records)
        self._most_for_container = max([*objects, *(each.array for each in costs)])
        self._errors_for_value = max(each.members for each in costs)
        self._errors_for_container = max(each.most_errors for each in costs)
        self._has_keys_in_paths = any(
            each.takes_maps and not each.place.entries.is_open for each in costs
        )
        self._depth = _depth_of(self._root, {}) if by_pydantic else 0
        self._repeats = max(each.repeats for each in costs) ** self._depth
        self.harmless_bytes = values.VALUES_MAX
        while self.harmless_bytes and not self._must_fit(*[self.harmless_bytes] * 3):
            self.harmless_bytes = self.harmless_bytes * 3 // 4

    def check(self, payload: bytes, is_json: bool) -> None:
        """Raise BoundError if a message has too many values, or they would take too much memory."""
        if max(self._most_for_container, self._most_for_value) <= VALUE and not self._by_pydantic:
            (values.check_json if is_json else values.check_msgpack)(payload)
            return
        count = (values.count_json if is_json else values.count_msgpack)(payload)
        if not self._has_json and (
            self._must_fit(len(payload), count, count)
            or self._must_fit(len(payload), count, _most_containers(payload, is_json))
        ):
            return
        if self.count(_load(payload, is_json)) > values.VALUES_MAX:
            text = "objects, omitted fields and invalid values count by the memory that they take"
            raise values.BoundError(f"{values.too_many()}; {text}")

    def count(self, untyped: Any) -> int:
        """Return as how many values a message counts that was read without types."""
        total = _Estimate(self._by_pydantic, False).of(untyped, self._root)
        if self._by_pydantic and total > _budget():
            total = _Estimate(True, True).of(untyped, self._root)
        return -(-total // VALUE)

    def _must_fit(self, length: int, count: int, containers: int) -> bool:
        """Return True if no message with so many bytes, values and containers exceeds the limit."""
        most = count * self._most_for_value + containers * self._most_for_container
        if self._by_pydantic:
            errors = count * self._errors_for_value + containers * self._errors_for_container
            path = 3 * PATH_STEP * self._depth + length * self._has_keys_in_paths
            copies = self._errors_for_container * self._depth * (2 * length + count * PARSED)
            most += self._repeats * (errors * (ERROR_OF_VALIDATOR + path) + copies)
        return bool(most <= _budget())


def _budget() -> int:
    return values.VALUES_MAX * VALUE


def _most_containers(payload: bytes, is_json: bool) -> int:
    if is_json:
        return payload.count(b"{") + payload.count(b"[")
    return len(payload.translate(None, _NO_CONTAINERS))


def _depth_of(place: Place, known: dict[Record, int]) -> int:
    """Return how many classes may lie within each other at a place."""
    inner = list(filter(None, map(record_of, hints_in(*place.members, in_records=False))))
    for record in inner:
        if record not in known:
            known[record] = _PYDANTIC_DEPTH_MAX  # this is the answer if it contains itself
            depths = (_depth_of(each, known) for _, each in places_in(record))
            known[record] = min(_PYDANTIC_DEPTH_MAX, 1 + max(depths, default=0))
    return max(map(known.__getitem__, inner), default=1)


def _load(payload: bytes, is_json: bool) -> Any:
    """Read a message without types.

    Raises:
        BoundError: it repeats a key. A reader with types would build each of that key's values.
        msgspec.DecodeError: it is malformed.
    """
    try:
        if is_json:
            return json.loads(payload, object_pairs_hook=_map_of)
        return msgpack.unpackb(payload, object_pairs_hook=_map_of, strict_map_key=False)
    except values.BoundError:
        raise
    except msgpack.StackError:
        raise RecursionError from None
    except (ValueError, msgpack.UnpackException) as exc:
        raise msgspec.DecodeError(str(exc) or type(exc).__name__) from None


def _map_of(given: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    pairs = list(given)
    try:
        found = dict(pairs)
    except TypeError:  # a key is an array
        found = {repr(key) if isinstance(key, list | dict) else key: each for key, each in pairs}
    if len(found) < len(pairs) and len(found) + bool(names_in_mark(pairs)) < len(pairs):
        raise values.BoundError("a map has the same key twice")
    return found


class _Path(NamedTuple):
    """The way to a value.

    Attributes:
        size: what it adds to each error.
        repeats: how often Pydantic takes it, since it tries each member of a union.
    """

    size: int = 0
    repeats: int = 1

    def step(self, key: Any = "", repeats: int = 1) -> _Path:
        """Return the way to a part of the value."""
        size = PATH_STEP + (4 * len(key) if isinstance(key, str) else 0)
        return _Path(self.size + size, self.repeats * repeats)

    def errors(self, count: int, size: int) -> int:
        """Return the bytes of so many errors. The unions on the way add errors of their own."""
        return count * (size + self.size) * (3 * self.repeats - 2)


_Column = tuple[list[Any], Place, Field | None, _Path]
"""All values at one place, that place, the field whose values they are, and the way to them."""


class _Estimate:
    """Adds up the bytes of one message, and stops soon after they are above the limit.

    It takes all values of a place at a time, which leaves most of the work to loops in C.

    Args:
        validates: find out whether a scalar with constraints is valid, which is slow. Otherwise it
            counts as an error.
    """

    def __init__(self, by_pydantic: bool, validates: bool) -> None:
        self._by_pydantic = by_pydantic
        self._validates = validates
        self._total = 0

    def of(self, message: Any, root: Place) -> int:
        """Return the bytes."""
        left: list[Iterator[_Column]] = [self._add([message], root, None, _Path())]
        while left and self._total <= _budget():
            if (column := next(left[-1], None)) is None:
                left.pop()
            else:
                left.append(self._add(*column))
        return self._total

    def _add(
        self, column: list[Any], place: Place, field: Field | None, path: _Path
    ) -> Iterator[_Column]:
        """Add values without their parts, and yield the columns of those parts."""
        costs, kinds = costs_at(place), set(map(type, column))
        if costs.members > 1:
            path = path.step(repeats=1 if field and field.is_tagged else costs.repeats)
        for kind in kinds:
            alike: Any = column if len(kinds) == 1 else [v for v in column if type(v) is kind]
            if kind is dict or kind is list:
                for record, group in _by_record(alike, costs.place).items():
                    if record is None:
                        yield from self._add_containers(group, costs, path)
                    else:
                        yield from self._add_objects(group, record, costs, path.step())
            elif costs.is_json and kind is str:
                yield from self._add_texts_of_json(alike, place, path)
            else:
                self._add_scalars(alike, costs, field, path)

    def _add_scalars(
        self, column: list[Any], costs: PlaceCosts, field: Field | None, path: _Path
    ) -> None:
        self._total += len(column) * (costs.scalar + PARSED * self._by_pydantic)
        if not self._by_pydantic:
            return
        if field and field.has_validator:  # it cannot be tried without its model
            self._total += len(column) * ERROR_OF_VALIDATOR
        if type(column[0]) in costs.always_valid:
            return
        size = ERROR_OF_VALIDATOR if costs.place.marks else ERROR
        if not self._validates:
            copied = sum(map(len, column)) // len(column) if type(column[0]) is str else 0
            self._total += path.errors(len(column) * costs.members, size + copied)
            return
        for each in column:
            if self._total <= _budget() and not costs.accepts(each):
                copied = len(each) if type(each) is str else 0
                self._total += path.errors(costs.members, size + copied)

    def _add_texts_of_json(self, texts: list[str], place: Place, path: _Path) -> Iterator[_Column]:
        inner = place_of(*place.members)
        for text in texts:
            values.check_json(encoded := text.encode(errors="replace"))
            try:
                yield (
                    [_load(encoded, True)],
                    ANYWHERE if inner.has_mark("Json") else inner,
                    None,
                    path,
                )
            except msgspec.DecodeError:
                self._total += path.errors(1, ERROR + len(encoded))

    def _add_containers(
        self, column: list[Any], costs: PlaceCosts, path: _Path
    ) -> Iterator[_Column]:
        place, is_map = costs.place, type(column[0]) is dict
        parts = list(chain.from_iterable(map(dict.values, column) if is_map else column))
        if self._by_pydantic and not (costs.takes_maps if is_map else costs.takes_arrays):
            self._add_errors(costs.most_errors if is_map else costs.members, column, path)
            yield parts, place, None, path.step()  # a validator may still find models in it
        elif is_map:
            self._total += len(column) * (costs.converted + DICT) + len(parts) * DICT_ENTRY
            keys = list(chain.from_iterable(column))
            yield parts, place.entries, None, path.step(max(map(str, keys), key=len, default=""))
            if place.keys.hints not in ((str,), (Any,)):
                yield keys, place.keys, None, path.step()
        else:
            self._total += len(column) * (costs.array + PARSED * self._by_pydantic)
            self._total += len(parts) * costs.item
            yield parts, place.items, None, path.step()

    def _add_objects(
        self, column: list[Any], record: Record, costs: PlaceCosts, path: _Path
    ) -> Iterator[_Column]:
        own, known = costs_of(record), 0
        self._total += len(column) * (costs.converted + own.empty)
        for field, place in places_in(record):
            given, without = _given(column, record, field)
            known += len(given)
            self._total += len(given) * own.field + len(without) * own.defaults[field]
            if without and field.required and self._by_pydantic:
                self._add_errors(1 if costs.members == 1 else costs.most_errors, without, path)
            yield given, place, field, path
        is_map = type(column[0]) is dict and not record.is_root_model
        if self._by_pydantic and is_map and known < sum(map(len, column)):
            keys = {each.read_path for each in record.fields.values()}
            others = [part for each in column for key, part in each.items() if (key,) not in keys]
            size = path.errors(1, ERROR) if record.config.get("extra") == "forbid" else DICT_ENTRY
            self._total += len(others) * size
            yield others, ANYWHERE, None, path

    def _add_errors(self, count: int, column: list[Any], path: _Path) -> None:
        """Add so many errors for each of these values."""
        copied, left = 0, list(column)
        for each in left:
            copied += PARSED
            if isinstance(each, str):
                copied += len(each.encode(errors="replace")) * 3 // 2
            elif isinstance(each, dict | list):
                left += each
                left += each.values() if isinstance(each, dict) else ()
        self._total += path.errors(count * len(column), ERROR + copied // len(column))


def _by_record(column: list[Any], place: Place) -> dict[Record | None, list[Any]]:
    """Group maps or arrays by the class that they fit, and of several by the largest."""
    is_map = type(column[0]) is dict
    possible = [r for r in place.records.values() if r.is_array != is_map or r.is_root_model]
    has_container = bool((place.keys if is_map else place.items).members) and len(place.members) > 1
    if len(possible) + has_container < 2:
        return {next(iter(possible), None): column}
    groups: dict[Record | None, list[Any]] = {}
    for value in column:
        fitting = [r for r in place.records_for_data(value if is_map else {}) if r in possible]
        if has_container and all(any(_lacks(value, each)) for each in fitting):
            fitting = []
        elif len(fitting) > 1:
            missing = {each: sum(_lacks(value, each)) for each in fitting}
            fitting.sort(key=lambda each: (missing[each], -costs_of(each).most))
        groups.setdefault(next(iter(fitting), None), []).append(value)
    return groups


def _given(column: list[Any], record: Record, field: Field) -> tuple[list[Any], list[Any]]:
    """Return a field's values in received maps or arrays, and those of them that lack it."""
    if record.is_root_model:
        return column, []
    paths: Any = (*field.read_paths, (field.key,))
    if record.is_array:
        paths = [(list(record.fields).index(field.name) + bool(record.tag),)]
    if len(paths[0]) == 1:
        with contextlib.suppress(LookupError):
            return list(map(itemgetter(paths[0][0]), column)), []
    given: list[Any] = []
    for path in dict.fromkeys(paths):
        found = [found_at(each, path, NODEFAULT) for each in column]
        given += (each for each in found if each is not NODEFAULT)
        column = [each for each, part in zip(column, found, strict=True) if part is NODEFAULT]
    return given, column


def _lacks(value: Any, record: Record) -> Iterator[bool]:
    """Yield for each required field whether a received map or array lacks it."""
    for field in record.fields.values():
        if field.required:
            _, without = _given([value], record, field)
            yield bool(without)
