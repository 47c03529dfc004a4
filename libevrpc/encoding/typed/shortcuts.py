"""The quickest ways to write and read the msgpack of the usual values: one function for each hint.

A shortcut reports no error. If it raises one of `ERRORS`, the plan takes the value and names the
field. So it must not run a validator, or use up an iterator.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from libevrpc.encoding.typed.contents import are_whole
from libevrpc.encoding.typed.forms import Decode, Form, PydanticForm, WireTypes, forms_in
from libevrpc.encoding.typed.other_types import BYTES, TIMES, Plain, Value, is_array, is_model
from libevrpc.encoding.typed.record_form import ParametersForm, RecordForm
from libevrpc.encoding.typed.writing import WRITE_ERRORS, pack

ERRORS = (*WRITE_ERRORS, AssertionError, RecursionError)
type Step = Callable[[Value], Plain]
type Writer = Callable[[Value], bytes]


def is_packed(form: Form) -> bool:
    """Return True if msgspec's encoder alone is right and quick for what a form has written.

    It would write a datetime without its offset, and a result's bytes would be copied twice more.
    """
    kinds = {kind for e in forms_in(form) if type(e) is not PydanticForm for kind in e.classes}
    return kinds.isdisjoint({*BYTES, *TIMES, Any, object}) and not any(map(is_array, kinds))


def _is_direct(form: Form) -> bool:
    """Return True if a form does nothing to values that have exactly their annotated classes."""
    forms = forms_in(form)
    needs_writing = any(isinstance(each, RecordForm) and each.needs_writing for each in forms)
    is_plain = all(each.is_native and each.is_lossless for each in forms)
    return is_plain and is_packed(form) and not needs_writing


def _is_lossless_model(form: Form) -> bool:
    return type(form) is PydanticForm and is_model(form.hint) and not form.adapter.schema.unsafe


def argument_writer(form: Form) -> Writer | None:
    """Return what writes the message of an argument; None if there is no shortcut."""
    if type(form) is not ParametersForm:
        step = _step(form)
        return step and (lambda value: pack(step(value)))
    unready = {n: e for n, e in form.by_name.items() if not (e.is_always_ready and _is_direct(e))}
    named = [(name, _step(each)) for name, each in unready.items()]
    steps = [(name, step) for name, step in named if step]

    def write(arguments: dict[str, Value]) -> bytes:
        written = arguments.copy()
        for name, step in steps:
            if name in written:
                written[name] = step(written[name])
        return pack(written)

    return None if len(steps) < len(named) else write if steps else pack


def _step(form: Form) -> Step | None:
    """Return what prepares one argument for the encoder."""
    if isinstance(form, PydanticForm) and _is_lossless_model(form):
        return form.adapter.shortcut(None)
    flat = form if isinstance(form, RecordForm) and form.is_flat else None
    kind, names = (flat.record.kind, tuple(flat.held_by_class)) if flat else (None, ())

    def checked(value: Value) -> Value:
        if (kind and are_whole([value], kind, names)) or form.are_ready([value]):
            return value
        raise TypeError

    return checked if _is_direct(form) else None


def result_writer(form: Form, for_proxy: bool) -> Writer | None:
    """Return what validates a result and writes its message; None if there is no shortcut."""
    if isinstance(form, PydanticForm) and _is_lossless_model(form):
        dump = form.adapter.shortcut(for_proxy)
        return lambda value: pack(dump(value))
    decode = strict_decoder(form)
    return decode and (lambda value: pack(decode(pack(value))))


def strict_decoder(form: Form) -> Decode | None:
    """Return a decoder that requires every field, and so notices each that the encoder misses."""
    if not _is_direct(form):
        return None
    forms = forms_in(form)
    records = [each for each in forms if isinstance(each, RecordForm)]
    if all(field.required for each in records for field in each.fields):
        return form.decoders[False]
    # Structs stand in for the classes, which also halves the time. They have no hash.
    in_sets = forms_in(*(each for each in forms if each.classes & {set, frozenset}))
    if any(each in in_sets or not each.record.has_attributes for each in records):
        return None
    return msgspec.msgpack.Decoder(WireTypes(requires_all=True).of(form)).decode


def model_reader(form: Form, is_result: bool, size: int, bytes_max: int) -> Decode | None:
    """Return what reads a message of up to this size whose values are native or lossless models."""
    parts = form.parts if type(form) is ParametersForm else [form]
    validators = {}
    for each in parts:
        if isinstance(each, PydanticForm) and _is_lossless_model(each):
            schema = each.adapter.schema
            if not (schema.reads_objects and schema.may_list_errors(size, bytes_max)):
                return None
            validators[each.hint] = schema.validator(is_result).validate_python
        elif not _is_direct(each):
            return None
    decoder = msgspec.msgpack.Decoder(form.hint, dec_hook=lambda kind, data: validators[kind](data))
    return decoder.decode
