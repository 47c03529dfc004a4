"""Removes from a request in msgpack the defaults that its receiver has too, before decoding it.

`Marks.drop_defaults` (unset.py) does that for any request, but has to decode and visit each map. A
proxy puts an object's mark and defaults at the start of its map (additions.py), so that the objects
of a list begin with the same bytes:

    {"count": {"**unset": ["?", "tags", "count"]}, "count": 1, "tags": [], "sku": "a"}

Such a *prefix* is examined once, and then cut from each object that has it. All other marks stay.
msgspec finds where each object begins, so that no text or number is ever taken for a prefix.
"""

import contextlib
import re
from functools import lru_cache

import msgspec
from msgspec.msgpack import decode, encode

from libevrpc.encoding.typed.contents import kinds_in_data
from libevrpc.encoding.typed.models.mark import MARK_KEY, names_in_mark
from libevrpc.encoding.typed.models.schemas import Schema, dump_scalar
from libevrpc.encoding.typed.models.unset import (
    MARK,
    MAY_DROP,
    plain_defaults,
    stated_default,
    within_roots,
)
from libevrpc.encoding.typed.other_types import is_model
from libevrpc.encoding.typed.places import Place, places_in, records_in
from libevrpc.encoding.typed.records import KEPT_MAX

_Droppable = dict[str, bytes]
"""The entries that a mark may have, each with the key and the default that then follow the mark."""
_LEVELS_MAX = 6
"""Each level copies its bytes. The marks below this depth stay."""
# The first bytes of maps and arrays, with the size of their headers; see msgpack's specification.
_MAPS = dict.fromkeys(range(0x80, 0x90), 1) | {0xDE: 3, 0xDF: 5}
_ARRAYS = dict.fromkeys(range(0x90, 0xA0), 1) | {0xDC: 3, 0xDD: 5}
_SHORT_TEXT = b"|".join(b"%c.{%d}" % (0xA0 + size, size) for size in range(32))
_OWN_MARK = re.compile(rb"(?s)(?:[\x82-\x8f]|\xde..)(?P<key>%b)\x81\xa7\*\*unset" % _SHORT_TEXT)
"""Finds the first key of a map that seems to begin with a mark."""
_NO_PREFIX = b"\xc1"
"""No value of msgpack begins with this byte."""
_read_items = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def without_defaults(message: bytes, schema: Schema) -> bytes:
    """Return a message without the prefixes that hold nothing but defaults of the schema."""
    try:
        return _Cutter(schema).cut([message], schema.place, _LEVELS_MAX)[0]
    except ValueError, TypeError, LookupError, OverflowError:  # the reader reports any fault
        return message


def only_mark(message: bytes) -> list[str]:
    """Return the entries of a mark if the outermost map has it, and no other map has one."""
    if not _OWN_MARK.match(message) or message.count(MARK) > 1:
        return []
    key, mark, repeated_key, *_ = _parts_of(message)
    return names_in_mark([(key, decode(mark)), (repeated_key, None)])


class _Cutter:
    """Cuts the prefixes from the objects of one message."""

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self._known: dict[tuple[Place, bytes], tuple[bytes, bytes]] = {}

    def cut(self, values: list[bytes], place: Place, levels: int) -> list[bytes]:
        """Return values of one place without their own prefixes and those within them."""
        place = within_roots(place)
        if _droppable_at(place, self._schema):
            values = self._without_prefixes(values, place)
        if not (levels and _may_hold_models(place) and MARK in b"".join(values)):
            return values
        return [self._cut_within(each, place, levels - 1) for each in values]

    def _without_prefixes(self, values: list[bytes], place: Place) -> list[bytes]:
        prefix = replacement = _NO_PREFIX
        cut = []
        for value in values:
            rest = value.removeprefix(prefix)
            if len(rest) == len(value):
                if (found := self._prefix_of(value, place)) is None:
                    cut.append(value)
                    continue
                prefix, replacement = found
                rest = value.removeprefix(prefix)
            cut.append(replacement + rest)
        return cut

    def _cut_within(self, value: bytes, place: Place, levels: int) -> bytes:
        """Return a value without the prefixes within its parts."""
        own = _OWN_MARK.match(value)
        if value.find(MARK, own.end() if own else 0) < 0 or not (parts := _parts_of(value)):
            return value
        header = value[: len(value) - sum(map(len, parts))]
        if value[0] in _MAPS:
            for index in range(1, len(parts), 2):
                if MARK in parts[index]:
                    inner = place.field_or_entry(decode(parts[index - 1]))
                    [parts[index]] = self.cut([parts[index]], inner, levels)
        else:
            parts = self.cut(parts, place.items, levels)
        return header + b"".join(parts)

    def _prefix_of(self, value: bytes, place: Place) -> tuple[bytes, bytes] | None:
        """Return the prefix of an object and what replaces it; None if it has no mark."""
        if (own := _OWN_MARK.match(value)) is None:
            return None
        # The mark ends where its key occurs again, and a proxy's last name is usually that key too.
        key = own["key"]
        if (end := value.find(key, own.end())) < 0:
            return None
        if value.startswith(key, end + len(key)):
            end += len(key)
        head = value[: end + len(key)]
        if (found := self._known.get((place, head))) is None:
            found = _examined(own, end, _droppable_at(place, self._schema)) or (head, head)
            self._known[place, head] = found
        return found if value.startswith(found[0]) else (head, head)


def _examined(own: re.Match[bytes], end: int, droppable: _Droppable) -> tuple[bytes, bytes] | None:
    """Return the prefix that a mark stands for, and what replaces it; None if it must stay."""
    try:
        first, *entries = decode(own.string[own.end("key") : end])[MARK_KEY]
        defaults = list(filter(None, map(droppable.__getitem__, reversed(entries))))
    except ValueError, TypeError, KeyError:
        return None
    if first != MAY_DROP or sum(map(len, defaults)) > len(own.string):
        return None
    key = own["key"]
    following = b"".join(defaults) or key
    count = _count_of(own.string) - 1 - len(defaults)
    if count < 0 or not following.startswith(key):
        return None
    return own.string[:end] + following, b"\xde" + count.to_bytes(2) + (b"" if defaults else key)


@lru_cache(maxsize=KEPT_MAX)
def _droppable_at(place: Place, schema: Schema) -> _Droppable:
    """Return what the marks at a place may drop; nothing unless the place has one class."""
    if len(place.records) != 1 or place.is_open or place.is_ambiguous:
        return {}
    [record] = place.records.values()
    defaults = dict(plain_defaults(record))
    # A default such as a date may be dropped too, unless a validator or a union would miss its key.
    is_unread = not (schema.has_validators or {"union", "tagged-union"} & schema.node_types)
    stated: _Droppable = {}
    for field, inner in places_in(record) if is_model(record.kind) else ():
        default = field.make_default() if field.starts_empty else field.default
        if not kinds_in_data(default):
            continue
        stated[stated_default(field)] = b""
        key, *deeper = field.read_path
        if is_unread and type(default) in inner.classes and not deeper:
            with contextlib.suppress(ValueError):  # bytes that are no text
                defaults.setdefault(field.name, (key, dump_scalar(default)))
    return stated | {name: b"".join(map(encode, pair)) for name, pair in defaults.items()}


@lru_cache(maxsize=KEPT_MAX)
def _may_hold_models(place: Place) -> bool:
    """Return True if a field, an item or an entry of the values at a place may be a model."""
    hints = [each.hint for each in place.fields]
    return not place.is_open and bool(records_in(*hints, *place.items.hints, *place.entries.hints))


def _count_of(value: bytes) -> int:
    """Return how many entries a map has."""
    size = _MAPS[value[0]]
    return int.from_bytes(value[1:size]) if size > 1 else value[0] & 0x0F


def _parts_of(value: bytes) -> list[bytes]:
    """Return the items of an array, or each key and value of a map; nothing for another value."""
    if size := _MAPS.get(value[0]):
        value = b"\xdd" + (2 * _count_of(value)).to_bytes(4) + value[size:]
    return list(map(b"".__add__, _read_items(value))) if value[0] in _ARRAYS else []
