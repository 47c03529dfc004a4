"""Which address of a center is dialled when, by a clock that only the test moves."""

import math

import pytest

from center.peers.bus import (
    CONNECT_MAX_S,
    CONNECT_MIN_S,
    LOOKUP_EVERY_S,
    RETRY_MAX_S,
    RETRY_MIN_S,
    DialSchedule,
)
from unit_test.support.clock import FakeClock

REFUSED_S = 0.7


def fail(schedule: DialSchedule, clock: FakeClock, refused_s: float = 0.0) -> tuple[str, float]:
    """Dial, and fail at once; return the address and the delay until the next dial."""
    clock.now_s = max(clock.now_s, schedule.dial_s)
    host = schedule.dial(clock.now_s)
    assert schedule.dial_s == math.inf
    schedule.failed(clock.now_s, refused_s)
    return host, schedule.dial_s - clock.now_s


@pytest.fixture
def named(clock: FakeClock) -> DialSchedule:
    """Give the schedule of a center whose name has two addresses."""
    schedule = DialSchedule()
    assert schedule.next_s == schedule.lookup_s <= clock.now_s
    schedule.lookup_started()
    assert schedule.next_s == math.inf
    schedule.resolved(["::1", "192.0.2.1"], clock.now_s)
    return schedule


def test_an_address_that_fails_is_dialled_less_and_less_often(clock: FakeClock) -> None:
    schedule = DialSchedule("192.0.2.1")
    assert schedule.dial_s <= clock.now_s
    delays = [fail(schedule, clock)[1] for _ in range(8)]
    assert delays[:3] == pytest.approx([RETRY_MIN_S, 2 * RETRY_MIN_S, 4 * RETRY_MIN_S])
    assert delays[-2:] == pytest.approx([RETRY_MAX_S, RETRY_MAX_S])
    assert schedule.lookup_s == math.inf
    schedule.dial(clock.now_s)
    schedule.connected()
    schedule.failed(clock.now_s)
    assert schedule.dial_s - clock.now_s == pytest.approx(RETRY_MIN_S)


def test_a_dial_that_took_long_is_followed_by_the_next_at_once(clock: FakeClock) -> None:
    schedule = DialSchedule("192.0.2.1")
    schedule.dial(clock.now_s)
    schedule.failed(clock.advance(schedule.connect_s))
    assert schedule.dial_s <= clock.now_s


def test_a_center_that_sends_is_dialled_soon_unless_it_refuses(clock: FakeClock) -> None:
    schedule = DialSchedule("192.0.2.1")
    schedule.received()
    for _ in range(8):
        fail(schedule, clock)
    schedule.received()
    assert schedule.dial_s - clock.now_s == pytest.approx(RETRY_MIN_S)
    fail(schedule, clock, REFUSED_S)
    schedule.received()
    assert schedule.dial_s - clock.now_s == pytest.approx(REFUSED_S)
    schedule.dial(clock.now_s)
    schedule.received()
    assert schedule.dial_s == math.inf  # one dial is under way


def test_every_address_has_its_turn_before_the_delay(named: DialSchedule, clock: FakeClock) -> None:
    assert named.connect_s == CONNECT_MIN_S
    assert fail(named, clock) == ("::1", 0.0)
    assert fail(named, clock) == ("192.0.2.1", pytest.approx(RETRY_MIN_S))
    assert named.connect_s == 2 * CONNECT_MIN_S
    for _ in range(8):
        fail(named, clock)
    assert named.connect_s == CONNECT_MAX_S


def test_the_address_that_was_connected_is_dialled_first(
    named: DialSchedule, clock: FakeClock
) -> None:
    fail(named, clock)
    assert named.dial(clock.now_s) == "192.0.2.1"
    named.connected()
    assert named.next_s == math.inf
    named.failed(clock.now_s)
    assert named.dial_s - clock.now_s == pytest.approx(RETRY_MIN_S)
    assert fail(named, clock) == ("192.0.2.1", 0.0)
    assert named.dial(clock.now_s) == "::1"


def test_a_name_is_looked_up_again_after_a_failure_and_not_too_often(
    named: DialSchedule, clock: FakeClock
) -> None:
    fail(named, clock)
    assert named.lookup_s - clock.now_s == pytest.approx(LOOKUP_EVERY_S)
    clock.advance(LOOKUP_EVERY_S)
    named.lookup_started()
    fail(named, clock)
    assert named.lookup_s == math.inf  # one is under way
    named.resolved([], clock.now_s)
    assert named.lookup_s - clock.now_s == pytest.approx(LOOKUP_EVERY_S)
    assert fail(named, clock)[0] == "::1"  # what was known stays


def test_new_addresses_are_dialled_at_once_and_the_same_ones_are_not(
    named: DialSchedule, clock: FakeClock
) -> None:
    for _ in range(6):
        fail(named, clock)
    planned_s = named.dial_s
    named.lookup_started()
    named.resolved(["192.0.2.1", "::1"], clock.now_s)
    assert named.dial_s == planned_s > clock.now_s
    named.lookup_started()
    named.resolved(["192.0.2.2"], clock.now_s)
    assert named.dial_s == clock.now_s
    assert named.connect_s == CONNECT_MAX_S
    assert named.dial(clock.now_s) == "192.0.2.2"


def test_an_answer_that_comes_late_ends_no_connection(
    named: DialSchedule, clock: FakeClock
) -> None:
    named.lookup_started()
    named.dial(clock.now_s)
    named.connected()
    named.resolved(["192.0.2.7", "::1"], clock.now_s)
    assert named.next_s == math.inf
    named.failed(clock.now_s)
    assert named.dial(clock.now_s) == "::1"
    named.connected()
    named.lookup_started()
    named.resolved([], clock.now_s)
    assert named.next_s == math.inf


def test_a_dial_is_repeated_at_the_same_address(named: DialSchedule, clock: FakeClock) -> None:
    assert named.dial(clock.now_s) == "::1"
    named.repeat(clock.now_s + REFUSED_S)
    named.received()
    assert named.dial_s - clock.now_s == pytest.approx(REFUSED_S)
    assert named.dial(clock.now_s) == "::1"
