"""Describes hints in JSON Schema."""

from __future__ import annotations

import json
from collections.abc import Iterator
from enum import EnumType, Flag
from typing import Annotated, Any, Literal

import msgspec

from libevrpc.encoding.typed.builder import form_of
from libevrpc.encoding.typed.forms import Form, PydanticForm, WireTypes, forms_in
from libevrpc.encoding.typed.generators import (
    COMPONENTS,
    Schema,
    adapt_for_generators,
    schemas_within,
)
from libevrpc.encoding.typed.other_types import is_array
from libevrpc.encoding.typed.parts import hints_in

_MODEL, _OUTPUT = "pydantic.", "-Output"
_VALUE_KEYS = {"default", "examples", "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"}
Mode = Literal["validation", "serialization"]


def schemas_of(inputs: list[Any], outputs: list[Any]) -> tuple[list[Schema], dict[str, Schema]]:
    """Return the schemas of the inputs and then the outputs, and those to which they refer.

    A class that is written otherwise than it is read, as with a computed field, gets a second
    schema whose name ends with "-Output".
    """
    hints = [*inputs, *outputs]
    forms = list(map(form_of, hints))
    # Both runs see all hints, so that they give each class the same name.
    read, read_components = _described(forms, "validation")
    written, written_components = _described(forms, "serialization")
    read, written = read[: len(inputs)], written[len(inputs) :]
    components = _referred_to(read, read_components)
    written_components = _referred_to(written, written_components)
    while differing := [
        name for name, each in written_components.items() if components.get(name, each) != each
    ]:
        for name in differing:
            written_components[name + _OUTPUT] = written_components.pop(name)
        for holder, key in _references_in([*written, *written_components.values()]):
            holder[key] += _OUTPUT * (holder[key].removeprefix(COMPONENTS) in differing)
    components |= written_components
    _allow_combined_flags(components, hints)
    adapt_for_generators([*read, *written], components)
    return [*read, *written], components


def _described(forms: list[Form], mode: Mode) -> tuple[list[Schema], dict[str, Schema]]:
    parts = [each for each in forms_in(*forms) if isinstance(each, PydanticForm)]
    of_parts, of_models = _by_pydantic(parts, mode) if parts else ({}, {})
    wires = WireTypes(
        lambda form: Annotated[Any, msgspec.Meta(extra_json_schema=of_parts[form])],
        has_defaults=True,
    )
    schemas, components = msgspec.json.schema_components(
        [_describable(wires.of(each)) for each in forms],
        schema_hook=_other_type,
        ref_template=COMPONENTS + "{name}",
    )
    # The copy shares no part with another, so each can be changed in place.
    found, components = msgspec.to_builtins([list(schemas), components | of_models])
    for each in schemas_within([*found, *components.values()]):
        for key in each.keys() & _VALUE_KEYS:
            if not _is_json(each[key]):
                del each[key]
    return found, components


def _by_pydantic(forms: list[PydanticForm], mode: Mode) -> tuple[dict[Any, Any], dict[str, Schema]]:
    """Return the schema of each form, and those of the classes in them by their names."""
    from libevrpc.encoding.typed.models.adapter import QuietSchemas

    class Lenient(QuietSchemas):
        def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> Schema:
            return {}

        def json_schema(self, schema: Any) -> Schema:  # a `Json` field is text in results too
            return {"type": "string", "contentMediaType": "application/json"}

    generator = Lenient(ref_template=COMPONENTS + _MODEL + "{model}")
    schemas, definitions = generator.generate_definitions(
        [(each, mode, each.adapter.schema.adapter.core_schema) for each in forms]
    )
    return (
        {form: schema for (form, _), schema in schemas.items()},
        {_MODEL + name: schema for name, schema in definitions.items()},
    )


def _other_type(kind: type) -> Schema:
    if is_array(kind):
        from libevrpc.encoding.typed.arrays import SCHEMA

        return dict(SCHEMA)
    return {"description": "Any value."}


def _describable(wire_type: Any) -> Any:
    try:
        msgspec.json.schema(wire_type, schema_hook=_other_type)
    except TypeError:  # msgspec writes defaults without the hook for other types
        return Annotated[Any, msgspec.Meta(description="It has a default that JSON lacks.")]
    return wire_type


def _references_in(schemas: list[Any]) -> Iterator[tuple[dict[str, str], str]]:
    """Yield each reference as the dict that holds it, and its key there."""
    for each in schemas_within(schemas):
        if "$ref" in each:
            yield each, "$ref"
        given = each.get("discriminator")  # `json_schema_extra` may set it to anything
        mapping = given.get("mapping", {}) if isinstance(given, dict) else {}
        yield from ((mapping, key) for key in mapping if isinstance(mapping[key], str))


def _referred_to(schemas: list[Schema], components: dict[str, Schema]) -> dict[str, Schema]:
    """Return the components that these schemas need."""
    found, left = {}, list(schemas)
    for each in left:
        for holder, key in _references_in([each]):
            name = holder[key].removeprefix(COMPONENTS)
            if name in components and name not in found:
                found[name] = components[name]
                left.append(components[name])
    return found


def _allow_combined_flags(components: dict[str, Schema], hints: list[Any]) -> None:
    enums = (each for each in hints_in(*hints) if isinstance(each, EnumType))
    flags = {each.__name__ for each in enums if issubclass(each, Flag)}
    for schema in components.values():
        if "enum" in schema and schema.get("title") in flags:
            schema |= {"type": "integer", "examples": schema.pop("enum")}


def _is_json(value: Any) -> bool:
    """Return False for a default or a limit with NaN or infinity."""
    try:
        json.dumps(value, allow_nan=False)
    except (TypeError, ValueError):
        return False
    return not (isinstance(value, list) and None in value)  # Pydantic writes null for them
