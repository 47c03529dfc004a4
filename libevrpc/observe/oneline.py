"""Write text for one line of a log or terminal: counts, and what users and peers have sent."""

CHARS_MAX = 1024
"""Longest text that is not cut."""


def visible(text: str) -> str:
    r"""Replace unprintable characters, such as line ends and terminal escapes, by ``\x1b`` etc."""
    if text.isprintable():
        return text
    return "".join(
        each if each.isprintable() else each.encode("unicode_escape").decode() for each in text
    )


def counted(count: int, one: str, several: str = "") -> str:
    """Return a count with the words that fit it; `several` is `one` and an "s" unless given."""
    return f"{count} {one if count == 1 else several or f'{one}s'}"


def one_line(text: str) -> str:
    """Return `text` without line ends and other control characters, cut at CHARS_MAX."""
    return visible(text if len(text) <= CHARS_MAX else f"{text[:CHARS_MAX]}...")
