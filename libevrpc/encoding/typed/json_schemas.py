"""Describes hints in JSON Schema."""

import json
from collections.abc import Iterator
from datetime import datetime, time
from enum import Enum, EnumType, Flag
from itertools import product
from typing import Annotated, Any, Literal

import msgspec

from libevrpc.encoding.hints import Hint
from libevrpc.encoding.typed.builder import form_of
from libevrpc.encoding.typed.choices import ChoiceForm
from libevrpc.encoding.typed.client_generators import (
    COMPONENTS,
    JsonSchema,
    adapt_for_generators,
    schemas_within,
)
from libevrpc.encoding.typed.containers import ArrayForm, MapForm, UnionForm
from libevrpc.encoding.typed.contents import COLLECTIONS, holds
from libevrpc.encoding.typed.definitions import hidden_fields
from libevrpc.encoding.typed.forms import ConvertedForm, Form, PydanticForm, WireTypes, forms_in
from libevrpc.encoding.typed.other_types import SCALARS, TIMES, Value, is_array
from libevrpc.encoding.typed.places import hints_in
from libevrpc.encoding.typed.record_form import OpenDictForm, RecordForm
from libevrpc.encoding.typed.records import Field, Record, record_of

_MODEL = "pydantic."
"""Begins the names of Pydantic's schemas, which would otherwise collide with those of msgspec."""
_OUTPUT = "-Output"
_CHOICE = "x-libevrpc-choice"
"""The key of a placeholder, which holds the index of a `ChoiceForm` until its members are known."""
_VALUE_KEYS = {"default", "examples", "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"}
Mode = Literal["validation", "serialization"]


def schemas_of(
    inputs: list[Hint], outputs: list[Hint]
) -> tuple[list[JsonSchema], dict[str, JsonSchema]]:
    """Return the schemas of the inputs and then the outputs, and those to which they refer.

    A class that is written otherwise than it is read, as with a computed field, gets a second
    schema whose name ends with "-Output".

    A `datetime` has the format `date-time` and a `time` has `time`, as with Pydantic, though a
    naive value lacks the offset that they require. One with `msgspec.Meta(tz=False)` has neither.
    """
    hints = [*inputs, *outputs]
    # Both runs see all hints, so that they give each class the same name.
    read, read_components = _described(list(map(form_of, hints)), "validation")
    written, written_components = _described([form_of(e, True) for e in hints], "serialization")
    read = read[: len(inputs)]
    written = written[len(inputs) :]
    components = _referred_to(read, read_components)
    written_components = _referred_to(written, written_components)
    # Renaming a class changes those that refer to it, so this repeats until none differs.
    while differing := [
        name for name, each in written_components.items() if components.get(name, each) != each
    ]:
        for name in differing:
            written_components[name + _OUTPUT] = written_components.pop(name)
        for holder, key in _references_in([*written, *written_components.values()]):
            if holder[key].removeprefix(COMPONENTS) in differing:
                holder[key] += _OUTPUT
    components |= written_components
    _allow_combined_flags(components, hints)
    adapt_for_generators([*read, *written], components)
    return [*read, *written], components


def _described(forms: list[Form], mode: Mode) -> tuple[list[JsonSchema], dict[str, JsonSchema]]:
    """Return the schema of each form, and those of all classes by their names."""
    every = forms_in(*forms)
    of_parts, of_models = _by_pydantic([e for e in every if isinstance(e, PydanticForm)], mode)
    # msgspec would refuse the union of a `ChoiceForm`, so it describes each member alone.
    choices = [each for each in every if isinstance(each, ChoiceForm)]
    members: list[Form] = []
    for index, choice in enumerate(choices):
        of_parts[choice] = {_CHOICE: index}
        members += choice.parts
    secretive = [e for e in every if isinstance(e, RecordForm) and _with_hidden_defaults(e.record)]
    timed = [e for e in every if isinstance(e, RecordForm) and _has_times(e.record)]
    opened = [each for each in every if isinstance(each, OpenDictForm)]
    members += (
        secretive + timed + opened + [each.parts[-1] for each in opened]
    )  # Their references lead to their schemas.
    wires = WireTypes(
        lambda form: Annotated[Any, msgspec.Meta(extra_json_schema=of_parts[form])],
        has_defaults=True,
        describes=True,
    )
    schemas, components = msgspec.json.schema_components(
        [_describable(wires.of(each)) for each in (*forms, *members)],
        schema_hook=_other_type,
        ref_template=COMPONENTS + "{name}",
    )
    # `to_builtins` makes a copy that shares no part with another, so each can be changed in place.
    found, components = msgspec.to_builtins([list(schemas), components | of_models])
    of_members = dict(zip(members, found[len(forms) :], strict=True))
    for form in secretive:
        name = of_members[form].get("$ref", "").removeprefix(COMPONENTS)
        _remove_hidden_defaults(components.get(name, {}), form.record)
    for form in opened:
        name = of_members[form].get("$ref", "").removeprefix(COMPONENTS)
        components.get(name, {})["additionalProperties"] = of_members[form.parts[-1]]
    for part, schema in zip((*forms, *members), found, strict=True):
        _format_times(part, components.get(schema.get("$ref", "").removeprefix(COMPONENTS), schema))
    for each in list(schemas_within([*found, *components.values()])):
        for key in each.keys() & _VALUE_KEYS:
            if not _is_json(each[key]):
                del each[key]
        if _CHOICE in each:
            each["anyOf"] = [of_members[part] for part in choices[each.pop(_CHOICE)].parts]
    return msgspec.to_builtins(found[: len(forms)]), msgspec.to_builtins(components)


def _has_times(record: Record) -> bool:
    hints = hints_in(*(each.hint for each in record.fields.values()), in_records=False)
    return any(each is datetime or each is time for each in hints)


def _format_times(form: Form, schema: JsonSchema) -> None:
    """Add the formats that msgspec gives only to times with `tz=True`. It follows no reference."""
    inner: list[Any] = []  # the schemas of its last parts, since a tag may come first
    if isinstance(form, UnionForm | ConvertedForm):
        for pair in product(form.parts, schema.get("anyOf", [schema])):
            _format_times(*pair)
    elif isinstance(form, MapForm):
        inner = [schema.get("additionalProperties")]
    elif isinstance(form, RecordForm) and not form.record.is_array:
        inner = [schema.get("properties", {}).get(each.key) for each in form.fields]
    elif isinstance(form, ArrayForm | RecordForm):
        inner = schema.get("prefixItems") or [schema.get("items")]
    elif type(form) is Form and schema.get("type") == "string":
        for kind in form.classes & TIMES:
            if all(each.tz is not False for each in form.constraints):
                schema.setdefault("format", "time" if kind is time else "date-time")
    for part, found in zip(form.parts[::-1], inner[::-1], strict=False):
        if found:
            _format_times(part, found)


def _may_hide(value: Value) -> bool:
    """Return True unless the `repr` of a value is known to show its direct parts."""
    if record := record_of(type(value)):
        return bool(hidden_fields(record))
    return not (type(value) in (*SCALARS, *COLLECTIONS, dict) or isinstance(value, Enum))


def _with_hidden_defaults(record: Record) -> list[Field]:
    """Return the fields with a default that the class's `repr` or its own may hide."""
    hidden = hidden_fields(record)
    fields = (each for each in record.fields.values() if each.default is not msgspec.NODEFAULT)
    return [each for each in fields if each.name in hidden or holds(each.default, _may_hide)]


def _remove_hidden_defaults(schema: JsonSchema, record: Record) -> None:
    """Remove those defaults from msgspec's schema of a class; from an array's, all defaults."""
    properties = schema.get("properties", {})
    parts = [properties.get(each.key, {}) for each in _with_hidden_defaults(record)]
    for part in (*parts, *schema.get("prefixItems", ())):
        part.pop("default", None)


def _by_pydantic(
    forms: list[PydanticForm], mode: Mode
) -> tuple[dict[Form, JsonSchema], dict[str, JsonSchema]]:
    """Return the schema of each form, and those of the classes in them by their names."""
    if not forms:  # Pydantic may not be installed
        return {}, {}
    from libevrpc.encoding.typed.models.schemas import QuietSchemas

    class Lenient(QuietSchemas):
        hidden: tuple[Value, ...] = ()  # the hidden defaults of the class that is being described

        def generate_inner(self, schema: Any) -> JsonSchema:
            outer = self.hidden
            # The schema of a NamedTuple has its class as "function".
            if record := record_of(schema.get("cls") or schema.get("function")):
                self.hidden = tuple(record.fields[name].default for name in hidden_fields(record))
            try:
                return super().generate_inner(schema)
            finally:
                self.hidden = outer

        def default_schema(self, schema: Any) -> JsonSchema:
            found, default = super().default_schema(schema), schema.get("default")
            text = found.get("default")  # Paths, URLs and many more types are written as text.
            is_shown = isinstance(text, str) and text in repr(default)
            is_hidden = holds(default, _may_hide) and not is_shown
            if is_hidden or any(default is each for each in self.hidden):
                found.pop("default", None)
            return found

        def handle_invalid_for_json_schema(self, schema: object, error_info: str) -> JsonSchema:
            return {}

    generator = Lenient(ref_template=COMPONENTS + _MODEL + "{model}")
    schemas, definitions = generator.generate_definitions(
        [(each, mode, each.adapter.schema.adapter.core_schema) for each in forms]
    )
    return (
        {form: schema for (form, _), schema in schemas.items()},
        {_MODEL + name: schema for name, schema in definitions.items()},
    )


def _other_type(kind: type) -> JsonSchema:
    if is_array(kind):
        from libevrpc.encoding.typed.arrays import SCHEMA

        return dict(SCHEMA)
    return {"description": "Any value."}


def _describable(wire_type: Hint) -> Hint:
    """Return a wire type, or one for any value if msgspec cannot describe it."""
    try:
        msgspec.json.schema(wire_type, schema_hook=_other_type)
    except TypeError:  # msgspec writes defaults without the hook for other types
        return Annotated[Any, msgspec.Meta(description="It has a default that JSON lacks.")]
    return wire_type


def _references_in(schemas: list[JsonSchema]) -> Iterator[tuple[dict[str, str], str]]:
    """Yield each reference as the dict that holds it, and its key there."""
    for each in schemas_within(schemas):
        if "$ref" in each:
            yield each, "$ref"
        given = each.get("discriminator")  # `json_schema_extra` may set it to anything
        if isinstance(given, dict):
            mapping = given.get("mapping", {})
            yield from ((mapping, key) for key in mapping if isinstance(mapping[key], str))


def _referred_to(
    schemas: list[JsonSchema], components: dict[str, JsonSchema]
) -> dict[str, JsonSchema]:
    """Return the components that these schemas need."""
    found = {}
    left = list(schemas)
    for each in left:
        for holder, key in _references_in([each]):
            name = holder[key].removeprefix(COMPONENTS)
            if name in components and name not in found:
                found[name] = components[name]
                left.append(components[name])
    return found


def _allow_combined_flags(components: dict[str, JsonSchema], hints: list[Hint]) -> None:
    """Describe each `Flag` as an integer. Its schema would list only the single flags."""
    enums = (each for each in hints_in(*hints) if isinstance(each, EnumType))
    flags = {each.__name__ for each in enums if issubclass(each, Flag)}
    for schema in components.values():
        if "enum" in schema and schema.get("title") in flags:
            schema |= {"type": "integer", "examples": schema.pop("enum")}


def _is_json(value: object) -> bool:
    """Return False for a default or a limit with NaN or infinity."""
    try:
        json.dumps(value, allow_nan=False)
    except TypeError, ValueError:
        return False
    return not (isinstance(value, list) and None in value)  # Pydantic writes null for them
