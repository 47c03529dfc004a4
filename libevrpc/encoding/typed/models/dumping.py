"""The first way to write an argument: Pydantic's own dump, checked by Pydantic's own `==`.

Both loop over the fields in compiled code or nearly so, and are several times as quick as fields.py
and comparison.py. They are right for most models, also with validators, factories and unions.

The dump leaves out the fields that were not set, so that the receiver has the same
`model_fields_set`. additions.py adds those that the receiver needs. What might then arrive changed
is read back: only those fields if each is validated on its own, and otherwise the whole value.
"""

from functools import lru_cache
from typing import Final

from pydantic import BaseModel

from libevrpc.encoding.hints import marks_of
from libevrpc.encoding.typed.comparison import Comparison
from libevrpc.encoding.typed.models.additions import Additions, parts_of
from libevrpc.encoding.typed.models.defaults import Policy
from libevrpc.encoding.typed.models.instances import Subclasses, has_faults
from libevrpc.encoding.typed.models.schemas import Schema, column_reader, quick_json
from libevrpc.encoding.typed.models.subclasses import overridden_fields
from libevrpc.encoding.typed.other_types import Plain, Value, is_model
from libevrpc.encoding.typed.places import hints_in, holds_records, records_in
from libevrpc.encoding.typed.records import KEPT_MAX, is_serializer

NOT_DUMPED: Final = object()
"""In place of a dump that may not arrive as the value that it was made of."""


def dumped(value: Value, schema: Schema, policy: Policy) -> Plain:
    """Return a value in JSON's types if the schema reads that back unchanged; else NOT_DUMPED."""
    # Text carries no marks, so it must have all fields.
    if schema.has_models_as_text or not (schema.is_reversible or _can_compare(schema)):
        return NOT_DUMPED
    subclasses: Subclasses = set()
    try:
        if has_faults(value, schema.place, subclasses, is_argument=True):
            return NOT_DUMPED
        if subclasses and not _stand_for_bases(subclasses, schema):
            return NOT_DUMPED
        plain = schema.dump_strictly(value, exclude_unset=True)
        additions = Additions(value, plain, schema, policy, dict(subclasses))
        if additions.needs_whole_reading or not _are_read_back(additions, schema):
            additions.add_constants()
            if not _is_read_back(value, plain, schema):
                return NOT_DUMPED
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001 - a validator may raise anything; the next way reports it
        return NOT_DUMPED
    additions.mark()
    return plain


def _stand_for_bases(subclasses: Subclasses, schema: Schema) -> bool:
    """Return True if each subclass stands for one class at all places, and holds nothing back."""
    if schema.has_serializers or not schema.has_independent_fields:
        return False
    bases = dict(subclasses)
    if len(bases) < len(subclasses) or any(each.get("cls") in bases for each in schema.nodes):
        return False
    return not any(overridden_fields(*each) for each in subclasses)


def _are_read_back(additions: Additions, schema: Schema) -> bool:
    """Return True if the schema of each doubtful field reads its dumps back unchanged."""
    if additions.doubtful and not _can_compare(schema):
        return False
    if any(holds_records(each.field) for each in additions.doubtful):
        additions.add_constants()  # a validator of such a field may get them
    for record, field, models, plains in additions.doubtful:
        values, written = parts_of(field, models, plains)
        if column_reader(record, field.name)(quick_json(written)) != values:
            return False
    return True


def _is_read_back(value: Value, plain: Plain, schema: Schema) -> bool:
    """Return True if the schema makes of a dump the value that it was made of."""
    if not _can_compare(schema):
        return False
    read = schema.read(quick_json(plain))
    return read == value or _differs_harmlessly(value, read, schema)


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
