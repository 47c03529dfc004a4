"""The bytes that a received value takes once it has its annotated type.

The sizes were measured on CPython and Pydantic, and rounded up. A test compares them with the
memory of a real process.
"""

from __future__ import annotations

import enum
from collections import Counter, deque
from collections.abc import Hashable, Set, Sized
from decimal import Decimal
from functools import cached_property, lru_cache
from types import NoneType
from typing import Any, Final, Union

import msgspec

from libevrpc.encoding.typed.other_types import JSON_SCALARS, SCALARS
from libevrpc.encoding.typed.own_types import conversion_of
from libevrpc.encoding.typed.parts import Place, literals_of, place_of, places_in
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, record_of

VALUE: Final = 100
"""What `VALUES_MAX` allows for a value. A field that is not sent counts as one."""
DICT: Final = 140
DICT_ENTRY: Final = 100
PARSED: Final = 40
"""Pydantic parses all of its JSON before it validates."""
ERROR: Final = 400
ERROR_OF_VALIDATOR: Final = 750
PATH_STEP: Final = 80
"""Pydantic collects all its errors, each with a copy of its path and of the value at its end."""
_NUMBER, _SCALAR, _DECIMAL, _OTHER_OBJECT = 40, 60, 130, 600
_LIST, _SET, _SET_ITEM, _DEQUE = 80, 290, 120, 900
_SLOTTED_OBJECT, _OBJECT, _ATTRIBUTE = 80, 420, 10
_MODEL, _MODEL_FIELD = 550, 180
_PLAIN_PACKAGES = ("builtins", "typing", "collections", "msgspec")
_DEFAULTS_DEPTH_MAX = 4


class PlaceCosts:
    """The bytes of each kind of value at one place, without its parts. Made by `costs_at`.

    Attributes:
        place: the place, with the types as which its registered classes are sent.
        converted: what an object takes that is made of the value, such as a path.
        item: what each item adds to an array.
        members, most_errors: of a union, Pydantic reports the errors of all members.
        repeats: how many members of a union validate the same part of a value.
        always_valid: the JSON types of the scalars that no validation refuses here.
    """

    def __init__(self, place: Place) -> None:
        sent_as = [each.sent_as for each in filter(None, map(conversion_of, place.classes))]
        self.place = place_of(*place.hints, *sent_as) if sent_as else place
        classes = self.place.classes
        self.converted = _OTHER_OBJECT if sent_as or any(map(_is_other, classes)) else 0
        is_number = bool(classes) and classes <= {int, float, bool, NoneType}
        plain_scalar = _DECIMAL if Decimal in classes else _NUMBER if is_number else _SCALAR
        self.scalar = self.converted or plain_scalar
        is_set = any(issubclass(each, Set) for each in classes)
        self.array = self.converted + (_DEQUE if deque in classes else _SET if is_set else _LIST)
        self.item = _SET_ITEM if is_set else 0
        self.members = max(1, sum(each is not NoneType for each in place.members))
        fields = [field for each in place.records.values() for field in each.fields.values()]
        self.most_errors = self.members + sum(each.required for each in fields)
        is_tagged = any(getattr(each, "discriminator", None) for each in place.marks)
        uses = Counter(each.read_path for each in fields if not literals_of(each.hint))
        self.repeats = 1 if is_tagged else max(uses.values(), default=1)
        self.takes_arrays = bool(self.place.items.members)
        self.takes_maps = bool(self.place.keys.members)
        self.is_json = place.has_mark("Json")
        plain = JSON_SCALARS & {each for each in place.members if isinstance(each, type)}
        plain = JSON_SCALARS if place.is_open else plain | ({int} if float in plain else set())
        self.always_valid = frozenset() if place.marks or self.is_json else plain

    def accepts(self, scalar: Any) -> bool:
        """Return True if Pydantic certainly takes a scalar here."""
        try:
            self._read(msgspec.json.encode(scalar))
        except Exception:  # noqa: BLE001 - a validator may raise anything
            return False
        return True

    @cached_property
    def _read(self) -> Any:
        from libevrpc.encoding.typed.models.schemas import Schema

        try:
            return Schema(Union[self.place.hints]).adapter.validator.validate_json  # noqa: UP007
        except Exception:  # noqa: BLE001 - msgspec reads this place, and stops at its first error
            return str


costs_at = lru_cache(maxsize=KEPT_MAX)(PlaceCosts)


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
        return _MODEL + DICT * 2 * bool(getattr(record.kind, "__private_attributes__", ()))
    if record.is_dict:
        return DICT * 2
    return _OBJECT if record.kind.__dictoffset__ else _SLOTTED_OBJECT


def _default_size(record: Record, field: Field, place: Place, depth: int) -> int:
    if field.required or record.is_dict:
        return 0
    # Pydantic copies a default that has no hash for each object.
    if field.factory is None and (isinstance(field.default, Hashable) or not record.is_pydantic):
        return VALUE
    items = len(field.default) if isinstance(field.default, Sized) else 0
    sizes = [costs_at(place).array + _SCALAR + items * VALUE]
    for inner in place.records.values() if depth else ():
        defaults = (_default_size(inner, *each, depth - 1) for each in places_in(inner))
        sizes.append(_size_of(inner) + sum(defaults))
    return max(sizes)
