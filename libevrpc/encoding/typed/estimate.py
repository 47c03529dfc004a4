"""`Estimate`: adds up the memory that one message will take, from its values without types.

It takes all values of a place at a time, a *column*, which leaves most of the work to loops in C.
The sizes come from costs.py. They include the errors of Pydantic, which does not stop at its first
one: a million empty maps for a model with twenty required fields would take gigabytes.
"""

import contextlib
import json
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from operator import itemgetter
from typing import Any, NamedTuple

import msgpack
import msgspec
from msgspec import NODEFAULT

from libevrpc.encoding import values
from libevrpc.encoding.typed.contents import found_at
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
from libevrpc.encoding.typed.models.mark import names_in_mark
from libevrpc.encoding.typed.other_types import Plain
from libevrpc.encoding.typed.places import ANYWHERE, Place, place_of, places_in
from libevrpc.encoding.typed.records import Field, KeyPath, Record
from libevrpc.encoding.typed.shapes import required_keys


def load_untyped(payload: bytes, is_json: bool) -> Plain:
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


def _map_of(given: Iterable[tuple[Plain, Plain]]) -> dict[Plain, Plain]:
    pairs = list(given)
    try:
        found = dict(pairs)
    except TypeError:  # a key is an array
        found = {repr(key) if isinstance(key, list | dict) else key: each for key, each in pairs}
    repeated = len(pairs) - len(found)
    if repeated > 1 or (repeated and not names_in_mark(pairs)):
        raise values.BoundError("a map has the same key twice")
    return found


class Rules(NamedTuple):
    """What an estimate counts.

    Attributes:
        bytes_max: it stops soon after its total is above this.
        by_pydantic: Pydantic reads a part of the message, so errors count.
        trusts_validators: the validators of fields refuse nothing, since the sender has run them.
        trial_bytes: returns the longest JSON of a class that may be validated on trial. With it,
            the estimate finds out which values are valid, which is slow. Without it, each value
            that a rule may refuse counts as an error.
    """

    bytes_max: int
    by_pydantic: bool
    trusts_validators: bool
    trial_bytes: Callable[[Record], int] | None = None


class _Path(NamedTuple):
    """The way to a value.

    Attributes:
        size: what it adds to each error.
        repeats: how often Pydantic takes it, since it tries each member of a union.
        is_valid: it leads through an object that has passed a trial, and so to no error.
    """

    size: int = 0
    repeats: int = 1
    is_valid: bool = False

    def step(self, key: str = "", repeats: int = 1) -> _Path:
        """Return the way to a part of the value."""
        return _Path(self.size + PATH_STEP + 4 * len(key), self.repeats * repeats, self.is_valid)

    def errors(self, count: int, size: int) -> int:
        """Return the bytes of so many errors. The unions on the way add errors of their own."""
        return count * (size + self.size) * (3 * self.repeats - 2)


class _Column(NamedTuple):
    """All values at one place, the way to them, and the field whose values they are."""

    values: list[Plain]
    place: Place
    path: _Path
    field: Field | None = None


class Estimate:
    """The memory of one message.

    Attributes:
        total: in bytes.
        errors: the share of Pydantic's errors in the total.
    """

    def __init__(self, message: Plain, root: Place, rules: Rules) -> None:
        self._rules = rules
        self._parsed = PARSED if rules.by_pydantic else 0
        self.total = 0
        self.errors = 0
        # A stack of generators takes the place of recursion, since a message may be deep.
        left = [self._add(_Column([message], root, _Path()))]
        while left and not self._is_over:
            column = next(left[-1], None)
            if column is None:
                left.pop()
            else:
                left.append(self._add(column))

    @property
    def _is_over(self) -> bool:
        return self.total > self._rules.bytes_max

    def _add(self, column: _Column) -> Iterator[_Column]:
        """Add values without their parts, and yield the columns of those parts."""
        costs = costs_at(column.place)
        path = column.path
        if costs.members > 1:
            is_tagged = column.field is not None and column.field.is_tagged
            path = path.step(repeats=1 if is_tagged else costs.repeats)
        for kind, alike in _by_class(column.values).items():
            if kind is dict or kind is list:
                for record, group in _by_record(alike, costs.place).items():
                    if record is None:
                        yield from self._add_containers(group, costs, path)
                    else:
                        yield from self._try_objects(group, record, costs, path.step())
            elif costs.is_json and kind is str:
                yield from self._add_texts_of_json(alike, column.place, path)
            else:
                self._add_scalars(alike, costs, column.field, path)

    def _add_scalars(
        self, column: list[Plain], costs: PlaceCosts, field: Field | None, path: _Path
    ) -> None:
        self.total += len(column) * (costs.scalar + self._parsed)
        if not self._may_have_errors(path):
            return
        if field and field.has_validator and not self._rules.trusts_validators:
            self._charge(len(column) * ERROR_OF_VALIDATOR)  # only its model can try it
        if type(column[0]) in costs.always_valid:
            return
        size = ERROR_OF_VALIDATOR if costs.place.marks else ERROR
        is_text = type(column[0]) is str  # an error has a copy of it
        if self._rules.trial_bytes is None:
            if is_text:
                size += sum(map(len, column)) // len(column)
            self._charge(path.errors(len(column) * costs.members, size))
            return
        for each in column:
            if self._is_over:
                return
            if not costs.accepts(each):
                copied = len(each) if is_text else 0
                self._charge(path.errors(costs.members, size + copied))

    def _add_texts_of_json(self, texts: list[str], place: Place, path: _Path) -> Iterator[_Column]:
        inner = place_of(*place.members)
        if inner.has_mark("Json"):  # the bare class `Json` takes any value
            inner = ANYWHERE
        for text in texts:
            encoded = text.encode(errors="replace")
            values.check_json(encoded, self._rules.bytes_max // VALUE)
            try:
                yield _Column([load_untyped(encoded, True)], inner, path)
            except msgspec.DecodeError:
                self._charge(path.errors(1, ERROR + len(encoded)))

    def _add_containers(
        self, column: list[Plain], costs: PlaceCosts, path: _Path
    ) -> Iterator[_Column]:
        """Add lists, or maps that stay dicts."""
        place = costs.place
        if type(column[0]) is list:
            items = list(chain.from_iterable(column))
            if self._rules.by_pydantic and not costs.takes_arrays:
                self._add_errors(costs.members, column, path)
                yield _Column(items, place, path.step())  # a validator may still find models in it
                return
            self.total += len(column) * (costs.array + self._parsed) + len(items) * costs.item
            yield _Column(items, place.items, path.step())
            return
        entries = list(chain.from_iterable(map(dict.values, column)))
        if self._rules.by_pydantic and not costs.takes_maps:
            self._add_errors(costs.most_errors, column, path)
            yield _Column(entries, place, path.step())
            return
        self.total += len(column) * (costs.converted + DICT) + len(entries) * DICT_ENTRY
        keys = list(chain.from_iterable(column))
        longest_key = max(map(str, keys), key=len, default="")
        yield _Column(entries, place.entries, path.step(longest_key))
        if place.keys.hints not in ((str,), (Any,)):
            yield _Column(keys, place.keys, path.step())

    def _try_objects(
        self, column: list[Plain], record: Record, costs: PlaceCosts, path: _Path
    ) -> Iterator[_Column]:
        """Add objects. If trials are allowed, those that their class accepts have no errors."""
        trial_bytes = self._rules.trial_bytes
        # In a union, the other members still collect their errors.
        if trial_bytes is None or path.is_valid or path.repeats > 1 or not record.is_pydantic:
            yield from self._add_objects(column, record, costs, path)
            return
        valid, others = _tried(column, record, trial_bytes(record))
        if valid:
            yield from self._add_objects(valid, record, costs, path._replace(is_valid=True))
        if others:
            yield from self._add_objects(others, record, costs, path)

    def _add_objects(
        self, column: list[Plain], record: Record, costs: PlaceCosts, path: _Path
    ) -> Iterator[_Column]:
        own = costs_of(record)
        self.total += len(column) * (costs.converted + own.empty)
        known = 0
        for field, place in places_in(record):
            given, without = _given(column, record, field)
            known += len(given)
            self.total += len(given) * own.field + len(without) * own.defaults[field]
            if without and field.required:
                self._add_errors(costs.most_errors if costs.members > 1 else 1, without, path)
            yield _Column(given, place, path, field)
        is_map = type(column[0]) is dict and not record.is_root_model
        if self._rules.by_pydantic and is_map and known < sum(map(len, column)):
            yield self._add_unknown_keys(column, record, path)

    def _add_unknown_keys(self, column: list[Plain], record: Record, path: _Path) -> _Column:
        """Add the keys that a class lacks, and return their values, which Pydantic parses too."""
        paths = {each.read_path for each in record.fields.values()}
        others = [part for each in column for key, part in each.items() if (key,) not in paths]
        if record.config.get("extra") == "forbid" and not path.is_valid:
            self._charge(len(others) * path.errors(1, ERROR))
        else:
            self.total += len(others) * DICT_ENTRY
        return _Column(others, ANYWHERE, path)

    def _add_errors(self, count: int, column: list[Plain], path: _Path) -> None:
        """Add so many errors for each of these values. Each error has a copy of its value."""
        if not self._may_have_errors(path):
            return
        copied = 0
        left = list(column)
        for each in left:
            copied += PARSED
            if isinstance(each, str):
                copied += len(each.encode(errors="replace")) * 3 // 2
            elif isinstance(each, dict):
                left += (*each, *each.values())
            elif isinstance(each, list):
                left += each
        self._charge(path.errors(count * len(column), ERROR + copied // len(column)))

    def _may_have_errors(self, path: _Path) -> bool:
        return self._rules.by_pydantic and not path.is_valid

    def _charge(self, size_of_errors: int) -> None:
        self.total += size_of_errors
        self.errors += size_of_errors


def _by_class(values: list[Plain]) -> dict[type, list[Plain]]:
    """Group values by their exact class. Most lists have one class, and are not copied."""
    kinds = set(map(type, values))
    if len(kinds) == 1:
        return {kinds.pop(): values}
    groups: dict[type, list[Plain]] = {}
    for value in values:
        groups.setdefault(type(value), []).append(value)
    return groups


def _tried(column: list[Plain], record: Record, bytes_max: int) -> tuple[list[Plain], list[Plain]]:
    """Validate objects one at a time; return the valid ones, and those that are long or invalid."""
    validate = record.kind.__pydantic_validator__.validate_json
    valid = []
    others = []
    for each in column:
        try:
            text = json.dumps(each)
            is_valid = len(text) <= bytes_max
            if is_valid:
                validate(text)
        except Exception:  # noqa: BLE001 - a validator may raise anything
            is_valid = False
        if is_valid:
            valid.append(each)
        else:
            others.append(each)
    return valid, others


def _by_record(column: list[Plain], place: Place) -> dict[Record | None, list[Plain]]:
    """Group maps or arrays by the class that they fit; None: they stay a dict or a list."""
    is_map = type(column[0]) is dict
    possible = [r for r in place.records.values() if r.is_array != is_map or r.is_root_model]
    inner = place.keys if is_map else place.items
    has_container = bool(inner.members) and len(place.members) > 1
    if not possible:
        return {None: column}
    if len(possible) == 1 and not has_container:
        return {possible[0]: column}
    groups: dict[Record | None, list[Plain]] = {}
    for value in column:
        tagged = place.records_for_data(value if is_map else {})
        fitting = [each for each in tagged if each in possible]
        groups.setdefault(_likeliest(value, fitting, has_container), []).append(value)
    return groups


def _likeliest(value: Plain, records: list[Record], has_container: bool) -> Record | None:
    """Return the class of which a value lacks the fewest fields, and of several the largest."""
    if not records:
        return None
    missing = {each: _missing_fields(value, each) for each in records}
    if has_container and all(missing.values()):
        return None
    return min(records, key=lambda each: (missing[each], -costs_of(each).most))


def _missing_fields(value: Plain, record: Record) -> int:
    """Return how many required fields a received map or array lacks."""
    if record.is_root_model:
        return 0
    count = 0
    compared: frozenset[object] = frozenset()
    if not record.is_array:  # Comparing keys is far quicker than following each field's paths.
        compared = required_keys(record)
        count = len(compared.difference(value))
    for field in record.fields.values():
        if field.required and field.key not in compared:
            _, without = _given([value], record, field)
            count += len(without)
    return count


def _given(column: list[Plain], record: Record, field: Field) -> tuple[list[Plain], list[Plain]]:
    """Return a field's values in received maps or arrays, and those of them that lack it."""
    if record.is_root_model:
        return column, []
    paths: list[KeyPath] = [*field.read_paths, (field.key,)]
    if record.is_array:
        index = len(record.tag_map()) + list(record.fields).index(field.name)
        paths = [(index,)]
    if len(paths[0]) == 1:
        with contextlib.suppress(LookupError):  # usually all have it, under its first key
            return list(map(itemgetter(paths[0][0]), column)), []
    given = []
    without = column
    for path in dict.fromkeys(paths):
        left, without = without, []
        for each in left:
            part = found_at(each, path, NODEFAULT)
            if part is NODEFAULT:
                without.append(each)
            else:
                given.append(part)
    return given, without
