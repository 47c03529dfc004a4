"""Shows the types of a typed service to people: as definitions, and as example values."""

from __future__ import annotations

import dataclasses
import enum
import inspect
import math
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType
from typing import Any, get_args
from uuid import UUID

from libevrpc.encoding.hints import (
    UNIONS,
    Hint,
    hint_or,
    is_alias,
    marks_of,
    one_layer_less,
    origin_of,
    shown,
)
from libevrpc.encoding.typed.contents import put
from libevrpc.encoding.typed.other_types import (
    BYTES,
    JSON_SCALARS,
    Plain,
    is_array,
    is_model,
    pydantic_fields,
)
from libevrpc.encoding.typed.own_types import conversion_of
from libevrpc.encoding.typed.places import hints_in
from libevrpc.encoding.typed.records import Field, Record, literals_of, record_of

_EXAMPLES: dict[type, Plain] = {
    str: "",
    int: 0,
    float: 0.0,
    bool: False,
    datetime: "2000-01-01T00:00:00Z",
    date: "2000-01-01",
    time: "00:00:00",
    timedelta: "PT0S",
    Decimal: "0",
    UUID: "00000000-0000-0000-0000-000000000000",
    **dict.fromkeys(BYTES, ""),
    **dict.fromkeys((NoneType, Any, object)),
}
_DEPTH_MAX = 3
"""Deeper classes of an example have only required fields: each level multiplies its size."""
_GENERATED_REPR = re.compile(r"^<attrs generated|:(__create_fn__|namedtuple)\.<locals>\.__repr__$")
"""Matches "file:qualified name" of the code that attrs, dataclasses and `namedtuple` generate."""


def definitions_in(*hints: Hint) -> Iterator[tuple[str, str]]:
    """Yield the name and the definition of each class and enum in these hints."""
    for each in hints_in(*hints):
        if isinstance(each, enum.EnumType):
            members: Mapping[str, enum.Enum] = each.__members__
            lines = [f"{key} = {member.value!r}" for key, member in members.items()]
            yield each.__name__, definition(each, lines, "(Enum)")
        elif conversion := conversion_of(each):
            yield each.__name__, f"{each.__name__} = {shown(conversion.sent_as)}"
        elif isinstance(each, type) and (record := record_of(each)) and record.fields:
            yield each.__name__, definition(each, list(_field_lines(record)))


def definition(kind: type, lines: list[str], base: str = "") -> str:
    """Return the text of a class with its own docstring, and these lines as its body."""
    body = lines
    if doc := own_doc(kind):
        body = f'"""{doc}"""'.splitlines() + lines
    indented = [f"  {each}".rstrip() for each in body or ["..."]]
    return "\n".join([f"class {kind.__name__}{base}:", *indented])


def own_doc(kind: type) -> str:
    """Return the docstring that was written for a class; dataclasses and tuples make one up."""
    # From Python 3.15 on, a dataclass without a docstring holds a descriptor that makes one up.
    stored = vars(kind).get("__doc__")
    if not isinstance(stored, str):
        return ""
    doc = inspect.cleandoc(stored)
    may_be_made_up = dataclasses.is_dataclass(kind) or issubclass(kind, tuple)
    if may_be_made_up and doc.startswith(f"{kind.__name__}("):
        return ""
    return doc


def hidden_fields(record: Record) -> set[str]:
    """Return the names of the fields whose defaults no description may show, as `repr` hides them.

    A `__repr__` of the program's own may hide any field. The annotation of a tag has its value.
    """
    in_repr = _in_repr(record)
    fields = (each for each in record.fields.values() if not each.is_tag)
    return {each.name for each in fields if each.name not in in_repr or _is_bare_secret(each)}


def _is_bare_secret(field: Field) -> bool:
    """Return True if a field such as a `SecretStr` has a default that only validation wraps."""
    kinds = hints_in(field.hint, in_records=False) if isinstance(field.default, str | bytes) else ()
    return any(hasattr(each, "get_secret_value") for each in kinds)


def _in_repr(record: Record) -> set[str]:
    """Return the names of the fields that a library's `__repr__` shows for a class."""
    kind: Any = record.kind
    if is_model(kind):
        methods = kind.__repr__, kind.__repr_args__, kind.__repr_str__
        if not all(each.__module__.startswith("pydantic.") for each in methods):
            return set()
        return {name for name, info in pydantic_fields(kind).items() if info.repr}
    owner: Any = next(each for each in kind.__mro__ if "__repr__" in vars(each))
    if record.is_dict or owner.__module__.partition(".")[0] == "msgspec":
        return set(record.fields)
    code = getattr(inspect.unwrap(kind.__repr__), "__code__", None)
    if code is None or not _GENERATED_REPR.search(f"{code.co_filename}:{code.co_qualname}"):
        return set()
    if dataclasses.is_dataclass(owner):
        return {each.name for each in dataclasses.fields(owner) if each.repr}
    if record.is_array:
        return set(record.fields)
    # With a function in place of True, attrs shows that function's text.
    return {each.name for each in getattr(owner, "__attrs_attrs__", ()) if each.repr is True}


def _field_lines(record: Record) -> Iterator[str]:
    """Yield each field by the name that is sent. A default is shown if it is a plain constant."""
    if record.tag:
        yield f"{record.tag[0]}: Literal[{record.tag[1]!r}]"
    hidden = hidden_fields(record)
    for each in record.fields.values():
        line = f"{each.key}: {shown(each.hint)}"
        if not each.required:
            line += f" = {shown_default(... if each.name in hidden else each.default)}"
        read_as = ".".join(map(str, each.read_path))
        if read_as != each.key:
            line += f"  # {read_as} in requests"
        yield line
    for name, computed in record.computed_fields.items():
        hint = hint_or(getattr(computed.wrapped_property, "fget", None), "return", Any)
        yield f"{computed.alias or name}: {shown(hint)}  # computed, in results only"


def shown_default(value: object) -> str:
    """Return a default as it is written; "..." for one that is computed or is no plain constant."""
    if isinstance(value, enum.Enum):
        return f"{type(value).__name__}.{value.name}"
    if isinstance(value, str | int | float | bytes | None):
        return repr(value)
    return "..."


def example_of(hint: Hint, depth: int = 0) -> Plain:
    """Return a value of a type in JSON's form. It need not keep to constraints."""
    if depth > 2 * _DEPTH_MAX:  # required fields may form a circle
        return None
    if (inner := one_layer_less(hint)) is not hint:
        if (least := _least_number(marks_of(hint))) is not None:
            return least
        if is_alias(hint):  # it may contain itself
            depth += 1
        return example_of(inner, depth)
    kind = origin_of(hint)
    arguments = get_args(hint)
    if kind in UNIONS:
        if depth > _DEPTH_MAX and NoneType in arguments:
            return None
        return example_of(arguments[0], depth)
    if not isinstance(kind, type):
        return next(iter(literals_of(hint)), None)
    if conversion := conversion_of(kind):
        return example_of(conversion.sent_as, depth)
    if record := record_of(hint):
        return _object_example(record, depth)
    if is_array(kind):
        return {"dtype": "<f4", "shape": [0], "data": ""}
    if kind is tuple and ... not in arguments:
        return [example_of(each, depth) for each in arguments]
    if issubclass(kind, enum.Enum):
        return next((each.value for each in kind if type(each.value) in JSON_SCALARS), None)
    if issubclass(kind, Mapping):
        return {}
    if issubclass(kind, Iterable) and arguments:
        return [example_of(arguments[0], depth)] if depth <= _DEPTH_MAX else []
    if issubclass(kind, Collection) and not issubclass(kind, (str, *BYTES)):
        return []
    return _EXAMPLES.get(kind, "")  # most types that only Pydantic knows are sent as text


def is_example(default: object) -> bool:
    """Return True for a default that an example shows, so that trying it changes no behaviour."""
    return type(default) in (bool, int, str) or (type(default) is float and math.isfinite(default))


def _least_number(marks: Iterable[object]) -> float | None:
    """Return a number that keeps to the lower limit among these marks; None if there is none."""
    for mark in marks:
        for rule in getattr(mark, "metadata", [mark]):  # Pydantic's `Field` holds several
            for name, step in (("gt", 1), ("ge", 0)):
                if isinstance(limit := getattr(rule, name, None), int | float):
                    return limit + step
    return None


def _object_example(record: Record, depth: int) -> Plain:
    values = record.tag_map()
    shows_all = depth <= _DEPTH_MAX and not record.is_pydantic
    hidden = hidden_fields(record)
    for each in record.fields.values():
        if each.required or shows_all or literals_of(each.hint) or record.is_root_model:
            is_shown = is_example(each.default) and each.name not in hidden
            example = each.default if is_shown else example_of(each.hint, depth + 1)
            put(values, each.read_path, example)
    if record.is_root_model:
        return values["root"]
    if record.is_array:
        return list(values.values())
    return values
