"""Remove the quotes and the comment from a value of an ini file or of a variable."""

import re

_QUOTED = "\"[^\"]*\"|'[^']*'|\u201c[^\u201c\u201d]*\u201d|\u2018[^\u2018\u2019]*\u2019"
"""Text in straight quotes, or in the typographic quotes of word processors."""
_COMMENT = rf"(?:(?<![^\s,])(?:{_QUOTED})|[^#;]|(?<=\S)[#;])*"
"""The part of a line before its comment: `#` and `;` count only after a blank, outside quotes."""
_MARKS = "\"'\u00ab\u00bb\u2018\u2019\u201a\u201c\u201d\u201e\u2039\u203a"
"""Quotation marks, also those of other languages than English."""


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
        ValueError: it begins with a quote that does not end where the text ends.
    """
    if text[:1] not in tuple("\"'\u201c\u2018"):
        return text
    if not re.fullmatch(_QUOTED, text):
        raise ValueError(f"the {text[0]} at its start must end it too")
    return text[1:-1]
