"""What an automatic limit learns from calls. Its effect is in balancing/test_under_load.py."""

from typing import NamedTuple

import pytest

from libevrpc.server.calls.limiter import FIRST_LIMIT, AutoLimiter
from unit_test.support.rpc import request


def limits_under_load(with_failures):
    """Return the limit after each of 2,000 calls of 50 ms, of which one ends each millisecond."""
    limiter = AutoLimiter()
    limits = []
    for step in range(2000):
        now_s = step / 1000
        if with_failures:
            assert limiter.acquire()
            limiter.release(now_s, now_s, measured=False)
        assert limiter.acquire()
        limiter.release(now_s - 0.05, now_s, measured=True)
        limits.append(limiter.limit)
    return limits


def test_calls_that_fail_at_once_do_not_move_the_limit():
    limits = limits_under_load(with_failures=False)
    assert limits[-1] > FIRST_LIMIT
    assert limits_under_load(with_failures=True) == limits


@pytest.mark.virtual
def test_a_server_measures_only_the_calls_that_have_not_failed(serve, monkeypatch):
    samples = []
    monkeypatch.setattr(AutoLimiter, "release", lambda *_, measured: samples.append(measured))
    echo = serve(concurrency_max="*=auto").echo()
    for text in ("good", "raise", "wrong type"):
        echo.future(request(text)).exception()
    assert samples == [True, False, False]


class Window(NamedTuple):
    """One second of calls, which ends `after_s` later than the previous one."""

    calls: int
    latency_s: float = 0.095
    refuses: bool = False
    after_s: float = 2.0


def end_calls(limiter, count, latency_s, first_s, last_s):
    for now_s in [first_s] * (count - 1) + [last_s]:
        assert limiter.acquire()
        limiter.release(now_s - latency_s, now_s, measured=True)


def refuse_one(limiter):
    admitted = list(iter(limiter.acquire, False))
    assert len(admitted) == limiter.limit
    for _ in admitted:
        limiter.release(0.0, 0.0, measured=False)


def limits_after(*windows):
    limiter = AutoLimiter()
    now_s = 0.0
    limits = []
    for window in windows:
        now_s += window.after_s
        if window.refuses:
            refuse_one(limiter)
        end_calls(limiter, window.calls, window.latency_s, now_s - 1, now_s)
        limits.append(limiter.limit)
    return limits


BUSY = Window(230, refuses=True)
OVERLOADED = Window(230, 0.2, refuses=True)


@pytest.mark.parametrize(
    ("calls", "span_s", "latency_s", "limit"),
    [(20, 0.1, 0.08, 9), (19, 0.1, 0.08, 40), (20, 0.099, 0.08, 40), (20, 0.1, 0.101, 40)],
)
def test_a_window_needs_20_calls_100_ms_and_one_latency(calls, span_s, latency_s, limit):
    limiter = AutoLimiter()
    refuse_one(limiter)
    end_calls(limiter, calls, latency_s, 0.0, span_s)
    assert limiter.limit == limit


def test_the_limit_follows_littles_law_and_a_quiet_time_does_not_lower_it():
    """400 calls a second need 400 * (2.3 * 0.1 - 0.095) = 54 places, and 16 more for bursts."""
    assert limits_after(Window(100), Window(400), Window(20)) == [40, 70, 70]


@pytest.mark.parametrize(("latency_s", "limit"), [(0.129, 70), (0.131, 54), (0.9, 54)])
def test_calls_that_take_30_percent_longer_lower_the_limit(latency_s, limit):
    assert limits_after(Window(400), Window(400, latency_s)) == [70, limit]


def test_only_refusals_take_the_limit_below_the_first_one():
    slow = Window(230, 0.2)
    assert limits_after(BUSY, BUSY, slow, OVERLOADED, slow)[2:] == [40, 34, 34]


def test_refusals_raise_the_limit_by_30_percent_while_calls_stay_quick():
    much_later = BUSY._replace(after_s=60)
    assert limits_after(BUSY, BUSY, BUSY, much_later, Window(230)) == [12, 44, 58, 76, 76]


@pytest.mark.parametrize(("latency_s", "limit"), [(0.068, 6), (0.069, 34)])
def test_the_limit_is_halved_again_if_that_has_shortened_the_calls(latency_s, limit):
    assert limits_after(BUSY, BUSY._replace(latency_s=latency_s)) == [12, limit]


@pytest.mark.parametrize(("after_s", "limit"), [(24.9, 34), (25, 12)])
def test_an_overloaded_method_is_measured_again_after_25_seconds(after_s, limit):
    assert limits_after(BUSY, BUSY, OVERLOADED._replace(after_s=after_s))[-1] == limit


def test_a_measurement_forgets_a_peak_above_twice_its_rate():
    assert limits_after(BUSY, Window(50)) == [12, 22]


def test_one_window_moves_the_peak_rate_and_the_least_latency_only_a_little():
    assert limits_after(Window(1000), Window(20, 0.2)) == [160, 120]
    assert limits_after(Window(400), Window(400, 0.045)) == [70, 88]


@pytest.mark.parametrize(("first_s", "counted"), [(1.124, False), (1.125, True)])
def test_calls_that_were_admitted_before_a_halving_are_not_measured(first_s, counted):
    limiter = AutoLimiter()
    refuse_one(limiter)
    end_calls(limiter, 20, 0.125, 0.0, 1.0)
    halved = limiter.limit
    end_calls(limiter, 20, 0.125, first_s, 2.0)
    assert (limiter.limit > halved) == counted
