"""Turns the bytes within a `ChoiceForm` into text and back. Peers of 0.3.0 read only text there."""

from __future__ import annotations

from types import NoneType

import msgspec

from libevrpc.encoding.typed.other_types import BYTES, Plain, is_field_info
from libevrpc.encoding.typed.places import Place, place_of
from libevrpc.encoding.typed.shapes import required_keys

_WITHOUT_TEXT = frozenset({NoneType, bool, int, float, list, tuple, set, frozenset, dict})


def with_text(data: Plain, place: Place) -> Plain:
    """Return a member with text in the place of its annotated bytes. Raises UnicodeDecodeError."""
    if isinstance(data, BYTES) and bytes in place.classes:
        return bytes(data).decode()
    if isinstance(data, list | tuple):
        return [with_text(each, place.item(index)) for index, each in enumerate(data)]
    if not isinstance(data, dict):
        return data
    converted = {}
    for key, part in data.items():
        converted[with_text(key, place.keys)] = with_text(part, place.field_or_entry(key))
    return converted


def with_bytes(data: Plain, place: Place) -> Plain:
    """Undo `with_text` in a reply that was read without types, as by a call by name.

    A text stays where a member may have text itself, and within a model, which has its own form.
    """
    if type(data) is str:
        if _takes_only_bytes(place):
            return data.encode()
    elif type(data) is list:
        return [with_bytes(each, place.item(index)) for index, each in enumerate(data)]
    elif type(data) is dict and not place.is_open:
        return _map_with_bytes(data, place)
    return data


def _map_with_bytes(data: dict[Plain, Plain], place: Place) -> dict[Plain, Plain]:
    records = [each for each in place.records_for_data(data) if required_keys(each) <= data.keys()]
    if any(each.is_pydantic for each in records):
        return data
    if not records:
        return {with_bytes(k, place.keys): with_bytes(v, place.entries) for k, v in data.items()}
    if place.keys.members:  # it may be the union's dict as well
        return data
    possible = place_of(*(each.hint for each in records))
    return {key: with_bytes(part, possible.field_or_entry(key)) for key, part in data.items()}


def _takes_only_bytes(place: Place) -> bool:
    """Return True if a text can only stand for bytes. A mark may give them another form."""
    others = place.classes - {bytes} - _WITHOUT_TEXT - place.records.keys()
    if bytes not in place.classes or others:
        return False
    return all(isinstance(each, msgspec.Meta) or is_field_info(each) for each in place.marks)
