"""The first way to write an argument: Pydantic's own dump, checked by Pydantic's own `==`.

Both loop over the fields in compiled code or nearly so, and are several times as quick as fields.py
and comparison.py. They are right for most models, also with validators, factories and unions.

The dump leaves out the fields that were not set, so that the receiver has the same
`model_fields_set`. Two kinds of them are added again, with a mark (unset.py): the values of
factories such as `uuid4`, and the tags by which a union finds its member.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from pydantic import BaseModel

from libevrpc.encoding.hints import marks_of
from libevrpc.encoding.typed.comparison import Comparison
from libevrpc.encoding.typed.contents import COLLECTIONS, holds
from libevrpc.encoding.typed.models.instances import Faults, has_faults
from libevrpc.encoding.typed.models.schemas import Schema, quick_json, schema_of
from libevrpc.encoding.typed.models.unset import marked
from libevrpc.encoding.typed.other_types import SCALARS, Plain, Value, is_model
from libevrpc.encoding.typed.places import hints_in, records_in
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, is_serializer, record_of

NOT_DUMPED: Final = object()
"""In place of a dump that may not arrive as the value that it was made of."""
_Marks = list[tuple[dict[str, Plain], list[str]]]
"""Each map that needs a mark, with the names for that mark."""


def dumped(value: Value, schema: Schema) -> Plain:
    """Return a value in JSON's types if the schema reads that back unchanged; else NOT_DUMPED."""
    try:
        if schema.is_reversible and not has_faults(value, schema.place, Faults.OF_UNREAD_DUMP):
            return schema.dump_strictly(value, exclude_unset=True)
        if not _can_compare(schema) or has_faults(value, schema.place, Faults.OF_COMPARED_DUMP):
            return NOT_DUMPED
        plain = schema.dump_strictly(value, exclude_unset=True)
        marks: _Marks = []
        _add_unset(value, plain, marks)
        read = schema.read(quick_json(plain))
        if read != value and not _differs_harmlessly(value, read, schema):
            return NOT_DUMPED
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001 - a validator may raise anything; the next way reports it
        return NOT_DUMPED
    for data, names in marks:  # only now, since a repeated key would confuse the check
        with_mark = marked(data, names)
        data.clear()
        data.update(with_mark)
    return plain


def _differs_harmlessly(value: Value, read: Value, schema: Schema) -> bool:
    """Return True if `==` has found only what no way of writing avoids, such as rounding."""
    # A serializer may have rounded it, which writing the held value would avoid.
    return not schema.has_serializers and not Comparison().difference(value, read, schema.place)


@lru_cache(maxsize=KEPT_MAX)
def _can_compare(schema: Schema) -> bool:
    """Return True if `==` shows whether the dump of a value arrives unchanged."""
    if schema.is_read_once:
        return False
    for record in records_in(schema.hint):
        # Another `==` may compare only an id, and a serializer of the model may write unset fields.
        if not is_model(record.kind) or record.kind.__eq__ is not BaseModel.__eq__:
            return False
        if record.has_model_serializer or record.is_root_model or not record.reads_its_keys:
            return False
        if any(each.serializers and records_in(each.hint) for each in record.fields.values()):
            return False
    # So may a serializer of a field or an annotation that holds models.
    hints = hints_in(schema.hint)
    return not any(any(map(is_serializer, marks_of(each))) and records_in(each) for each in hints)


def _add_unset(value: Value, plain: Plain, marks: _Marks) -> None:
    """Add to a dump the unset fields that the receiver needs, and note where marks belong.

    Raises:
        ValueError: this way cannot write them.
    """
    if isinstance(value, COLLECTIONS) and type(plain) is list:
        for item, written in zip(value, plain, strict=True):
            _add_unset(item, written, marks)
    elif isinstance(value, Mapping) and type(plain) is dict:
        for entry, written in zip(value.values(), plain.values(), strict=True):
            _add_unset(entry, written, marks)
    elif type(plain) is dict and (record := record_of(type(value))):
        for field in _leading_to_needed(record):
            if field.key in plain:
                _add_unset(vars(value)[field.name], plain[field.key], marks)
        unset = [name for name in _needed(record) if name not in value.__pydantic_fields_set__]
        if unset:
            plain |= _dump_of_unset(value, record, unset)
            marks.append((plain, unset))
    elif type(value) not in SCALARS and holds(value, lambda each: is_model(type(each))):
        raise ValueError("the models are written as text, as in a `Json` field")


def _dump_of_unset(model: Value, record: Record, names: list[str]) -> dict[str, Plain]:
    for name in names:
        is_scalar = type(vars(model)[name]) in SCALARS
        if not is_scalar and records_in(record.fields[name].hint):
            raise ValueError("all fields of the models within it would count as set")
    written: dict[str, Plain] = schema_of(record.kind).dump_strictly(model, include=set(names))
    # The check would miss that, since a factory may give the same value again in this process.
    if not all(record.fields[name].key in written for name in names):
        raise ValueError("the model excludes one of them")
    return written


@lru_cache(maxsize=KEPT_MAX)
def _needed(record: Record) -> list[str]:
    """Return the fields that are sent even if they are not set."""
    names = []
    for field in record.fields.values():
        may_vary = field.factory is not None and not field.starts_empty
        if may_vary or (field.is_tag and not field.required):
            names.append(field.name)
    return names


@lru_cache(maxsize=KEPT_MAX)
def _leading_to_needed(record: Record) -> list[Field]:
    """Return the fields that may hold a model with `_needed` fields. The others are not visited."""
    return [each for each in record.fields.values() if any(map(_needed, records_in(each.hint)))]
