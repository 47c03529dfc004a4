"""The forms of lists, sets, tuples, dicts, and of the unions that msgspec reads."""

from collections.abc import Iterable, Mapping
from functools import cached_property
from itertools import chain
from types import GenericAlias
from typing import Annotated

from libevrpc.encoding.hints import Hint, union_of
from libevrpc.encoding.typed.forms import Form, WireTypes
from libevrpc.encoding.typed.other_types import JSON_SCALARS, Value, has_items, simplified
from libevrpc.encoding.typed.problems import UnfitError, at, each_item
from libevrpc.encoding.typed.untyped import with_keys
from libevrpc.encoding.typed.writing import Reading, Writing

_ARRAYS = frozenset({list, tuple, set, frozenset})


class _Container(Form):
    """The base of these forms.

    Args:
        make: the class as which its values arrive.
    """

    def __init__(self, hint: Hint, make: type, parts: list[Form]) -> None:
        super().__init__(hint, parts)
        self.make = make
        self.classes = frozenset({make})

    @cached_property
    def is_always_ready(self) -> bool:
        """See `Form`. The keys of a dict may become equal unless they are texts."""
        has_other_keys = isinstance(self, MapForm) and self.parts[0].hint is not str
        return not has_other_keys and all(each.is_always_ready for each in self.parts)


class ArrayForm(_Container):
    """The form of a list, a set or a tuple of any length."""

    def wire_type(self, wires: WireTypes) -> Hint:
        """See `Form`."""
        return GenericAlias(list, wires.of(self.parts[0]))

    def outline(self) -> Hint:
        """See `Form`. The argument keeps two arrays from being one member of a union."""
        return Annotated[list, id(self)]

    def are_ready(self, values: list[Value]) -> bool:
        """See `Form`."""
        if not _ARRAYS.issuperset(map(type, values)):
            return False
        return self.parts[0].are_ready(list(chain.from_iterable(values)))

    def write(self, value: Value, how: Writing) -> Value:
        """See `Form`."""
        if not self.can_write(value):
            return super().write(value, how)  # the validation names what it is instead
        if self.is_native and type(value) in _ARRAYS and JSON_SCALARS.issuperset(map(type, value)):
            return value
        if not (self.is_lossless or type(value) in _ARRAYS):  # A later check could not read it.
            return each_item(self.parts[0].checked, value, how)
        return each_item(self.parts[0].write, value, how)

    def read(self, value: Value, how: Reading) -> Value:
        """See `Form`."""
        if self.is_native:
            return value
        return self.make(each_item(self.parts[0].read, value, how))

    def can_write(self, value: Value) -> bool:
        """See `Form`."""
        return type(value) in _ARRAYS or has_items(value)

    def has_read(self, value: Value) -> bool:
        """See `Form`."""
        return type(value) in _ARRAYS


class TupleForm(ArrayForm):
    """The form of a tuple whose items each have a type of their own."""

    def wire_type(self, wires: WireTypes) -> Hint:
        """See `Form`."""
        return GenericAlias(tuple, tuple(map(wires.of, self.parts)))

    def are_ready(self, values: list[Value]) -> bool:
        """See `Form`."""
        if not _ARRAYS.issuperset(map(type, values)) or set(map(len, values)) - {len(self.parts)}:
            return False
        columns = zip(self.parts, zip(*values, strict=True), strict=False)
        return all(form.are_ready(list(column)) for form, column in columns)

    def write(self, value: Value, how: Writing) -> Value:
        """See `Form`."""
        return [at(index, form.write, item, how) for index, form, item in self._paired(value)]

    def read(self, value: Value, how: Reading) -> Value:
        """See `Form`."""
        return tuple(at(index, form.read, item, how) for index, form, item in self._paired(value))

    def _paired(self, value: Value) -> Iterable[tuple[int, Form, Value]]:
        """Return each item with its index and its form."""
        if not self.can_write(value):
            raise UnfitError(f"Expected `array`, got `{type(value).__name__}`")
        items = list(value)
        if len(items) != len(self.parts):
            raise UnfitError(f"Expected `array` of length {len(self.parts)}, got {len(items)}")
        return zip(range(len(items)), self.parts, items, strict=True)


class MapForm(_Container):
    """The form of a dict. Its parts are the forms of its keys and of its values."""

    def wire_type(self, wires: WireTypes) -> Hint:
        """See `Form`."""
        return GenericAlias(dict, tuple(map(wires.of, self.parts)))

    def outline(self) -> Hint:
        """See `ArrayForm`."""
        return Annotated[dict, id(self)]

    def are_ready(self, values: list[Value]) -> bool:
        """See `Form`."""
        if not {dict}.issuperset(map(type, values)):
            return False
        keys = list(chain.from_iterable(values))
        if len(set(map(type, keys))) > 1:  # two keys may be sent alike
            return False
        entries = list(chain.from_iterable(map(dict.values, values)))
        return self.parts[0].are_ready(keys) and self.parts[1].are_ready(entries)

    def write(self, value: Value, how: Writing) -> Value:
        """See `Form`."""
        if not self.can_write(value):
            return super().write(value, how)
        keys, entries = self.parts
        if not isinstance(value, dict):
            value = simplified(value)
        written = [at(key, entries.write, each, how) for key, each in value.items()]
        return with_keys([keys.write(each, how) for each in value], written, how)

    def read(self, value: Value, how: Reading) -> Value:
        """See `Form`."""
        if self.is_native:
            return value
        keys, entries = self.parts
        found = {}
        for key, each in value.items():
            read_key = at(key, keys.read, key, how)
            found[read_key] = at(key, entries.read, each, how)
        if len(found) < len(value):  # such as the paths "a" and "./a"
            raise UnfitError("two keys stand for the same value")
        return self.make(found)

    def can_write(self, value: Value) -> bool:
        """See `Form`."""
        return isinstance(value, Mapping)

    def has_read(self, value: Value) -> bool:
        """See `Form`."""
        return type(value) in (dict, self.make)


class UnionForm(Form):
    """The form of a union whose members differ in JSON's type or in a tag."""

    def __init__(self, hint: Hint, parts: list[Form]) -> None:
        super().__init__(hint, parts)
        self._by_class: dict[type, list[Form]] = {}
        for member in parts:
            for kind in member.classes:
                self._by_class.setdefault(kind, []).append(member)

    @cached_property
    def is_always_ready(self) -> bool:
        """See `Form`."""
        return self.is_lossless and all(each.is_always_ready for each in self.parts)

    def wire_type(self, wires: WireTypes) -> Hint:
        """See `Form`."""
        return union_of(map(wires.of, self.parts))

    def outline(self) -> Hint:
        """See `Form`."""
        return union_of(each.constrained(each.outline()) for each in self.parts)

    def are_ready(self, values: list[Value]) -> bool:
        """See `Form`."""
        for kind in set(map(type, values)) - JSON_SCALARS:
            if kind not in self._by_class:
                return False
            alike = [each for each in values if type(each) is kind]
            if not self._by_class[kind][0].are_ready(alike):
                return False
        return True

    def write(self, value: Value, how: Writing) -> Value:
        """See `Form`."""
        if member := self._member_for(value):
            return member.write(value, how)
        return super().write(value, how)  # the validation names what it is instead

    def read(self, value: Value, how: Reading) -> Value:
        """See `Form`."""
        for member in self.parts:
            if not member.is_native and member.has_read(value):
                return member.read(value, how)
        return value

    def can_write(self, value: Value) -> bool:
        """See `Form`."""
        return self._member_for(value) is not None

    def has_read(self, value: Value) -> bool:
        """See `Form`."""
        return any(each.has_read(value) for each in self.parts)

    def nearest_members(self, value: object) -> list[Form]:
        """Return the members that have the class of a value, or else the nearest of its bases."""
        for kind in type(value).__mro__:
            if kind in self._by_class:
                return self._by_class[kind]
        return []

    def _member_for(self, value: Value) -> Form | None:
        """Return the member with the nearest class, or else the first that can write a value."""
        nearest = self.nearest_members(value)
        if len(nearest) == 1:
            return nearest[0]
        return next((each for each in nearest or self.parts if each.can_write(value)), None)
