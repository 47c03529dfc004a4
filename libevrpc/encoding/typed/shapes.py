"""Judges by keys and JSON types alone which member of a union a value may be. No validator runs."""

from collections.abc import Collection, Mapping
from functools import lru_cache
from types import NoneType

from libevrpc.encoding.typed.contents import held
from libevrpc.encoding.typed.forms import Form, PydanticForm
from libevrpc.encoding.typed.other_types import JSON_SCALARS, SCALARS, Plain, Value
from libevrpc.encoding.typed.own_types import REGISTERED
from libevrpc.encoding.typed.places import Place, is_validator, place_of
from libevrpc.encoding.typed.records import KEPT_MAX, Record, record_of


class Shape:
    """The values that one member may take, even by Pydantic's lax rules. Immutable, any thread."""

    def __init__(self, member: Form) -> None:
        self.place = place = place_of(member.hint)
        self._takes_anything = _may_take_anything(place)
        if isinstance(member, PydanticForm):
            # Pydantic may give a dataclass aliases that its record lacks.
            self._takes_anything |= not all(each.is_pydantic for each in place.records.values())
        self._takes_scalars = not place.classes.isdisjoint(SCALARS - {NoneType})
        self._required = [required_keys(r) for r in place.records.values() if not r.is_array]
        # Pydantic also reads a NamedTuple from a map.
        has_array_class = any(each.is_array for each in place.records.values())
        self._takes_any_map = bool(place.keys.members) or has_array_class

    def may_take(self, data: Plain) -> bool:
        """Return False if the member certainly refuses a value that was read without types."""
        if self._takes_anything:
            return True
        if type(data) is dict:
            return self._takes_any_map or self.has_required_keys(data)
        if type(data) is list:
            return bool(self.place.items.members)
        if data is None:
            return NoneType in self.place.classes
        return self._takes_scalars

    def has_required_keys(self, data: dict[Plain, Plain]) -> bool:
        """Return True if the member is a class, and a map has all keys that the class requires."""
        return any(map(data.keys().__ge__, self._required))


def _may_take_anything(place: Place) -> bool:
    """Return True if code of the program or of a library may convert what the member receives."""
    if place.is_open or any(map(is_validator, place.marks)) or place.has_mark("Json"):
        return True
    for kind in place.classes - SCALARS:
        record = place.records.get(kind)
        if kind in REGISTERED or (record and (record.is_root_model or record.looks_at_input)):
            return True
        if getattr(kind, "__pydantic_custom_init__", False):
            return True
        is_container = issubclass(kind, Collection) and bool(
            place.items.members or place.keys.members
        )
        if not (record or is_container):
            return True
    return False


@lru_cache(maxsize=KEPT_MAX)
def required_keys(record: Record) -> frozenset[object]:
    """Return the keys without which a class refuses a map; skip fields with several keys."""
    keys = set()
    for field in record.fields.values():
        if field.required and set(field.read_paths) <= {(field.key,)}:
            keys.add(field.key)
    return frozenset(keys)


def unknown_keys(data: Plain, place: Place) -> int:
    """Return how many keys of a value, at any depth, the classes at its place would drop."""
    if place.is_open or type(data) not in (dict, list):
        return 0
    if type(data) is list:
        if SCALARS.issuperset(map(type, data)):
            return 0
        return sum(unknown_keys(each, place.item(index)) for index, each in enumerate(data))
    unknown = 0
    records = [each for each in place.records.values() if not each.is_root_model]
    if records and not place.keys.members:
        unknown = min(len(data.keys() - each.read_keys - each.tag_map().keys()) for each in records)
    for key, part in data.items():
        if type(part) not in JSON_SCALARS:
            unknown += unknown_keys(part, place.field_or_entry(key))
    return unknown


def as_data(value: Value) -> Plain:
    """Return an object or a mapping as a dict, for `unknown_keys`; any other value as it is."""
    if isinstance(value, Mapping):
        return dict(value)
    record = record_of(type(value))
    if record is None or record.is_array:
        return value
    return {field.key: held(value, field.name, None) for field in record.fields.values()}
