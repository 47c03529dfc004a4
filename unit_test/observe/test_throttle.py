"""Equal log lines are written once, and later with their number."""

from libevrpc.observe.throttle import KeyedThrottle

AGAIN_S = 300.0


def test_a_line_is_logged_once_and_later_with_its_number() -> None:
    throttle = KeyedThrottle(AGAIN_S)
    assert [throttle.due("x", at_s) for at_s in (0.0, 1.0, 2.0)] == [1, 0, 0]
    assert throttle.due("y", 3.0) == 1
    assert throttle.due("x", AGAIN_S) == 3


def test_many_different_lines_are_limited() -> None:
    throttle = KeyedThrottle(AGAIN_S, 32)
    assert sum(throttle.due(number, 1.0) for number in range(320)) == 32
    assert throttle.due("later", 1.0 + AGAIN_S) == 1
