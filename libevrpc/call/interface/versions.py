"""Answers questions about the types of one version of a service, and finds equal types of two."""

import json
from typing import Any

import msgspec
from msgspec.structs import replace

from libevrpc.call.interface.format import UNREADABLE, Class, Field, Position, Service, Type
from libevrpc.call.interface.limits import effective

_ANYTHING = Type("any")
_JSON_TYPES = {
    **{each: each for each in ("None", "bool", "int", "float")},
    **dict.fromkeys(("str", "bytes", "UUID", "Decimal", "Path"), "str"),
    **dict.fromkeys(("datetime", "date", "time", "timedelta"), "str"),
    **dict.fromkeys(("list", "set", "tuple"), "array"),
    **dict.fromkeys(("dict", "ndarray"), "object"),
}
_SHOWN_VALUES_MAX = 5


def members_of(whole: Type) -> tuple[Type, ...]:
    """Return the members of a union, or any other type alone."""
    return whole.parts if whole.kind == "union" else (whole,)


def values_of(service: Service, found: Type) -> dict[str, Any]:
    """Return the values of an enum by their names, or those of a `Literal` by their texts."""
    if found.kind == "enum":
        return service.enums[found.name].members
    return {json.dumps(each): each for each in found.values if found.kind == "literal"}


def class_of(service: Service, found: Type) -> Class | None:
    """Return the class that a type names. A tuple is an array class whose fields have no names."""
    if found.kind == "tuple":
        return Class(tuple(Field("", each, True) for each in found.parts), True, "forbid")
    return service.classes[found.name] if found.kind == "class" else None


def json_type_of(service: Service, found: Type) -> str:
    """Return which of JSON's types the values of a type have; empty: that is not known."""
    record = class_of(service, found)
    if found.is_opaque or (record and record.is_opaque):
        return ""
    if record:
        return "array" if record.is_array else "object"
    if values := values_of(service, found):
        return _JSON_TYPES.get(type(next(iter(values.values()))).__name__, "")
    return _JSON_TYPES.get(found.kind, "")


def plain_class(service: Service, found: Type) -> Class:
    """Return the class of a type if its fields show what is sent; else one without fields."""
    return (json_type_of(service, found) and class_of(service, found)) or Class()


def sent_fields(record: Class, position: Position) -> dict[str, Field]:
    """Return the fields that a sender may write, by their keys or their indexes."""
    if record.is_array:
        return {str(index): each for index, each in enumerate(record.fields)}
    if position == "requests":
        keys = {each.name: _request_key(each) for each in record.fields}
        return {keys[each.name]: each for each in record.fields if each.role != "computed"}
    # A model that looks at unknown keys would misread its own computed fields.
    unsent = ("excluded",) if record.extra == "ignore" else ("excluded", "computed")
    return {each.alias or each.name: each for each in record.fields if each.role not in unsent}


def read_fields(record: Class, position: Position) -> list[tuple[Field, tuple[str, ...]]]:
    """Return the fields that a receiver reads, each with the keys at which it looks in turn."""
    if record.is_array:
        return [(each, (str(index),)) for index, each in enumerate(record.fields)]
    found = []
    for field in record.fields:
        own = (field.alias or field.name,)
        if field.role != "computed":
            found.append(
                (field, own + field.reads if position == "results" else field.reads or own)
            )
    return found


def _request_key(field: Field) -> str:
    key = field.alias or field.name
    return key if key in field.reads or not field.reads else field.reads[0]


def shown(found: Type) -> str:
    """Return a type as a message names it."""
    inner = [shown(each) for each in found.parts]
    if found.kind == "union":
        return " | ".join(inner)
    if found.values:
        inner = [json.dumps(each) for each in found.values[:_SHOWN_VALUES_MAX]]
        inner += ["..."] * (len(found.values) > _SHOWN_VALUES_MAX)
    name = found.name or {"any": "Any", "literal": "Literal"}.get(found.kind, found.kind)
    return f"{name}[{', '.join(inner)}]" if inner else name


def are_same(
    first: Service, second: Service, pairs: list[tuple[Type, Type]], by_keys: bool = False
) -> bool:
    """Return True if each pair of types differs at most in the names of classes and enums.

    With `by_keys`, the names of fields may differ too, as long as their keys do not.
    """
    left = list(pairs)
    seen = set()
    for one, other in left:  # It grows.
        if one.kind == UNREADABLE or _outline(first, one, by_keys) != _outline(
            second, other, by_keys
        ):
            return False
        left += zip(one.parts, other.parts, strict=True)
        if one.kind == "class" and (one.name, other.name) not in seen:
            seen.add((one.name, other.name))
            fields = zip(first.classes[one.name].fields, second.classes[other.name].fields)  # noqa: B905
            left += ((own.type, theirs.type) for own, theirs in fields)
    return True


def without_type(field: Field) -> Field:
    """Return a field so that it equals one that differs only in its type."""
    return replace(field, type=_ANYTHING)


def _outline(service: Service, found: Type, by_keys: bool) -> bytes:
    """Return all that a type says apart from the types within it. As JSON, 1 differs from True."""
    named: object = found.name
    if found.kind == "enum":
        named = service.enums[found.name]
    elif found.kind == "class":
        record = service.classes[found.name]
        fields = tuple(map(without_type, record.fields))
        if by_keys:
            fields = tuple(replace(each, name=each.alias or each.name, alias="") for each in fields)
        named = replace(record, fields=fields, limits=effective(record.limits))
    bare = replace(found, name="", parts=(), limits=effective(found.limits))
    return msgspec.json.encode([bare, named, len(found.parts)])
