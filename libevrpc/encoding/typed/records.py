"""Describes all classes that are sent as their fields in one way, whichever library made them."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from operator import is_
from typing import (
    Any,
    Final,
    NotRequired,
    Required,
    Self,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec
from msgspec import NODEFAULT

from libevrpc.encoding.hints import (
    UNIONS,
    UnreadableHintError,
    annotations_of,
    hint_of,
    substituted,
    types_for,
)
from libevrpc.encoding.typed.other_types import (
    SCALARS,
    is_model,
    is_pydantic_class,
    pydantic_fields,
)

KEPT_MAX: Final = 8192
"""Entries of each cache of facts about types."""
KeyPath = tuple[str | int, ...]


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class Field:
    """One field of a record.

    Attributes:
        name: of the attribute.
        key: under which the class writes it.
        read_paths: where a class of Pydantic looks for it, in order.
        is_compared: False for a dataclass's field with `compare=False`, which
            `__post_init__` may set anew.
        marks: what Pydantic has taken out of its `Annotated` and its `Field(...)`.
        has_validator: a method of its model validates it.
        serializers: the marks and the methods of its model that write it.
        is_tagged: its union has a `discriminator`.
    """

    name: str
    key: str
    hint: Any
    required: bool
    default: Any = NODEFAULT
    factory: Any = None
    read_paths: tuple[KeyPath, ...] = ()
    is_compared: bool = True
    marks: tuple[Any, ...] = ()
    has_validator: bool = False
    serializers: tuple[Any, ...] = ()
    is_excluded: bool = False
    is_tagged: bool = False

    @property
    def has_rules(self) -> bool:
        """Whether Pydantic has constraints or validators for it that `hint` does not show."""
        return self.has_validator or any(each not in self.serializers for each in self.marks)

    @property
    def read_path(self) -> KeyPath:
        """Where a sender puts the field so that the class finds it."""
        reads_key = not self.read_paths or (self.key,) in self.read_paths
        return (self.key,) if reads_key else self.read_paths[0]

    @property
    def starts_empty(self) -> bool:
        """Whether its factory makes the same value in every process: an empty container."""
        return self.factory in (list, dict, set, tuple, frozenset)

    def is_default(self, value: Any) -> bool:
        """Return True if a receiver would give the field this value if it were not sent."""
        if self.starts_empty:
            return type(value) is self.factory and not value
        if value is self.default or type(value) is not type(self.default):
            return value is self.default
        try:
            return bool(value == self.default)
        except ValueError:  # an array of numpy has no single answer
            return False

    def make_default(self) -> Any:
        """Return the value of the field if it is not sent; NODEFAULT if it has none."""
        return self.default if self.factory is None else self.factory()


class Record:
    """A dataclass, attrs class, Struct, TypedDict, NamedTuple or model. Immutable, any thread.

    Attributes:
        hint: the class, with its type arguments if it is generic.
        unreadable: why an annotation cannot be read, which then counts as `Any`; empty: all can.
        config: that of a class of Pydantic.
        tag: the key and the value by which a Struct differs from others in a union.
        has_newer_hints: it uses `Self` or `ReadOnly`, which msgspec does not read.
        has_post_init: making an object runs a `__post_init__`, or validators of attrs.
    """

    def __init__(self, hint: Any) -> None:
        self.hint = hint
        self.kind = kind = get_origin(hint) or hint
        self.unreadable = ""
        self.is_pydantic = is_pydantic_class(kind)
        self.is_root_model = bool(getattr(kind, "__pydantic_root_model__", False))
        self.is_dict = _is_typed_dict(kind)
        self.config: Any = {}
        if self.is_pydantic:
            self.config = getattr(kind, "model_config", getattr(kind, "__pydantic_config__", {}))
        options = getattr(kind, "__struct_config__", None)
        self.is_struct = options is not None
        self.is_array: bool = options.array_like if options else issubclass(kind, tuple)
        self.forbids_unknown: bool = options.forbid_unknown_fields if options else self.is_array
        self.omits_defaults = bool(options and options.omit_defaults)
        self.tag = (options.tag_field, options.tag) if options and options.tag_field else None
        self._validated = [each for each in getattr(kind, "__attrs_attrs__", ()) if each.validator]
        self._post_init = getattr(kind, "__post_init__", getattr(kind, "__attrs_post_init__", None))
        self.has_post_init = bool(self._post_init or self._validated)
        written = list(self._fields())
        self.fields = {
            each.name: dataclasses.replace(each, hint=_with_self(each.hint, hint))
            for each in written
        }
        self.has_newer_hints = any(
            each.hint is not self.fields[each.name].hint for each in written
        ) or bool(getattr(kind, "__readonly_keys__", ()))

    @property
    def has_attributes(self) -> bool:
        """Whether it is a dataclass or an attrs class, which hold their fields as attributes."""
        return not (self.is_pydantic or self.is_dict or self.is_struct or self.is_array)

    @property
    def computed_fields(self) -> dict[str, Any]:
        """Pydantic's description of each computed field, by its name."""
        if getattr(self.kind, "__pydantic_computed_fields__", None):
            return dict(self.kind.__pydantic_computed_fields__)
        found = self.kind.__pydantic_decorators__.computed_fields if self.is_pydantic else {}
        return {name: each.info for name, each in found.items()}

    @property
    def looks_at_input(self) -> bool:
        """Whether a validator of the whole model sees the input before its fields are read."""
        found = self.kind.__pydantic_decorators__.model_validators if self.is_pydantic else {}
        return any(each.info.mode != "after" for each in found.values())

    @property
    def reads_its_keys(self) -> bool:
        """Whether it reads each field from the key under which it writes that field."""
        return all(each.read_path == (each.key,) for each in self.fields.values())

    def omits(self, field: Field, value: Any) -> bool:
        """Return True if a Struct with `omit_defaults` leaves this value of a field out."""
        if not self.omits_defaults or self.is_array:
            return False
        return value is field.default or (field.starts_empty and field.is_default(value))

    def make(self, values: dict[str, Any]) -> Any:
        """Return an object with these fields, as msgspec builds it: without calling `__init__`."""
        kind = self.kind
        if self.is_dict:
            return values
        if self.is_struct:
            return kind(**values)
        if self.is_array:
            return tuple.__new__(kind, values.values())
        made = object.__new__(kind)
        if hasattr(kind, "__attrs_pre_init__"):
            made.__attrs_pre_init__()
        for name, value in values.items():
            object.__setattr__(made, name, value)  # the class may be frozen
        for each in self._validated:
            each.validator(made, each, values[each.name])
        if self._post_init:
            self._post_init(made)
        return made

    def _fields(self) -> Iterator[Field]:
        kind = self.kind
        if self.is_pydantic:
            return self._pydantic_fields()
        if self.is_struct:
            return self._struct_fields()
        if self.is_dict:
            return self._dict_fields()
        if dataclasses.is_dataclass(kind):
            return self._dataclass_fields()
        return self._tuple_fields() if self.is_array else self._attrs_fields()

    def _pydantic_fields(self) -> Iterator[Field]:
        if is_model(self.kind) and pydantic_fields(self.kind):
            self.kind.model_rebuild(raise_errors=False)  # it may name a class defined later
        validators = self.kind.__pydantic_decorators__.field_validators.values()
        validated = {name for each in validators for name in each.info.fields}
        for name, each in pydantic_fields(self.kind).items():
            serializers = [m for m in each.metadata if type(m).__name__.endswith("Serializer")]
            serializers += (
                getattr(method.func, "__func__", method.func)
                for method in self.kind.__pydantic_decorators__.field_serializers.values()
                if not {name, "*"}.isdisjoint(method.info.fields)
            )
            has_constant = not each.is_required() and each.default_factory is None
            yield Field(
                name,
                each.serialization_alias or name,
                substituted(each.annotation, _arguments_of(self.hint)),
                each.is_required(),
                each.default if has_constant else NODEFAULT,
                each.default_factory,
                _read_paths(name, each.validation_alias, self.config),
                marks=tuple(each.metadata),
                has_validator=not validated.isdisjoint({name, "*"}),
                serializers=tuple(serializers),
                is_excluded=bool(each.exclude),
                is_tagged=each.discriminator is not None,
            )

    def _struct_fields(self) -> Iterator[Field]:
        try:
            fields = msgspec.structs.fields(self.hint)
        except (NameError, AttributeError, TypeError, SyntaxError) as exc:
            self.unreadable = str(exc)
            names = zip(self.kind.__struct_fields__, self.kind.__struct_encode_fields__)  # noqa: B905
            fields = tuple(msgspec.structs.FieldInfo(name, key, Any) for name, key in names)
        for each in fields:
            factory = None if each.default_factory is NODEFAULT else each.default_factory
            hint = _unqualified(each.type)
            yield Field(each.name, each.encode_name, hint, each.required, each.default, factory)

    def _dict_fields(self) -> Iterator[Field]:
        for name, hint in self._hints(list(annotations_of(self.kind))).items():
            # `__required_keys__` misses the qualifiers of annotations that are written as text.
            qualifier: Any = get_origin(hint)
            required = qualifier is not NotRequired and name in self.kind.__required_keys__
            yield Field(name, name, _unqualified(hint), required or qualifier is Required)

    def _dataclass_fields(self) -> Iterator[Field]:
        fields = dataclasses.fields(self.kind)
        hints = self._hints([each.name for each in fields])
        for each in fields:
            default = NODEFAULT if each.default is dataclasses.MISSING else each.default
            factory = None if each.default_factory is dataclasses.MISSING else each.default_factory
            required = default is NODEFAULT and factory is None
            hint = _unqualified(hints[each.name])
            yield Field(
                each.name,
                each.name,
                hint,
                required,
                default,
                factory,
                is_compared=each.compare,
            )

    def _tuple_fields(self) -> Iterator[Field]:
        for name, hint in self._hints(self.kind._fields).items():
            default = self.kind._field_defaults.get(name, NODEFAULT)
            yield Field(name, name, hint, default is NODEFAULT, default)

    def _attrs_fields(self) -> Iterator[Field]:
        from attr import NOTHING

        hints = self._hints([each.name for each in self.kind.__attrs_attrs__])
        for each in self.kind.__attrs_attrs__:
            hint = _unqualified(hints[each.name])
            if hint is Any and not isinstance(each.type, str | None):  # `attr.ib(type=int)`
                hint = each.type
            required = each.default is NOTHING
            factory = getattr(each.default, "factory", None)
            default = NODEFAULT if required or factory else each.default
            yield Field(
                each.name,
                each.name,
                hint,
                required,
                default,
                factory,
                is_compared=each.eq,
            )

    def _hints(self, names: list[str]) -> dict[str, Any]:
        """Return the annotations of these fields, with their type variables filled in."""
        try:
            hints = get_type_hints(self.kind, include_extras=True)
        except (NameError, AttributeError, TypeError, SyntaxError):
            hints = {name: self._single_hint(name) for name in names}
        return {name: self._filled_in(name, hints.get(name, Any)) for name in names}

    def _single_hint(self, name: str) -> Any:
        try:
            return hint_of(self.kind, name, Any)
        except UnreadableHintError as exc:
            self.unreadable = str(exc)
            return Any

    def _filled_in(self, name: str, hint: Any) -> Any:
        if self.is_dict:
            return _filled_in_dict(self.hint, name, hint)
        owner = next((each for each in self.kind.__mro__ if name in annotations_of(each)), None)
        inherited = substituted(hint, types_for(self.kind, owner or self.kind))
        return substituted(inherited, _arguments_of(self.hint))


def _filled_in_dict(owner: Any, name: str, hint: Any) -> Any:
    """Fill in the variables of a TypedDict's field. Its bases are not among `__mro__`."""
    for base in getattr(get_origin(owner) or owner, "__orig_bases__", ()):
        kind = get_origin(base) or base
        if _is_typed_dict(kind) and name in annotations_of(kind):
            hint = _filled_in_dict(base, name, hint)
            break
    return substituted(hint, _arguments_of(owner))


def _with_self(hint: Any, owner: Any) -> Any:
    """Return a hint with a class in place of `Self`."""
    if hint is Self:
        return owner
    arguments = tuple(_with_self(each, owner) for each in get_args(hint))
    if all(map(is_, arguments, get_args(hint))) or get_origin(hint) is Callable:
        return hint
    origin: Any = Union if get_origin(hint) in UNIONS else get_origin(hint)
    return origin[arguments]


def _arguments_of(hint: Any) -> dict[Any, Any]:
    variables = getattr(get_origin(hint), "__parameters__", ())
    return dict(zip(variables, get_args(hint), strict=False))


def _unqualified(hint: Any) -> Any:
    """Return the hint of a field without `Required`, `NotRequired`, `ReadOnly` and `Final`."""
    qualifiers = ("Required", "NotRequired", "ReadOnly", "Final")
    origin = get_origin(hint)
    if not isinstance(origin, type) and getattr(origin, "__name__", "") in qualifiers:
        return _unqualified(get_args(hint)[0])
    if hasattr(hint, "__metadata__") and _unqualified(hint.__origin__) is not hint.__origin__:
        return origin[(_unqualified(hint.__origin__), *hint.__metadata__)]
    return Any if hint is Final else hint


def _read_paths(name: str, alias: Any, config: Any) -> tuple[KeyPath, ...]:
    """Return where Pydantic looks for a field; see "Alias" among the concepts in its manual."""
    if alias is None or not config.get("validate_by_alias", True):
        return ((name,),)
    paths = [tuple(getattr(each, "path", [each])) for each in getattr(alias, "choices", [alias])]
    if config.get("populate_by_name") or config.get("validate_by_name"):
        paths.append((name,))
    return tuple(paths)


def found_at(data: Any, path: KeyPath, otherwise: Any) -> Any:
    """Return the value of a map at a key, or at the end of an `AliasPath`."""
    try:
        for key in path:
            data = data[key]
    except (LookupError, TypeError):
        return otherwise
    return data


def put(data: Any, path: KeyPath, value: Any) -> None:
    """Store a value in a map, at a key or at the end of an `AliasPath`."""
    key = path[0]
    if isinstance(key, int):
        data += [None] * (max(key + 1, -key) - len(data))
    if len(path) == 1:
        data[key] = value
        return
    kind = list if isinstance(path[1], int) else dict
    if not isinstance(data[key] if isinstance(key, int) else data.get(key), kind):
        data[key] = kind()
    put(data[key], path[1:], value)


def _is_typed_dict(kind: Any) -> bool:
    """Return True for a TypedDict; `typing.is_typeddict` misses that of typing_extensions."""
    return isinstance(kind, type) and issubclass(kind, dict) and hasattr(kind, "__total__")


def record_of(hint: Any) -> Record | None:
    """Return the description of a class that is sent as its fields; None for any other hint."""
    try:
        return _kept_record(hint)
    except TypeError:  # a type argument has no hash
        return _kept_record.__wrapped__(hint)


@lru_cache(maxsize=KEPT_MAX)
def _kept_record(hint: Any) -> Record | None:
    kind = get_origin(hint) or hint
    if not isinstance(kind, type):
        return None
    marks = (
        "__dataclass_fields__",
        "__struct_config__",
        "__attrs_attrs__",
        "__pydantic_validator__",
    )
    is_named_tuple = issubclass(kind, tuple) and hasattr(kind, "_field_defaults")
    is_record = is_named_tuple or _is_typed_dict(kind) or any(hasattr(kind, each) for each in marks)
    return Record(hint) if is_record else None


def held(value: Any, name: str, otherwise: Any) -> Any:
    """Return a field of an object, without the warning that Pydantic gives for a deprecated one."""
    if hasattr(value, "__pydantic_fields_set__") and name in value.__dict__:
        return value.__dict__[name]
    return getattr(value, name, otherwise)


def objects_in(value: Any) -> Iterator[Any]:
    """Yield a value, and once each part of it that is no built-in scalar."""
    left, seen = [value], {id(value)}
    for each in left:
        yield each
        parts: Any = ()
        if isinstance(each, list | tuple | set | frozenset | deque):
            parts = each
        elif isinstance(each, Mapping):
            parts = [*each, *each.values()]
        elif record := record_of(type(each)):
            parts = [held(each, name, None) for name in record.fields]
            parts.append(getattr(each, "model_extra", None))
        for part in parts:
            if type(part) not in SCALARS and id(part) not in seen:
                seen.add(id(part))
                left.append(part)


def holds(value: Any, test: Callable[[Any], bool]) -> bool:
    """Return True if one of the `objects_in` a value passes a test."""
    return any(map(test, objects_in(value)))
