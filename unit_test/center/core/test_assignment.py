"""Assignment: even, total, the same everywhere, and as little moved as the weights ask for."""

from __future__ import annotations

import random
import struct
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from center.core.assignment import Assigned, AssignmentKind, AssignmentPolicy, assign, slots_for
from libevrpc.balancing.slots import slot_ring

AT_ONCE = AssignmentPolicy(moved_share_max=1.0)


def weights_of(count: int, first: int = 0) -> dict[str, float]:
    return {f"10.0.{n // 250}.{n % 250}:1": 1.0 for n in range(first, first + count)}


def without(weights: dict[str, float], address: str) -> dict[str, float]:
    return {each: weight for each, weight in weights.items() if each != address}


def owners_of(table: Assigned) -> list[str]:
    indexes = struct.unpack(f"<{len(table.owners) // 2}H", table.owners)
    return [table.addresses[index] for index in indexes]


def moved(one: Assigned, two: Assigned) -> int:
    repeated = owners_of(one) * (len(two.owners) // len(one.owners))  # where the table grew
    return sum(a != b for a, b in zip(repeated, owners_of(two), strict=True))


def peak(table: Assigned) -> float:
    counts = Counter(owners_of(table))
    return max(counts.values()) * len(table.addresses) / (len(table.owners) // 2)


def settled(table: Assigned | None, weights: dict[str, float]) -> Assigned:
    """Repeat rounds until nothing moves."""
    for _ in range(300):
        after = assign(table, weights)
        if after == table:
            return after
        table = after
    raise AssertionError("the assignment never settles")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "limit"), [(1, 1.0), (3, 1.01), (10, 1.01), (100, 1.01), (1000, 1.04)]
)
def test_equal_servers_own_equal_shares(count: int, limit: float) -> None:
    table = assign(None, weights_of(count))
    assert peak(table) <= limit
    counts = Counter(owners_of(table)).values()
    assert max(counts) - min(counts) <= 1


def test_a_table_without_servers_is_empty_and_the_first_server_owns_all() -> None:
    empty = assign(None, {})
    assert empty == Assigned((), b"")
    table = assign(empty, weights_of(1))
    assert Counter(owners_of(table)) == {"10.0.0.0:1": slots_for(1)}


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 10, 100, 1000])
def test_one_server_more_moves_no_more_than_its_share(count: int) -> None:
    before = assign(None, weights_of(count))
    after = assign(before, weights_of(count + 1), AT_ONCE)
    ideal = slots_for(count) / (count + 1)
    assert moved(before, after) <= 1.05 * ideal
    assert peak(after) <= peak(assign(None, weights_of(count + 1)))


@pytest.mark.parametrize("count", [3, 10, 100])
def test_one_server_less_moves_its_slots_and_no_others_at_once(count: int) -> None:
    weights = weights_of(count)
    first = next(iter(weights))
    before = assign(None, weights)
    after = assign(before, without(weights, first), AssignmentPolicy(moved_share_max=0.0))
    gone = sum(owner == first for owner in owners_of(before))
    assert moved(before, after) == gone
    assert max(Counter(owners_of(after)).values()) <= -(-slots_for(count) // (count - 1))


def test_a_round_moves_at_most_its_share() -> None:
    table = assign(None, weights_of(3))
    rounds = 0
    while (after := assign(table, weights_of(4))) != table:
        assert moved(table, after) <= slots_for(4) // 50
        table, rounds = after, rounds + 1
    assert rounds == 13


def test_within_the_band_nothing_moves() -> None:
    before = assign(None, {**weights_of(9), "z:1": 1.0})
    assert assign(before, {**weights_of(9), "z:1": 1.04}) == before
    after = settled(before, {**weights_of(9), "z:1": 1.3})
    quota = slots_for(10) * 1.3 / 10.3
    assert 0.95 * quota - 1 <= Counter(owners_of(after))["z:1"] <= quota + 1


def test_weight_zero_gives_its_slots_away_within_the_budget() -> None:
    weights = weights_of(4)
    first = next(iter(weights))
    before = assign(None, weights)
    draining = {**weights, first: 0.0}
    after = assign(before, draining)
    assert 0 < moved(before, after) <= slots_for(4) // 50
    assert first not in owners_of(settled(after, draining))
    assert assign(before, dict.fromkeys(weights, 0.0)) == before


def test_doubling_the_table_keeps_owners() -> None:
    before = assign(None, weights_of(250))
    after = assign(before, weights_of(251), AssignmentPolicy(moved_share_max=0.0))
    assert [slots_for(count) for count in (1, 4, 5, 16, 17, 250, 251)] == [
        *(512, 512, 1024, 2048, 4096, 4096, 16384)
    ]
    assert slots_for(3, 16384) == 16384
    assert owners_of(after) == owners_of(before) * 4
    again = assign(after, weights_of(250))
    assert len(again.owners) == len(after.owners)


def test_a_server_that_comes_back_gets_many_of_its_slots_back() -> None:
    weights = weights_of(10)
    server = next(iter(weights))
    first = assign(None, weights)
    back = settled(assign(first, without(weights, server)), weights)
    own = [slot for slot, owner in enumerate(owners_of(first)) if owner == server]
    kept = sum(owners_of(back)[slot] == server for slot in own)
    assert kept > 2 * len(own) / 10


def test_ring_kind_is_pure_consistent_hashing() -> None:
    first = assign(None, weights_of(10), kind=AssignmentKind.RING)
    more = assign(first, weights_of(11), kind=AssignmentKind.RING)
    new = next(iter(weights_of(1, first=10)))
    changed = [b for a, b in zip(owners_of(first), owners_of(more), strict=True) if a != b]
    assert set(changed) == {new}
    assert 1.0 < peak(first) < 1.4
    assert assign(more, weights_of(10), kind=AssignmentKind.RING) == first


@st.composite
def histories(draw: st.DrawFn) -> list[dict[str, float]]:
    weights = st.sampled_from([0.0, 0.1, 0.5, 1.0, 1.0, 1.0, 1.07, 3.0])
    chosen = st.dictionaries(st.sampled_from("abcdefghij"), weights, max_size=10)
    return draw(st.lists(chosen, min_size=1, max_size=5))


@pytest.mark.slow
@settings(max_examples=40)
@given(histories(), st.integers())
def test_any_history_is_total_frugal_and_the_same_on_every_center(
    history: list[dict[str, float]], seed: int
) -> None:
    table: Assigned | None = None
    for weights in history:
        names = list(weights)
        random.Random(seed).shuffle(names)
        shuffled = {name: weights[name] for name in names}
        after = assign(table, weights)
        assert after == assign(table, shuffled)
        assert set(owners_of(after)) <= set(names)
        held = 0 if table is None else len(table.owners) // 2
        assert len(after.owners) == (2 * slots_for(len(weights), held) if weights else 0)
        if table is not None and table.owners and weights:
            grown = owners_of(table) * (len(after.owners) // len(table.owners))
            orphans = sum(owner not in names for owner in grown)
            assert moved(table, after) <= orphans + len(grown) // 50
        table = after


@pytest.mark.parametrize("names", ["a", "abcde"])
def test_the_ring_lists_the_slots_that_rank_a_server_first(names):
    ring = slot_ring(names, [1.0] * len(names))
    for member in range(len(names)):
        expected = [slot for slot in range(1024) if ring.first(slot) == member]
        assert sorted(ring.ranking_first(member, 1024)) == expected
