"""Shows the types of a typed service to people: as definitions, and as example values."""

from __future__ import annotations

import dataclasses
import enum
import inspect
from collections.abc import Iterator, Mapping
from typing import Any

from msgspec import NODEFAULT
from msgspec import inspect as info

from libevrpc.encoding.hints import shown
from libevrpc.encoding.typed.other_types import is_array, is_model
from libevrpc.encoding.typed.parts import field_hints, hints_in, unwrapped

_EXAMPLES: dict[type, Any] = {
    info.StrType: "",
    info.IntType: 0,
    info.FloatType: 0.0,
    info.BoolType: False,
    info.DateTimeType: "2000-01-01T00:00:00Z",
    info.DateType: "2000-01-01",
    info.TimeType: "00:00:00",
    info.TimeDeltaType: "PT0S",
    info.DecimalType: "0",
    info.UUIDType: "00000000-0000-0000-0000-000000000000",
    info.DictType: {},
    **dict.fromkeys((info.BytesType, info.ByteArrayType, info.MemoryViewType), ""),
}
_DEPTH_MAX = 3
"""Deeper classes of an example have only required fields: each level multiplies its size."""


def definitions_in(*hints: Any) -> Iterator[tuple[str, str]]:
    """Yield the name and the definition of each class and enum in these hints."""
    for each in hints_in(*hints):
        if isinstance(each, enum.EnumType):
            members: Mapping[str, Any] = each.__members__
            lines = [f"{key} = {member.value!r}" for key, member in members.items()]
            yield each.__name__, definition(each, lines, "(Enum)")
        elif isinstance(each, type) and field_hints(each):
            yield each.__name__, definition(each, list(_field_lines(each)))


def definition(kind: type, lines: list[str], base: str = "") -> str:
    """Return the text of a class with its own docstring, and these lines as its body."""
    doc = own_doc(kind)
    body = [*(f'"""{doc}"""'.splitlines() if doc else ()), *lines] or ["..."]
    return "\n".join([f"class {kind.__name__}{base}:", *(f"  {each}".rstrip() for each in body)])


def own_doc(kind: type) -> str:
    """Return the docstring that was written for a class; dataclasses and tuples make one up."""
    doc = inspect.cleandoc(vars(kind).get("__doc__") or "")
    made_up = dataclasses.is_dataclass(kind) or issubclass(kind, tuple)
    return "" if made_up and doc.startswith(f"{kind.__name__}(") else doc


def _field_lines(kind: Any) -> Iterator[str]:
    """Yield each field by the name that is sent. A default is shown if it is a plain constant."""
    hints = field_hints(kind)
    if is_model(kind):
        fields = [
            (each.serialization_alias or name, hints[name], each.is_required(), each.default)
            for name, each in kind.model_fields.items()
        ]
    else:
        try:
            described: Any = info.type_info(kind)
        except TypeError:  # it is within a model, and has types that only Pydantic knows
            described = None
        fields = [
            (each.encode_name, hints[each.name], each.required, each.default)
            for each in getattr(described, "fields", ())
        ]
        if getattr(described, "tag", None) is not None:
            yield f"{described.tag_field}: Literal[{described.tag!r}]"
    for name, hint, required, default in fields:
        yield f"{name}: {shown(hint)}" + ("" if required else f" = {shown_default(default)}")


def shown_default(value: Any) -> str:
    """Return a default as it is written; "..." for one that is computed or is no plain constant."""
    if isinstance(value, enum.Enum):
        return f"{type(value).__name__}.{value.name}"
    is_plain = value is not NODEFAULT and isinstance(value, str | int | float | bytes | None)
    return repr(value) if is_plain else "..."


def example_of(hint: Any) -> Any:
    """Return a value of a type in JSON's form. It need not keep to constraints."""
    return _field_example(hint, 0)


def _field_example(hint: Any, depth: int) -> Any:
    try:
        return None if depth > 2 * _DEPTH_MAX else _example(info.type_info(hint), depth)
    except TypeError:  # it is within a model, and has types that only Pydantic knows
        return None


def _example(node: Any, depth: int) -> Any:
    node, deep = unwrapped(node), depth > _DEPTH_MAX
    if isinstance(node, info.UnionType):
        return None if deep and node.includes_none else _example(node.types[0], depth)
    if isinstance(node, info.EnumType | info.LiteralType):
        return node.values[0] if hasattr(node, "values") else next(iter(node.cls)).value
    if isinstance(node, info.CollectionType):
        return [] if deep else [_example(node.item_type, depth)]
    if isinstance(node, info.TupleType):
        return [_example(each, depth) for each in node.item_types]
    if isinstance(node, info.CustomType):
        if is_array(node.cls):
            return {"dtype": "<f4", "shape": [0], "data": ""}
        required = (
            each for each in getattr(node.cls, "model_fields", {}).items() if each[1].is_required()
        )
        return {
            each.serialization_alias or name: _field_example(each.annotation, depth + 1)
            for name, each in required
        }
    if isinstance(node, info.IntType | info.FloatType) and (node.ge, node.gt) != (None, None):
        return node.ge if node.gt is None else node.gt + 1
    if not hasattr(node, "fields") or depth > 2 * _DEPTH_MAX:  # required ones may form a circle
        return _EXAMPLES.get(type(node))
    values = {node.tag_field: node.tag} if getattr(node, "tag", None) is not None else {}
    for each in node.fields:
        if each.required or not deep:
            values[each.encode_name] = _example(each.type, depth + 1)
    is_list = isinstance(node, info.NamedTupleType) or getattr(node, "array_like", False)
    return list(values.values()) if is_list else values
