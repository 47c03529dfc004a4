"""The limit of an async method, which has 32 places for calls of 1 s and a time-out of 5 s."""

from math import inf

import pytest

from libevrpc.server.calls.overload import LIMIT_MIN, CallEnd, DeadlineLimiter
from unit_test.server.modelled_method import Method, share_served


def about(mean_s):
    return lambda at_s, rng: (
        rng.uniform(0.75, 1.25) * (mean_s(at_s) if callable(mean_s) else mean_s)
    )


def overloaded():
    method = Method(DeadlineLimiter(), 32, 5)
    method.play(about(1), lambda _: 96, 20)
    return method.limiter


@pytest.mark.parametrize("load", [1.1, 1.5, 3, 10])
def test_only_the_excess_is_refused(load):
    calls = Method(DeadlineLimiter(), 32, 5).play(about(1), lambda _: 32 * load, 70)
    assert share_served(calls, 10) > 0.95 / load


@pytest.mark.slow
@pytest.mark.parametrize(
    ("places", "run_s", "rate"),
    [
        (32, about(1), lambda _: 30),
        (5000, lambda _, rng: rng.uniform(0.5, 5.5), lambda _: 30),
        (5000, about(lambda at_s: 1 if at_s < 20 else 3), lambda _: 30),
        (5000, about(lambda at_s: 1 if at_s < 20 else 3.8), lambda _: 60),
        (5000, about(3.5), lambda at_s: 5 + at_s),
        (5000, lambda _, rng: min(4.2, rng.expovariate(0.1)), lambda _: 30),
        (5000, about(60), lambda _: 30),
    ],
    ids=[
        "nearly full",
        "uneven",
        "slower",
        "much slower",
        "more calls",
        "long polls",
        "polls that expire",
    ],
)
def test_nothing_is_refused_where_fewer_calls_would_be_no_quicker(places, run_s, rate):
    method = Method(DeadlineLimiter(), places, 5)
    method.play(run_s, rate, 100)
    assert method.refused == 0


def test_the_limit_follows_a_pool_that_becomes_slower_and_ends_when_it_is_quick_again():
    method = Method(DeadlineLimiter(), 32, 5)
    run_s = about(lambda at_s: 1 if at_s < 20 else 3 if at_s < 80 else 0.3)
    calls = method.play(run_s, lambda _: 48, 100)
    assert share_served(calls, 45, 80) > 0.85 * 32 / 3 / 48
    assert share_served(calls, 88) == 1
    assert not method.limiter.is_watching


def test_the_limit_ends_if_calls_stay_slow_under_a_lower_one():
    method = Method(DeadlineLimiter(), 5000, 5)
    calls = method.play(lambda at_s, _: min(4.6, 1 + at_s / 2), lambda _: 30, 60)
    assert method.refused
    assert share_served(calls, 35) == 1


def test_a_limit_that_refuses_nothing_ends():
    method = Method(DeadlineLimiter(), 32, 5)
    method.play(about(2), lambda at_s: 48 if at_s < 20 else 8, 50)
    assert (method.refused > 0, method.limiter.limit) == (True, 0)


def test_the_limit_ends_when_the_method_has_been_idle():
    limiter = overloaded()
    limiter.in_flight = 0
    assert all(limiter.acquire(5, now_s=60) for _ in range(1000))


def test_a_hung_pool_leaves_the_lowest_limit():
    method = Method(DeadlineLimiter(), 32, 5)
    method.play(about(lambda at_s: 1 if at_s < 20 else 100), lambda _: 48, 150)
    assert method.limiter.limit == LIMIT_MIN


def test_a_call_with_more_time_may_wait_behind_more_calls():
    limiter = overloaded()
    while limiter.acquire(5):
        pass
    admitted = [limiter.acquire(timeout_s) for timeout_s in (0.1, 5, 10, inf)]
    assert admitted == [False, False, True, True]


def test_a_quick_success_ends_the_watch_and_a_quick_failure_does_not():
    limiter = DeadlineLimiter()
    watches = []
    for latency_s, ending in [(2, CallEnd.SUCCEEDED), (1, CallEnd.FAILED), (1, CallEnd.SUCCEEDED)]:
        limiter.note_end(0, 5, latency_s, ending)
        watches.append(limiter.is_watching)
    assert watches == [True, True, False]


# -- single windows -------------------------------------------------------------------------


class Windows(DeadlineLimiter):
    """Sees calls with a time-out of 10 s end at even intervals."""

    def __init__(self):
        super().__init__()
        self.now_s = 90
        self.resume()

    def resume(self):
        """Let the earlier calls end unseen, and begin a window."""
        self.now_s += 10
        self.note_end(self.now_s - 3, 10, self.now_s, CallEnd.SUCCEEDED)

    def see(self, latency_s, calls=16, span_s=1, missed=0):
        """Let calls end within this time, the missed ones first; return the limit."""
        for number in range(calls):
            end_s = self.now_s + span_s * (number + 1) / calls
            ending = CallEnd.MISSED if number < missed else CallEnd.SUCCEEDED
            self.note_end(end_s - latency_s, 10, end_s, ending)
        self.now_s += span_s
        return self.limit


def watching(in_flight, latency_s=3, rates=(16,) * 5):
    """Return a limiter after a window of one second for each of these rates."""
    limiter = Windows()
    limiter.in_flight = in_flight
    assert not any(limiter.see(latency_s, calls) for calls in rates)
    return limiter


def limiting(calls=16, span_s=1):
    """Return a limiter that admits what finishes in 87 % of the time-out: usually 140 calls."""
    limiter = Windows()
    limiter.in_flight = 9 * calls / span_s
    for latency_s in (3, 3, 3, 3, 3, 7):
        limiter.see(latency_s, calls, span_s)
    limiter.resume()
    return limiter


@pytest.mark.parametrize(
    ("before_s", "latency_s", "begins"),
    [
        (3, 4.875, False),  # They take less than half of their time.
        (3, 5, True),
        (4.5, 5.8125, False),  # At this trend, a new call is in time.
        (4.5, 5.84375, True),
        (8, 8.875, False),  # They have hardly become slower.
        (8, 9, True),
    ],
)
def test_the_limit_begins_if_slow_calls_become_slower_quickly(before_s, latency_s, begins):
    assert watching(150, before_s).see(latency_s) == 140 * begins


def test_one_quick_call_shows_that_calls_do_not_pile_up():
    limiter = watching(150)
    limiter.see(4, calls=1, span_s=0.5)
    assert limiter.see(7, calls=15, span_s=0.5) == 0


@pytest.mark.parametrize(("windows", "begins"), [(4, False), (5, True), (6, True), (40, True)])
def test_a_trend_needs_two_windows_before_it(windows, begins):
    assert watching(150, rates=[16] * windows).see(7) == 140 * begins


@pytest.mark.parametrize(("before_s", "begins"), [((5.5, 3, 5.5), True), ((3, 5.5, 3), False)])
def test_the_trend_covers_the_last_four_tenths_of_the_time_out(before_s, begins):
    limiter = watching(150, rates=[16] * 3)
    for latency_s in (*before_s, 3, 3):
        limiter.in_flight = 0
        limiter.see(latency_s)
    limiter.in_flight = 150
    assert limiter.see(6) == 140 * begins


@pytest.mark.parametrize(("later", "begins"), [(29, True), (30, False)])
def test_a_window_is_forgotten_after_three_time_outs(later, begins):
    limiter = watching(0, rates=[16])
    for _ in range(later):
        limiter.see(8.75)
    limiter.in_flight = 150
    assert limiter.see(8.75) == 140 * begins


@pytest.mark.parametrize(
    ("rates", "missed", "in_flight", "limit"),
    [
        ((16, 16, 16, 16, 16), 0, 139, 0),
        ((16, 16, 16, 16, 16), 0, 140, 140),
        ((16, 16, 16, 16, 16), 0, 208, 140),
        ((16, 16, 16, 16, 16), 0, 209, 112),  # They need far longer than their time-out.
        ((20, 20, 20, 16, 16), 0, 173, 0),  # The earlier rate would do.
        ((20, 20, 20, 16, 16), 0, 175, 157),
        ((14, 14, 16, 16, 16), 0, 139, 0),  # The recent rate would do.
        ((16, 21, 21, 16, 16), 0, 273, 0),  # The rate is not steady.
        ((16, 21, 21, 16, 16), 0, 274, 124),
        ((16, 12, 12, 16, 16), 0, 150, 0),
        ((10, 16, 16, 16, 16), 0, 150, 131),  # It has become steady.
        ((16, 21, 21, 16, 16), 4, 147, 0),
        ((16, 21, 21, 16, 16), 4, 148, 119),  # Calls are missed already.
    ],
)
def test_the_limit_begins_only_if_the_calls_in_flight_cannot_finish_in_time(
    rates, missed, in_flight, limit
):
    assert watching(in_flight, rates=rates).see(7, missed=missed) == limit


@pytest.mark.parametrize(("calls", "span_s"), [(9, 1), (16, 0.875)])
def test_a_window_needs_ten_calls_and_a_tenth_of_the_time_out(calls, span_s):
    limiter = watching(1000)
    assert limiter.see(7, calls, span_s) == 0
    assert limiter.see(7, 1, 0.125) > 0


@pytest.mark.parametrize(
    ("latency_s", "rate", "limit"),
    [
        (5, 20, 157),  # Half of the way to the calls that finish in 8.7 s.
        (8, 20, 147),  # The limit allows only 17.5 calls per second.
        (8.6875, 10, 140),
        (8.75, 16, 112),  # The calls that finish in 7 s.
        (9, 4, 70),  # It falls by half at most.
        (9, 30, 140),
        (2.5, 10, 140),
        (2.375, 10, 0),
    ],
)
def test_a_limit_follows_the_rate_and_the_latency_of_each_window(latency_s, rate, limit):
    assert limiting().see(latency_s, 5 * rate, span_s=5) == limit


def test_a_window_under_a_limit_lasts_half_of_the_time_out():
    limiter = limiting()
    assert [limiter.see(5, 99, 4.875), limiter.see(5, 1, 0.125)] == [140, 157]


def test_a_window_under_a_low_limit_needs_only_twice_as_many_calls():
    limiter = limiting(calls=10, span_s=3)
    limiter.limit = 3
    assert [limiter.see(3, 5, span_s=5), limiter.see(3, 1)] == [3, 6]


def test_the_calls_from_before_a_lower_limit_are_not_measured():
    limiter = watching(150)
    assert [limiter.see(7), limiter.see(9, 128, span_s=8)] == [140, 140]


@pytest.mark.parametrize(
    ("missed", "limits"), [((0, 0), [112, 0]), ((0, 5), [112, 105]), ((5, 0), [105, 105])]
)
def test_two_slow_windows_end_the_limit_unless_one_has_a_miss(missed, limits):
    limiter = limiting()
    found = []
    for each in missed:
        found.append(limiter.see(9, 80, span_s=5, missed=each))
        limiter.resume()
    assert found == limits


@pytest.mark.parametrize(("refuses", "windows"), [(False, 4), (True, 7)])
def test_a_limit_lasts_for_three_time_outs_after_its_last_refusal(refuses, windows):
    limiter = limiting()
    assert not (refuses and limiter.acquire(10, limiter.now_s))
    assert [limiter.see(5, 50, span_s=5) for _ in range(windows + 1)] == [140] * windows + [0]
    assert not limiter.is_watching


@pytest.mark.parametrize(
    ("in_flight", "idle_s", "limit"), [(0, 0.5, 140), (0, 1, 140), (0, 1.125, 0), (1, 5, 140)]
)
def test_a_method_is_idle_after_a_tenth_of_the_time_out_without_calls(in_flight, idle_s, limit):
    limiter = limiting()
    limiter.in_flight = in_flight
    assert limiter.acquire(10, limiter.now_s + idle_s)
    assert (limiter.limit, limiter.in_flight) == (limit, in_flight + 1)


@pytest.mark.parametrize(("timeout_s", "places"), [(5, 140), (10, 140), (15, 210), (40, 560)])
def test_the_places_of_a_call_grow_with_its_time_out(timeout_s, places):
    limiter = limiting()
    limiter.in_flight = 0
    assert sum(limiter.acquire(timeout_s, limiter.now_s) for _ in range(600)) == places


@pytest.mark.parametrize("ending", CallEnd)
@pytest.mark.parametrize("latency_s", [2.375, 2.5, 3])
def test_the_watch_begins_with_a_call_that_takes_a_quarter_of_its_time_out(ending, latency_s):
    limiter = DeadlineLimiter()
    limiter.note_end(100, 10, 100 + latency_s, ending)
    assert (limiter.is_watching, limiter.limit) == (latency_s >= 2.5, 0)
