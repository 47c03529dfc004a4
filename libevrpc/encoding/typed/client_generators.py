"""Rewrites valid JSON Schema that the generators of clients misread, without changing its meaning.

The rules were found with openapi-python-client 0.29, openapi-typescript 7 and typescript-fetch of
OpenAPI Generator 7.26.
"""

import json
from collections import Counter
from collections.abc import Iterator
from itertools import combinations, starmap
from typing import Any, Final

COMPONENTS: Final = "#/components/schemas/"
"""What each reference begins with."""
JsonSchema = dict[str, Any]
Components = dict[str, JsonSchema]
"""The schemas to which others refer, by their names."""
_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", type(None): "null"}


def schemas_within(schemas: list[Any]) -> Iterator[JsonSchema]:
    """Yield these schemas and all within them. A field may be named like a keyword."""
    left = list(schemas)
    for each in left:
        if isinstance(each, dict):
            yield each
            left += map(each.get, ("items", "additionalProperties", "propertyNames", "not"))
            for key in ("anyOf", "oneOf", "allOf", "prefixItems"):
                left += each.get(key, ())
            for key in ("properties", "patternProperties"):
                left += each.get(key, {}).values()


def references_in(schemas: list[JsonSchema]) -> Iterator[tuple[dict[str, str], str]]:
    """Yield each reference as the dict that holds it, and its key there."""
    for each in schemas_within(schemas):
        if "$ref" in each:
            yield each, "$ref"
        given = each.get("discriminator")  # `json_schema_extra` may set it to anything
        if isinstance(given, dict):
            mapping = given.get("mapping", {})
            yield from ((mapping, key) for key in mapping if isinstance(mapping[key], str))


def referred_to(schemas: list[JsonSchema], components: Components) -> Components:
    """Return the components that these schemas need."""
    found = {}
    left = list(schemas)
    for each in left:
        for holder, key in references_in([each]):
            name = holder[key].removeprefix(COMPONENTS)
            if name in components and name not in found:
                found[name] = components[name]
                left.append(components[name])
    return found


def adapt_for_generators(schemas: list[JsonSchema], components: Components) -> None:
    """Rewrite schemas, and the components to which they refer, in place."""
    every = list(schemas_within([*schemas, *components.values()]))
    members = {id(member) for each in every for member in _members_of(each)}
    for each in every:
        _type_enum(each)
        _type_items(each)
        if each.get("type") == "null" and id(each) not in members:
            del each["type"]  # typescript-fetch imports a class Null, which it does not write
            each["not"] = {"type": ["object", "array", "string", "number", "boolean"]}
    for each in every:
        _prefer_one_of(each, components)
    # openapi-python-client names a class by its title, and drops a second one with that name.
    titles = Counter(each.get("title") for each in components.values())
    for name, each in components.items():
        if titles[each.get("title")] > 1:
            each["title"] = name


def keep_fields_optional(requests: list[JsonSchema], components: Components) -> None:
    """Remove the keyword `default` where callers may omit a field, in place.

    openapi-typescript makes a field with that keyword required. That suits a result, and the tag
    of a union's member, which a caller must send. A default of null is left out everywhere, as by
    FastAPI. Other defaults move to the description.
    """
    every = list(schemas_within([*requests, *components.values()]))
    marks = (each.get("discriminator") for each in every)
    tags = [each.get("propertyName") for each in marks if isinstance(each, dict)]
    needed = referred_to(requests, components).values()
    sent = set(map(id, schemas_within([*requests, *needed])))
    for schema in every:
        for name, field in schema.get("properties", {}).items():
            if not isinstance(field, dict) or "default" not in field:
                continue
            is_tag = name in tags or "const" in field or len(field.get("enum", ())) == 1
            if field["default"] is None:
                del field["default"]
            elif id(schema) in sent and not is_tag:
                default = json.dumps(field.pop("default"), ensure_ascii=False)
                field["description"] = (
                    f"{field.get('description', '')}\n\nDefault: `{default}`".strip()
                )


def _members_of(schema: JsonSchema) -> list[JsonSchema]:
    return [*schema.get("anyOf", ()), *schema.get("oneOf", ())]


def _type_enum(schema: JsonSchema) -> None:
    """Give an enum its type, and split one with values of several types."""
    if "type" in schema or not schema.get("enum"):
        return
    if not all(type(value) in _TYPES for value in schema["enum"]):
        return
    by_type: dict[str, list[object]] = {}
    for value in schema.pop("enum"):
        by_type.setdefault(_TYPES[type(value)], []).append(value)
    members: list[JsonSchema] = []
    for kind, values in by_type.items():
        if kind == "null":
            members.append({"type": kind})
        else:
            members.append({"type": kind, "enum": values})
    if len(members) == 1:
        schema |= members[0]
    else:
        schema["anyOf"] = members


def _type_items(schema: JsonSchema) -> None:
    """Give every array a schema of its items. `"items": false` only repeats `maxItems`."""
    if schema.get("type") != "array":
        return
    if schema.get("items") is False:
        del schema["items"]
    if not schema.get("prefixItems"):
        schema.pop("prefixItems", None)
        schema.setdefault("items", {})


def _prefer_one_of(schema: JsonSchema, components: Components) -> None:
    """Write a union of distinct members as `oneOf`; typescript-fetch merges those of `anyOf`."""
    members = [resolved(each, components) for each in schema.get("anyOf", ())]
    members = [each for each in members if each.get("type") != "null"]
    if len(members) < 2:
        return
    if "discriminator" in schema or all(starmap(_differ, combinations(members, 2))):
        schema["oneOf"] = schema.pop("anyOf")


def resolved(schema: JsonSchema, components: Components) -> JsonSchema:
    """Return the schema that a reference stands for, and any other schema itself."""
    return components.get(schema.get("$ref", "").removeprefix(COMPONENTS), schema)


def _differ(one: JsonSchema, other: JsonSchema) -> bool:
    """Return True if no value fits both schemas, as far as their types show."""
    kinds = set()
    for schema in (one, other):
        kind = "object" if "discriminator" in schema else schema.get("type")
        if not isinstance(kind, str):  # it may have any type, or several
            return False
        kinds.add(kind)
    return len(kinds) == 2 and kinds != {"integer", "number"}
