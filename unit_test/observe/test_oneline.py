"""Foreign text in a line of the log."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libevrpc.observe.oneline import CHARS_MAX, counted, one_line


@pytest.mark.parametrize(
    "text", ["", "echo.EchoService", 'it\'s \\ "so" für alle', "x" * CHARS_MAX]
)
def test_printable_text_is_unchanged(text: str) -> None:
    assert one_line(text) == text


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("a\n2026-01-01 CRITICAL b", "a\\n2026-01-01 CRITICAL b"),
        ("\x1b[2J", "\\x1b[2J"),
        ("\u2028\ud800", "\\u2028\\ud800"),
        ("it's\r", "it's\\r"),
        ("x" * (CHARS_MAX + 1), "x" * CHARS_MAX + "..."),
    ],
)
def test_unprintable_text_is_escaped_and_long_text_is_cut(text: str, shown: str) -> None:
    assert one_line(text) == shown


@pytest.mark.slow
@given(st.text())
def test_the_result_is_one_line(text: str) -> None:
    assert one_line(text).isprintable()


def test_only_one_is_singular() -> None:
    assert [counted(each, "center") for each in range(3)] == ["0 centers", "1 center", "2 centers"]
    assert [counted(each, "call is", "calls are") for each in (1, 2)] == [
        "1 call is",
        "2 calls are",
    ]
