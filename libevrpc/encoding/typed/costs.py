"""The bytes that a received value takes once it has its annotated type.

The sizes were measured on CPython and Pydantic, and rounded up. A test compares them with the
memory of a real process.
"""

import enum
from collections import Counter, deque
from collections.abc import Callable, Hashable, Set, Sized
from decimal import Decimal
from functools import cached_property, lru_cache
from types import NoneType
from typing import Final

import msgspec

from libevrpc.encoding.hints import union_of
from libevrpc.encoding.typed.other_types import JSON_SCALARS, SCALARS, Plain
from libevrpc.encoding.typed.own_types import conversion_of
from libevrpc.encoding.typed.places import Place, place_of, places_in
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, literals_of, record_of

VALUE: Final = 100
"""What a value without a type takes at most. A field that is not sent counts as one."""
DICT: Final = 140
DICT_ENTRY: Final = 100
PARSED: Final = 40
"""Pydantic parses all of its JSON before it validates."""
ERROR: Final = 400
ERROR_OF_VALIDATOR: Final = 750
PATH_STEP: Final = 80
"""Pydantic collects all its errors, each with a copy of its path and of the value at its end."""
_NUMBER = 40
_SCALAR = 60
_DECIMAL = 130
_OTHER_OBJECT = 600
_LIST = 80
_SET = 290
_SET_ITEM = 120
_DEQUE = 900
_SLOTTED_OBJECT = 80
_OBJECT = 420
_ATTRIBUTE = 10
_MODEL = 550
_MODEL_FIELD = 180
_PLAIN_PACKAGES = ("builtins", "typing", "collections", "msgspec")
_DEFAULTS_DEPTH_MAX = 4
"""A default may be an object with defaults of its own, and its class may contain itself."""


class PlaceCosts:
    """The bytes of each kind of value at one place, without its parts. Made by `costs_at`.

    Attributes:
        place: the place, with the types as which its registered classes are sent.
        converted: what an object takes that is made of the value, such as a path.
        scalar, array: what one takes.
        item: what each item adds to an array.
        members: how many errors a wrong scalar has, since Pydantic reports those of all members.
        most_errors: how many a wrong map has, which may lack every required field.
        repeats: how many members of a union validate the same part of a value.
        always_valid: the JSON types of the scalars that no validation refuses here.
    """

    def __init__(self, place: Place) -> None:
        self.place = _with_sent_types(place)
        classes = self.place.classes
        self.takes_arrays = bool(self.place.items.members)
        self.takes_maps = bool(self.place.keys.members)
        self.is_json = place.has_mark("Json")

        self.converted = 0
        if self.place is not place or any(map(_is_other, classes)):
            self.converted = _OTHER_OBJECT
        self.scalar = self.converted or _scalar_size(classes)
        self.array = self.converted + _LIST
        self.item = 0
        if any(issubclass(each, Set) for each in classes):
            self.array = self.converted + _SET
            self.item = _SET_ITEM
        if deque in classes:
            self.array = self.converted + _DEQUE

        self.members = max(1, len(place.members) - place.members.count(NoneType))
        self.most_errors = self.members + sum(each.required for each in place.fields)
        self.repeats = 1
        if not any(getattr(each, "discriminator", None) for each in place.marks):
            uses = Counter(each.read_path for each in place.fields if not literals_of(each.hint))
            self.repeats = max(uses.values(), default=1)
        self.always_valid: Set[type] = frozenset()
        if not (place.marks or self.is_json):
            self.always_valid = _unconstrained_types(place)

    def accepts(self, scalar: Plain) -> bool:
        """Return True if Pydantic certainly takes a scalar here."""
        try:
            self._read(msgspec.json.encode(scalar))
        except Exception:  # noqa: BLE001 - a validator may raise anything
            return False
        return True

    @cached_property
    def _read(self) -> Callable[[bytes], object]:
        from libevrpc.encoding.typed.models.schemas import Schema

        try:
            return Schema(union_of(self.place.hints)).adapter.validator.validate_json
        except Exception:  # noqa: BLE001 - msgspec reads this place, and stops at its first error
            return str


costs_at = lru_cache(maxsize=KEPT_MAX)(PlaceCosts)


def _with_sent_types(place: Place) -> Place:
    """Return a place that also allows the types as which its registered classes are sent."""
    sent_as = [each.sent_as for kind in place.classes if (each := conversion_of(kind))]
    if sent_as:
        return place_of(*place.hints, *sent_as)
    return place


def _scalar_size(classes: Set[type]) -> int:
    if Decimal in classes:
        return _DECIMAL
    if classes and classes <= {int, float, bool, NoneType}:
        return _NUMBER
    return _SCALAR


def _unconstrained_types(place: Place) -> Set[type]:
    """Return the types of JSON of which a place without marks takes every value."""
    if place.is_open:
        return JSON_SCALARS
    types = {each for each in JSON_SCALARS if each in place.members}
    if float in types:
        types.add(int)
    return types


def _is_other(kind: type) -> bool:
    """Return True for a class such as a path, a URL or an array of numpy."""
    is_plain = kind in SCALARS or kind.__module__.partition(".")[0] in _PLAIN_PACKAGES
    return not (is_plain or issubclass(kind, enum.Enum) or record_of(kind))


class RecordCosts:
    """The bytes of an object, without the values of its fields. Made by `costs_of`.

    Attributes:
        field: what each field adds that is sent.
        defaults: what each field adds if it is not sent.
        most: of an object, whichever of its fields are sent.
    """

    def __init__(self, record: Record) -> None:
        self.empty = _size_of(record)
        self.field = _MODEL_FIELD if record.is_pydantic else _ATTRIBUTE
        self.defaults = {
            field: _default_size(record, field, place, _DEFAULTS_DEPTH_MAX)
            for field, place in places_in(record)
        }
        self.most = self.empty + sum(max(self.field, each) for each in self.defaults.values())


costs_of = lru_cache(maxsize=KEPT_MAX)(RecordCosts)


def _size_of(record: Record) -> int:
    if record.is_pydantic:
        if getattr(record.kind, "__private_attributes__", ()):  # they have a dict of their own
            return _MODEL + DICT * 2
        return _MODEL
    if record.is_dict:
        return DICT * 2
    if record.kind.__dictoffset__:
        return _OBJECT
    return _SLOTTED_OBJECT


def _default_size(record: Record, field: Field, place: Place, depth: int) -> int:
    """Return the bytes of a field that is not sent. A factory is not run to find them out."""
    if field.required or record.is_dict:
        return 0
    # Pydantic copies a default that has no hash for each object.
    if field.factory is None and (isinstance(field.default, Hashable) or not record.is_pydantic):
        return VALUE
    items = len(field.default) if isinstance(field.default, Sized) else 0
    sizes = [costs_at(place).array + _SCALAR + items * VALUE]
    if depth:
        for inner in place.records.values():
            defaults = (_default_size(inner, *each, depth - 1) for each in places_in(inner))
            sizes.append(_size_of(inner) + sum(defaults))
    return max(sizes)
