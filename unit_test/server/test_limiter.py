"""What an automatic limit learns from calls. Its effect is in balancing/test_under_load.py."""

from statistics import median

import pytest

from libevrpc.server.calls.limiter import FIRST_LIMIT, AutoLimiter
from unit_test.server.modelled_method import Method, share_served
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
    monkeypatch.setattr(
        AutoLimiter, "release", lambda *_, measured, missed: samples.append(measured)
    )
    echo = serve(concurrency_max="*=auto").echo()
    for text in ("good", "raise", "wrong type"):
        echo.future(request(text)).exception()
    assert samples == [True, False, False]


def served(run_s, rate, span_s, places=5000, timeout_s=60):
    """Return the arrival, and the latency if it succeeds, of each call under an automatic limit."""
    method = Method(AutoLimiter(), places, timeout_s)
    return method.play(lambda at_s, rng: rng.uniform(0.5, 1.5) * run_s(at_s), rate, span_s)


@pytest.mark.parametrize("run_s", [0.05, 3])
def test_a_healthy_method_gets_all_its_calls_soon_after_its_start(run_s):
    calls = served(lambda _: run_s, lambda _: 150 / run_s, 14 * run_s)
    assert share_served(calls, 0, 2 * run_s) < 0.6
    assert share_served(calls, 10 * run_s) > 0.99


@pytest.mark.parametrize(("before_s", "rate"), [(0.1, 30), (1.0, 60)])
def test_a_healthy_method_that_becomes_slower_gets_all_its_calls_again(before_s, rate):
    calls = served(lambda at_s: before_s if at_s < 10 else 3, lambda _: rate, 50)
    assert share_served(calls, 10, 14) < 1
    assert share_served(calls, 30) == 1


def test_a_few_long_calls_among_quick_ones_are_no_overload():
    method = Method(AutoLimiter(), 5000, 60)
    calls = method.play(lambda _, rng: 2 if rng.random() < 0.1 else 0.001, lambda _: 400, 30)
    assert share_served(calls, 15) > 0.99


def test_calls_that_hang_at_a_dead_shard_cost_the_quick_ones_nothing():
    method = Method(AutoLimiter(), 5000, 1)
    calls = method.play(
        lambda at_s, rng: 9 if at_s > 20 and rng.random() < 0.7 else 0.1, lambda _: 100, 60
    )
    assert share_served(calls, 30) > 0.27


@pytest.mark.slow
@pytest.mark.parametrize("timeout_s", [2.5, 60])
@pytest.mark.parametrize("calm_s", [0, 40])
def test_an_overloaded_method_keeps_its_throughput_and_a_short_queue(timeout_s, calm_s):
    calls = served(lambda _: 1, lambda at_s: 20 if at_s < calm_s else 96, 160, 32, timeout_s)
    latencies_s = [latency_s for at_s, latency_s in calls if at_s > 60 and latency_s]
    assert len(latencies_s) > 0.9 * 32 * 100
    assert median(latencies_s) < 2


def test_a_call_long_before_the_overload_does_not_mislead_the_first_trial():
    method = Method(AutoLimiter(), 32, 5)
    method.limiter.acquire()
    method.limiter.release(-3.001, -3, measured=True)
    calls = method.play(lambda _, rng: rng.uniform(0.75, 1.25), lambda _: 96, 20)
    assert max(latency_s for _, latency_s in calls if latency_s) < 3


def test_a_first_limit_under_which_all_calls_expire_is_lowered():
    calls = served(lambda _: 0.2, lambda _: 30, 60, places=2, timeout_s=2)
    assert share_served(calls, 0, 3) < 0.4
    assert share_served(calls, 20) > 0.9 / 3


def test_an_overloaded_method_that_becomes_quicker_gets_all_its_calls():
    calls = served(lambda at_s: 3 if at_s < 60 else 0.3, lambda _: 50, 90, places=32)
    assert share_served(calls, 30, 60) < 0.3
    assert share_served(calls, 70) == 1


@pytest.mark.parametrize("outage_s", [5, 60])
def test_the_limit_is_back_with_the_first_success_after_an_outage(outage_s):
    calls = served(
        lambda at_s: 9 if 0 < at_s - 5 < outage_s else 0.1, lambda _: 100, 70, timeout_s=1
    )
    assert share_served(calls, 5 + outage_s + 1.5) > 0.99


def test_a_quiet_time_does_not_lower_the_limit():
    method = Method(AutoLimiter(), 5000, 60)
    method.play(lambda *_: 1, lambda at_s: 200 if at_s < 30 else 1, 120)
    assert method.limiter.limit > 200
