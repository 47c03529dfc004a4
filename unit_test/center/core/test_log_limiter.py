"""Equal log lines are written once, and later with their number."""

from __future__ import annotations

from center.core.events import LogLimiter

AGAIN_S = 300.0


def test_a_line_is_logged_once_and_later_with_its_number() -> None:
    limiter = LogLimiter(AGAIN_S)
    assert [limiter.count("x", at_s) for at_s in (0.0, 1.0, 2.0)] == [1, 0, 0]
    assert limiter.count("y", 3.0) == 1
    assert limiter.count("x", AGAIN_S) == 3


def test_many_different_lines_are_limited() -> None:
    limiter = LogLimiter(AGAIN_S, 32)
    assert sum(limiter.count(number, 1.0) for number in range(320)) == 32
    assert limiter.count("later", 1.0 + AGAIN_S) == 1
