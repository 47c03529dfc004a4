"""Finds the defaults that each receiver makes again by itself, and so need not be sent."""

import contextlib
from collections import OrderedDict, deque
from functools import lru_cache, partial
from typing import NamedTuple

from pydantic_core import SchemaValidator, core_schema

from libevrpc.encoding.typed.contents import held, objects_in
from libevrpc.encoding.typed.models.nodes import Tree, fields_in
from libevrpc.encoding.typed.other_types import Value, is_model, pydantic_fields
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, record_of

_EMPTY = (list, dict, set, frozenset, tuple, deque, OrderedDict, str, bytes, int, float, bool)
"""No other function is called as a factory: it may count, or read a clock or a tenant."""


class Default(NamedTuple):
    """What a model gives to a field that is not sent.

    Attributes:
        is_certain: no code of the program has made it. Otherwise, the server checks its own.
    """

    value: Value
    is_certain: bool = True


@lru_cache(maxsize=KEPT_MAX)
def defaults_of(record: Record) -> dict[str, Default | None]:
    """Return the default of each field that has one and may be sent; None if it may vary."""
    fields = (each for each in record.fields.values() if not (each.required or each.stays_local))
    return {each.name: _default_of(record, each) for each in fields}


def _default_of(record: Record, field: Field) -> Default | None:
    info = pydantic_fields(record.kind).get(field.name)
    is_validated = info and (info.validate_default or record.config.get("validate_default"))
    if record.is_root_model or not (field.factory in (None, *_EMPTY) or is_model(field.factory)):
        return None
    if not (is_validated or is_model(field.factory)):
        value = field.make_default()
        return None if _holds_varying(value) else Default(value)
    with contextlib.suppress(Exception):  # A validator may need the other fields.
        make = partial(_sample, record, field) if is_validated else field.make_default
        if is_unchanged(value := make(), make()):
            return Default(value, not (is_validated or _holds_varying(value)))
    return None


def _sample(record: Record, field: Field) -> Value:
    """Return a default as the validators of its field leave it."""
    tree = Tree(record.kind.__pydantic_core_schema__)
    model = next(e for e in tree.nodes if e["type"] == "model" and e["cls"] is record.kind)
    node = fields_in(model)[field.name]["schema"]
    inner = core_schema.typed_dict_field(node, required=False)
    box = core_schema.typed_dict_schema({"it": inner}, config=model.get("config"))
    schema = core_schema.definitions_schema(box, [*tree.definitions.values()])
    return SchemaValidator(schema).validate_json("{}")["it"]  # JSON's rules refuse some defaults.


def _holds_varying(value: Value) -> bool:
    """Return True if a model within a default has an unset field that a factory has filled."""
    for each in objects_in(value):
        if is_model(type(each)) and (record := record_of(type(each))):
            unset = (e for e in record.fields.values() if e.name not in each.model_fields_set)
            factories = (e.factory for e in unset if not e.is_excluded)
            if not all(e in (None, *_EMPTY) or is_model(e) for e in factories):
                return True
    return False


def is_unchanged(value: Value, default: Value) -> bool:
    """Return True if a default, or its copy, has not been edited."""
    kind = type(value)
    if value is default or kind is not type(default):
        return value is default
    if kind is dict:
        return list(value) == list(default) and is_unchanged([*value.values()], [*default.values()])
    if kind in (list, tuple):
        return len(value) == len(default) and all(map(is_unchanged, value, default, strict=True))
    if record := record_of(kind):
        names = [name for name, each in record.fields.items() if not each.stays_local]
        names += ("__pydantic_fields_set__", "__pydantic_extra__")
        return all(is_unchanged(held(value, n, None), held(default, n, None)) for n in names)
    return (value == default) is True and repr(value) == repr(default)
