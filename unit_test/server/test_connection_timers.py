"""When a server closes a connection for its silence or slowness, and the reason."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libevrpc.protocols.engine import IDLE
from libevrpc.server.connection_timers import TIMEOUT_NOTICE_S, ConnectionTimers, TimerLimits

LIMITS = TimerLimits(
    handshake_s=10.0, half_request_s=30.0, idle_s=600.0, silence_s=45.0, stalled_write_s=20.0
)
OFF = TimerLimits(0.0, 0.0, 0.0, 0.0, 0.0)
NEVER = (float("inf"), "")


def opened(limits: TimerLimits = LIMITS, *, received: bool = True) -> ConnectionTimers:
    timers = ConnectionTimers(limits, now_s=100.0)
    timers.message_received = received
    return timers


def test_first_message_must_come_in_time() -> None:
    timers = opened(received=False)
    assert timers.due(0, None) == (110.0, "no request in time")
    timers.last_read_s = 109.0
    assert timers.due(0, None) == (110.0, "no request in time")


def test_idle_counts_from_the_last_byte() -> None:
    timers = opened()
    assert timers.due(0, None) == (700.0, "idle")
    timers.last_read_s = 250.0
    assert timers.due(0, None) == (850.0, "idle")


def test_calls_and_waiting_replies_are_no_idleness() -> None:
    timers = opened()
    assert timers.due(1, None) == NEVER
    assert timers.due(0, 300.0) == (320.0, "peer does not read")


def test_a_peer_that_was_asked_to_close_has_a_moment_for_it() -> None:
    timers = opened()
    timers.goaway_sent_s = 700.0
    assert timers.due(0, None) == (700.0 + TIMEOUT_NOTICE_S, IDLE)
    assert timers.due(1, None) == NEVER


def test_a_peer_that_was_asked_to_close_and_sends_more_starts_a_new_idle_time() -> None:
    timers = opened()
    timers.goaway_sent_s = 700.0
    timers.last_read_s = 701.0
    assert timers.due(0, None) == (1301.0, IDLE)


def test_half_a_request_must_become_whole() -> None:
    timers = opened()
    timers.last_read_s = 125.0
    timers.partial_since_s = 120.0
    assert timers.due(0, None) == (150.0, "half a request")
    assert timers.due(3, None) == (150.0, "half a request")


def test_slow_first_message_has_the_handshake_limit() -> None:
    timers = opened(received=False)
    timers.partial_since_s = 100.0
    assert timers.due(0, None) == (110.0, "no request in time")


def test_peer_that_promised_heartbeats_may_not_be_silent_even_with_calls() -> None:
    timers = opened()
    timers.heartbeats = True
    timers.last_read_s = 130.0
    assert timers.due(5, None) == (175.0, "heartbeats stopped")
    assert timers.due(0, None) == (175.0, "heartbeats stopped")


def test_peer_that_does_not_read_is_closed() -> None:
    timers = opened()
    timers.heartbeats = True
    timers.partial_since_s = 100.0
    assert timers.due(1, 101.0) == (121.0, "peer does not read")
    assert timers.due(1, 129.0) == (130.0, "half a request")


def test_silence_does_not_count_while_reading_is_paused() -> None:
    timers = opened()
    timers.heartbeats = True
    timers.last_read_s = timers.partial_since_s = 130.0
    timers.skip_pause(174.0)
    assert timers.due(5, None) == (204.0, "half a request")
    assert timers.due(5, 170.0) == (190.0, "peer does not read")
    timers.partial_since_s = None
    assert timers.due(5, None) == (219.0, "heartbeats stopped")
    timers.skip_pause(175.0)
    assert timers.partial_since_s is None


@pytest.mark.parametrize("received", [True, False])
def test_zero_switches_a_limit_off(received: bool) -> None:
    timers = opened(OFF, received=received)
    timers.heartbeats = True
    timers.partial_since_s = 100.0
    assert timers.due(0, 100.0) == NEVER
    assert timers.check_at_s(float("inf"), 100.0) == 115.0


def test_next_check_is_a_quarter_of_the_shortest_limit_away() -> None:
    timers = opened()
    assert timers.check_at_s(700.0, 200.0) == 202.5
    assert timers.check_at_s(201.0, 200.0) == 201.0
    assert opened(TimerLimits(0.0, 8.0, 0.0, 0.0, 0.0)).check_at_s(999.0, 0.0) == 2.0


@given(st.floats(0.001, 1e6), st.floats(0.0, 1e8))
def test_a_check_is_never_late_and_at_most_a_sixteenth_early(limit_s: float, now_s: float) -> None:
    timers = opened(replace(OFF, half_request_s=limit_s))
    interval_s = limit_s / 4
    at_s = timers.check_at_s(float("inf"), now_s)
    assert now_s + interval_s * 15 / 16 <= at_s <= now_s + interval_s


def test_the_checks_of_many_connections_share_few_wake_ups() -> None:
    checked_s = [100.0 + 2.5 * number / 2000 for number in range(2000)]
    instants = {opened().check_at_s(float("inf"), now_s) for now_s in checked_s}
    assert 16 <= len(instants) <= 32


def test_the_end_of_a_limit_is_not_moved_to_a_shared_instant() -> None:
    assert opened().check_at_s(201.001, 200.0) == 201.001


def test_a_late_check_closes_nothing() -> None:
    """The loop, or the whole machine, stood still: what the peer sent is read first."""
    timers = opened(TimerLimits(0.0, 0.0, 0.0, 8.0, 0.0))
    timers.heartbeats = True
    assert timers.may_close(100.0)
    assert timers.check_at_s(timers.due(0, None)[0], 100.0) == 102.0
    assert not timers.may_close(130.0)
    assert timers.check_at_s(timers.due(0, None)[0], 130.0) == 132.0
    assert timers.may_close(132.5)  # a little late, as a busy loop is
    timers.last_read_s = 131.0  # it was alive
    assert timers.check_at_s(timers.due(0, None)[0], 132.5) == 134.5
    assert timers.may_close(134.5)


def test_every_second_late_check_counts() -> None:
    timers = opened(TimerLimits(0.0, 0.0, 0.0, 8.0, 0.0))
    counted = []
    for turn in range(4):
        timers.check_at_s(108.0, 100.0 + 10.0 * turn)
        counted.append(timers.may_close(110.0 + 10.0 * turn))
    assert counted == [False, True, False, True]


INSTANTS = st.none() | st.floats(100.0, 1000.0)


@given(
    st.booleans(), st.booleans(), st.floats(100.0, 1000.0), INSTANTS, st.integers(0, 2), INSTANTS
)
def test_traffic_only_ever_moves_the_end_later(
    received: bool,
    heartbeats: bool,
    read_s: float,
    partial_s: float | None,
    in_flight: int,
    unsent_s: float | None,
) -> None:
    timers = opened(received=received)
    timers.heartbeats = heartbeats
    timers.last_read_s = read_s
    timers.partial_since_s = partial_s
    before_s, why = timers.due(in_flight, unsent_s)
    assert (before_s == float("inf")) == (why == "")
    timers.last_read_s = read_s + 1.0
    after_s, _ = timers.due(in_flight, unsent_s)
    assert after_s >= before_s


def test_a_heartbeat_that_crosses_the_notice_does_not_shorten_it() -> None:
    timers = ConnectionTimers(TimerLimits(0.0, 0.0, 0.5, 0.0, 0.0), 0.0)
    timers.message_received = True
    timers.goaway_sent_s, timers.last_read_s = 0.5, 0.75
    assert timers.due(0, None) == (2.5, "idle")


PINGING = TimerLimits(0.0, 0.0, 0.0, 0.0, 0.0, ping_s=10.0, ping_timeout_s=3.0)


def test_a_silent_peer_is_pinged_once_and_has_to_answer() -> None:
    timers = opened(PINGING)
    assert not timers.needs_answer(109.0, busy=False, delivers=False)
    assert timers.due(0, None) == NEVER
    assert timers.needs_answer(110.0, busy=False, delivers=False)
    assert not timers.needs_answer(112.0, busy=False, delivers=False)
    assert timers.due(1, None) == (113.0, "no answer to a ping")
    timers.last_read_s = 112.5
    assert not timers.needs_answer(113.0, busy=False, delivers=False)
    assert timers.due(1, None) == NEVER


def test_a_ping_behind_arriving_replies_gets_its_time_anew() -> None:
    timers = opened(PINGING)
    assert timers.needs_answer(110.0, busy=True, delivers=False)
    assert timers.needs_answer(113.0, busy=True, delivers=True)
    assert timers.due(1, None)[0] == 116.0


@pytest.mark.parametrize(
    "changes", [{"ping_timeout_s": 0.0}, {"ping_s": 0.0}, {"idle_s": 600.0}], ids=str
)
def test_no_answer_is_needed(changes: dict[str, float]) -> None:
    timers = opened(replace(PINGING, **changes))
    assert not timers.needs_answer(200.0, busy=False, delivers=False)


def test_the_grace_follows_the_age_but_not_an_earlier_replacement() -> None:
    timers = opened(replace(OFF, age_s=100.0, age_grace_s=5.0))
    timers.limit_age(150.0)
    assert timers.due(1, None)[0] == 205.0
    assert opened(replace(OFF, age_s=100.0)).due(1, None) == NEVER
    assert opened(replace(OFF, age_grace_s=5.0)).due(1, None) == NEVER
