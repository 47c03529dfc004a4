"""What an automatic limit learns from calls. Its effect is in balancing/test_under_load.py."""

from statistics import median

import pytest

from libevrpc.server.calls.limiter import FIRST_LIMIT, AutoLimiter, Limiter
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


@pytest.mark.parametrize("limit", [1, 300])
def test_a_fixed_limit_admits_so_many_calls_and_one_more_for_each_that_ends(limit):
    limiter = Limiter(limit)
    assert all(limiter.acquire() for _ in range(limit))
    assert (limiter.has_refused, limiter.acquire(), limiter.has_refused) == (False, False, True)
    limiter.release(0, 1, measured=True)
    assert [limiter.acquire(), limiter.acquire()] == [True, False]
    limiter.limit -= 1
    assert not limiter.acquire()


# -- single windows -------------------------------------------------------------------------


class Steady(AutoLimiter):
    """Sees calls end at even intervals."""

    now_s = 100.0

    def end(self, after_s, latency_s, in_flight, **outcome):
        self.now_s += after_s
        self.in_flight = in_flight
        self.release(self.now_s - latency_s, self.now_s, measured=True, **outcome)

    def window(self, latency_s, rate=None, in_flight=None, **outcome):
        """Refuse calls until a window ends; return the limit. Usually all places are taken."""
        rate = rate or self.limit / latency_s
        return self.mixed_window(rate, in_flight or round(rate * latency_s), (latency_s, outcome))

    def mixed_window(self, rate, in_flight, *calls):
        """Do the same with calls that take turns, each given by its latency and outcome."""
        self.has_refused = True
        for latency_s, outcome in calls * 1000:
            self.end(1 / rate, latency_s, in_flight, **outcome)
            if not self.has_refused:
                return self.limit
        raise AssertionError("the window does not end")

    def calm(self, latency_s, rate, span_s):
        """Refuse no call for this time; return the limit."""
        for _ in range(round(rate * span_s)):
            self.end(1 / rate, latency_s, round(rate * latency_s))
        return self.limit


def halving():
    """Return a limiter that has tried 80 calls in vain, and tries 20. 40 end per second."""
    limiter = Steady()
    assert [limiter.window(1), limiter.window(2)] == [80, 20]
    return limiter


def settled(places=10):
    """Return a limiter that has found the limit of a pool in which 40 calls end per second."""
    limiter = halving()
    while (before := limiter.limit) > limiter.window(max(before, places) / 40):
        pass
    return limiter


@pytest.mark.parametrize(
    ("limit", "latency_s", "rate", "calls"),
    [
        (40, 1 / 64, 1024, 104),  # A tenth of a second.
        (40, 0.5, 128, 65),  # As long as a call.
        (40, 0.5, 8, 20),
        (7, 0.5, 8, 14),
        (3, 0.5, 8, 8),
    ],
)
def test_a_window_needs_enough_time_and_calls(limit, latency_s, rate, calls):
    limiter = Steady()
    limiter.limit = limit
    limiter.window(latency_s, rate)
    assert (limiter.now_s - 100) * rate == calls


def test_a_window_lasts_as_long_as_the_calls_that_hold_most_places():
    limiter = Steady()
    limiter.mixed_window(64, 40, (3, {}), *[(0.01, {})] * 7)
    assert limiter.now_s - 100 == pytest.approx(3, abs=0.1)


def test_calls_that_take_no_time_are_measured_too():
    assert Steady().window(0, rate=100, in_flight=1) == 40


def test_a_trial_measures_only_the_calls_that_came_after_its_first_refusal():
    limiter = Steady()
    limiter.window(1, rate=32)
    limiter.calm(1, rate=64, span_s=1.5)
    began_s = limiter.now_s
    limiter.window(1, rate=64)
    assert limiter.now_s - began_s == 2 + 1 / 64


@pytest.mark.parametrize(
    ("latency_s", "rate", "limit"),
    [(0.5, 16, 40), (0.5, 256, 197), (2, 32, 105), (1 / 64, 2048, 72)],
)
def test_without_refusals_the_limit_rises_to_what_the_calls_need_with_room_to_spare(
    latency_s, rate, limit
):
    assert Steady().calm(latency_s, rate, span_s=4 * max(latency_s, 0.1)) == limit


def test_slower_calls_do_not_raise_the_limit_without_a_trial():
    limiter = Steady()
    assert limiter.calm(0.5, 64, span_s=2) == limiter.calm(4, 32, span_s=20)


@pytest.mark.parametrize(
    ("latency_s", "missed", "limit"),
    [
        (0.5, False, 160),
        (0.7, False, 160),
        (0.72, False, 20),  # It has grown by more than the root of two.
        (1.28, False, 20),
        (1.32, False, 160),  # Waiting alone cannot explain this.
        (0.5, True, 20),
    ],
)
def test_a_doubled_limit_is_doubled_again_unless_its_calls_wait(latency_s, missed, limit):
    limiter = Steady()
    assert [limiter.window(0.5), limiter.window(latency_s, missed=missed)] == [80, limit]


@pytest.mark.parametrize(
    ("latency_s", "rate", "missed", "limit"),
    [
        (0.35, 40, False, 5),
        (0.36, 36, False, 30),  # The calls are hardly quicker.
        (0.25, 29, False, 5),
        (0.25, 27, False, 22),  # The rate has fallen.
        (0.5, 44, False, 5),  # The rate has risen.
        (0.5, 20, True, 5),
    ],
)
def test_a_halved_limit_is_halved_again_while_that_helps(latency_s, rate, missed, limit):
    limiter = halving()
    assert [limiter.window(0.5), limiter.window(latency_s, rate, missed=missed)] == [10, limit]


@pytest.mark.parametrize(("places", "limit"), [(1, 6), (10, 23), (20, 39)])
def test_the_trials_end_with_room_for_the_calls_that_need_not_wait(places, limit):
    assert settled(places).limit == limit


@pytest.mark.parametrize(
    ("latency_s", "rate", "missed", "limit"),
    [
        (0.32, 40, False, 46),  # The calls hardly wait.
        (0.33, 40, False, 23),
        (0.5, 29, False, 23),
        (0.5, 27, False, 12),  # The method has become slower.
        (0.25, 40, True, 12),
    ],
)
def test_after_the_trials_only_a_change_begins_another(latency_s, rate, missed, limit):
    assert settled().window(latency_s, rate, missed=missed) == limit


@pytest.mark.parametrize(("places", "tried"), [(10, 12), (20, 11)])
def test_a_limit_that_refuses_calls_is_tried_again_after_25_seconds(places, tried):
    limiter = settled(places)
    limit, began_s = limiter.limit, limiter.now_s
    while limiter.window(limit / 40) == limit:
        pass
    assert (limiter.now_s - began_s, limiter.limit) == (pytest.approx(25.5, abs=0.5), tried)


@pytest.mark.parametrize(("calm_s", "limit"), [(22, 12), (28, 46)])
def test_a_method_that_is_slower_after_a_long_calm_may_be_healthy(calm_s, limit):
    limiter = settled()
    limiter.calm(0.5, 16, calm_s)
    assert limiter.window(0.5, 16) == limit


def test_a_rate_of_long_ago_is_no_sign_of_a_slower_method():
    limiter = settled()
    assert {limiter.window(0.5, rate) for rate in [30] * 25 + [25]} == {23}


@pytest.mark.parametrize(("in_flight", "limits"), [(42, [80]), (46, [40, 80])])
def test_the_first_trial_waits_one_window_for_a_steady_number_of_calls(in_flight, limits):
    limiter = Steady()
    assert [limiter.window(0.5, 64, in_flight) for _ in limits] == limits


@pytest.mark.parametrize(
    ("missed", "succeeded", "success_s", "limit"),
    [(2, 1, 0.5, 20), (2, 1, 0.26, 20), (2, 1, 0.24, 80), (1, 2, 0.5, 80), (1, 1, 0.5, 80)],
)
def test_misses_lower_the_limit_if_they_are_most_calls_and_the_others_are_slow(
    missed, succeeded, success_s, limit
):
    calls = [(success_s, {})] * succeeded + [(0.5, {"missed": True})] * missed
    assert Steady().mixed_window(64, 20, *calls) == limit


def test_missed_calls_do_not_count_towards_the_rate():
    limiter = settled()
    calls = [(0.5, {})] * 5 + [(0.5, {"missed": True})] * 3
    assert [limiter.mixed_window(rate, rate // 2, *calls) for rate in (48, 36)] == [23, 12]


def test_an_outage_leaves_one_place_and_ends_with_a_call_that_is_as_quick_as_ever():
    limiter = settled()
    assert [limiter.window(0.25, missed=True) for _ in range(7)] == [12, 6, 3, 2, 1, 1, 1]
    limits = []
    for latency_s in (0.33, 0.32):
        limiter.end(0.01, latency_s, 1)
        limits.append(limiter.limit)
    assert limits == [1, 21]
