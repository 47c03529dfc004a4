"""Forms: how the values of each kind of annotation travel.

msgspec reads and validates every message. Where it cannot read an annotation itself, it reads a
*wire type* that has the same structure, such as `list[str]` for `list[Path]`, and the form makes
the annotated value of that. A form is *native* if nothing in it needs this second step.

msgspec writes a value by its own class, whatever the annotation says. So before it writes, the form
reduces the value to what the annotation names.

    form            for                           its parts
    Form            a scalar, an array of numpy   none
    AnyForm         `Any`, `object`               none
    ArrayForm       a list, a set                 the item
    TupleForm       `tuple[int, str]`             each item
    MapForm         a dict                        the key and the value
    UnionForm       a union that msgspec reads    the members
    ConvertedForm   a path, a registered class    the type that is sent in its place
    PydanticForm    what Pydantic reads           none: a `Schema` knows the rest
    RecordForm      a dataclass and the like      the fields (record_form.py)
    ChoiceForm      a union of similar members    the members (choices.py)
    ChoiceListForm  a list of such a union        the list's usual form (choice_lists.py)
"""

from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from itertools import chain
from types import GenericAlias
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from libevrpc.encoding.hints import Hint, union_of
from libevrpc.encoding.typed import other_types
from libevrpc.encoding.typed.other_types import (
    BYTES,
    JSON_SCALARS,
    SCALARS,
    TIMES,
    Plain,
    Value,
    have_whole_minutes,
)
from libevrpc.encoding.typed.own_types import Conversion
from libevrpc.encoding.typed.places import place_of, records_in
from libevrpc.encoding.typed.problems import UnfitError, at, each_item, unfit_for
from libevrpc.encoding.typed.untyped import are_ready, with_keys, write_untyped
from libevrpc.encoding.typed.writing import Purpose, Reading, Writing, to_plain, unwrapped

if TYPE_CHECKING:
    from libevrpc.encoding.typed.models.adapter import Adapter

_ARRAYS = frozenset({list, tuple, set, frozenset})


class WireTypes:
    """Makes the wire types of forms for one use.

    Args:
        for_unread: returns the wire type of a part that msgspec is to pass on unread, since
            its form chooses how to read it.
        has_defaults: the Structs that stand in for classes have the defaults of those classes.
        requires_all: such a Struct stands in for every class, and requires all of its fields.

    Attributes:
        stand_ins: those Structs, by class and tag. A class may contain itself.
    """

    def __init__(
        self,
        for_unread: Callable[[Form], Hint] = lambda form: Any,
        *,
        has_defaults: bool = False,
        requires_all: bool = False,
    ) -> None:
        self.for_unread = for_unread
        self.has_defaults = has_defaults
        self.requires_all = requires_all
        self.stand_ins: dict[object, type] = {}

    def of(self, form: Form) -> Hint:
        """Return the type as which msgspec reads the values of a form."""
        is_replaced = self.requires_all and bool(records_in(form.hint))
        if form.is_native and not is_replaced:
            return form.hint
        return form.constrained(form.wire_type(self))


class Form:
    """The form of a scalar or of an array of numpy, and the base of all others.

    A form is immutable once its builder has returned it. Its methods raise `UnfitError`.

    Attributes:
        parts: the forms directly within it.
        constraints: the `msgspec.Meta` of its annotation.
        classes: of the values that have exactly the annotated type.
    """

    def __init__(self, hint: Hint, parts: Iterable[Form] = ()) -> None:
        self.hint = hint
        self.parts = list(parts)
        self.is_native = True
        self.constraints: tuple[msgspec.Meta, ...] = ()
        self.classes: frozenset[type] = place_of(hint).classes
        self._bare_hint = hint

    # -- once, for the builder and the readers ------------------------------------------

    def constrained(self, wire_type: Hint) -> Hint:
        """Return a wire type with the constraints of the annotation."""
        if self.constraints:
            return Annotated[(wire_type, *self.constraints)]
        return wire_type

    def wire_type(self, wires: WireTypes) -> Hint:
        """Return the wire type without constraints; see `WireTypes.of`."""
        return self._bare_hint

    def outline(self) -> Hint:
        """Return the wire type without its parts, which decides whether it can join a union."""
        return self._bare_hint

    # -- for each value -----------------------------------------------------------------

    def are_ready(self, values: list[Value]) -> bool:
        """Return True if msgspec alone writes these values as `write` has them, or refuses them.

        Looking at all values of a place at once leaves most of the work to loops in C.
        """
        if self.is_always_ready:
            return True
        return TIMES.issuperset(map(type, values)) and have_whole_minutes(values)

    @cached_property
    def is_always_ready(self) -> bool:
        """Whether it consists of containers, unions and scalars for which `are_ready` holds."""
        if type(self) is MapForm:
            is_plain = self.parts[0].hint is str  # other keys may become equal
        else:
            is_plain = type(self) in (Form, ArrayForm, TupleForm, UnionForm)
        if not is_plain or not self.classes.isdisjoint(TIMES):
            return False
        return all(each.is_always_ready for each in self.parts)

    def write(self, value: Value, how: Writing) -> Value:
        """Return the value to send, in types that msgspec writes whole. It is not validated."""
        if type(value) not in SCALARS and other_types.is_secret(value):
            raise UnfitError("a secret cannot be sent here; annotate it with its own class")
        return unwrapped(write_untyped(value, how))  # so that it is validated

    def read(self, value: Value, how: Reading) -> Value:
        """Return the annotated value for a value of the wire type."""
        return value

    def complete(self, value: Value) -> Value:
        """Return a part of a result, such as a dict for a dataclass, as its annotated type.

        Most results are validated as a whole after `write`. This is for the code that needs the
        annotated type before that: a `__post_init__`, a registered `encode`, or a `ChoiceForm`.
        """
        plain = to_plain(self.write(value, Writing(Purpose.RESULT, False)))
        wire_type = WireTypes().of(self)
        try:
            return msgspec.convert(plain, wire_type, builtin_types=BYTES, dec_hook=read_other_type)
        except msgspec.ValidationError as exc:
            raise unfit_for(exc) from None

    def can_write(self, value: Value) -> bool:
        """Return True if a value of another class than `classes` can stand for one of them."""
        return False

    def has_read(self, value: Value) -> bool:
        """Return True if a value is of the wire type, and not of another member of a union."""
        return type(value) in self.classes


class AnyForm(Form):
    """The form of `Any` and `object`."""

    def are_ready(self, values: list[Value]) -> bool:
        """See `Form`."""
        return are_ready(values)

    def write(self, value: Value, how: Writing) -> Value:
        """See `Form`."""
        return write_untyped(value, how)

    def outline(self) -> Hint:
        """See `Form`. msgspec allows only None beside an `object`."""
        return object

    def complete(self, value: Value) -> Value:
        """See `Form`."""
        return value

    def can_write(self, value: Value) -> bool:
        """See `Form`."""
        return True

    def has_read(self, value: Value) -> bool:
        """See `Form`."""
        return value is not None


class ArrayForm(Form):
    """The form of a list, a set or a tuple of any length.

    Args:
        make: the class as which it arrives.
    """

    def __init__(self, hint: Hint, make: type, parts: list[Form]) -> None:
        super().__init__(hint, parts)
        self.make = make
        self.classes = frozenset({make})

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
        return each_item(self.parts[0].write, value, how)

    def read(self, value: Value, how: Reading) -> Value:
        """See `Form`."""
        if self.is_native:
            return value
        return self.make(each_item(self.parts[0].read, value, how))

    def complete(self, value: Value) -> Value:
        """See `Form`."""
        if not self.can_write(value):
            return super().complete(value)
        return self.make(each_item(self.parts[0].complete, value))

    def can_write(self, value: Value) -> bool:
        """See `Form`."""
        return type(value) in _ARRAYS or other_types.has_items(value)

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

    def complete(self, value: Value) -> Value:
        """See `Form`."""
        return tuple(at(index, form.complete, item) for index, form, item in self._paired(value))

    def _paired(self, value: Value) -> Iterable[tuple[int, Form, Value]]:
        """Return each item with its index and its form."""
        if not self.can_write(value):
            raise UnfitError(f"Expected `array`, got `{type(value).__name__}`")
        items = list(value)
        if len(items) != len(self.parts):
            raise UnfitError(f"Expected `array` of length {len(self.parts)}, got {len(items)}")
        return zip(range(len(items)), self.parts, items, strict=True)


class MapForm(Form):
    """The form of a dict. Its parts are the forms of its keys and of its values."""

    def __init__(self, hint: Hint, parts: list[Form]) -> None:
        super().__init__(hint, parts)
        self.classes = frozenset({dict})  # also for a `Mapping`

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
            value = other_types.simplified(value)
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
        return found

    def complete(self, value: Value) -> Value:
        """See `Form`."""
        if not self.can_write(value):
            return super().complete(value)
        keys, entries = self.parts
        return {keys.complete(key): at(key, entries.complete, each) for key, each in value.items()}

    def can_write(self, value: Value) -> bool:
        """See `Form`."""
        return isinstance(value, Mapping)

    def has_read(self, value: Value) -> bool:
        """See `Form`."""
        return type(value) is dict


class UnionForm(Form):
    """The form of a union whose members differ in JSON's type or in a tag."""

    def __init__(self, hint: Hint, parts: list[Form]) -> None:
        super().__init__(hint, parts)
        self._by_class: dict[type, list[Form]] = {}
        for member in parts:
            for kind in member.classes:
                self._by_class.setdefault(kind, []).append(member)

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

    def complete(self, value: Value) -> Value:
        """See `Form`."""
        if member := self._member_for(value):
            return member.complete(value)
        return self.read(super().complete(value), Reading(False, False))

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
        for member in nearest or self.parts:
            if member.can_write(value):
                return member
        return None


class ConvertedForm(Form):
    """The form of a type that is sent as another one. Its part is the form of that other type."""

    def __init__(self, hint: Hint, conversion: Conversion, sent_as: Form) -> None:
        super().__init__(hint, [sent_as])
        self.is_native = False
        self._conversion = conversion

    def wire_type(self, wires: WireTypes) -> Hint:
        """See `Form`."""
        return wires.of(self.parts[0])

    def outline(self) -> Hint:
        """See `Form`."""
        return self.parts[0].outline()

    def are_ready(self, values: list[Value]) -> bool:
        """See `Form`."""
        return not values

    def write(self, value: Value, how: Writing) -> Value:
        """See `Form`. A value may have the type as which it is sent already."""
        if isinstance(value, tuple(self.classes)):
            value = self._conversion.encoded(value)
        elif how.is_result:  # only `decode` can tell whether it is valid
            value = self._conversion.encoded(self.complete(value))
        return self.parts[0].write(value, how)

    def read(self, value: Value, how: Reading) -> Value:
        """See `Form`."""
        return self._conversion.decoded(self.parts[0].read(value, how))

    def complete(self, value: Value) -> Value:
        """See `Form`."""
        if isinstance(value, tuple(self.classes)):
            return value
        return self._conversion.decoded(self.parts[0].complete(value))

    def has_read(self, value: Value) -> bool:
        """See `Form`."""
        return self.parts[0].has_read(value)


class PydanticForm(Form):
    """The form of an annotation that one `TypeAdapter` of Pydantic reads and writes as a whole.

    Args:
        label: names the field that has the annotation, at the start of an error's text.
    """

    def __init__(self, hint: Hint, label: str) -> None:
        super().__init__(hint)
        self.label = label
        self.is_native = False

    @cached_property
    def adapter(self) -> Adapter:
        """What reads and writes it. A form that becomes part of a larger one never needs it."""
        from libevrpc.encoding.typed.models.adapter import adapter_of

        return adapter_of(self._bare_hint)

    def wire_type(self, wires: WireTypes) -> Hint:
        """See `Form`."""
        return wires.for_unread(self)

    def are_ready(self, values: list[Value]) -> bool:
        """See `Form`."""
        return not values

    def write(self, value: Value, how: Writing) -> Value:
        """See `Form`."""
        return self.adapter.write(value, how)

    def read(self, value: Value, how: Reading) -> Value:
        """See `Form`."""
        if type(value) is msgspec.Raw:
            return self.adapter.read_message(bytes(value), how)
        return self.adapter.read_plain(value, how.is_result)

    def complete(self, value: Value) -> Value:
        """See `Form`."""
        return self.adapter.results.validated(value)


def forms_in(*roots: Form) -> list[Form]:
    """Return these forms and all forms within them, each once."""
    found = list(roots)
    seen = set(roots)
    for form in found:
        for part in form.parts:
            if part not in seen:
                seen.add(part)
                found.append(part)
    return found


def read_other_type(hint: Hint, value: Plain) -> Value:
    """Return a received value as an `object` or as an array of numpy; a `dec_hook`.

    Raises:
        ValueError: it does not fit.
    """
    if hint is object:
        return value
    from libevrpc.encoding.typed import arrays

    return arrays.read(hint, value)
