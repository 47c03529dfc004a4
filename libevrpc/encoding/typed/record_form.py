"""The form of a dataclass, an attrs class, a Struct, a TypedDict or a NamedTuple."""

import contextlib
import copy
import enum
import inspect
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import chain, count
from operator import attrgetter
from types import NoneType
from typing import Any, get_args

import msgspec
from msgspec import NODEFAULT, UNSET
from msgspec.structs import astuple

from libevrpc.encoding.hints import Hint, bare, shown
from libevrpc.encoding.typed.comparison import Comparison
from libevrpc.encoding.typed.containers import STANDS_FOR
from libevrpc.encoding.typed.contents import are_whole
from libevrpc.encoding.typed.definitions import own_doc
from libevrpc.encoding.typed.forms import Form, WireTypes, forms_in
from libevrpc.encoding.typed.other_types import JSON_SCALARS, SCALARS, Value, has_items, is_model
from libevrpc.encoding.typed.places import place_of, places_in
from libevrpc.encoding.typed.problems import MISSING, REFUSALS, UnfitError, at, unfit_for
from libevrpc.encoding.typed.records import Field, Record, literals_of, record_of
from libevrpc.encoding.typed.untyped import write_untyped
from libevrpc.encoding.typed.writing import Reading, Writing, to_plain

Tag = tuple[str, Value]
"""The key of a `Literal` field and one of its values, by which a union's member is recognised."""
_AS_RESULT = Writing(False, is_result=True)
_TO_THE_LAST_DIGIT = Comparison(_AS_RESULT, allows_rounding=False)


class RecordForm(Form):
    """Sends the fields that the annotated class declares, whatever the class of the object is.

    Unless the form is native, a Struct with the same fields stands in for the class as wire type.

    A class that msgspec builds itself may keep an omitted field's constant default in the class, so
    `vars()` of the received object can lack that field.

    Args:
        tag: of a member of a union. msgspec knows tags only in Structs, so it needs a stand-in.
        is_for_results: it reads the fields with `init=False` too, which no caller may set.

    Attributes:
        fields: those of the record without the tag. The builder adds their forms to `parts`.
    """

    def __init__(self, record: Record, tag: Tag | None, is_for_results: bool) -> None:
        super().__init__(record.hint)
        self.record = record
        self.is_native = tag is None
        self._tag = tag or record.tag
        self.fields: list[Field] = []
        # The stand-in has no field for the tag, so an object gets that attribute from here.
        self._tag_values: dict[str, Value] = {}
        for field in record.fields.values():
            if tag and field.key == tag[0]:
                index = literals_of(field.hint).index(tag[1])
                self._tag_values[field.name] = get_args(bare(field.hint))[index]
            else:
                self.fields.append(field)
        self._ignored = {
            each for each in self.fields if not (each.is_in_init or each.is_tag or is_for_results)
        }
        if is_for_results:
            self.is_native &= not record.has_post_init  # see `_made_as_sent`
        else:
            self.is_native &= not self._ignored
            self.is_lossless = not (self._ignored or record.has_post_init)
        self._keys_with_defaults = {each.key for each in self.fields if _has_default(each)}
        if record.is_dict:
            self.classes = frozenset({dict})
        self.wire_classes = {*self.classes, (record, self._tag)}

    @cached_property
    def held_by_class(self) -> dict[str, object]:
        """What the class has under the names of its fields. msgspec writes only a `__dict__`."""
        names = self.record.fields if self.record.has_attributes else ()
        found = ((name, inspect.getattr_static(self.record.kind, name, UNSET)) for name in names)
        return {n: e for n, e in found if e is not UNSET and not inspect.ismemberdescriptor(e)}

    @cached_property
    def needs_writing(self) -> bool:
        """Whether a field is behind a descriptor, as in an ORM's class, or has an unfit default."""
        found = self.held_by_class.values()
        return bool(self.unfit_defaults) or any(hasattr(type(each), "__get__") for each in found)

    @cached_property
    def unfit_defaults(self) -> set[Field]:
        """The fields whose default lacks the annotated type, as in `size: int = None`."""
        scalars = (pair for pair in self._field_forms() if type(pair[0].default) in SCALARS)
        return {field for field, form in scalars if not _fits(form, field.default)}

    @cached_property
    def contains_itself(self) -> bool:
        """Whether the class is recursive."""
        return any(getattr(each, "record", None) is self.record for each in forms_in(*self.parts))

    def _field_forms(self) -> Iterator[tuple[Field, Form]]:
        return zip(self.fields, self.parts, strict=False)

    # -- wire types ---------------------------------------------------------------------

    def wire_type(self, wires: WireTypes) -> Hint:
        """See `Form`."""
        identity = self.record, self._tag
        if identity not in wires.stand_ins:
            made = self._stand_in([self._stand_in_field(each, wires) for each in self.fields])
            wires.stand_ins[identity] = made
            # msgspec reads annotations at their first use, so they can refer to the Struct itself.
            types = (wires.of(form) for _, form in self._field_forms())
            made.__annotations__ = dict(zip(made.__struct_fields__, types, strict=True))
        return wires.stand_ins[identity]

    def outline(self) -> Hint:
        """See `Form`."""
        return self._stand_in([])

    def _stand_in(self, fields: list[object]) -> type[msgspec.Struct]:
        """Return a Struct that is sent as the class is. Only its keys come from the program."""
        record = self.record
        tag_field, tag = self._tag or (None, None)
        return msgspec.defstruct(
            shown(record.hint),
            [(f"field{index}", Any, each) for index, each in enumerate(fields)],
            module=record.kind.__module__,
            namespace={"__doc__": own_doc(record.kind), STANDS_FOR: (record, self._tag)},
            kw_only=True,
            tag_field=tag_field,
            tag=tag,
            array_like=record.is_array,
            omit_defaults=record.omits_defaults,
            forbid_unknown_fields=record.forbids_unknown,
        )

    def _stand_in_field(self, field: Field, wires: WireTypes) -> object:
        """Return a field of the stand-in. Where it holds UNSET, `read` takes the default."""
        if (field.required and field not in self._ignored) or wires.requires_all:
            return msgspec.field(name=field.key)
        if wires.has_defaults and field.factory and field.starts_empty:
            return msgspec.field(name=field.key, default_factory=field.factory)
        is_constant = type(field.default) in SCALARS or isinstance(field.default, enum.Enum)
        is_shown = wires.has_defaults and is_constant
        return msgspec.field(name=field.key, default=field.default if is_shown else UNSET)

    # -- writing ------------------------------------------------------------------------

    def are_ready(self, values: list[Value]) -> bool:
        """See `Form`."""
        if not values:
            return True
        if self._tag_values:
            return False
        if self.contains_itself and len(set(map(id, values))) < len(values):
            return False  # objects that refer to each other would multiply at each level
        if type(values[0]) is dict:
            return {dict}.issuperset(map(type, values)) and self._are_dicts_ready(values)
        try:
            if not are_whole(values, self.record.kind, tuple(self.held_by_class)):
                return False
            for field, form in self._unready_fields:
                if not form.are_ready(list(map(attrgetter(field.name), values))):
                    return False
        except AttributeError, TypeError:
            return False
        return not self.needs_writing

    def _are_dicts_ready(self, values: list[Value]) -> bool:
        """Return True if dicts that stand for the objects leave no default to be filled in."""
        if self.record.has_post_init or self.record.is_array or self._tag or self.unfit_defaults:
            return False
        if not all(map(self._keys_with_defaults.issubset, values)):
            return False
        for field, form in self._unready_fields:
            if not form.are_ready([each[field.key] for each in values if field.key in each]):
                return False
        return True

    @cached_property
    def _unready_fields(self) -> list[tuple[Field, Form]]:
        return [(field, form) for field, form in self._field_forms() if not form.is_always_ready]

    def write(self, value: Value, how: Writing) -> Value:
        """See `Form`."""
        record = self.record
        if how.is_result and record.has_post_init:
            value = self.complete(value)
        given = self._given(value, how)
        if given is None:
            if type(value) not in SCALARS and not isinstance(value, Collection):
                raise self._unexpected(value)
            return write_untyped(value, how)  # the validation names what it is instead
        is_whole = self.is_flat and given.keys() == record.fields.keys()
        if is_whole and JSON_SCALARS.issuperset(map(type, given.values())):
            return given
        if not (self.is_native or how.in_instance) and record.has_attributes:
            how = how._replace(in_instance=isinstance(value, record.kind))
        written = self._written_fields(given, how)
        if given and (record.forbids_unknown or not how.is_result):  # the validation decides
            written |= write_untyped(given, how)
        if record.is_array:
            return list(written.values())
        return written

    def _written_fields(self, given: dict[Value, Value], how: Writing) -> dict[str, Value]:
        """Write the tag and the fields, and remove them from `given`, which keeps unknown keys."""
        written = {}
        if self._tag:
            key, tag = self._tag
            written[key] = given.pop(key, tag)
        for field, form in self._field_forms():
            part = given.pop(field.key, UNSET)
            if part is UNSET and how.is_result:  # the caller may have no class with the default
                part = field.make_default()
            if part is UNSET or part is NODEFAULT or self._leaves_out(field, part):
                continue
            if not (form.is_native and type(part) in JSON_SCALARS):
                part = at(field.key, form.write, part, how)
            written[field.key] = part
        return written

    @cached_property
    def is_flat(self) -> bool:
        """Whether its objects have attributes, none of which needs a look."""
        is_usual = self.is_native and self.record.has_attributes and not self.needs_writing
        return is_usual and not self._unready_fields

    def _unexpected(self, value: Value) -> UnfitError:
        return UnfitError(f"Expected `{shown(self.hint)}`, got `{type(value).__name__}`")

    def _leaves_out(self, field: Field, value: Value) -> bool:
        """Return True for a default that the receiver would refuse, or that the class omits."""
        if value is field.default and field in self.unfit_defaults and not self.record.is_array:
            return True
        return self.record.omits(field, value)

    def _given(self, value: Value, how: Writing) -> dict[Value, Value] | None:
        """Return the fields of an object, a dict or a tuple by their keys; None: it has none."""
        fields = self.record.fields.values()
        if not self.record.is_dict and isinstance(value, self.record.kind):
            return {each.key: getattr(value, each.name, UNSET) for each in fields}
        if self.record.is_array:
            if not has_items(value):
                return None
            # Surplus items get numbers as their keys, so that the validation finds them.
            keys = chain(self.record.tag_map(), (each.key for each in fields), map(str, count()))
            return dict(zip(keys, value, strict=False))
        if isinstance(value, Mapping):
            return dict(value)
        other = record_of(type(value))
        if other is None or other.is_array:
            return None
        return self._given_by_other_class(value, other, how)

    def _given_by_other_class(
        self, value: Value, other: Record, how: Writing
    ) -> dict[Value, Value]:
        """Return what the object writes under each key, or else its attribute of that name."""
        names = {each.key: each.name for each in other.fields.values()}
        fields = self.record.fields.values()
        given = {each.key: getattr(value, names.get(each.key, each.name), UNSET) for each in fields}
        if is_model(other.kind):  # its serializers apply, and the fields that it excludes stay out
            dumped = to_plain(write_untyped(value, how))
            for field, form in self._field_forms():
                own = other.fields.get(names.get(field.key, field.name))
                if own and (form.is_native or own.key not in dumped):
                    given[field.key] = dumped.get(own.key, UNSET)
        if self._tag:
            given |= other.tag_map()
        return given

    def can_write(self, value: Value) -> bool:
        """See `Form`."""
        if self.record.is_array and not isinstance(value, Sequence):
            return False
        given = self._given(value, _AS_RESULT)
        if given is None:
            return False
        if self._tag is None:
            return True
        key, tag = self._tag
        given_tag = given.get(key)
        return bool(getattr(given_tag, "value", given_tag) == tag)  # it may be of an enum

    def complete(self, value: Value) -> Value:
        """See `Form`."""
        if not self.record.is_dict and isinstance(value, self.record.kind):
            return value
        given = self._given(value, _AS_RESULT)
        if given is None:
            raise self._unexpected(value)
        values = dict(self._tag_values)
        for field, form in self._field_forms():
            if (part := given.get(field.key, UNSET)) is not UNSET:
                values[field.name] = at(field.key, form.complete, part)
            elif field.required:
                raise UnfitError(MISSING).within(field.key)
        return self._made(values)

    # -- reading ------------------------------------------------------------------------

    def read(self, value: Value, how: Reading) -> Value:
        """See `Form`."""
        if self.is_native:
            return value
        values = dict(self._tag_values)
        for field, form, part in zip(self.fields, self.parts, astuple(value), strict=True):
            if part is UNSET or field in self._ignored:
                continue
            if not form.is_native:
                part = at(field.key, form.read, part, how)
            values[field.name] = part
        if how.is_result and self.record.has_post_init:
            return self._made_as_sent(values)
        return self._made(values)

    def _made(self, values: dict[str, Value]) -> Value:
        """Return an object with these fields, and with the defaults of all others."""
        fields = self.record.fields
        if len(values) < len(fields) and not self.record.is_dict:
            whole = {n: values[n] if n in values else f.make_default() for n, f in fields.items()}
            values = {name: each for name, each in whole.items() if each is not NODEFAULT}
        try:
            return self.record.make(values)
        except (ValueError, TypeError) as exc:  # msgspec words these alike
            raise UnfitError(str(exc)) from None
        except AssertionError as exc:
            raise unfit_for(exc) from None

    def _made_as_sent(self, values: dict[str, Value]) -> Value:
        """Make a result and undo what `__post_init__` changes: the server has run it already."""
        sent = {name: _snapshot(each) for name, each in values.items()}
        made = self._made(values)
        for field, place in places_in(self.record):
            now = getattr(made, field.name, None)
            before = sent.get(field.name, now)
            # A `__post_init__` may replace a field by an object that no message can carry.
            is_converted = type(now) is not type(before) and type(now) not in place.classes
            if is_converted or now is before:
                continue
            # An equal field stays, since it may have got attributes that its snapshot lacks.
            if _TO_THE_LAST_DIGIT.are_equal(before, now, place):
                continue
            if self.record.is_struct:
                msgspec.structs.force_setattr(made, field.name, before)
            else:
                object.__setattr__(made, field.name, before)  # the class may be frozen
        return made


class Parameters(msgspec.Struct):
    """The base of the Structs that hold the arguments of a method."""


class ParametersForm(RecordForm):
    """Writes the dict of a call's arguments. It reads back only those that need it."""

    @cached_property
    def by_name(self) -> dict[str, Form]:
        """The form of each parameter."""
        return {field.name: form for field, form in self._field_forms()}

    def write(self, value: Value, how: Writing) -> Value:
        """See `Form`. The server refuses an argument that the method lacks."""
        written = {}
        for name, part in value.items():
            form = self.by_name.get(name)
            if form is None:
                part = at(name, write_untyped, part, how)
            elif not (form.is_native and type(part) in JSON_SCALARS):
                part = at(name, form.checked, part, how)
            written[name] = part
        return written

    checked = write


class OpenDictForm(RecordForm):
    """The form of a TypedDict with `extra_items`, whose form is the last of its parts."""

    def wire_type(self, wires: WireTypes) -> Hint:
        """See `Form`. msgspec would drop the further keys, so each value is read alone."""
        return super().wire_type(wires) if wires.describes else dict[str, Any]

    def are_ready(self, values: list[Value]) -> bool:
        """See `Form`."""
        return not values

    def write(self, value: Value, how: Writing) -> Value:
        """See `Form`."""
        if not isinstance(value, Mapping):
            raise self._unexpected(value)
        return {key: at(key, form.sealed, value[key], how) for key, form in self._paired(value)}

    def read(self, value: Value, how: Reading) -> Value:
        """See `Form`."""
        return {key: at(key, form.read_plain, value[key], how) for key, form in self._paired(value)}

    def _paired(self, value: Mapping[str, Value]) -> Iterator[tuple[str, Form]]:
        for field in self.fields:
            if field.required and field.key not in value:
                raise UnfitError(MISSING).within(field.key)
        forms = {field.key: form for field, form in self._field_forms()}
        return ((key, forms.get(key, self.parts[-1])) for key in value)


def _has_default(field: Field) -> bool:
    return bool(field.factory) or not (field.default is NODEFAULT or field.default is UNSET)


def _snapshot(value: Value) -> Value:
    """Return a copy that a `__post_init__` cannot change in place, if the value has one."""
    if type(value) not in SCALARS:
        with contextlib.suppress(TypeError, copy.Error):  # it holds a lock, for example
            return copy.deepcopy(value)
    return value


def _fits(form: Form, default: Value) -> bool:
    """Return False if the validation of a field would refuse its own default."""
    if default is None:
        return NoneType in form.classes or place_of(form.hint).is_open
    if not form.is_native:  # no conversion of the program runs for this check
        return True
    try:
        form.complete(default)
    except REFUSALS:
        return False
    return True
