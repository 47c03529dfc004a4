"""Limits the values that a message creates by leaving fields out.

One byte can be an empty map, and that a dataclass with a hundred defaults. So the fields that are
not sent count towards `VALUES_MAX`, before msgspec creates them.
"""

from __future__ import annotations

from typing import Any

from msgspec import NODEFAULT
from msgspec import inspect as info

from libevrpc.encoding.typed.other_types import is_model
from libevrpc.encoding.typed.parts import (
    contains_itself,
    field_hints,
    hints_in,
    nodes_in,
    unwrapped,
)

_CLASSES = (info.DataclassType, info.StructType, info.NamedTupleType)
_COLLECTIONS = (info.CollectionType, info.DictType)


def most_defaults(root: info.Type) -> int:
    """Return the most values that one map or array gets by defaults; 0 if none can be repeated."""
    most = 0
    for node, _ in nodes_in(root):
        if isinstance(node, info.CustomType):
            most = max(most, _most_in_model(node.cls))
        elif isinstance(node, _COLLECTIONS) or contains_itself(node):
            most = max(most, *(_all_defaults(each) for each, _ in nodes_in(node)))
    return most


def _all_defaults(node: info.Type) -> int:
    return sum(map(_weight, node.fields)) if isinstance(node, _CLASSES) else 0


def _weight(field: info.Field) -> int:
    """Return how many values a field gets if it is not sent."""
    if field.default_factory is NODEFAULT:
        return int(not field.required)
    return 1 + len(getattr(unwrapped(field.type), "fields", ()))


def _most_in_model(kind: type) -> int:
    """Return the most fields of a class in a model; a missing one is a default or an error."""
    return max(len(field_hints(each)) for each in hints_in(kind)) if is_model(kind) else 0


def count_defaults(value: Any, root: info.Type, most: int) -> int:
    """Count what a value that was decoded without types would get, until it is above `most`."""
    limit = most
    left, in_models = [(value, root)], dict[type, int]()
    while left and limit >= 0:
        value, node = left.pop()
        node = _member_for(value, unwrapped(node))
        inner: Any = ()
        if isinstance(node, info.CustomType):  # Pydantic's own types are not followed
            if node.cls not in in_models:
                in_models[node.cls] = _most_in_model(node.cls)
            is_map = isinstance(value, dict)
            limit -= max(0, in_models[node.cls] - len(value)) if is_map else 0
            inner = ((each, node) for each in (value.values() if is_map else value))
        elif isinstance(node, info.DictType) and isinstance(value, dict):
            inner = ((each, node.value_type) for each in value.values())
        elif isinstance(node, info.CollectionType) and isinstance(value, list):
            inner = ((each, node.item_type) for each in value)
        elif isinstance(node, info.TupleType):
            inner = zip(value, node.item_types, strict=False)
        elif fields := getattr(node, "fields", ()):
            if isinstance(value, list):
                given = value[getattr(node, "tag", None) is not None :]
                value = {each.encode_name: item for each, item in zip(fields, given, strict=False)}
            limit -= sum(_weight(each) for each in fields if each.encode_name not in value)
            inner = ((value.get(each.encode_name), each.type) for each in fields)
        left += (each for each in inner if isinstance(each[0], dict | list))
    return most - limit


def _member_for(value: Any, node: info.Type) -> info.Type:
    """Return the member of a union that reads a map or an array."""
    for each in map(unwrapped, getattr(node, "types", ())):
        is_array = getattr(each, "array_like", False) or isinstance(
            each, info.CollectionType | info.TupleType | info.NamedTupleType
        )
        if isinstance(each, info.CustomType):
            return each
        if is_array != isinstance(value, list):
            continue
        if (tag := getattr(each, "tag", None)) is not None:
            if [tag] == (value[:1] if is_array else [value.get(each.tag_field)]):  # type: ignore[attr-defined]
                return each
        elif is_array or isinstance(each, info.DictType) or hasattr(each, "fields"):
            return each
    return node
