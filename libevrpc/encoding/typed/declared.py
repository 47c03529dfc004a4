"""Reads the limits, examples and descriptions that a program declares beside its annotations."""

import contextlib
import json
from collections.abc import Iterable, Iterator
from functools import lru_cache
from types import NoneType
from typing import Any, get_args

import msgspec

from libevrpc.encoding.hints import UNIONS, Hint, is_alias, marks_of, one_layer_less, origin_of
from libevrpc.encoding.typed.contents import holds
from libevrpc.encoding.typed.definitions import hidden_fields
from libevrpc.encoding.typed.libraries import MAPS, is_for_pydantic
from libevrpc.encoding.typed.other_types import Plain, is_field_info, is_secret, pydantic_fields
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, record_of

Declared = dict[str, Any]
"""What is declared for a value. Pydantic, annotated_types and msgspec agree on the names."""
_LIMITS = {"gt": ">", "ge": "≥", "lt": "<", "le": "≤", "multiple_of": "multiple of"}
_LIMITS |= {"min_length": "length ≥", "max_length": "length ≤", "pattern": "matches"}
_LIMITS |= {"max_digits": "digits ≤", "decimal_places": "places ≤", "uuid_version": "version"}
_NAMES = (*_LIMITS, "description", "tz", "allowed_schemes", "validation_alias")


def facts_in(marks: Iterable[Any]) -> Declared:
    """Return what these marks declare. A later mark overrides an earlier one."""
    facts: Declared = {}
    for mark in marks:
        if (is_meta := isinstance(mark, msgspec.Meta)) or is_for_pydantic(mark):
            facts |= facts_in(mark.metadata if is_field_info(mark) else ())
            facts |= {key: each for key in _NAMES if (each := getattr(mark, key, None)) is not None}
            extra = mark.extra_json_schema if is_meta else getattr(mark, "json_schema_extra", None)
            for schema in (extra, {"examples": getattr(mark, "examples", None)}):
                if examples := list(examples_in(schema, is_meta)):
                    facts["examples"] = examples
    if "pattern" in facts:  # Pydantic also takes a compiled one.
        facts["pattern"] = getattr(facts["pattern"], "pattern", facts["pattern"])
    return facts


def examples_in(schema: object, is_for_msgspec: bool = False) -> Iterator[Plain]:
    """Yield those examples of a part of a JSON Schema that JSON can hold, and that hide nothing."""
    if not isinstance(schema, dict):
        return
    given = [schema["example"]] if "example" in schema else schema.get("examples")
    for each in given if isinstance(given, list | tuple) else ():
        with contextlib.suppress(TypeError, ValueError):
            if is_for_msgspec:
                plain = msgspec.to_builtins(each, str_keys=True)
            else:
                from pydantic_core import to_jsonable_python

                plain = to_jsonable_python(each, by_alias=True)
            if not holds(each, _hides):
                yield json.loads(json.dumps(plain, allow_nan=False))


def _hides(value: object) -> bool:
    record = record_of(type(value))
    return bool(hidden_fields(record)) if record else is_secret(value)


@lru_cache(maxsize=KEPT_MAX)
def facts_of(record: Record, field: Field) -> Declared:
    """Return what is declared for a field as a whole. The caller must not change it."""
    info = pydantic_fields(record.kind)[field.name] if record.is_pydantic else field.default
    return facts_around(field.hint) | facts_in([info] if is_field_info(info) else [])


def facts_around(hint: Hint) -> Declared:
    """Return what is declared in the `Annotated` around a type, also within `| None`."""
    if (inner := one_layer_less(hint)) is not hint:
        return facts_around(inner) | facts_in(marks_of(hint))
    members = [each for each in get_args(hint) if each not in (NoneType, msgspec.UnsetType)]
    return facts_around(members[0]) if origin_of(hint) in UNIONS and len(members) == 1 else {}


def limits_of(hint: Hint, facts: Declared, aliases: tuple[Hint, ...] = ()) -> Iterator[str]:
    """Yield the limits of a value in words, and then those of its members, keys or items."""
    yield from (f"{words} {facts[name]}" for name, words in _LIMITS.items() if name in facts)
    kind = origin_of(hint)
    if (inner := one_layer_less(hint)) is not hint and kind not in aliases:
        yield from limits_of(inner, facts_in(marks_of(hint)), aliases + (kind,) * is_alias(hint))
    elif kind in UNIONS or isinstance(kind, type):
        for index, part in enumerate(get_args(hint)):
            place = "" if kind in UNIONS else "keys: " if kind in MAPS and not index else "items: "
            yield from (place + each for each in limits_of(part, {}, aliases))
