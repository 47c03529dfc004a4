"""Describes what the marks of an `Annotated` and the options of a model do to a type."""

import dataclasses
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
from msgspec.structs import replace

from libevrpc.call.interface.defaults import constant, if_shown
from libevrpc.call.interface.format import Type
from libevrpc.encoding.typed.libraries import CONSTRAINTS, is_for_pydantic
from libevrpc.encoding.typed.other_types import is_field_info
from libevrpc.encoding.typed.places import is_validator
from libevrpc.encoding.typed.records import Config

_WITHOUT_EFFECT = ("Discriminator", "Tag", "WithJsonSchema", "Examples", "SkipJsonSchema", "Doc")
"""These marks only document a value, or name the tags that its members have anyway."""
_VALIDATORS = ("AfterValidator", "BeforeValidator", "WrapValidator", "Predicate")
_OPTIONS_SHOWN_ELSEWHERE = frozenset(
    {
        *("extra", "alias_generator", "populate_by_name", "validate_by_name", "validate_by_alias"),
        *("title", "json_schema_extra", "use_attribute_docstrings", "protected_namespaces"),
        *("frozen", "from_attributes", "validate_assignment", "defer_build", "serialize_by_alias"),
        *("arbitrary_types_allowed", "hide_input_in_errors", "use_enum_values"),
    }
)
"""These options of Pydantic show in the fields of a class, or do not affect its messages."""
_WORDS_IN_OPTIONS = {
    "str": ("str_",),
    "bytes": ("_bytes",),
    "float": ("inf_nan",),
    "timedelta": ("timedelta", "temporal"),
    **dict.fromkeys(("datetime", "date", "time"), ("temporal",)),
}
"""An option whose name has such a word applies only to values of that kind, and to `Any`."""


def options_for(kind: str, config: Config) -> dict[str, Any]:
    """Return the options that apply to a kind of type; for "class", those that no kind has."""
    found = {}
    for name, value in sorted(config.items()):
        kinds = [each for each, words in _WORDS_IN_OPTIONS.items() if any(w in name for w in words)]
        applies = kind in (*kinds, "any", "other") if kinds else kind == "class"
        if applies and name not in _OPTIONS_SHOWN_ELSEWHERE:
            found[name] = constant(value)
    return found


def with_marks(plain: Type, marks: Iterable[Any]) -> Type:
    """Return a type with what these marks say about it. Marks of other libraries do nothing."""
    limits: dict[str, Any] = {}
    code: list[str] = []
    is_opaque = False
    for mark in _single_marks(marks):
        name = getattr(mark, "__name__", type(mark).__name__)
        if isinstance(mark, msgspec.Meta):
            limits |= {each: getattr(mark, each) for each in CONSTRAINTS}
        elif name in _VALIDATORS:
            code.append(name)
        elif name in _WITHOUT_EFFECT and not callable(getattr(mark, "discriminator", None)):
            continue
        elif hasattr(mark, "__get_pydantic_core_schema__") or is_validator(mark):
            code.append(name)
            is_opaque = True
            for key, each in _attributes(mark).items():
                if each is not None and not callable(each):
                    limits[key] = if_shown(constant(each), mark)
        elif is_for_pydantic(mark):
            limits |= _attributes(mark)
    limits = {name: constant(each) for name, each in limits.items() if each is not None}
    return with_rules(plain, limits, code, is_opaque or "union_mode" in limits)


def with_rules(
    plain: Type, limits: dict[str, Any], code: Iterable[str] = (), is_opaque: bool = False
) -> Type:
    """Return a type with further limits and code. Those of a union go to its members."""
    code = tuple(code)
    if plain.kind == "union":
        parts = [
            each if each.kind == "None" else with_rules(each, limits, code, is_opaque)
            for each in plain.parts
        ]
        return replace(plain, parts=tuple(parts))
    joined = dict(plain.limits)
    for name, value in limits.items():  # The library decides whether both apply, or only the last.
        joined[name] = value if joined.get(name, value) == value else [joined[name], value]
    is_opaque |= plain.is_opaque
    joined = dict(sorted(joined.items()))
    return replace(plain, limits=joined, code=plain.code + code, is_opaque=is_opaque)


def _single_marks(marks: Iterable[Any]) -> Iterator[Any]:
    for mark in marks:
        if is_field_info(mark):
            yield from _single_marks([*mark.metadata, mark.discriminator])
        else:
            yield mark


def _attributes(mark: Any) -> dict[str, Any]:
    """Return the attributes of a mark such as `Gt(gt=0)`."""
    if isinstance(mark, type):
        return {}
    if dataclasses.is_dataclass(mark):
        return {each.name: getattr(mark, each.name) for each in dataclasses.fields(mark)}
    return dict(getattr(mark, "__dict__", {}))
