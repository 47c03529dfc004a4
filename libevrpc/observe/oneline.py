"""Make text of users and peers safe for one line of a log or terminal."""

from __future__ import annotations

CHARS_MAX = 1024
"""Longest text that is not cut."""


def visible(text: str) -> str:
    r"""Replace unprintable characters, such as line ends and terminal escapes, by ``\x1b`` etc."""
    if text.isprintable():
        return text
    return "".join(
        each if each.isprintable() else each.encode("unicode_escape").decode() for each in text
    )


def one_line(text: str) -> str:
    """Return `text` without line ends and other control characters, cut at CHARS_MAX."""
    return visible(text if len(text) <= CHARS_MAX else f"{text[:CHARS_MAX]}...")
