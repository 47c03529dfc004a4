"""Finds out whether the fields of a request, a response or its trailers are malformed.

See RFC 9113, 8.2 and 8.3. Spaces around a value are let through, since grpcio sends them.
"""

import re
from collections.abc import Sequence
from enum import Enum
from functools import lru_cache
from typing import Any, Final

from libevrpc.native import accelerated
from libevrpc.protocols.http2.hpack import Field

CONNECTION_HEADERS: Final = frozenset(
    ("connection", "keep-alive", "proxy-connection", "transfer-encoding", "upgrade")
)
"""The headers of HTTP/1 that HTTP/2 forbids (8.2.2)."""
CACHED_NAMES_MAX: Final = 256
CACHED_BYTES_MAX: Final = 8192
"""The calls of a program differ in their values, and hardly in their names. So what follows from
the names alone is kept, for this many lists of names from blocks up to this length."""
_NAME = re.compile(r"[!-9;-@\[-~]+")
_VALUES = {
    ":path": re.compile(r".+"),
    "te": re.compile(r"(?i)trailers"),
    "content-length": re.compile(r"[0-9]{1,19}"),
}


class Section(Enum):
    """What a header block is; the value has its required pseudo-headers, and the optional ones."""

    REQUEST = (":method", ":scheme", ":path"), (":authority",)
    CONNECT = (":method", ":authority"), ()
    RESPONSE = (":status",), ()
    TRAILERS = (), ()

    __hash__ = object.__hash__  # that of Enum is written in Python, and each call needs it


@accelerated
def malformation(section: Section, fields: Sequence[Field], decoded_bytes: int) -> str:
    """Return what is wrong with the fields, without a value in the text; empty: nothing."""
    names, values = zip(*fields) if fields else ((), ())  # noqa: B905 - they are pairs
    check = check_cached if decoded_bytes <= CACHED_BYTES_MAX else _check_names
    text = "".join(values)
    if "\n" in text or "\r" in text or "\0" in text:
        return "a header has a line break or a NUL in its value"
    fault, restricted = check(section, names)
    for place, pattern in restricted:
        if not pattern.fullmatch(values[place]):
            return f"the header {names[place]} has a value that HTTP/2 forbids"
    return fault


def _check_names(section: Section, names: tuple[str, ...]) -> tuple[str, list[tuple[int, Any]]]:
    """Return what is wrong with the names, and the place and form of each restricted value."""
    restricted = [(place, _VALUES[name]) for place, name in enumerate(names) if name in _VALUES]
    return _fault_of_names(section, names), restricted


def _fault_of_names(section: Section, names: tuple[str, ...]) -> str:
    required, optional = section.value
    pseudo = [name for name in names if name.startswith(":")]
    if tuple(pseudo) != names[: len(pseudo)] or len(pseudo) > len(set(pseudo)):
        return "a pseudo-header is repeated, or follows another header"
    if not {*required} <= {*pseudo} <= {*required, *optional}:
        return f"the pseudo-headers must be: {' '.join(required) or 'none'}"
    if names.count("content-length") > 1:
        return "the header content-length is repeated"
    for name in names[len(pseudo) :]:
        if not _NAME.fullmatch(name):
            return "a header's name is empty, or has a capital, a space or a control character"
        if name in CONNECTION_HEADERS:
            return f"HTTP/2 forbids the header {name}"
    return ""


check_cached = lru_cache(CACHED_NAMES_MAX)(_check_names)
