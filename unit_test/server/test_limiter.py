"""What an automatic limit learns from calls. Its effect is in balancing/test_under_load.py."""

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
