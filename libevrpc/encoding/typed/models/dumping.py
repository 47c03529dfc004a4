"""The first way to write an argument: Pydantic's own dump, checked by Pydantic's own `==`.

Both loop over the fields in compiled code or nearly so, and are several times as quick as fields.py
and comparison.py. They are right for most models, also with validators, factories and unions.

The dump leaves out the fields that were not set, so that the receiver has the same
`model_fields_set`. Two kinds of them are added again, with a mark (unset.py): the values of
factories such as `uuid4`, and the tags by which a union finds its member. Edition 0.4 also adds
all defaults that can be sent (defaults.py).
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property, lru_cache
from typing import Final

from pydantic import BaseModel

from libevrpc.encoding.hints import Hint, marks_of
from libevrpc.encoding.typed.comparison import Comparison
from libevrpc.encoding.typed.contents import COLLECTIONS, holds
from libevrpc.encoding.typed.models.defaults import DefaultsOf
from libevrpc.encoding.typed.models.instances import Faults, has_faults
from libevrpc.encoding.typed.models.schemas import Schema, quick_json, schema_of, schema_of_field
from libevrpc.encoding.typed.models.unset import MAY_DROP, marked
from libevrpc.encoding.typed.other_types import SCALARS, Plain, Value, is_model
from libevrpc.encoding.typed.places import hints_in, holds_records, records_in
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, is_serializer, record_of

NOT_DUMPED: Final = object()
"""In place of a dump that may not arrive as the value that it was made of."""


def dumped(value: Value, schema: Schema, defaults_of: DefaultsOf | None) -> Plain:
    """Return a value in JSON's types if the schema reads that back unchanged; else NOT_DUMPED.

    Args:
        defaults_of: gives the defaults that are sent for unset fields; None: none are.
    """
    if schema.has_models_as_text:  # Text carries no marks, so it must have all fields.
        return NOT_DUMPED
    place = schema.place
    try:
        is_safe = schema.is_reversible and not has_faults(value, place, Faults.OF_UNREAD_DUMP)
        if is_safe and not defaults_of:
            return schema.dump_strictly(value, exclude_unset=True)
        if not is_safe and (
            not _can_compare(schema) or has_faults(value, place, Faults.OF_COMPARED_DUMP)
        ):
            return NOT_DUMPED
        plain = schema.dump_strictly(value, exclude_unset=True)
        unset = _Unset(defaults_of)
        if not is_safe or _has_additions(schema, defaults_of):
            unset.add(value, plain)
        if (unset.needs_reading or not is_safe) and not _is_read_back(value, plain, schema):
            return NOT_DUMPED
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001 - a validator may raise anything; the next way reports it
        return NOT_DUMPED
    unset.mark()
    return plain


@lru_cache(maxsize=KEPT_MAX)
def _has_additions(schema: Schema, defaults_of: DefaultsOf | None) -> bool:
    return _leads_to_additions(schema.hint, defaults_of)


def _leads_to_additions(hint: Hint, defaults_of: DefaultsOf | None) -> bool:
    """Return True if a hint has a model that may send a field that was not set."""
    inner = [_Additions(each, defaults_of) for each in records_in(hint)]
    return any(each.constants or each.varying or each.stated for each in inner)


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


class _Unset:
    """Adds to one dump the unset fields that the receiver needs, and then their marks.

    Attributes:
        needs_reading: it has added a value that is not known to arrive unchanged.
    """

    def __init__(self, defaults_of: DefaultsOf | None) -> None:
        self._defaults_of = defaults_of
        self._marks: list[tuple[dict[str, Plain], list[str]]] = []
        self.needs_reading = False

    def add(self, value: Value, plain: Plain) -> None:
        """Add the fields to the dump of a value, at any depth.

        Raises:
            ValueError: this way cannot write them.
        """
        kind: type = type(value)
        if type(plain) is dict and (additions := _additions_of(kind, self._defaults_of)):
            self._add_to_model(value, plain, additions)
        elif type(plain) is list and isinstance(value, COLLECTIONS):
            for item, written in zip(value, plain, strict=True):
                self.add(item, written)
        elif type(plain) is dict and isinstance(value, Mapping):
            for entry, written in zip(value.values(), plain.values(), strict=True):
                self.add(entry, written)
        elif kind not in SCALARS and holds(value, lambda each: is_model(type(each))):
            raise ValueError("the models are written as text")

    def _add_to_model(self, model: Value, plain: dict[str, Plain], additions: _Additions) -> None:
        parts = model.__dict__
        fields_set = model.__pydantic_fields_set__
        for field in additions.leading:
            if field.key in plain:
                self.add(parts[field.name], plain[field.key])
        unset = []
        for name in additions.varying:
            if name not in fields_set:
                unset.append(name)
        if unset:
            plain |= self._dump_of(model, additions.record, unset)
        for field, form in additions.constants:
            name = field.name
            # Any other value is left out, and reading the dump back shows whether that is right.
            if name not in fields_set and (
                parts[name] is field.default or field.is_default(parts[name])
            ):
                plain[field.key] = form
                unset.append(name)
        for name, entry in additions.stated.items():
            if name not in fields_set:
                unset.append(entry)
        if unset and not plain and any(each is not None for each in parts.values()):
            raise ValueError("it has no key that the mark could repeat")
        if unset:
            self._marks.append((plain, unset))

    def _dump_of(self, model: Value, record: Record, names: list[str]) -> dict[str, Plain]:
        """Return these unset fields of a model by their keys."""
        self.needs_reading = True
        written: dict[str, Plain] = {}
        others = set()
        for name in names:
            field = record.fields[name]
            part = vars(model)[name]
            if type(part) in SCALARS or not holds_records(field):
                others.add(name)
                continue
            schema = schema_of_field(record, name)
            if not self._defaults_of or schema is None or field.is_excluded:
                raise ValueError("all fields of the models within it would count as set")
            written[field.key] = schema.dump_strictly(part, exclude_unset=True)
            self.add(part, written[field.key])
        if others:
            written |= schema_of(record.kind).dump_strictly(model, include=others)
        # The check would miss that, since a factory may give the same value again in this process.
        if not all(record.fields[name].key in written for name in names):
            raise ValueError("the model excludes one of them")
        return written

    def mark(self) -> None:
        """Put the marks into the dump. A repeated key would confuse its reading, so do it last."""
        for data, names in self._marks:
            with_mark = marked(data, [MAY_DROP, *names] if self._defaults_of else names)
            data.clear()
            data.update(with_mark)


class _Additions:
    """The fields of one model that are sent even if they are not set.

    Attributes:
        constants: those that have the same form in all objects, with that form.
        varying: the names of the others.
        stated: see `Defaults`; only the mark has these.
    """

    def __init__(self, record: Record, defaults_of: DefaultsOf | None) -> None:
        self.record = record
        self._defaults_of = defaults_of
        constants = defaults_of(record).constants if defaults_of else {}
        sent = defaults_of(record).sent if defaults_of else set()
        self.stated = defaults_of(record).stated if defaults_of else {}
        self.constants = list(constants.items())
        self.varying = []
        for name, field in record.fields.items():
            is_needed = field.may_vary or (field.is_tag and not field.required)
            if (is_needed or name in sent) and field not in constants:
                self.varying.append(name)

    @cached_property
    def leading(self) -> list[Field]:
        """The fields that may hold a model with additions. The others are not visited."""
        fields = self.record.fields.values()
        return [each for each in fields if _leads_to_additions(each.hint, self._defaults_of)]


@lru_cache(maxsize=KEPT_MAX)
def _additions_of(kind: type, defaults_of: DefaultsOf | None) -> _Additions | None:
    if record := record_of(kind):
        return _Additions(record, defaults_of)
    return None
