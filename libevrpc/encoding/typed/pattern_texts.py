"""Makes a text that matches an ordinary regular expression."""

import re
import string
from functools import cache
from re import _compiler, _parser  # type: ignore[attr-defined]
from typing import Any

_CHARACTERS = string.ascii_letters + string.digits + string.punctuation + " "
_other_characters = cache(lambda: "".join(map(chr, range(0xD800))))


def text_matching(pattern: str, length: int, length_max: int, variant: int) -> str:
    """Return a short match, whose repetitions grow until it has `length` characters.

    It ignores references and negative lookarounds. Each `variant` chooses other characters.

    Raises:
        ValueError: the match is longer than `length_max`, or Python cannot read the pattern.
    """
    missing = 0

    def spell(nodes: Any) -> str:
        return "".join(spell_one(*each) for each in nodes)

    def spell_one(code: Any, value: Any) -> str:
        nonlocal missing
        match code.name:
            case "LITERAL":
                return chr(value)
            case "IN" | "ANY" | "NOT_LITERAL":
                allowed = _compiler.compile(_parser.SubPattern(_parser.State(), [(code, value)]))
                # A set such as [\u4e00-\u9fff] has none of the usual characters.
                found = allowed.findall(_CHARACTERS) or allowed.findall(_other_characters())
                return found[variant % len(found)] if found else ""
            case "BRANCH":
                return spell(value[1][variant % len(value[1])])
            case "SUBPATTERN" | "ASSERT":  # A lookahead usually asks for one character somewhere.
                return spell(value[-1])
            case "MAX_REPEAT" | "MIN_REPEAT" | "POSSESSIVE_REPEAT":
                (least, most, part), wanted = value, missing
                piece = spell(part)
                least = max(least, int(missing < wanted))  # The piece itself has grown.
                count: int = min(most, least + -(-missing // (len(piece) or 1)))
                missing = max(0, missing - (count - least) * len(piece))
                if count * len(piece) > length_max:
                    raise ValueError("the match is too long")
                return piece * count
        return ""

    try:
        parsed = _parser.parse(pattern)
    except (re.error, OverflowError, Warning) as exc:  # Pydantic has the syntax of Rust.
        raise ValueError(str(exc)) from None
    missing = max(0, length - len(spell(parsed)))
    return spell(parsed)
