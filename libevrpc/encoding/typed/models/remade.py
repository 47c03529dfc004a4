"""Finds the defaults that each receiver makes again by itself, and so need not be sent."""

import contextlib
from collections import OrderedDict, deque
from functools import lru_cache, partial
from typing import NamedTuple

from pydantic_core import SchemaValidator, core_schema

from libevrpc.encoding.typed.contents import held, objects_in
from libevrpc.encoding.typed.definitions import is_secret
from libevrpc.encoding.typed.models.nodes import Tree, fields_in
from libevrpc.encoding.typed.other_types import Value, is_model, pydantic_fields
from libevrpc.encoding.typed.places import place_of
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, record_of

_EMPTY = (list, dict, set, frozenset, tuple, deque, OrderedDict, str, bytes, int, float, bool)
"""The factories that make the same in every process. Others may count, or read a clock."""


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
    is_repeatable = _is_repeatable(field.factory)
    is_known = is_repeatable or _is_container(field)
    if record.is_root_model or _reads_environment(record) or not is_known:
        return None
    make = partial(_sample, record, field) if is_validated else field.make_default
    with contextlib.suppress(Exception):  # A validator or a factory may need the other fields.
        value = make()
        if not is_repeatable:  # as `lambda: []` is, whose field a partial update must not clear
            return None if value else Default(value, is_certain=False)
        parts = list(objects_in(value))
        unknown = [each for part in parts for each in _sent_though_unset(part)]
        # The digest of a secret would let anyone test guesses.
        secrets = [each for each in parts if is_secret(field.hint) or is_secret(type(each))]
        if is_unchanged(value, make()) and all(map(_is_container, unknown)) and not any(secrets):
            return Default(value, is_certain=not (is_validated or unknown))
    return None


def _is_container(field: Field) -> bool:
    """Return True for a field of a list or a dict, whose factory usually makes a constant."""
    place = place_of(field.hint)
    return not place.is_any and bool(place.items.members or place.keys.members)


def _reads_environment(record: Record) -> bool:
    """Return True for a class of pydantic-settings, which fills in the fields that are not sent."""
    return hasattr(record.kind, "settings_customise_sources")


def _is_repeatable(factory: Value) -> bool:
    """Return True for a factory that can be expected to make the same in every process."""
    if is_model(factory) and (record := record_of(factory)):
        return all(e or _is_container(record.fields[n]) for n, e in defaults_of(record).items())
    return factory in (None, *_EMPTY)


def _sample(record: Record, field: Field) -> Value:
    """Return a default as the validators of its field leave it."""
    tree = Tree(record.kind.__pydantic_core_schema__)
    model = next(e for e in tree.nodes if e["type"] == "model" and e["cls"] is record.kind)
    node = fields_in(model)[field.name]["schema"]
    inner = core_schema.typed_dict_field(node, required=False)
    box = core_schema.typed_dict_schema({"it": inner}, config=model.get("config"))
    schema = core_schema.definitions_schema(box, [*tree.definitions.values()])
    return SchemaValidator(schema).validate_json("{}")["it"]  # JSON's rules refuse some defaults.


def _sent_though_unset(value: Value) -> list[Field]:
    """Return the unset fields of a model whose defaults it would send."""
    if not (is_model(type(value)) and (record := record_of(type(value)))):
        return []
    sent = (name for name, default in defaults_of(record).items() if not default)
    return [record.fields[name] for name in sent if name not in value.model_fields_set]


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
