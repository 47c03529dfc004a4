"""Describes hints in JSON Schema."""

import contextlib
import json
from datetime import datetime, time
from enum import Enum, EnumType, Flag
from typing import Annotated, Any, Literal

import msgspec

from libevrpc.encoding.hints import Hint, bare
from libevrpc.encoding.typed.builder import form_of
from libevrpc.encoding.typed.choices import ChoiceForm
from libevrpc.encoding.typed.client_generators import (
    COMPONENTS,
    Components,
    JsonSchema,
    adapt_for_generators,
    references_in,
    referred_to,
    resolved,
    schemas_within,
)
from libevrpc.encoding.typed.containers import ArrayForm
from libevrpc.encoding.typed.contents import COLLECTIONS, holds
from libevrpc.encoding.typed.definitions import hidden_fields
from libevrpc.encoding.typed.forms import Form, PydanticForm, WireTypes, forms_in
from libevrpc.encoding.typed.other_types import SCALARS, Value, is_array
from libevrpc.encoding.typed.places import hints_in
from libevrpc.encoding.typed.record_form import OpenDictForm, RecordForm
from libevrpc.encoding.typed.records import record_of

_MODEL = "pydantic."
"""Begins the names of Pydantic's schemas, which would otherwise collide with those of msgspec."""
_OUTPUT = "-Output"
_CHOICE = "x-libevrpc-choice"
"""The key of a placeholder, which holds the index of a `ChoiceForm` until its members are known."""
_VALUE_KEYS = {"default", "examples", "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"}
Mode = Literal["validation", "serialization"]


def schemas_of(inputs: list[Hint], outputs: list[Hint]) -> tuple[list[JsonSchema], Components]:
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
    components = referred_to(read, read_components)
    written_components = referred_to(written, written_components)
    # Renaming a class changes those that refer to it, so this repeats until none differs.
    while differing := [
        name for name, each in written_components.items() if components.get(name, each) != each
    ]:
        for name in differing:
            written_components[name + _OUTPUT] = written_components.pop(name)
        for holder, key in references_in([*written, *written_components.values()]):
            if holder[key].removeprefix(COMPONENTS) in differing:
                holder[key] += _OUTPUT
    components |= written_components
    _allow_combined_flags(components, hints)
    adapt_for_generators([*read, *written], components)
    return [*read, *written], components


def _described(forms: list[Form], mode: Mode) -> tuple[list[JsonSchema], Components]:
    """Return the schema of each form, and those of all classes by their names."""
    every = forms_in(*forms)
    of_parts, of_models = _by_pydantic([e for e in every if isinstance(e, PydanticForm)], mode)
    # msgspec would refuse the union of a `ChoiceForm`, so it describes each member alone.
    of_parts |= {e: {_CHOICE: index} for index, e in enumerate(every) if isinstance(e, ChoiceForm)}
    wires = _DescribedTypes(lambda form: _with_keywords(Any, of_parts[form]), describes=True)
    schemas, components = msgspec.json.schema_components(
        map(wires.of, every), schema_hook=_other_type, ref_template=COMPONENTS + "{name}"
    )
    # `to_builtins` makes a copy that shares no part with another, so each can be changed in place.
    found, components = msgspec.to_builtins([list(schemas), components | of_models])
    of_form = dict(zip(every, found, strict=True))
    for form in every:
        if isinstance(form, RecordForm):
            _add_defaults(resolved(of_form[form], components), form)
        if isinstance(form, OpenDictForm):
            resolved(of_form[form], components)["additionalProperties"] = of_form[form.parts[-1]]
    for each in list(schemas_within([*found, *components.values()])):
        for key in each.keys() & _VALUE_KEYS:
            if not _is_json(each[key]):
                del each[key]
        if _CHOICE in each:
            each["anyOf"] = [of_form[part] for part in every[each.pop(_CHOICE)].parts]
    return msgspec.to_builtins([of_form[each] for each in forms]), msgspec.to_builtins(components)


class _DescribedTypes(WireTypes):
    """Makes the types for msgspec to describe. A Struct without defaults stands in for a class."""

    def of(self, form: Form) -> Hint:
        """Return the wire type of a form, with the keywords that msgspec would leave out."""
        wire_type, kind = form.wire_type(self), bare(form.hint)
        if kind in (datetime, time) and all(each.tz is not False for each in form.constraints):
            wire_type = _with_keywords(kind, {"format": "time" if kind is time else "date-time"})
        elif isinstance(form, ArrayForm) and form.make in (set, frozenset):
            wire_type = _with_keywords(wire_type, {"uniqueItems": True})
        return form.constrained(wire_type)


def _with_keywords(hint: Hint, keywords: JsonSchema) -> Hint:
    return Annotated[hint, msgspec.Meta(extra_json_schema=keywords)]


def _add_defaults(schema: JsonSchema, form: RecordForm) -> None:
    """Give the schema of a class those defaults that neither its `repr` nor their own may hide."""
    parts = schema.get("prefixItems") or list(schema.get("properties", {}).values())
    # The fields are the last parts, since a tag may come first.
    for field, part in zip(reversed(form.fields), reversed(parts), strict=False):
        if field.required or field.may_vary or field.name in hidden_fields(form.record):
            continue
        if not holds(default := field.make_default(), _may_hide):
            with contextlib.suppress(TypeError):  # It holds a model, for example.
                part["default"] = msgspec.to_builtins(default, str_keys=True)


def _may_hide(value: Value) -> bool:
    """Return True unless the `repr` of a value is known to show its direct parts."""
    if record := record_of(type(value)):
        return bool(hidden_fields(record))
    return not (type(value) in (*SCALARS, *COLLECTIONS, dict) or isinstance(value, Enum))


def _by_pydantic(
    forms: list[PydanticForm], mode: Mode
) -> tuple[dict[Form, JsonSchema], Components]:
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


def _allow_combined_flags(components: Components, hints: list[Hint]) -> None:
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
