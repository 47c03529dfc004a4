"""Shows the types of a typed service to people, as definitions."""

import dataclasses
import enum
import inspect
import re
from collections.abc import Iterator, Mapping, Set
from functools import lru_cache
from typing import Any

from msgspec import NODEFAULT

from libevrpc.encoding.hints import Hint, hint_or, shown
from libevrpc.encoding.typed.other_types import is_model, pydantic_fields
from libevrpc.encoding.typed.own_types import conversion_of
from libevrpc.encoding.typed.places import hints_in
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, record_of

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


@lru_cache(maxsize=KEPT_MAX)
def hidden_fields(record: Record) -> Set[str]:
    """Return the names of the fields whose defaults no description may show, as `repr` hides them.

    A `__repr__` of the program's own may hide any field. The annotation of a tag has its value.
    """
    in_repr = _in_repr(record)
    fields = (each for each in record.fields.values() if not each.is_tag)
    return {each.name for each in fields if each.name not in in_repr or _is_bare_secret(each)}


def _is_bare_secret(field: Field) -> bool:
    """Return True if a field such as a `SecretStr` has a default that only validation wraps."""
    has_value = field.default is not None and field.default is not NODEFAULT
    return has_value and is_secret(field.hint) and not is_secret(type(field.default))


def is_secret(hint: Hint) -> bool:
    """Return True for a hint with a type such as `SecretStr`, outside of the fields of classes."""
    return any(hasattr(each, "get_secret_value") for each in hints_in(hint, in_records=False))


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
