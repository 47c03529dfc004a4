"""Recognises marks (unset.py, members.py), also in programs without Pydantic.

A mark repeats a key of its map, which the parsers of other languages may refuse. So a reply in JSON
has its marks in a *note* behind the value, written as whitespace. That is the only addition that
every parser must skip (RFC 8259, section 2). The note lists each mark's offset and entries.
"""

import json
import re
from itertools import product
from typing import Any, Final

from libevrpc.encoding.typed.other_types import Plain

MARK_KEY: Final = "**unset"
MEMBERS_ENTRY: Final = "**members"
"""The first entry of a mark that names the members of unions."""
_MEMBERS_ENTRY = MEMBERS_ENTRY.encode()
_TEXT = frozenset({str})
_STRING = rb'"(?:[^"\\]|\\.)*+"'
_ENTRIES = rb'\{"\*\*unset":\["\*\*members"((?:,%s)++)\]\}' % _STRING
_JSON_MARK = rb"(?<=\{)(%s):%s,(?=\1)" % (_STRING, _ENTRIES)
"""Finds the repeated key and the entries. No dict of a program can have a key twice."""
_DIGITS = b" \t\n\r"
"""A note has four of these for each of its bytes."""
_NOTE_END = b"\t\r\t\n"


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


def may_name_members(reply: bytes) -> bool:
    """Return False if a reply has no mark that names the members of unions, and no note."""
    return _MEMBERS_ENTRY in reply or reply.endswith(_NOTE_END)


def marks_as_note(reply: bytes) -> bytes:
    """Move the marks of a reply in JSON to its note."""
    if _MEMBERS_ENTRY not in reply:
        return reply
    first, *rest = re.split(_JSON_MARK, reply)
    value = bytearray(first)
    marks = []
    for entries, following in zip(rest[1::3], rest[2::3], strict=True):
        marks.append(b"[%d%s]" % (len(value), entries))
        value += following
    return with_note(bytes(value), b",".join(marks))


def note_as_marks(reply: Any) -> Any:
    """Undo `marks_as_note`; raise ValueError or TypeError for a damaged note."""
    value, note = split_note(reply)
    if not note:
        return reply
    parts: list[bytes] = []
    start = 0
    for offset, *entries in json.loads(b"[%s]" % note):
        key = re.compile(_STRING).match(value, offset)
        if key is None or offset < start:
            raise ValueError("the note behind its value is damaged")
        mark = json.dumps({MARK_KEY: [MEMBERS_ENTRY, *entries]}).encode()
        parts += value[start:offset], key[0], b":", mark, b","
        start = offset
    return b"".join([*parts, value[start:]])


def with_note(value: bytes, note: bytes) -> bytes:
    """Return JSON with a note behind it, unless that is empty."""
    if not note:
        return value
    spelled = list(map(bytes, product(_DIGITS, repeat=4)))
    return b"".join([value, *map(spelled.__getitem__, note), _NOTE_END])


def split_note(reply: Any) -> tuple[bytes, bytes]:
    """Undo `with_note`. The reply may be any buffer."""
    if reply[-len(_NOTE_END) :] != _NOTE_END:
        return reply, b""
    whole = bytes(reply[: -len(_NOTE_END)])
    value = whole.rstrip(_DIGITS)
    digits = whole[len(value) :].translate(bytes.maketrans(_DIGITS, b"0123"))
    return value, int(b"0" + digits, 4).to_bytes(-(-len(digits) // 4))
