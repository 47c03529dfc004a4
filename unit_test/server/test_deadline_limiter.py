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
