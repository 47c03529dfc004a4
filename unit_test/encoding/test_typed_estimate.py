"""What each part of a message adds to its estimate. test_typed_memory.py measures real memory."""

import dataclasses
from collections import deque
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import msgpack
import msgspec
import pytest
from pydantic import BaseModel, Field, Json, PositiveInt, PrivateAttr, field_validator

from libevrpc.encoding.typed import memory
from libevrpc.encoding.typed.costs import (
    DICT,
    DICT_ENTRY,
    ERROR,
    ERROR_OF_VALIDATOR,
    PARSED,
    PATH_STEP,
    VALUE,
    costs_at,
    costs_of,
)
from libevrpc.encoding.typed.estimate import Estimate, Rules, load_untyped
from libevrpc.encoding.typed.memory import MemoryLimit, _WorstCase
from libevrpc.encoding.typed.places import place_of
from libevrpc.encoding.typed.records import record_of
from libevrpc.encoding.values import BoundError, count_json, count_msgpack
from unit_test.support.codecs import one


def at(hint):
    return costs_at(place_of(hint))


def own(kind):
    return costs_of(record_of(kind))


NUMBER, TEXT, LIST, OTHER = at(int).scalar, at(str).scalar, at(list[int]).array, at(Path).scalar


@dataclasses.dataclass
class Point:
    x: int
    y: int = 0


class Pair(NamedTuple):
    x: int
    name: str = ""


class Entry(TypedDict, total=False):
    x: int


class Three(BaseModel):
    a: int
    b: int
    c: int


class Two(BaseModel):
    a: int
    d: int


class Checked(BaseModel):
    x: int

    @field_validator("x")
    @classmethod
    def keep(cls, value):
        return value


class Cat(BaseModel):
    kind: Literal["cat"]
    age: int


class Dog(BaseModel):
    kind: Literal["dog"]
    age: int


class Chain(BaseModel):
    next: Chain | None = None


def estimate(hint, message, by_pydantic=True, bytes_max=10**9, trusts=False, trial_bytes=None):
    trial = trial_bytes and (lambda record: trial_bytes)
    return Estimate(message, place_of(hint), Rules(bytes_max, by_pydantic, trusts, trial))


def test_larger_kinds_of_values_cost_more():
    assert at(bool | None).scalar == at(float).scalar == NUMBER < TEXT < at(Decimal).scalar < OTHER
    assert at(int | str).scalar == at(Any).scalar == at(bytes).scalar == TEXT
    assert 0 < LIST < at(set[int]).array < at(deque[int]).array
    for hint in list[int], set[int], deque[int]:
        assert at(hint | Path).array == at(hint).array + OTHER


def test_larger_kinds_of_objects_cost_more():
    class Private(BaseModel):
        _secret: int = PrivateAttr(0)

    slotted = dataclasses.make_dataclass("Slotted", [("x", int)], slots=True)
    assert 0 < own(slotted).empty < own(Entry).empty < own(Point).empty < own(Three).empty
    assert own(Private).empty - own(Three).empty == own(Entry).empty == 2 * DICT
    assert own(Point).most == own(Point).empty + own(Point).field + VALUE
    assert own(Three).most == own(Three).empty + 3 * own(Three).field


@pytest.mark.parametrize(
    ("kind", "size"),
    [
        (one(int), 0),
        (Entry, 0),
        (one(tuple, (1, 2, 3)), VALUE),
        (one(list[int], [1, 2, 3]), LIST + TEXT + 3 * VALUE),
        (one(list[int], Field(default_factory=list)), LIST + TEXT),
        (one(Point, Field(default_factory=print)), own(Point).empty + VALUE),
    ],
)
def test_a_field_that_is_not_sent_costs_what_its_default_makes_anew(kind, size):
    assert list(own(kind).defaults.values()) == [size]


def test_the_defaults_of_a_class_that_contains_itself_count_for_four_levels():
    class Endless(BaseModel):
        next: Endless = Field(default_factory=print)

    assert list(own(Endless).defaults.values()) == [4 * own(Endless).empty + LIST + TEXT]


@pytest.mark.parametrize(
    ("hint", "members", "most_errors", "repeats"),
    [
        (int | None, 1, 1, 1),
        (int | str | float | None, 3, 3, 1),
        (Three, 1, 4, 1),
        (Three | Two | int, 3, 8, 2),
        (Annotated[Cat | Dog, Field(discriminator="kind")], 2, 6, 1),
    ],
)
def test_each_member_of_a_union_has_its_own_errors(hint, members, most_errors, repeats):
    costs = at(hint)
    assert (costs.members, costs.most_errors, costs.repeats) == (members, most_errors, repeats)


POINT, PAIR, SET = own(Point), own(Pair), at(set[int])


@pytest.mark.parametrize(
    ("hint", "items", "size"),
    [
        (int, [1, 2, 3], 3 * NUMBER),
        (int | str, [1, "a", 3], 3 * TEXT),
        (list[int], [[1, 2], [], [3, 4, 5]], 3 * LIST + 5 * NUMBER),
        (set[int], [[1, 2], [], [3, 4, 5]], 3 * SET.array + 5 * (SET.item + NUMBER)),
        (dict[str, int], [{"a": 1, "b": 2}, {}, {}], 3 * DICT + 2 * (DICT_ENTRY + NUMBER)),
        (dict[Path, int], [{"a": 1}], DICT + DICT_ENTRY + NUMBER + OTHER),
        (dict[str, int] | Path, [{}] * 3, 3 * (DICT + OTHER)),
        (Point, [{"x": 1}] * 3, 3 * (POINT.empty + POINT.field + NUMBER + VALUE)),
        (Point, [{"x": 1, "y": 2, "z": 3}] * 3, 3 * (POINT.empty + 2 * (POINT.field + NUMBER))),
        (Point | Path, [{}] * 3, 3 * (OTHER + POINT.empty + VALUE)),
        (Pair, [[1, "a"], [2]], 2 * (PAIR.empty + NUMBER) + 3 * PAIR.field + TEXT + VALUE),
        (Point | dict[str, int], [{"y": 1}], DICT + DICT_ENTRY + NUMBER),
        (Point | dict[str, int], [{"x": 1}], POINT.empty + POINT.field + NUMBER + VALUE),
    ],
)
def test_each_value_adds_the_size_of_its_type(hint, items, size):
    found = estimate(list[hint], items, by_pydantic=False)
    assert (found.total, found.errors) == (LIST + size, 0)


def test_pydantic_also_keeps_what_it_has_parsed_and_the_keys_that_it_does_not_know():
    assert estimate(list[list[int]], [[1]] * 3).total == 4 * LIST + 3 * NUMBER + 7 * PARSED
    known, more = (estimate(list[Two], [{"a": 1, "d": 2} | e] * 3) for e in ({}, {"z": 3}))
    assert more.total - known.total == 3 * (DICT_ENTRY + TEXT + PARSED)


def test_a_map_counts_as_the_class_that_it_fits_best_and_then_as_the_largest():
    def values_of(hint, message):
        return estimate(hint, message, by_pydantic=False).total

    for message, kind in ({"a": 1, "d": 2}, Two), (dict.fromkeys("abcd", 1), Three):
        assert values_of(Two | Three, message) == values_of(kind, message)


def path(steps, key=""):
    return steps * PATH_STEP + 4 * len(key)


@pytest.mark.parametrize(
    ("hint", "item", "size"),
    [
        (int, 1, 0),
        (float, 1, 0),
        (Any, "a", 0),
        (int, 1.5, ERROR + path(1)),
        (int, "abcde", ERROR + 5 + path(1)),
        (int | bool | None, "abcde", 2 * (ERROR + 5 + path(2))),
        (PositiveInt, 1, ERROR_OF_VALIDATOR + path(1)),
        (dict[str, int], {"a": 1, "longest": None}, ERROR + path(2, "longest")),
        (int, [], ERROR + PARSED + path(1)),
        (int, [[1, 2]], 2 * ERROR + 7 * PARSED + path(1) + path(2)),
        (int, {"seven c": 1}, ERROR + 3 * PARSED + 10 + path(1)),
        (Three, {"a": 1}, 2 * (ERROR + 3 * PARSED + 1 + path(2))),
        (Three | int, {"a": 1, "b": 2}, 5 * (ERROR + 5 * PARSED + 2 + path(3))),
        (Three | Two, {"a": None, "d": 1}, 4 * (ERROR + path(3))),  # Both members read "a".
        (one(int, extra="forbid"), {"x": 1, "y": 2, "z": 3}, 2 * (ERROR + path(2))),
        (Checked, {"x": 1}, ERROR_OF_VALIDATOR),
        (Json[int], "[oops", ERROR + 5 + path(1)),
    ],
)
def test_each_possible_error_has_a_copy_of_its_path_and_its_value(hint, item, size):
    assert estimate(list[hint], [item] * 3).errors == 3 * size


def test_a_trial_counts_only_the_errors_that_a_message_has():
    assert estimate(list[PositiveInt], [1, 0, 2], trial_bytes=99).errors == (
        ERROR_OF_VALIDATOR + path(1)
    )
    assert estimate(list[int], ["1", "abcde"], trial_bytes=99).errors == ERROR + 5 + path(1)
    assert estimate(Checked, {"x": 1}, trusts=True).errors == 0
    by_length = [estimate(Checked, {"x": 1}, trial_bytes=each).errors for each in (7, 8, 9)]
    assert by_length == [ERROR_OF_VALIDATOR, 0, 0]


@pytest.mark.parametrize(("bytes_max", "total"), [(LIST - 1, LIST), (LIST, LIST + 3 * NUMBER)])
def test_an_estimate_ends_once_it_is_above_the_limit(bytes_max, total):
    assert estimate(list[int], [1, 2, 3], False, bytes_max).total == total


@pytest.mark.parametrize("keys", ["aa", "aab", "aabb", "aaa"])
def test_a_message_with_a_repeated_key_has_no_estimate(keys):
    with pytest.raises(BoundError, match="same key twice"):
        load_untyped(msgpack.Packer().pack_map_pairs([(key, 1) for key in keys]), False)


# -- the bounds that need no estimate -------------------------------------------------------


def test_without_pydantic_the_worst_case_is_the_largest_value_and_the_largest_container():
    size = _WorstCase(tuple[set[int], Decimal, Point], False).size(1000, 7, 3)
    assert size == 7 * (at(Decimal).scalar + SET.item) + 3 * POINT.most


@pytest.mark.parametrize(
    ("hint", "depth", "members", "most_errors", "repeats", "key"),
    [
        (Three, 2, 1, 4, 1, 0),
        (one(Three), 3, 1, 4, 1, 0),
        (dict[str, Three], 2, 1, 4, 1, 1000),
        (one(Three | Two | int), 3, 3, 8, 8, 0),
        (Chain, 200, 1, 1, 1, 0),
    ],
)
def test_with_pydantic_the_worst_case_has_errors_for_each_value_at_each_level(
    hint, depth, members, most_errors, repeats, key
):
    errors = (7 * members + 3 * most_errors) * (ERROR_OF_VALIDATOR + 3 * path(depth) + key)
    copies = most_errors * depth * (2 * 1000 + 7 * PARSED)
    values, with_errors = (_WorstCase(hint, each).size(1000, 7, 3) for each in (False, True))
    assert with_errors - values == repeats * (errors + copies)


@pytest.mark.parametrize("hint", [list[int], list[set[int]], list[Three]])
@pytest.mark.parametrize("bytes_max", [10**5, 10**6, 10**7])
def test_the_harmless_length_is_within_a_quarter_of_the_longest_that_always_fits(hint, bytes_max):
    limit = MemoryLimit(hint, by_pydantic=hint == list[Three], is_result=False)
    worst = _WorstCase(hint, hint == list[Three])
    length = limit.with_bytes_max(bytes_max).harmless_bytes
    longer = length * 4 // 3 + 2
    assert worst.size(length, length, length) <= bytes_max < worst.size(longer, longer, longer)


def limit_of(hint, bytes_max, by_pydantic=False, is_result=False):
    return MemoryLimit(hint, by_pydantic=by_pydantic, is_result=is_result).with_bytes_max(bytes_max)


@pytest.mark.parametrize("is_json", [False, True])
@pytest.mark.parametrize("owner", ["client", "server"])
def test_a_message_may_fill_the_limit_exactly(is_json, owner):
    payload = (msgspec.json if is_json else msgspec.msgpack).encode([[]] * 30)
    size = LIST + 30 * SET.array
    limit_of(list[set[int]], size).check(payload, is_json)
    with pytest.raises(BoundError, match=f"raise the {owner}'s decoded_bytes_max"):
        limit_of(list[set[int]], size - 1, is_result=owner == "client").check(payload, is_json)


@pytest.mark.parametrize("is_json", [False, True])
def test_a_message_with_few_containers_needs_no_estimate(is_json, monkeypatch):
    hint = dict[str, list[deque[int]]]
    payload = (msgspec.json if is_json else msgspec.msgpack).encode({"a": [[1] * 20, [], []]})
    loads = []
    monkeypatch.setattr(memory, "load_untyped", lambda *given: loads.append(1))
    worst = _WorstCase(hint, False)
    size = worst.size(0, (count_json if is_json else count_msgpack)(payload, 30), 5)
    limit_of(hint, size).check(payload, is_json)
    assert not loads
    limit_of(hint, size - 1).check(payload, is_json)
    assert loads


@pytest.mark.parametrize(("room", "tried"), [(1, []), (0, []), (-1, [7])])
def test_validators_run_on_trial_only_if_the_possible_errors_exceed_the_limit(room, tried):
    runs = []

    class Watched(BaseModel):
        x: int

        @field_validator("x")
        @classmethod
        def watch(cls, value):
            runs.append(value)
            return value

    message = [{"x": 7}] * 500
    bytes_max = estimate(list[Watched], message).total + room
    assert limit_of(list[Watched], bytes_max, True).estimate(message).total <= bytes_max
    assert runs == tried * 500


def test_a_part_counts_as_its_size_in_values_and_its_errors_only_above_the_limit():
    found = estimate(list[int], [None] * 3)
    counts = [limit_of(list[int], found.total - less, True).count([None] * 3) for less in (0, 1)]
    assert counts == [-(-size // VALUE) for size in (found.total - found.errors, found.total)]
