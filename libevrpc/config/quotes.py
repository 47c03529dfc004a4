"""Remove the quotes and the comment from a value of an ini file or of a variable."""

import re

_QUOTED = "\"[^\"]*\"|'[^']*'"
_COMMENT = rf"(?:(?<![^\s,])(?:{_QUOTED})|[^#;]|(?<=\S)[#;])*"
"""The part of a line before its comment: `#` and `;` count only after a blank, outside quotes."""
_MARKS = "\"'\u00ab\u00bb\u2018\u2019\u201a\u201c\u201d\u201e\u2039\u203a"
"""Quotation marks. A typographic one is refused, or it would become part of a name or a path."""


def plain_value(text: str) -> str:
    """Return a value without the comment after it, but with its quotes."""
    found = re.match(_COMMENT, text.strip())
    return found.group().strip() if found else ""


def has_quoted_name(text: str) -> bool:
    """Return True if a word begins or ends with a quote. A pair of empty quotes is no name."""
    words = set(re.split(r"[\s=]", text)) - {'""', "''"}
    return any(word != word.strip(_MARKS) for word in words)


def unquoted(text: str) -> str:
    """Return a text without the quotes around it.

    Raises:
        ValueError: it begins with a quotation mark, but is not one text in straight quotes.
    """
    if re.fullmatch(_QUOTED, text):
        return text[1:-1]
    if text.startswith(tuple(_MARKS)):
        raise ValueError("quotes must be straight (\" or '), and surround the whole value")
    return text
