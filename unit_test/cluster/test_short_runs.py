"""Short-lived clients count the rounds that find another cluster together."""

import msgpack
import pytest

from libevrpc.cluster.rounds import Rounds
from unit_test.cluster.test_mapcache import (
    CENTERS,
    GONE,
    OURS,
    cache_of,
    published,
    pulls,
    record_of,
    stranger,
)

HELD = published(3, 5)
LOST, BACK, DOWN = [stranger(), GONE, stranger()], [stranger(), OURS, stranger()], [GONE] * 3


def cluster_after(runs):
    """Run a process at each of these times, which ends at once; return the last one's cluster."""
    stored = b""
    for unix_s, answers in runs.items():
        cache = cache_of(record=record_of(HELD))
        before = cache.rounds = Rounds.decode(stored, HELD, 7.0, unix_s)
        asked = pulls(cache.start(7.0) + cache.hurry(7.0))
        assert sorted(each.center for each in asked) == CENTERS
        assert cache.next_deadline_s() == 9.0
        for pull, answer in zip(asked, answers, strict=True):
            cache.answered(pull.number, answer, 7.0)
        assert (cache.checked, cache.hurry(7.0)) == (True, [])
        if cache.rounds != before:
            stored = cache.rounds.encode(cache.map, unix_s)
    return cache.map.cluster_id


@pytest.mark.parametrize(
    ("runs", "cluster"),
    [
        ({0: LOST, 31: LOST, 62: LOST}, "them"),
        ({0: LOST, 31: DOWN, 62: LOST, 99_999: LOST}, "them"),
        (dict.fromkeys(range(63), LOST), "them"),
        (dict.fromkeys(range(61), LOST), "us"),
        ({0: LOST, 99_999: LOST}, "us"),
        ({0: LOST, 31: LOST, 32: BACK, 62: LOST, 93: LOST}, "us"),
        ({0: LOST, 31: [stranger(1, "others")] * 3, 62: LOST}, "us"),
        ({900: LOST, 0: LOST, 31: LOST, 62: LOST}, "them"),
    ],
)
def test_three_rounds_in_a_row_and_far_enough_apart_are_needed(runs, cluster):
    assert cluster_after(runs) == cluster


@pytest.mark.parametrize(
    "record",
    [
        msgpack.packb(5),
        msgpack.packb([2, "us", 3, 5, "them", 2, 0]),
        Rounds("them", 2).encode(published(3, 4), 0),
    ],
)
def test_an_unreadable_count_or_one_of_another_map_is_ignored(record):
    assert Rounds.decode(record, HELD, 0.0, 100) == Rounds()


@pytest.mark.parametrize(
    ("answer", "counted_s", "counts"),
    [(stranger(), -30, True), (stranger(), -9, False), (GONE, -30, False)],
)
def test_only_a_round_that_may_count_is_worth_a_longer_wait(answer, counted_s, counts):
    cache = cache_of(record=record_of(HELD))
    cache.rounds = Rounds("them", 1, counted_s)
    cache.answered(pulls(cache.start(0.0))[0].number, answer, 0.0)
    assert cache.round_may_count(0.0) is counts


def test_a_hurried_round_skips_the_back_off_and_gives_up_silent_centers():
    cache = cache_of(record=record_of(HELD))
    assert cache.answered(pulls(cache.start(0.0))[0].number, GONE, 0.0) == []
    second, _ = cache.hurry(0.0)
    assert cache.answered(second.number, stranger(), 0.0) == []
    assert not cache.checked
    cache.tick(2.0)
    assert (cache.checked, cache.rounds.count) == (True, 1)
