"""The forms of lists, sets, tuples, dicts, and of the unions that msgspec reads."""

from collections.abc import Iterable, Mapping
from functools import cached_property
from itertools import chain, count, repeat
from types import GenericAlias
from typing import Annotated, Any

from libevrpc.encoding.hints import Hint, union_of
from libevrpc.encoding.typed.forms import Form, WireTypes
from libevrpc.encoding.typed.other_types import JSON_SCALARS, Value, has_items, simplified
from libevrpc.encoding.typed.problems import UnfitError, at
from libevrpc.encoding.typed.untyped import with_keys
from libevrpc.encoding.typed.writing import Reading, Writing

_ARRAYS = frozenset({list, tuple, set, frozenset})
STANDS_FOR = "stands_for"
"""The attribute of a stand-in Struct that has its record and its tag."""


class _Container(Form):
    """The base of these forms.

    Args:
        make: the class as which its values arrive.
    """

    _wire_class: type

    def __init__(self, hint: Hint, make: type, parts: list[Form]) -> None:
        super().__init__(hint, parts)
        self.make = make
        self.classes = frozenset({make})
        self.wire_classes = {make, self._wire_class}

    def wire_type(self, wires: WireTypes) -> Hint:
        """See `Form`."""
        return GenericAlias(self._wire_class, tuple(map(wires.of, self.parts)))

    def outline(self) -> Hint:
        """See `Form`. The mark keeps two containers from being one member of a union."""
        return Annotated[self._wire_class, id(self)]

    @cached_property
    def is_always_ready(self) -> bool:
        """See `Form`. The keys of a dict may become equal unless they are texts."""
        has_other_keys = isinstance(self, MapForm) and self.parts[0].hint is not str
        return not has_other_keys and all(each.is_always_ready for each in self.parts)


class ArrayForm(_Container):
    """The form of a list, a set or a tuple of any length."""

    _wire_class: type = list

    def are_ready(self, values: list[Value]) -> bool:
        """See `Form`."""
        if not _ARRAYS.issuperset(map(type, values)):
            return False
        return self.parts[0].are_ready(list(chain.from_iterable(values)))

    def write(self, value: Value, how: Writing) -> Value:
        """See `Form`."""
        if not self.can_write(value):
            return super().write(value, how)  # the validation names what it is instead
        items = self.paired(value)
        if self.is_native and type(value) in _ARRAYS and JSON_SCALARS.issuperset(map(type, value)):
            return value
        if not (self.is_lossless or type(value) in _ARRAYS):  # A later check could not read it.
            return [at(index, form.checked, item, how) for index, form, item in items]
        return [at(index, form.write, item, how) for index, form, item in items]

    def read(self, value: Value, how: Reading) -> Value:
        """See `Form`."""
        if self.is_native:
            return value
        return self.make(at(n, form.read, item, how) for n, form, item in self.paired(value))

    def paired(self, items: Iterable[Value]) -> Iterable[tuple[int, Form, Value]]:
        """Return each item with its index and its form."""
        return zip(count(), repeat(self.parts[0]), items)

    def can_write(self, value: Value) -> bool:
        """See `Form`."""
        return type(value) in _ARRAYS or has_items(value)


class TupleForm(ArrayForm):
    """The form of a tuple whose items each have a type of their own."""

    _wire_class = tuple

    def are_ready(self, values: list[Value]) -> bool:
        """See `Form`."""
        if not _ARRAYS.issuperset(map(type, values)) or set(map(len, values)) - {len(self.parts)}:
            return False
        columns = zip(self.parts, zip(*values, strict=True), strict=False)
        return all(form.are_ready(list(column)) for form, column in columns)

    def paired(self, items: Iterable[Value]) -> Iterable[tuple[int, Form, Value]]:
        """See `ArrayForm`."""
        items = list(items)
        if len(items) != len(self.parts):
            raise UnfitError(f"Expected `array` of length {len(self.parts)}, got {len(items)}")
        return zip(count(), self.parts, items)


class MapForm(_Container):
    """The form of a dict. Its parts are the forms of its keys and of its values."""

    _wire_class = dict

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


class UnionForm(Form):
    """The form of a union whose members differ in JSON's type or in a tag."""

    def __init__(self, hint: Hint, parts: list[Form]) -> None:
        super().__init__(hint, parts)
        self._by_class: dict[type, list[Form]] = {}
        for member in parts:
            for kind in member.classes:
                self._by_class.setdefault(kind, []).append(member)
        self._by_wire_class = {kind: each for each in parts for kind in each.wire_classes}
        self.wire_classes = self._by_wire_class.keys()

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
        """See `Form`. Take the member with the nearest class, or else the first that can."""
        nearest = self.nearest_members(value)
        for member in nearest or self.parts:
            if len(nearest) == 1 or member.can_write(value):
                return member.write(value, how)
        return super().write(value, how)  # the validation names what it is instead

    def read(self, value: Value, how: Reading) -> Value:
        """See `Form`."""
        kind = getattr(type(value), STANDS_FOR, type(value))
        member = self._by_wire_class.get(kind) or self._by_wire_class.get(Any)
        return member.read(value, how) if member else value

    def nearest_members(self, value: object) -> list[Form]:
        """Return the members that have the class of a value, or else the nearest of its bases."""
        for kind in type(value).__mro__:
            if kind in self._by_class:
                return self._by_class[kind]
        return []
