"""Forms: how the values of each kind of annotation travel.

Where msgspec cannot read an annotation itself, it reads a *wire type* of the same structure, such
as `list[str]` for `list[Path]`, and the form makes the annotated value of that. A form is *native*
if nothing in it needs this second step.

msgspec writes a value by its own class, whatever the annotation says. So before it writes, the form
reduces the value to what the annotation names.
"""

import dataclasses
from collections.abc import Callable, Iterable, Sequence, Set
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from libevrpc.encoding.hints import Hint
from libevrpc.encoding.typed.comparison import Comparison
from libevrpc.encoding.typed.other_types import (
    BYTES,
    SCALARS,
    TIMES,
    Plain,
    Value,
    have_whole_minutes,
    is_secret,
    read_extension,
)
from libevrpc.encoding.typed.own_types import Conversion
from libevrpc.encoding.typed.places import place_of, records_in
from libevrpc.encoding.typed.problems import UnfitError, unfit_for
from libevrpc.encoding.typed.untyped import kinds_in_data, write_untyped
from libevrpc.encoding.typed.writing import (
    WRITE_ERRORS,
    Name,
    Reading,
    Writing,
    Written,
    load,
    names_in,
    to_builtins,
    to_bytes,
    to_plain,
    unwrapped,
)

if TYPE_CHECKING:
    from libevrpc.encoding.typed.models.adapter import Adapter

type Decode = Callable[[Any], Value]
_LOCALLY = Writing(False, is_result=True, for_proxy=True)


@dataclasses.dataclass
class WireTypes:
    """Makes the wire types of forms for one use.

    Attributes:
        for_unread: returns the wire type of a part that msgspec is to pass on unread.
        has_defaults: the Structs that stand in for classes have the defaults of those classes.
        requires_all: such a Struct stands in for every class, and requires all of its fields.
        describes: the types are for a JSON Schema, and read no message.
        stand_ins: those Structs, by class and tag. A class may contain itself.
    """

    for_unread: Callable[[Form], Hint] = lambda form: Any
    has_defaults: bool = False
    requires_all: bool = False
    describes: bool = False
    stand_ins: dict[object, type] = dataclasses.field(default_factory=dict)

    def of(self, form: Form) -> Hint:
        """Return the type as which msgspec reads the values of a form."""
        if form.is_native and not (self.requires_all and records_in(form.hint)):
            return form.hint
        return form.constrained(form.wire_type(self))


class Form:
    """The form of a scalar or of an array of numpy, and the base of all others.

    A form is immutable once its builder has returned it. Its methods raise `UnfitError`, and those
    that read also raise the errors of msgspec and of the program's own validation.

    Attributes:
        parts: the forms directly within it.
        is_lossless: it and all its parts are known to keep each value, or check that themselves.
        constraints: the `msgspec.Meta` of its annotation.
        classes: of the values that have exactly the annotated type.
        wire_classes: of the values that `read` gets, by which a union finds its member.
    """

    def __init__(self, hint: Hint, parts: Iterable[Form] = ()) -> None:
        self.hint = self.bare_hint = hint
        self.parts = list(parts)
        self.is_native = self.is_lossless = True
        self.constraints: tuple[msgspec.Meta, ...] = ()
        self.classes: frozenset[type] = place_of(hint).classes
        self.wire_classes: Set[object] = self.classes

    # -- what each kind of form defines -------------------------------------------------

    def wire_type(self, wires: WireTypes) -> Hint:
        """Return the wire type without constraints; see `WireTypes.of`."""
        return self.bare_hint

    def outline(self) -> Hint:
        """Return the wire type without its parts, which decides whether it can join a union."""
        return self.bare_hint

    def are_ready(self, values: list[Value]) -> bool:
        """Return True if msgspec alone writes these values as `write` has them, or refuses them.

        Looking at all values of a place at once leaves most of the work to loops in C.
        """
        if self.is_always_ready or not values:
            return True
        return self.is_native and TIMES.issuperset(map(type, values)) and have_whole_minutes(values)

    @cached_property
    def is_always_ready(self) -> bool:
        """Whether `are_ready` holds for any values."""
        return type(self) is Form and self.classes.isdisjoint(TIMES)

    def write(self, value: Value, how: Writing) -> Value:
        """Return the value to send, in types that msgspec writes whole. It is not validated."""
        if type(value) not in SCALARS and is_secret(value):
            raise UnfitError("a secret cannot be sent here; annotate it with its own class")
        return unwrapped(write_untyped(value, how))  # so that it is validated

    def can_write(self, value: Value) -> bool:
        """Return True if a value of another class than `classes` can stand for one of them."""
        return False

    def read(self, value: Value, how: Reading) -> Value:
        """Return the annotated value for a value of the wire type."""
        return value

    def complete(self, value: Value) -> Value:
        """Return a part of a result as its annotated type, for code of the program to see it."""
        return self.read_plain(to_plain(self.write(value, _LOCALLY)), Reading(False, True))

    # -- the same for all forms ---------------------------------------------------------

    def constrained(self, wire_type: Hint) -> Hint:
        """Return a wire type with the constraints of the annotation."""
        return Annotated[(wire_type, *self.constraints)] if self.constraints else wire_type

    def checked(self, value: Value, how: Writing) -> Value:
        """Do `write`, and refuse a value that would arrive changed. A result is validated."""
        written = self.sealed(value, how)
        if self.is_lossless or (how.is_result and not how.for_proxy):
            return written
        message = to_bytes(written, how.is_json)
        names = names_in(written) if how.is_result else ()
        try:
            got = self.decode(message, Reading(how.is_json, how.is_result), names)
        except Exception as exc:
            if how.is_result:
                raise unfit_for(exc) from exc
            return written  # The server refuses it too, and lists all invalid fields.
        # Then `got` holds all of its message, and equal messages have equal keys.
        is_known = self.is_native and not (how.is_result or (how.is_json and self._has_maps))
        if not (is_known and self.are_ready([got]) and to_bytes(got, how.is_json) == message):
            Comparison(how).compare(value, got, place_of(self.hint))
        return written

    @cached_property
    def _has_maps(self) -> bool:
        return any(dict in each.classes for each in forms_in(self))

    def sealed(self, value: Value, how: Writing) -> Value:
        """Do `write`, unless the value is ready as it is. A result is also validated."""
        try:
            is_ready = self.are_ready([value])
        except RecursionError:  # msgspec gets deeper, and reports it if the value is too deep
            is_ready = self.is_native
        if is_ready:
            try:
                if how.is_result:
                    return self._validated(value, how)
                return Written(to_builtins(value, how.is_json))
            except WRITE_ERRORS:  # `write` converts, omits or names that part
                pass
        written = self.write(value, how)
        return self._validated(written, how) if how.is_result else written

    def _validated(self, written: Value, how: Writing) -> Value:
        """Return a result that `write` has made as a valid value of the wire type."""
        convert = self._for_json if how.is_json else self._from_msgpack
        return convert(to_plain(written, keeps_written=True))

    def decode(self, message: Any, how: Reading, names: Sequence[Name] = ()) -> Value:
        """Return the annotated value of a message; `names` are those of its unions' members."""
        if not names:
            return self.read(self.decoders[how.is_json](message), how)
        from libevrpc.encoding.typed.models.members import with_names

        data = with_names(load(message, how.is_json), names)
        return self.read_plain(data, how._replace(has_names=True))

    def read_plain(self, data: Plain, how: Reading) -> Value:
        """Return the annotated value of one that was read without types."""
        return self.read((self.from_json if how.is_json else self._from_msgpack)(data), how)

    @cached_property
    def decoders(self) -> tuple[Decode, Decode]:
        """The functions that read msgpack and JSON as the wire type."""
        wires = WireTypes(lambda form: msgspec.Raw if type(form) is PydanticForm else Any)
        options: dict[str, Any] = {"type": wires.of(self), "dec_hook": _read_other_type}
        from_msgpack = msgspec.msgpack.Decoder(**options, ext_hook=read_extension)
        return from_msgpack.decode, msgspec.json.Decoder(**options).decode

    @cached_property
    def from_json(self) -> Decode:
        """The function that converts JSON's types, or those of msgpack, to the wire type."""
        return _converter(WireTypes().of(self), str_keys=True)

    @cached_property
    def _from_msgpack(self) -> Decode:
        return _converter(WireTypes().of(self), builtin_types=BYTES)

    @cached_property
    def _for_json(self) -> Decode:
        # A caller that reads JSON has no class to take a default from, not even an unfit one.
        return _converter(WireTypes(has_defaults=True).of(self), builtin_types=BYTES)


class AnyForm(Form):
    """The form of `Any` and `object`."""

    def __init__(self, hint: Hint) -> None:
        super().__init__(hint)
        self.wire_classes = {Any}

    def outline(self) -> Hint:
        """See `Form`. msgspec allows only None beside an `object`."""
        return object

    def are_ready(self, values: list[Value]) -> bool:
        """See `Form`."""
        return kinds_in_data(values) is not None

    def write(self, value: Value, how: Writing) -> Value:
        """See `Form`."""
        return write_untyped(value, how._replace(by_name=False) if how.by_name else how)

    def complete(self, value: Value) -> Value:
        """See `Form`."""
        return value


class ConvertedForm(Form):
    """The form of a type that is sent as another one. Its part is the form of that other type."""

    def __init__(self, hint: Hint, conversion: Conversion, sent_as: Form) -> None:
        super().__init__(hint, [sent_as])
        self.is_native = False
        self.wire_classes = sent_as.wire_classes
        self._conversion = conversion

    def wire_type(self, wires: WireTypes) -> Hint:
        """See `Form`."""
        return wires.of(self.parts[0])

    def outline(self) -> Hint:
        """See `Form`."""
        return self.parts[0].outline()

    def write(self, value: Value, how: Writing) -> Value:
        """See `Form`. A value may have the type as which it is sent already."""
        if isinstance(value, tuple(self.classes)):
            value = self._conversion.encoded(value)
        elif how.is_result:  # only `decode` can tell whether it is valid
            decoded = self._conversion.decoded(self.parts[0].complete(value))
            value = self._conversion.encoded(decoded)
        return self.parts[0].write(value, how)

    def read(self, value: Value, how: Reading) -> Value:
        """See `Form`."""
        return self._conversion.decoded(self.parts[0].read(value, how))


class PydanticForm(Form):
    """The form of an annotation that Pydantic reads, writes and checks as a whole.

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

        return adapter_of(self.bare_hint)

    @cached_property
    def _arguments(self) -> Any:
        from libevrpc.encoding.typed.models.arguments import writer_of

        return writer_of(self.bare_hint)

    @cached_property
    def _results(self) -> Any:
        from libevrpc.encoding.typed.models.results import writer_of

        return writer_of(self.bare_hint)

    def wire_type(self, wires: WireTypes) -> Hint:
        """See `Form`."""
        return wires.for_unread(self)

    def write(self, value: Value, how: Writing) -> Value:
        """See `Form`."""
        return (self._results if how.is_result else self._arguments).write(value, how)

    sealed = checked = write

    def read(self, value: Value, how: Reading) -> Value:
        """See `Form`."""
        return self.adapter.read(value, how)

    def complete(self, value: Value) -> Value:
        """See `Form`."""
        return self._results.validated(value)


def forms_in(*roots: Form) -> list[Form]:
    """Return these forms and all forms within them, each once."""
    found, seen = list(roots), set(roots)
    for form in found:
        found += (new := [each for each in dict.fromkeys(form.parts) if each not in seen])
        seen.update(new)
    return found


def _converter(wire_type: Hint, **options: Any) -> Decode:
    """Return `msgspec.convert` for one type, which it would read anew unless it is a Struct."""
    box = msgspec.defstruct("Box", [("value", wire_type)], array_like=True)

    def convert(data: Plain) -> Value:
        try:
            return msgspec.convert([data], box, dec_hook=_read_other_type, **options).value
        except msgspec.ValidationError as exc:
            error = unfit_for(exc)
        raise UnfitError(error.problem, error.path.removeprefix("[0]"))

    return convert


def _read_other_type(hint: Hint, value: Plain) -> Value:
    """Return a received value as an `object` or as an array of numpy; a `dec_hook`."""
    if hint is object:
        return value
    from libevrpc.encoding.typed import arrays

    return arrays.read(hint, value)
