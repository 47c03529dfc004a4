"""Recognises the mark of unset fields (unset.py), also in programs without Pydantic."""

from __future__ import annotations

from typing import Final

from libevrpc.encoding.typed.other_types import Plain

MARK_KEY: Final = "**unset"
_TEXT = frozenset({str})


def names_in_mark(pairs: list[tuple[Plain, Plain]]) -> list[str]:
    """Return the names in the mark with which the pairs of a received map begin, if they do."""
    if len(pairs) < 2:
        return []
    key, mark = pairs[0]
    if type(mark) is dict and len(mark) == 1 and key == pairs[1][0]:
        names = mark.get(MARK_KEY)
        if type(names) is list and _TEXT.issuperset(map(type, names)):
            return names
    return []
