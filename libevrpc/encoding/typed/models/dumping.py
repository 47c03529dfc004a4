"""The first way to write an argument: Pydantic's own dump, checked by Pydantic's own `==`.

Both loop over the fields in compiled code or nearly so, and are several times as quick as fields.py
and comparison.py. They are right for most models, also with validators, factories and unions.

The dump leaves out the fields that were not set, so that the receiver has the same
`model_fields_set`. Two kinds of them are added again, with a mark (unset.py): the values of
factories such as `uuid4`, and the tags by which a union finds its member.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from pydantic import BaseModel

from libevrpc.encoding.typed.contents import COLLECTIONS
from libevrpc.encoding.typed.models.instances import Faults, has_faults
from libevrpc.encoding.typed.models.schemas import Schema, quick_json, schema_of
from libevrpc.encoding.typed.models.unset import marked
from libevrpc.encoding.typed.other_types import SCALARS, Plain, Value, is_model
from libevrpc.encoding.typed.places import records_in
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, record_of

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
        if schema.read(quick_json(plain)) != value:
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
    return True


def _add_unset(value: Value, plain: Plain, marks: _Marks) -> None:
    """Add to a dump the unset fields that the receiver needs, and note where marks belong.

    Raises:
        ValueError: this way cannot write them.
    """
    if isinstance(value, COLLECTIONS) and type(plain) is list:
        for item, written in zip(value, plain, strict=True):
            _add_unset(item, written, marks)
    elif type(value) is dict and type(plain) is dict:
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


def _dump_of_unset(model: Value, record: Record, names: list[str]) -> dict[str, Plain]:
    for name in names:
        is_scalar = type(vars(model)[name]) in SCALARS
        if not is_scalar and records_in(record.fields[name].hint):
            raise ValueError("all fields of the models within it would count as set")
    return schema_of(record.kind).dump_strictly(model, include=set(names))  # type: ignore[no-any-return]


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
