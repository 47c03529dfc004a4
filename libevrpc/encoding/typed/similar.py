"""Finds the unions whose members a reader may confuse, and their members in a value."""

import enum
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Set
from functools import lru_cache
from itertools import chain, combinations
from types import NoneType
from typing import ForwardRef

from libevrpc.encoding.hints import Hint, hint_or, origin_of
from libevrpc.encoding.typed.contents import COLLECTIONS, held, objects_in
from libevrpc.encoding.typed.other_types import JSON_SCALARS, SCALARS, Value
from libevrpc.encoding.typed.places import Place, hints_in, is_container, place_of, records_in
from libevrpc.encoding.typed.problems import UnfitError
from libevrpc.encoding.typed.records import (
    KEPT_MAX,
    Record,
    is_serializer,
    literals_of,
    record_of,
    records_among,
)

Classes = dict[str, list[type | None]]
"""The classes of the values of each union, by its path without indexes and keys."""
_EXTRA = "__pydantic_extra__"


def classes_in(value: Value, place: Place) -> Classes:
    """Return the classes of the members of such unions in a value; equal values give equal lists.

    It takes all values of a place at a time, which leaves most of the work to loops in C.

    Raises:
        UnfitError: an iterator may have such members, and cannot be read a second time.
    """
    found: Classes = defaultdict(list)
    left = [([value], place, "", False)]
    for values, place, path, is_in_set in left:
        if any(isinstance(each, str | ForwardRef) for each in place.members):
            # An alias names itself in quotes here, so only Pydantic knows what it may hold.
            found[path] += filter(record_of, map(type, objects_in(values)))
        elif has_similar(place):
            found[path] += _classes_at(values, place, is_in_set)
        kinds: set[Hint] = set(map(type, values))
        for kind in sorted(kinds - SCALARS, key=id) if may_hold_similar(place) else ():
            alike = values if len(kinds) == 1 else [each for each in values if type(each) is kind]
            if issubclass(kind, COLLECTIONS):
                is_set = is_in_set or issubclass(kind, Set)
                left.append((list(chain.from_iterable(alike)), place.items, path, is_set))
            elif issubclass(kind, Mapping):
                entries = chain.from_iterable(each.values() for each in alike)
                left.append((list(entries), place.entries, path, is_in_set))
                if place.keys.has_alternatives:
                    found[path] += _classes_at(list(chain(*alike)), place.keys, is_in_set)
            elif issubclass(kind, Iterator) and may_hold_similar(place.items):
                raise UnfitError("its items may arrive as other classes; annotate a list", path)
            for name, steps, inner in leading_fields(kind, place):
                parts = [held(each, name, None) for each in alike]
                left.append((parts, inner, ".".join([path, *steps]), is_in_set))
    return found


def _classes_at(values: list[Value], place: Place, is_in_set: bool) -> list[type | None]:
    kinds: set[Hint] = set(map(type, values))
    members = {kind: member_for(kind, place) for kind in kinds}
    classes = list(map(members.get, map(type, values)))
    return sorted(classes, key=id) if is_in_set else classes


@lru_cache(maxsize=KEPT_MAX)
def member_for(kind: type, place: Place) -> type | None:
    """Return the class as which the objects of a class are to arrive in a union; None: as any."""
    record = place.record_for(kind)
    nearest = [record.kind] if record else [k for k in kind.__mro__[:-1] if k in place.classes]
    if kind is NoneType or nearest:
        return None if kind is NoneType else nearest[0]
    # An annotation such as a TypedDict, `Sequence` or `AwareDatetime` is no class of its values.
    if issubclass(kind, Mapping):
        takes_dicts = place.keys.members or any(each.is_dict for each in place.records.values())
        return dict if takes_dicts else None
    if kind in (list, tuple):
        return list if place.items.members else None
    return None if place.is_open or kind in JSON_SCALARS else kind


@lru_cache(maxsize=KEPT_MAX)
def leading_fields(kind: type, place: Place) -> list[tuple[str, tuple[str, ...], Place]]:
    """Return the name, the steps and the place of each sent field that may hold similar members."""
    record = place.record_for(kind)
    if record is None or record.is_array:
        return []
    # A generic class may be a member several times, as in `Box[Cat] | Box[Dog]`.
    variants = [each for each in records_among(place.members) if each.kind is record.kind]
    found: list[tuple[str, tuple[str, ...], Place]] = [(_EXTRA, (), place_of(_extra_hint(record)))]
    for name, field in record.fields.items():
        if not field.is_excluded:
            inner = place_of(*(each.fields[name].hint for each in variants))
            found.append((name, () if record.is_root_model else (field.key,), inner))
    return [each for each in found if may_hold_similar(each[2])]


def _extra_hint(record: Record) -> Hint:
    """Return the annotation of a model's extra fields, which are not among its `fields`."""
    return hint_or(record.kind, _EXTRA, None) if record.config.get("extra") == "allow" else None


@lru_cache(maxsize=KEPT_MAX)
def may_hold_similar(place: Place) -> bool:
    """Return True if a union at a place, or at any depth below it, has similar members."""
    # The keys of a dict all become texts, so any two types of them are similar.
    inner = map(place_of, _hints_within(place))
    return has_similar(place) or any(has_similar(p) or p.keys.has_alternatives for p in inner)


def _hints_within(place: Place) -> Iterator[Hint]:
    yield from hints_in(*place.hints)
    yield from hints_in(*map(_extra_hint, records_in(*place.hints)))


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
