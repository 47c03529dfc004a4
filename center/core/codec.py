"""Encode and decode the messages between centers.

A message is one msgpack array:
``[wire version, kind, sender, incarnation, fields in the order of the class...]``
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import fields
from typing import Any

import msgpack

from center.core import messages
from center.core.messages import Ballot, Body, State
from center.core.record import MapRecord, Patch
from libevrpc.errors import ProtocolError

__all__ = [
    "MESSAGE_BYTES_MAX",
    "RECENT_KINDS",
    "TEXT_CHARS_MAX",
    "WIRE_VERSION",
    "decode",
    "encode",
    "is_bulk",
]

WIRE_VERSION = 1
"""The version that is sent. It and the one before it are read, so that the centers of a cluster can
be updated one by one."""
MESSAGE_BYTES_MAX = 8 << 20
"""Longest message that is decoded: twice the length of the largest map."""
NUMBER_MAX = (1 << 63) - 1
ITEMS_MAX = 4096
"""Longest list inside one message."""
LONG_BYTES = 256 * 1024
"""A longer message carries a map and little else, so it may contain few lists: see `_unpacked`."""
LONG_LISTS_MAX = 8
LONG_ITEMS_MAX = 16
"""Most lists in such a long message, and most items of each."""
LISTS_MAX = 3 * ITEMS_MAX
"""Most lists in any other message."""
TEXT_CHARS_MAX = 4096
"""Longest text inside one message."""

Reader = Callable[[Any], Any]


def _int(value: Any) -> int:
    if type(value) is not int or not 0 <= value <= NUMBER_MAX:
        raise ProtocolError("a number is not in 0..2**63-1")
    return value


def _bool(value: Any) -> bool:
    if type(value) is not bool:
        raise ProtocolError("a flag is not a boolean")
    return value


def _str(value: Any) -> str:
    if type(value) is not str or len(value) > TEXT_CHARS_MAX:
        raise ProtocolError(f"a field is not a text of at most {TEXT_CHARS_MAX} characters")
    return value


def _bytes(value: Any) -> bytes:
    if type(value) is not bytes:
        raise ProtocolError("a field is not bytes")
    return value


def _float(value: Any) -> float:
    if type(value) not in (int, float) or not math.isfinite(value) or value < 0:
        raise ProtocolError("a field is not a finite number >= 0")
    return float(value)


def _state(value: Any) -> State:
    if _int(value) > State.LEADING:
        raise ProtocolError(f"{value} is not a state of a center")
    return State(value)


def _maybe(reader: Reader) -> Reader:
    return lambda value: None if value is None else reader(value)


def _items(reader: Reader) -> Reader:
    def read(value: Any) -> tuple[Any, ...]:
        if type(value) is not list or len(value) > ITEMS_MAX:
            raise ProtocolError(f"a field is not a list of at most {ITEMS_MAX} items")
        return tuple(reader(item) for item in value)

    return read


def _stamp(value: Any) -> tuple[int, int]:
    if type(value) is not list or len(value) != 2:
        raise ProtocolError("a stamp is not a pair")
    return (_int(value[0]), _int(value[1]))


def _fields_of(kind: type[Any]) -> dict[str, str]:
    """Return the names of the encoded fields, with those of their types."""
    if kind is MapRecord:
        return {"epoch": "int", "version": "int", "parent": "Stamp", "payload": "bytes"}
    return {each.name: str(each.type) for each in fields(kind)}


def _value(kind: type[Any]) -> Reader:
    """Return the reader of a dataclass that is encoded as the list of its fields."""
    readers = [_READERS[name] for name in _fields_of(kind).values()]

    def read(value: Any) -> Any:
        if type(value) is not list or len(value) != len(readers):
            raise ProtocolError(f"{kind.__name__} does not have {len(readers)} fields")
        return kind(*(reader(item) for reader, item in zip(readers, value, strict=True)))

    return read


_READERS: dict[str, Reader] = {
    "int": _int,
    "int | None": _maybe(_int),
    "bool": _bool,
    "str": _str,
    "bytes": _bytes,
    "float": _float,
    "Stamp": _stamp,
    "State": _state,
    "tuple[str, ...]": _items(_str),
}
"""The reader for each type that a field of a message may have."""
for _name, _kind in (
    ("Ballot", Ballot),
    ("MapRecord", MapRecord),
    ("Patch", Patch),
    ("SilentServer", messages.SilentServer),
    ("Report", messages.Report),
    ("Departure", messages.Departure),
):
    _READERS[_name] = _value(_kind)
    _READERS[f"{_name} | None"] = _maybe(_READERS[_name])
    _READERS[f"tuple[{_name}, ...]"] = _items(_READERS[_name])

_KINDS: tuple[type[Any], ...] = (
    messages.Inquiry,
    messages.Introduction,
    messages.Proposal,
    messages.Confirmation,
    messages.Acceptance,
    messages.Refusal,
    messages.Announcement,
    messages.Join,
    messages.Ping,
    messages.Pong,
    messages.Put,
    messages.Stored,
    messages.Fetch,
    messages.Relay,
    messages.Forward,
    messages.NewerMap,
    messages.CannotWrite,
    messages.PutPatches,
    messages.PatchesRefused,
    messages.Alive,
    messages.Unregistered,
)
"""The number of a kind is its position here, so new kinds are added at the end."""
RECENT_KINDS = _KINDS[15:17]
"""Centers of version 6495a93 cannot read these, and drop the messages after them in a batch.
The later kinds go only to centers that read them."""
_BODIES = tuple(_value(kind) for kind in _KINDS)
_NUMBER_OF = {kind: number for number, kind in enumerate(_KINDS)}
_BULK_NUMBERS = {_NUMBER_OF[messages.Forward], _NUMBER_OF[messages.Alive]}
"""These kinds keep their order among each other; all others may overtake them."""
_NESTED = (Ballot, MapRecord, Patch, messages.SilentServer, messages.Report, messages.Departure)
_FIELDS_OF = {kind: tuple(_fields_of(kind)) for kind in (*_KINDS, *_NESTED)}


def _plain(value: Any) -> Any:
    """Return `value` with each dataclass as the list of its fields, which msgpack can encode."""
    names = _FIELDS_OF.get(type(value))
    if names is not None:
        return [_plain(getattr(value, name)) for name in names]
    if type(value) is tuple and value and type(value[0]) in _FIELDS_OF:
        return [_plain(item) for item in value]
    return value


def encode(sender: int, incarnation: int, body: Body) -> bytes:
    """Encode one message. Thread-safe."""
    head = [WIRE_VERSION, _NUMBER_OF[type(body)], sender, incarnation]
    encoded: bytes = msgpack.packb(head + _plain(body))
    return encoded


def is_bulk(encoded: bytes) -> bool:
    """Return whether a message carries reports of servers, without decoding it.

    The length of the array, the wire version and the kind take one byte each.
    """
    return len(encoded) > 2 and encoded[2] in _BULK_NUMBERS


def _unpacked(encoded: bytes) -> Any:
    """Decode msgpack, with limits on the memory that a message of its length may take.

    Each list takes one byte in msgpack and eighty in memory: a message of 8 MiB could take 640 MiB.
    A long message carries a map, which is a single field of bytes, so few lists suffice.

    Raises:
        ValueError, TypeError, msgpack.UnpackException: it is not msgpack, or exceeds the limits.
    """
    long = len(encoded) > LONG_BYTES
    lists_max = LONG_LISTS_MAX if long else LISTS_MAX
    lists = 0

    def count(items: list[Any]) -> list[Any]:
        nonlocal lists
        lists += 1
        if lists > lists_max:
            raise ValueError("too many lists")
        return items

    return msgpack.unpackb(
        encoded,
        list_hook=count,
        max_array_len=LONG_ITEMS_MAX if long else ITEMS_MAX,
        max_map_len=0,
        max_ext_len=0,
        max_str_len=4 * TEXT_CHARS_MAX,
        max_bin_len=MESSAGE_BYTES_MAX,
    )


def decode(encoded: bytes) -> tuple[int, int, Body]:
    """Return (sender, incarnation, message). Thread-safe.

    Raises:
        ProtocolError: the bytes are not a valid message. No other exception is raised.
    """
    if len(encoded) > MESSAGE_BYTES_MAX:
        raise ProtocolError(f"message of {len(encoded)} bytes, limit {MESSAGE_BYTES_MAX}")
    try:
        value = _unpacked(encoded)
    except (ValueError, TypeError, msgpack.UnpackException) as exc:
        raise ProtocolError(f"invalid or oversized msgpack: {exc or type(exc).__name__}") from exc
    if type(value) is not list or len(value) < 4:
        raise ProtocolError("not a message of a center")
    version, number, sender, incarnation = (_int(item) for item in value[:4])
    if version not in (WIRE_VERSION, WIRE_VERSION - 1):
        raise ProtocolError(
            f"message of wire version {version}, expected {WIRE_VERSION - 1} or {WIRE_VERSION}"
        )
    if number >= len(_BODIES):
        raise ProtocolError(f"unknown kind of message: {number}")
    body: Body = _BODIES[number](value[4:])
    return sender, incarnation, body
