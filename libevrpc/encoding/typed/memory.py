"""Limits the memory that a message takes once it has its annotated types.

A value without a type takes at most 100 bytes. With types, one byte of a message can become far
more: an empty set, a dataclass with a hundred defaults, or a hundred errors of Pydantic. A message
passes at the first of these steps that shows it to fit, and each step is slower than the last:

1. Its length alone, which is all that most messages need.
2. The number of its values and containers, which are counted without decoding it.
3. An estimate (estimate.py) of the message read without types, where any rule may refuse a value.
4. An estimate that tries those rules, and so counts only the errors that the message has.
"""

import copy
from functools import lru_cache
from typing import Final

from libevrpc.encoding import values
from libevrpc.encoding.hints import Hint
from libevrpc.encoding.typed.costs import (
    ERROR_OF_VALIDATOR,
    PARSED,
    PATH_STEP,
    VALUE,
    costs_at,
    costs_of,
)
from libevrpc.encoding.typed.estimate import Estimate, Rules, load_untyped
from libevrpc.encoding.typed.other_types import Plain
from libevrpc.encoding.typed.places import Place, hints_in, place_of, places_in, records_in
from libevrpc.encoding.typed.records import KEPT_MAX, Record, records_among

BYTES_MAX: Final = values.VALUES_MAX * VALUE
"""The default of the setting `decoded_bytes_max`, 400 MiB."""
_PYDANTIC_DEPTH_MAX = 200
"""The limit of its parser, jiter."""
_NO_CONTAINERS = bytes(set(range(256)) - {*range(0x80, 0xA0), *range(0xDC, 0xE0)})
"""The bytes with which no map or array of msgpack begins."""


class MemoryLimit:
    """The limit for the messages of one hint. Immutable, any thread.

    Args:
        by_pydantic: Pydantic reads a part of the hint.
        is_result: the messages are replies, which their server has validated.

    Attributes:
        harmless_bytes: a message of this length needs no `check`.
    """

    def __init__(self, hint: Hint, *, by_pydantic: bool, is_result: bool) -> None:
        self._root = place_of(hint)
        self._by_pydantic = by_pydantic
        self._is_result = is_result
        self._worst = _WorstCase(hint, by_pydantic)
        self.bytes_max = BYTES_MAX
        self.harmless_bytes = self._worst.harmless_bytes(BYTES_MAX)

    def with_bytes_max(self, bytes_max: int) -> MemoryLimit:
        """Return the limit of the same hint with another size."""
        limit = copy.copy(self)
        limit.bytes_max = bytes_max
        limit.harmless_bytes = self._worst.harmless_bytes(bytes_max)
        return limit

    def check(self, payload: bytes, is_json: bool) -> None:
        """Raise BoundError if a message has too many values, or they would take too much memory."""
        values_max = self.bytes_max // VALUE
        try:
            if self._worst.is_like_untyped:
                check = values.check_json if is_json else values.check_msgpack
                check(payload, values_max)
                return
            count = values.count_json if is_json else values.count_msgpack
            if self._must_fit(payload, is_json, count(payload, values_max)):
                return
            is_within = self.estimate(load_untyped(payload, is_json)).total <= self.bytes_max
        except values.TooManyError:
            is_within = False
        if not is_within:
            owner = "client" if self._is_result else "server"
            raise values.BoundError(
                f"its values may take more than {self.bytes_max} bytes of memory, including omitted"
                f" fields and errors; send fewer, or raise the {owner}'s decoded_bytes_max"
            )

    def _must_fit(self, payload: bytes, is_json: bool, count: int) -> bool:
        """Return True if no message with so many values exceeds the limit."""
        if self._worst.has_json:  # each text may hold any number of further values
            return False
        if self._worst.size(len(payload), count, count) <= self.bytes_max:
            return True
        if is_json:
            containers = payload.count(b"{") + payload.count(b"[")
        else:
            containers = len(payload.translate(None, _NO_CONTAINERS))
        return self._worst.size(len(payload), count, containers) <= self.bytes_max

    def count(self, untyped: Plain) -> int:
        """Return as how many values a part of a message counts, which is converted on its own.

        The errors of such parts do not add up, since the first part that has any ends the call.
        """
        estimate = self.estimate(untyped)
        size = estimate.total
        if size <= self.bytes_max:
            size -= estimate.errors
        return -(-size // VALUE)

    def estimate(self, untyped: Plain) -> Estimate:
        """Return the memory of a message that was read without types."""
        rules = Rules(self.bytes_max, self._by_pydantic, trusts_validators=self._is_result)
        estimate = Estimate(untyped, self._root, rules)
        if estimate.total > self.bytes_max and estimate.errors:
            rules = rules._replace(trial_bytes=self._trial_bytes)
            estimate = Estimate(untyped, self._root, rules)
        return estimate

    def _trial_bytes(self, record: Record) -> int:
        return _harmless_for(record, self.bytes_max)


@lru_cache(maxsize=KEPT_MAX)
def _harmless_for(record: Record, bytes_max: int) -> int:
    """Return the length up to which one object can be validated within the limit."""
    return _WorstCase(record.hint, True).harmless_bytes(bytes_max)


class _WorstCase:
    """The most memory that each value and each container may take, at any place of a hint.

    Attributes:
        has_json: a text at some place holds JSON, which Pydantic reads too.
        is_like_untyped: no value takes more than one without a type does.
    """

    def __init__(self, hint: Hint, by_pydantic: bool) -> None:
        self._by_pydantic = by_pydantic
        records = records_in(hint)
        places = set(map(place_of, hints_in(hint)))
        for record in records:
            places.update(place for _, place in places_in(record))
        costs = list(map(costs_at, places))
        self.has_json = any(each.is_json for each in costs)

        self._value = max(each.scalar for each in costs) + max(each.item for each in costs)
        self._container = max(each.array for each in costs)
        for record in records:
            self._container = max(self._container, costs_of(record).most)
        self.is_like_untyped = not by_pydantic and max(self._value, self._container) <= VALUE

        self._errors_of_value = max(each.members for each in costs)
        self._errors_of_container = max(each.most_errors for each in costs)
        self._has_keys_in_paths = any(
            each.takes_maps and not each.place.entries.is_open for each in costs
        )
        self._depth = _depth_of(place_of(hint), {}) if by_pydantic else 0
        self._repeats = max(each.repeats for each in costs) ** self._depth

    def size(self, length: int, count: int, containers: int) -> int:
        """Return the most bytes for a message of so many bytes, values and containers."""
        size = count * self._value + containers * self._container
        if not self._by_pydantic:  # msgspec stops at its first error
            return size
        errors = count * self._errors_of_value + containers * self._errors_of_container
        path = 3 * PATH_STEP * self._depth
        if self._has_keys_in_paths:  # one key may be as long as the message
            path += length
        # The error of a missing field has a copy of the whole map, at each level.
        copies = self._errors_of_container * self._depth * (2 * length + count * PARSED)
        return int(size + self._repeats * (errors * (ERROR_OF_VALIDATOR + path) + copies))

    def harmless_bytes(self, bytes_max: int) -> int:
        """Return a length at which a message fits even if each byte is a container."""
        length = bytes_max // VALUE
        while length and self.size(length, length, length) > bytes_max:
            length = length * 3 // 4
        return length


def _depth_of(place: Place, known: dict[Record, int]) -> int:
    """Return how many classes may lie within each other at a place."""
    depth = 1
    for record in records_among(hints_in(*place.members, in_records=False)):
        if record not in known:
            known[record] = _PYDANTIC_DEPTH_MAX  # this is the answer if it contains itself
            depths = (_depth_of(each, known) for _, each in places_in(record))
            known[record] = min(_PYDANTIC_DEPTH_MAX, 1 + max(depths, default=0))
        depth = max(depth, known[record])
    return depth
