"""The quickest ways to write and read the usual values: one function for each hint.

A shortcut reports no error. If it raises one of `ERRORS`, the form takes the value and names the
field. So it must not run code of the program, or use up an iterator.
"""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

import msgspec

from libevrpc.encoding.typed.containers import MapForm
from libevrpc.encoding.typed.contents import are_whole
from libevrpc.encoding.typed.forms import Decode, Form, PydanticForm, WireTypes, forms_in
from libevrpc.encoding.typed.other_types import BYTES, TIMES, Plain, Value, is_array, is_model
from libevrpc.encoding.typed.record_form import ParametersForm, RecordForm
from libevrpc.encoding.typed.records import KEPT_MAX
from libevrpc.encoding.typed.writing import WRITE_ERRORS, Reading, json_of, pack
from libevrpc.encoding.values import DEPTH_MAX

ERRORS = (*WRITE_ERRORS, AssertionError, RecursionError)
type Step = Callable[[Value], Plain]
type Writer = Callable[[Value], bytes]


def _is_direct(form: Form, is_result: bool = False) -> bool:
    """Return True if msgspec's encoder alone is right and quick for exactly the annotated classes.

    It would write a datetime without its offset, and a result's bytes would be copied twice more.
    """
    forms = forms_in(form)
    kinds = {kind for each in forms for kind in each.classes}
    if kinds & {*TIMES, Any, object} or any(map(is_array, kinds)):
        return False
    if is_result and not kinds.isdisjoint(BYTES):
        return False
    needs_writing = any(isinstance(each, RecordForm) and each.needs_writing for each in forms)
    return form.is_native and form.is_lossless and not needs_writing


def _is_lossless_model(form: Form) -> bool:
    return type(form) is PydanticForm and is_model(form.hint) and not form.adapter.schema.unsafe


def argument_writer(form: Form) -> Writer | None:
    """Return what writes the msgpack of an argument; None if there is no shortcut."""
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


def result_writer(form: Form, is_json: bool, for_proxy: bool) -> Writer | None:
    """Return what validates a result and writes its message; None if there is no shortcut."""
    if not is_json and isinstance(form, PydanticForm) and _is_lossless_model(form):
        if "computed-field" in form.adapter.schema.kinds:  # It may raise anything.
            return None
        dump = form.adapter.shortcut(for_proxy)
        return lambda value: pack(dump(value))
    if not is_json and form.hint is bytes:
        return _pack_bytes
    if not (_is_direct(form, is_result=True) and (decode := _strict_decoder(form))):
        return None
    if not is_json:
        return lambda value: pack(decode(pack(value)))
    forms = forms_in(form)
    if any(isinstance(each, MapForm) for each in forms):
        return None  # Only the forms spell keys, and refuse equal ones.
    has_floats = any(float in each.classes for each in forms)
    return lambda value: json_of(decode(pack(value)), has_floats)


def _pack_bytes(value: Value) -> bytes:
    if type(value) is not bytes:
        raise TypeError
    return pack(value)


@lru_cache(maxsize=KEPT_MAX)
def _strict_decoder(form: Form) -> Decode | None:
    """Return a decoder that requires every field, and so notices each that the encoder misses."""
    forms = forms_in(form)
    records = [each for each in forms if isinstance(each, RecordForm)]
    if all(field.required for each in records for field in each.fields):
        return form.decoders[False]
    # Structs stand in for the classes, which also halves the time. They have no hash.
    in_sets = forms_in(*(each for each in forms if each.classes & {set, frozenset}))
    if any(each in in_sets or not each.record.has_attributes for each in records):
        return None
    return msgspec.msgpack.Decoder(WireTypes(requires_all=True).of(form)).decode


def model_reader(form: Form, how: Reading) -> Decode | None:
    """Return what reads up to `DEPTH_MAX` bytes of msgpack: direct values, lossless models."""
    if how.is_json:
        return None
    parts = form.parts if type(form) is ParametersForm else [form]
    validators = {}
    for each in parts:
        if isinstance(each, PydanticForm) and _is_lossless_model(each):
            schema = each.adapter.schema
            if not (schema.reads_objects and schema.may_list_errors(DEPTH_MAX, how.bytes_max)):
                return None
            validators[each.hint] = schema.validator(how.is_result).validate_python
        elif not _is_direct(each):
            return None
    decoder = msgspec.msgpack.Decoder(form.hint, dec_hook=lambda kind, data: validators[kind](data))
    return decoder.decode
