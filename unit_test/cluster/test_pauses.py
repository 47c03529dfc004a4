"""When a server has to ask the centers whether it still owns its keys."""

import pytest

from libevrpc.balancing.tags import own_tags
from libevrpc.cluster.pauses import Pauses


class Clock:
    now_s = 100.0

    def __call__(self):
        return self.now_s


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def pauses(clock):
    return Pauses(1.0, clock)


def test_a_server_that_beats_in_time_needs_no_map(clock, pauses):
    for _ in range(100):
        clock.now_s += pauses.wait_s() + 0.5
        assert pauses.is_checked(())
        assert not pauses.beat()
    assert pauses.tags == ()


def test_a_pause_counts_before_any_beat_and_until_a_map_has_its_own_tag(clock, pauses):
    shown = ("red",)
    for _ in range(2):
        clock.now_s += 2.0
        assert not pauses.is_checked(shown)
        assert pauses.beat()
        assert not pauses.beat()
        assert not pauses.is_checked(shown)
        shown = ("red", *pauses.tags)
        assert pauses.is_checked(shown)
    assert own_tags(shown) == ("red",)


@pytest.mark.parametrize(("expiry_s", "pause_s", "counts"), [(30, 10, False), (1.5, 0.5, True)])
def test_the_expiry_of_the_centers_decides_what_is_long(clock, pauses, expiry_s, pause_s, counts):
    pauses.set_expiry(expiry_s)
    clock.now_s += pause_s
    assert pauses.beat() is counts


@pytest.mark.parametrize("pause_s", [0.0, 5.0])
def test_only_a_pause_before_the_end_of_the_reports_counts(clock, pauses, pause_s):
    clock.now_s += pause_s
    pauses.end()
    for _ in range(2):
        clock.now_s += 60.0
        assert pauses.is_checked(()) == (not pause_s)
        assert not pauses.beat()
