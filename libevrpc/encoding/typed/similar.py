"""Finds the unions whose members a reader may confuse, and their members in a value."""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping
from functools import lru_cache
from itertools import chain, combinations
from types import NoneType

from libevrpc.encoding.hints import Hint, origin_of
from libevrpc.encoding.typed.contents import COLLECTIONS, held
from libevrpc.encoding.typed.other_types import JSON_SCALARS, SCALARS, Value
from libevrpc.encoding.typed.places import Place, hints_in, is_container, place_of
from libevrpc.encoding.typed.records import (
    KEPT_MAX,
    Record,
    is_serializer,
    literals_of,
    record_of,
    records_among,
)


def classes_in(value: Value, place: Place) -> list[type | None]:
    """Return the class of each member of such a union in a value, in an order that never varies.

    It takes all values of a place at a time, which leaves most of the work to loops in C.
    """
    found: list[type | None] = []
    left = [([value], place, False)]
    for values, place, are_keys in left:
        kinds: dict[Hint, None] = dict.fromkeys(map(type, values))
        if (are_keys or has_similar(place)) and kinds.keys() - {NoneType}:
            members = {kind: member_for(kind, place) for kind in kinds}
            found += map(members.get, map(type, values))
        for kind in kinds if may_hold_similar(place) else ():
            if kind in SCALARS:
                continue
            alike = values if len(kinds) == 1 else [each for each in values if type(each) is kind]
            if issubclass(kind, COLLECTIONS):
                left.append((list(chain.from_iterable(alike)), place.items, False))
            elif issubclass(kind, Mapping):
                entries = chain.from_iterable(each.values() for each in alike)
                left.append((list(entries), place.entries, False))
                if place.keys.has_alternatives:
                    left.append((list(chain.from_iterable(alike)), place.keys, True))
            else:
                for name, _, inner in leading_fields(kind, place):
                    left.append(([held(each, name, None) for each in alike], inner, False))
    return found


@lru_cache(maxsize=KEPT_MAX)
def member_for(kind: type, place: Place) -> type | None:
    """Return the class that a union has for the objects of a class; None if it has none."""
    record = place.record_for(kind)
    nearest = [record.kind] if record else [k for k in kind.__mro__[:-1] if k in place.classes]
    # A dict may be a TypedDict, and a list a Sequence.
    return next(iter(nearest), kind if kind in (dict, list) else None)


@lru_cache(maxsize=KEPT_MAX)
def leading_fields(kind: type, place: Place) -> list[tuple[str, tuple[str, ...], Place]]:
    """Return the name, the steps and the place of each sent field that may hold similar members."""
    record = place.record_for(kind)
    if record is None:
        return []
    # A generic class may be a member several times, as in `Box[Cat] | Box[Dog]`.
    variants = [each for each in records_among(place.members) if each.kind is record.kind]
    found: list[tuple[str, tuple[str, ...], Place]] = []
    for name, field in record.fields.items():
        inner = place_of(*(each.fields[name].hint for each in variants))
        if not field.is_excluded and may_hold_similar(inner):
            found.append((name, () if record.is_root_model else (field.key,), inner))
    return found


@lru_cache(maxsize=KEPT_MAX)
def may_hold_similar(place: Place) -> bool:
    """Return True if a union at a place, or at any depth below it, has similar members."""
    # The keys of a dict all become texts, so any two types of them are similar.
    inner = map(place_of, hints_in(*place.hints))
    return has_similar(place) or any(has_similar(p) or p.keys.has_alternatives for p in inner)


@lru_cache(maxsize=KEPT_MAX)
def has_similar(place: Place) -> bool:
    """Return False if the JSON of a value certainly shows which member of a union it is."""
    if not place.has_alternatives:
        return False
    if any(map(is_serializer, place.marks)):
        return True
    members = [each for each in place.members if each is not NoneType]
    return any(_are_similar(*pair) for pair in combinations(members, 2) if pair[0] != pair[1])


def _are_similar(one: Hint, other: Hint) -> bool:
    json_types = {_json_type_of(one), _json_type_of(other)}
    if None in json_types:
        return True
    if len(json_types) > 1:
        return False
    if json_types == {"scalar"}:  # Pydantic prefers the exact one among JSON's own types.
        return not place_of(one, other).classes <= JSON_SCALARS
    records = records_among([one, other])
    if json_types == {"array"} or len(records) < 2:
        return True
    return _may_read(*records) or _may_read(*reversed(records))


def _json_type_of(member: Hint) -> str | None:
    """Return how a member is written; None if it may be written or read in several ways."""
    if record := record_of(member):
        has_own_rules = record.has_model_serializer or record.looks_at_input
        # Pydantic also reads a NamedTuple from a map.
        return None if has_own_rules or record.is_root_model or record.is_array else "map"
    if is_container(member, Collection):
        return "map" if issubclass(origin_of(member), Mapping) else "array"
    if all(each in SCALARS or issubclass(each, enum.Enum) for each in place_of(member).classes):
        return "scalar"
    return None


def _may_read(reader: Record, writer: Record) -> bool:
    """Return False if a tag or a required field makes one class refuse the JSON of another."""
    written = {each.key: each for each in writer.fields.values() if not each.is_excluded}
    writes_more = writer.config.get("extra") == "allow" or bool(writer.computed_fields)
    for field in reader.fields.values():
        keys = {path[0] for path in (field.read_path, *field.read_paths)} & written.keys()
        if field.required and not (keys or writes_more):
            return False
        if keys == {field.key} and not (field.has_validator or writer.is_dict):
            sent = written[field.key]
            tags, sent_tags = literals_of(field.hint), literals_of(sent.hint)
            if tags and sent_tags and set(tags).isdisjoint(sent_tags):
                return sent.has_exclusion_rule or bool(sent.serializers)
    return True
