"""Makes a text that matches an ordinary regular expression."""

import re
import string
from bisect import bisect_left
from functools import cache
from re import _compiler, _parser  # type: ignore[attr-defined]
from typing import Any

_CHARACTERS = string.ascii_letters + string.digits + string.punctuation + " "
_other_characters = cache(lambda: "".join(map(chr, range(0xD800))))


def text_matching(pattern: str, length: int, length_max: int) -> str:
    """Return a short match, whose repetitions grow until it has `length` characters.

    It ignores references, negative lookarounds, and repetitions that exceed `length_max`.
    """

    def spell(nodes: Any, times: int) -> str:
        return "".join(spell_one(code, value, times) for code, value in nodes)

    def spell_one(code: Any, value: Any, times: int) -> str:
        match code.name:
            case "LITERAL":
                return chr(value)
            case "IN" | "ANY" | "NOT_LITERAL":
                allowed = _compiler.compile(_parser.SubPattern(_parser.State(), [(code, value)]))
                # A set such as [\u4e00-\u9fff] has none of the usual characters.
                found = allowed.search(_CHARACTERS) or allowed.search(_other_characters())
                return found[0] if found else ""
            case "BRANCH":
                return spell(value[1][0], times)
            case "SUBPATTERN" | "ASSERT":  # A lookahead usually asks for one character somewhere.
                return spell(value[-1], times)
            case "MAX_REPEAT" | "MIN_REPEAT" | "POSSESSIVE_REPEAT":
                (least, most, _), piece = value, spell(value[-1], times)
                fitting = length_max // (len(piece) or 1)
                return piece * int(min(max(least * (least <= fitting), times), most, fitting))
        return ""

    try:
        parsed = _parser.parse(pattern)
    except re.error, OverflowError, Warning:  # Pydantic has the syntax of Rust.
        return "a"  # It suits most patterns that Python cannot read, such as \p{L}+.
    return spell(parsed, bisect_left(range(length), length, key=lambda n: len(spell(parsed, n))))
