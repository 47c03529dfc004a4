"""Finds the types that a hint consists of, and refuses those that not every protocol can carry."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Annotated, Any, Literal, get_args, get_origin, get_type_hints, is_typeddict

import msgspec
from msgspec import inspect as info

from libevrpc.encoding.hints import bare, shown
from libevrpc.encoding.typed.other_types import is_array, is_model
from libevrpc.errors import UsageError

IMPORT_IT = "define or import it at the top level of the module, not for a type checker alone"
"""The advice for an annotation that cannot be read."""
_NO_CONSTRAINTS = (
    "Pydantic's Field holds only in its models; write Annotated[..., msgspec.Meta(...)]"
)
_KEYS = (
    *(info.StrType, info.IntType, info.FloatType, info.BytesType, info.AnyType, info.EnumType),
    *(info.LiteralType, info.UUIDType, info.DecimalType),
    *(info.DateTimeType, info.DateType, info.TimeType, info.TimeDeltaType),
)
"""The types that msgspec writes as the keys of a JSON object, and reads back."""
_UNHASHABLE = (info.ListType, info.SetType, info.DictType, info.TypedDictType, info.ByteArrayType)


def field_hints(kind: Any) -> dict[str, Any]:
    """Return the hints of a class that is sent as its fields, by attribute; else nothing."""
    if is_model(kind):
        return {name: each.annotation for name, each in kind.model_fields.items()}
    marks = ("__dataclass_fields__", "__struct_fields__", "__attrs_attrs__", "_fields")
    if not isinstance(kind, type) or not (
        is_typeddict(kind) or any(hasattr(kind, each) for each in marks)
    ):
        return {}
    try:
        return get_type_hints(kind, include_extras=True)
    except (NameError, AttributeError, TypeError, SyntaxError):  # `check_hint` reports it
        return {}


def hints_in(*given: Any, in_models: bool = True) -> Iterator[Any]:
    """Yield hints and all hints within them, each once; those in Pydantic's models if asked."""
    hints, seen = list(given), set()
    for each in hints:  # it grows, and keeps each hint alive, so that its id stays unique
        if id(each) in seen:
            continue
        seen.add(id(each))
        yield each
        origin = get_origin(each)
        if origin is Annotated or (origin is None and bare(each) is not each):
            hints.append(get_args(each)[0] if origin is Annotated else _aliased(each))
        elif origin is not None:
            hints += () if origin is Literal else (origin, *get_args(each))
        elif in_models or not is_model(each):
            hints += field_hints(each).values()


def _aliased(hint: Any) -> Any:
    """Return what a `NewType` or an alias stands for, which may be `Annotated`."""
    return getattr(hint, "__supertype__", None) or hint.__value__


def nodes_in(root: info.Type) -> Iterator[tuple[info.Type, str]]:
    """Yield msgspec's description of a type and of all types within it, each with its field."""
    nodes, seen = [(root, "")], set()
    for node, field in nodes:
        if id(node) in seen:
            continue
        seen.add(id(node))
        yield node, field
        for name in ("type", "item_type", "key_type", "value_type"):
            nodes += [(getattr(node, name), field)] if hasattr(node, name) else []
        for name in ("types", "item_types"):
            nodes += [(each, field) for each in getattr(node, name, ())]
        for each in getattr(node, "fields", ()):
            nodes.append((each.type, f"{shown(node.cls)}.{each.name}: "))  # type: ignore[attr-defined]


def contains_itself(node: info.Type) -> bool:
    """Return True for a recursive class."""
    inner = (each for field in getattr(node, "fields", ()) for each, _ in nodes_in(field.type))
    return any(each is node for each in inner)


def unwrapped(node: info.Type) -> info.Type:
    """Return a type without the metadata of `msgspec.Meta`."""
    return node.type if isinstance(node, info.Metadata) else node


def check_hint(hint: Any) -> None:
    """Refuse a hint that a typed service cannot have.

    Raises:
        UsageError: its values cannot be carried, or would not be validated as it says.
    """
    try:
        msgspec.json.Decoder(hint)
        root = info.type_info(hint)
    except NameError as exc:
        raise UsageError(f"{exc}; {IMPORT_IT}") from None
    except RecursionError:
        raise UsageError(
            f"{shown(hint)} cannot be carried: only a class may contain itself"
        ) from None
    except (TypeError, ValueError, AttributeError, SyntaxError) as exc:
        raise UsageError(f"{shown(hint)} cannot be carried: {exc}") from None
    for node, field in nodes_in(root):
        if problem := _problem(node):
            raise UsageError(field + problem)
        for member in getattr(node, "fields", ()):
            check_default(member.default)
    for each in hints_in(hint, in_models=False):
        marks = get_args(each)[1:] if get_origin(each) is Annotated else ()
        modules = {type(mark).__module__.partition(".")[0] for mark in marks}
        if modules & {"pydantic", "annotated_types"}:
            raise UsageError(f"Annotated[{shown(each)}, ...]: {_NO_CONSTRAINTS}")
        if dataclasses.is_dataclass(each) and hasattr(each, "__pydantic_validator__"):
            text = "the validators of Pydantic's dataclasses would not run; write a BaseModel"
            raise UsageError(f"{shown(each)}: {text}")
        if is_model(each):
            _check_model(each)


def _check_model(model: Any) -> None:
    """Refuse a model that cannot read what it writes as JSON."""
    try:
        model.model_rebuild()
        model.model_json_schema()
    except Exception as exc:  # noqa: BLE001 - Pydantic's errors have no common base
        # A type with a validator of its own may lack a schema too; JSON is no instance of a class.
        if "IsInstanceSchema" in str(exc) or not model.__pydantic_complete__:
            reason = str(exc).partition("\n")[0]
            raise UsageError(f"{shown(model)} cannot be carried in JSON: {reason}") from None
    for each in hints_in(model):
        config = getattr(each, "model_config", None) or getattr(each, "__pydantic_config__", {})
        for name, field in getattr(each, "__pydantic_fields__", {}).items():
            is_read = (field.serialization_alias or name) in _read_names(name, field, config)
            if field.is_required() if field.exclude else not is_read:
                text = "the model does not read what it writes; give both ways the same alias, and"
                raise UsageError(f"{shown(each)}.{name}: {text} an excluded field a default")


def _read_names(name: str, field: Any, config: Any) -> list[Any]:
    """Return the keys from which Pydantic reads a field."""
    alias = field.validation_alias if config.get("validate_by_alias", True) else None
    paths = (getattr(each, "path", [each]) for each in getattr(alias, "choices", [alias or name]))
    by_name = config.get("populate_by_name") or config.get("validate_by_name")
    return [path[0] for path in paths if len(path) == 1] + [name] * bool(by_name)


def check_default(value: Any) -> None:
    """Refuse Pydantic's `Field(...)` in the place of a default; it would be taken for the value."""
    if any(each.__module__ == "pydantic.fields" for each in type(value).__mro__):
        raise UsageError(_NO_CONSTRAINTS)


def _problem(node: info.Type) -> str:
    """Return why values of a type cannot be carried; empty: they can."""
    if isinstance(node, info.CustomType):
        if not (node.cls is object or is_model(node.cls) or is_array(node.cls)):
            return f"{shown(node.cls)} cannot be carried; docs/reference/types.md lists what can"
    elif isinstance(node, info.RawType | info.ExtType):
        return "msgspec's Raw and Ext cannot be carried, since they differ in JSON and msgpack"
    elif isinstance(node, info.DictType):
        if not isinstance(unwrapped(node.key_type), _KEYS):
            return "the keys of a dict cannot be carried in JSON; write a list of pairs"
    elif isinstance(node, info.SetType | info.FrozenSetType):
        item = unwrapped(node.item_type)
        if isinstance(item, _UNHASHABLE) or getattr(item, "cls", object).__hash__ is None:
            return "the items of a set cannot be carried, since they have no hash"
    return ""
