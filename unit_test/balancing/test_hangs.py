"""A time-out that an inherited deadline has shortened counts only against a server that hangs."""

import pytest

from libevrpc.balancing.hangs import METHODS_MAX, HangDetector


def first_counted(hangs, waited_s, every_s=None, method="m", start_s=0):
    """Return the number of the first time-out in a row that counts, with an own one of 10 s."""
    times = ((n, start_s + n * (every_s or waited_s)) for n in range(1, 500))
    return next(
        (n for n, now_s in times if hangs.timed_out("a", method, waited_s, 10, now_s)), None
    )


@pytest.mark.parametrize(
    ("usual_s", "waited_s", "every_s", "expected"),
    [
        (0.5, 0.25, None, None),
        (0.01, 0.25, None, 4),
        (0.01, 0.25, 1 / 64, 49),
        (0.01, 0.25, 3600, 4),
        (0.2, 0.25, None, 40),
        (0, 0.25, None, 40),
        (20, 9.5, None, 1),
    ],
)
def test_waits_count_once_they_cover_enough_time(usual_s, waited_s, every_s, expected):
    hangs = HangDetector()
    hangs.answered("b", 0, "m", usual_s)
    hangs.answered("b", 0, "other", 0.001)
    assert first_counted(hangs, waited_s, every_s) == expected


def test_an_answer_or_a_removal_ends_the_silence():
    hangs = HangDetector()
    for start_s, end in enumerate(
        (lambda: hangs.answered("a", 20), lambda: hangs.keep_only(["b"]), int)
    ):
        assert first_counted(hangs, 1, start_s=100 * start_s) == 10
        end()


def test_the_methods_are_limited():
    hangs = HangDetector()
    for number in range(METHODS_MAX + 1):
        hangs.answered("b", 0, str(number), 0.01)
    assert first_counted(hangs, 1, method=str(METHODS_MAX)) == 10


def test_only_the_time_since_the_last_answer_counts():
    hangs = HangDetector()
    hangs.answered("a", 99.9, "m", 0.01)
    assert not hangs.timed_out("a", "m", 1.2, 60, 100)
    assert hangs.timed_out("a", "m", 1.2, 60, 101)
