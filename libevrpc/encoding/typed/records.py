"""`Record`: describes a class that is sent as its fields, whichever library has made it."""

import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property, lru_cache
from operator import is_
from types import get_original_bases
from typing import Any, Final, Literal, Never, NoReturn, NotRequired, Required, Self, get_args

import msgspec
from msgspec import NODEFAULT

from libevrpc.encoding.hints import (
    UNIONS,
    Hint,
    UnreadableHintError,
    annotations_of,
    bare,
    bound_to,
    hint_of,
    hint_or,
    origin_of,
    substituted,
    types_for,
    union_of,
)
from libevrpc.encoding.typed.other_types import (
    FieldInfo,
    Plain,
    Value,
    is_model,
    is_pydantic_class,
    pydantic_fields,
)

KEPT_MAX: Final = 8192
"""Entries of each cache of facts about types."""
KeyPath = tuple[str | int, ...]
"""The keys and indexes that lead to a field in a map. Only an `AliasPath` has more than one."""
Config = Mapping[str, Any]
"""The configuration of a class of Pydantic."""
_ANNOTATION_ERRORS = (NameError, AttributeError, TypeError, SyntaxError)
"""What evaluating an annotation raises if it is imported only for a type checker, for example."""
_QUALIFIERS = ("Required", "NotRequired", "ReadOnly", "Final")
_RECORD_ATTRIBUTES = (
    "__dataclass_fields__",
    "__struct_config__",
    "__attrs_attrs__",
    "__pydantic_validator__",
)


@dataclasses.dataclass(frozen=True, slots=True, eq=False, repr=False)
class Field:
    """One field of a record.

    Attributes:
        name: of the attribute.
        key: under which the class writes it.
        read_paths: where a class of Pydantic looks for it, in order.
        is_compared: False for a field with `compare=False`.
        is_in_init: False for a field with `init=False`, which no caller can set.
        marks: what Pydantic has taken out of its `Annotated` and its `Field(...)`.
        has_validator: a method of its model validates it.
        serializers: the marks and the methods of its model that write it.
        is_excluded: its model never writes it.
        exclude_if: tells for a value whether a result leaves it out.
    """

    name: str
    key: str
    hint: Hint
    required: bool
    default: Value = NODEFAULT
    factory: Callable[[], Value] | None = None
    read_paths: tuple[KeyPath, ...] = ()
    is_compared: bool = True
    is_in_init: bool = True
    marks: tuple[object, ...] = ()
    has_validator: bool = False
    serializers: tuple[object, ...] = ()
    is_excluded: bool = False
    exclude_if: Callable[[Value], bool] | None = None

    @property
    def stays_local(self) -> bool:
        """Whether an argument leaves it out. A union needs even an excluded tag."""
        return self.is_excluded and not (self.required or self.is_tag)

    @property
    def is_tag(self) -> bool:
        """Whether it is a `Literal` with one value, by which a union may choose its class."""
        return len(literals_of(self.hint)) == 1

    @property
    def read_path(self) -> KeyPath:
        """Where a sender puts the field so that the class finds it."""
        if self.read_paths and (self.key,) not in self.read_paths:
            return self.read_paths[0]
        return (self.key,)

    @property
    def starts_empty(self) -> bool:
        """Whether its factory makes the same value in every process: an empty container."""
        return self.factory in (list, dict, set, tuple, frozenset)

    @property
    def may_vary(self) -> bool:
        """Whether its factory may make another value each time, as `uuid4` does."""
        return self.factory is not None and not self.starts_empty

    def make_default(self) -> Value:
        """Return the value of the field if it is not sent; NODEFAULT if it has none."""
        if self.factory is None:
            return self.default
        return self.factory()


class Record:
    """A dataclass, attrs class, Struct, TypedDict, NamedTuple or model. Immutable, any thread.

    Attributes:
        hint: the class, with its type arguments if it is generic.
        kind: the class without type arguments.
        fields: by the names of their attributes.
        is_dict: its objects are dicts, since it is a TypedDict.
        is_array: it is sent as an array, as a NamedTuple is.
        has_attributes: it is a dataclass or an attrs class, which hold their fields as attributes.
        unreadable: why an annotation cannot be read, which then counts as `Any`; empty: all can.
        config: that of a class of Pydantic.
        tag: the key and the value by which a Struct differs from others in a union.
        extra: the hint of its undeclared keys, if it keeps them; else NODEFAULT.
        has_newer_hints: it uses `Self`, `ReadOnly`, `closed` or a default of a type parameter,
            which msgspec does not read.
        has_post_init: making an object runs a `__post_init__`, or validators of attrs.
        computed_fields: Pydantic's description of each, by its name.
        model_validator_count: how many validators see the whole model.
        looks_at_input: one of them sees the input before its fields are read.
        has_model_serializer: a method writes the whole model.
    """

    def __init__(self, hint: Hint) -> None:
        self.hint = hint
        self.kind = kind = origin_of(hint)
        self.unreadable = ""
        self.is_pydantic = is_pydantic_class(kind)
        self.is_root_model = bool(getattr(kind, "__pydantic_root_model__", False))
        self.is_dict = _is_typed_dict(kind)
        self.config: Config = {}
        if self.is_pydantic:
            self.config = getattr(kind, "model_config", getattr(kind, "__pydantic_config__", {}))
        computed = self._decorated("computed_fields").items()
        self.computed_fields: dict[str, FieldInfo] = {name: each.info for name, each in computed}
        validators = self._decorated("model_validators").values()
        self.model_validator_count = len(validators)
        self.looks_at_input = any(each.info.mode != "after" for each in validators)
        self.has_model_serializer = bool(self._decorated("model_serializers"))

        self.is_struct = hasattr(kind, "__struct_config__")
        self.is_array = issubclass(kind, tuple)
        self.forbids_unknown = self.is_array
        self.omits_defaults = False
        self.tag: tuple[str, Value] | None = None
        if self.is_struct:
            options = kind.__struct_config__
            self.is_array = options.array_like
            self.forbids_unknown = options.forbid_unknown_fields
            self.omits_defaults = options.omit_defaults
            if options.tag_field:
                self.tag = (options.tag_field, options.tag)
        is_other = self.is_pydantic or self.is_dict or self.is_struct or self.is_array
        self.has_attributes = not is_other

        self._validated = [each for each in getattr(kind, "__attrs_attrs__", ()) if each.validator]
        self._post_init = getattr(kind, "__post_init__", getattr(kind, "__attrs_post_init__", None))
        self.has_post_init = bool(self._post_init or self._validated)

        self.extra: Hint = NODEFAULT
        if self.is_dict:
            self.extra = _extra_items(hint)
            if self.extra in (Never, NoReturn):
                self.extra, self.forbids_unknown = NODEFAULT, True
        elif self.config.get("extra") == "allow":
            held = hint_or(kind, "__pydantic_extra__", Any)
            self.extra = get_args(held)[1] if origin_of(held) is dict and get_args(held) else Any
        self.has_newer_hints = bool(
            getattr(kind, "__readonly_keys__", ())
            or (self.is_dict and self.forbids_unknown)
            or any(map(_arguments_of, kind.__mro__))
        )
        self.fields: dict[str, Field] = {}
        for field in self._fields():
            declared = _unqualified(field.hint)
            field_hint = _with_self(declared, hint)
            self.has_newer_hints |= field_hint is not declared
            self.fields[field.name] = dataclasses.replace(field, hint=field_hint)

    def _decorated(self, group: str) -> dict[str, Any]:
        """Return the methods that have one kind of Pydantic's decorators, by their names."""
        if not self.is_pydantic:
            return {}
        return dict(getattr(self.kind.__pydantic_decorators__, group))

    @cached_property
    def read_keys(self) -> frozenset[object]:
        """The keys of a map under which it looks for any of its fields."""
        fields = self.fields.values()
        return frozenset(path[0] for each in fields for path in (each.read_path, *each.read_paths))

    @property
    def reads_its_keys(self) -> bool:
        """Whether it reads each field from the key under which it writes that field."""
        return all(each.read_path == (each.key,) for each in self.fields.values())

    def tag_map(self) -> dict[str, Value]:
        """Return a new map with what is sent before the fields: the tag of a Struct, or nothing."""
        if self.tag is None:
            return {}
        key, tag = self.tag
        return {key: tag}

    def omits(self, field: Field, value: Value) -> bool:
        """Return True if a Struct with `omit_defaults` leaves this value of a field out."""
        if not self.omits_defaults or self.is_array:
            return False
        is_empty = field.starts_empty and type(value) is type(field.make_default()) and not value
        return value is field.default or is_empty

    def make(self, values: dict[str, Value]) -> Value:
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

    # -- the fields, as each library describes them ---------------------------------------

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
        if self.is_array:
            return self._tuple_fields()
        return self._attrs_fields()

    def _pydantic_fields(self) -> Iterator[Field]:
        if is_model(self.kind) and pydantic_fields(self.kind):
            self.kind.model_rebuild(raise_errors=False)  # it may name a class defined later
        for name, info in pydantic_fields(self.kind).items():
            default = NODEFAULT
            if not info.is_required() and info.default_factory is None:
                default = info.default
            serializers = list(filter(is_serializer, info.metadata))
            serializers += self._methods_for(name, "field_serializers")
            yield Field(
                name,
                info.serialization_alias or name,
                substituted(info.annotation, _arguments_of(self.hint)),
                info.is_required(),
                default,
                info.default_factory,
                _read_paths(name, info.validation_alias, self.config),
                marks=tuple(info.metadata),
                has_validator=bool(self._methods_for(name, "field_validators")),
                serializers=tuple(serializers),
                is_excluded=bool(info.exclude),
                exclude_if=info.exclude_if,
            )

    def _methods_for(self, name: str, group: str) -> list[object]:
        """Return the methods with one kind of Pydantic's decorators that apply to a field."""
        methods = []
        for method in self._decorated(group).values():
            if name in method.info.fields or "*" in method.info.fields:
                methods.append(method.func)
        return methods

    def _struct_fields(self) -> Iterator[Field]:
        try:
            fields = msgspec.structs.fields(self.hint)
        except _ANNOTATION_ERRORS as exc:
            self.unreadable = str(exc)
            names = zip(self.kind.__struct_fields__, self.kind.__struct_encode_fields__)  # noqa: B905
            fields = tuple(msgspec.structs.FieldInfo(name, key, Any) for name, key in names)
        for each in fields:
            factory = None if each.default_factory is NODEFAULT else each.default_factory
            hint = self._hint_of(each.name)
            yield Field(each.name, each.encode_name, hint, each.required, each.default, factory)

    def _dict_fields(self) -> Iterator[Field]:
        for name in annotations_of(self.kind):
            # `__required_keys__` misses the qualifiers of annotations that are written as text.
            qualifier = origin_of(hint := self._hint_of(name))
            required = qualifier is not NotRequired and name in self.kind.__required_keys__
            yield Field(name, name, hint, required or qualifier is Required)

    def _dataclass_fields(self) -> Iterator[Field]:
        for each in dataclasses.fields(self.kind):
            default = NODEFAULT if each.default is dataclasses.MISSING else each.default
            factory = None if each.default_factory is dataclasses.MISSING else each.default_factory
            required = default is NODEFAULT and factory is None
            hint = self._hint_of(each.name)
            options: Config = {"is_compared": each.compare, "is_in_init": each.init}
            yield Field(each.name, each.name, hint, required, default, factory, **options)

    def _tuple_fields(self) -> Iterator[Field]:
        for name in self.kind._fields:
            default = self.kind._field_defaults.get(name, NODEFAULT)
            yield Field(name, name, self._hint_of(name), default is NODEFAULT, default)

    def _attrs_fields(self) -> Iterator[Field]:
        from attr import NOTHING

        for each in self.kind.__attrs_attrs__:
            hint = self._hint_of(each.name)
            if hint is Any and not isinstance(each.type, str | None):  # `attr.ib(type=int)`
                hint = each.type
            required = each.default is NOTHING
            factory = getattr(each.default, "factory", None)
            default = NODEFAULT if required or factory else each.default
            options = {"is_compared": each.eq, "is_in_init": each.init}
            yield Field(each.name, each.name, hint, required, default, factory, **options)

    def _hint_of(self, name: str) -> Hint:
        """Return the annotation of a field. It is read alone, since another may be unreadable."""
        try:
            return _filled_in(self.hint, name, hint_of(self.kind, name, Any))
        except UnreadableHintError as exc:
            self.unreadable = str(exc)
            return Any


def _filled_in(owner: Hint, name: str, hint: Hint) -> Hint:
    """Fill in the variables of the class that declares a field, and then those of `owner`."""
    kind = origin_of(owner)
    if _is_typed_dict(kind):  # Its bases are not among `__mro__`.
        if bases := [each for each in _dict_bases(kind) if name in annotations_of(origin_of(each))]:
            hint = _filled_in(bases[0], name, hint)
    elif declaring := [each for each in kind.__mro__ if name in annotations_of(each)]:
        hint = substituted(hint, types_for(kind, declaring[0]))
    return substituted(hint, _arguments_of(owner))


def _dict_bases(kind: type) -> list[Hint]:
    return [each for each in get_original_bases(kind) if _is_typed_dict(origin_of(each))]


def _with_self(hint: Hint, owner: Hint) -> Hint:
    """Return a hint with a class in place of `Self`; the same object if it has no `Self`."""
    if hint is Self:
        return owner
    origin = origin_of(hint)
    arguments = tuple(_with_self(each, owner) for each in get_args(hint))
    if all(map(is_, arguments, get_args(hint), strict=False)) or origin is Callable:
        return hint
    if origin in UNIONS:
        return union_of(arguments)
    return origin[arguments]


def _arguments_of(hint: Hint) -> dict[Hint, Hint]:
    """Return the type that a generic hint gives to each variable of its class."""
    return bound_to(getattr(origin_of(hint), "__parameters__", ()), get_args(hint))


def _extra_items(hint: Hint) -> Hint:
    """Return a TypedDict's `extra_items`, which it may inherit; `Never` if closed (PEP 728)."""
    kind = origin_of(hint)
    extra = getattr(kind, "__extra_items__", NODEFAULT)
    if getattr(kind, "__closed__", None):
        return Never
    if extra is NODEFAULT or "NoExtraItems" in repr(extra):  # typing_extensions has its own
        inherited = map(_extra_items, _dict_bases(kind))
        extra = next((each for each in inherited if each is not NODEFAULT), NODEFAULT)
    return substituted(_unqualified(extra), _arguments_of(hint))


def _unqualified(hint: Hint) -> Hint:
    """Return the hint of a field without `Required`, `NotRequired`, `ReadOnly` and `Final`."""
    if hint is Final:
        return Any
    origin = origin_of(hint)
    # The names are compared, since typing_extensions has qualifiers of its own.
    if get_args(hint) and not isinstance(origin, type) and origin.__name__ in _QUALIFIERS:
        return _unqualified(get_args(hint)[0])
    if hasattr(hint, "__metadata__"):  # the qualifier may be within an `Annotated`
        inner = _unqualified(hint.__origin__)
        if inner is not hint.__origin__:
            return origin[(inner, *hint.__metadata__)]
    return hint


def _read_paths(name: str, alias: Any, config: Config) -> tuple[KeyPath, ...]:
    """Return where Pydantic looks for a field; see "Alias" among the concepts in its manual.

    Args:
        alias: a text, an `AliasPath`, an `AliasChoices` of both, or None.
    """
    if alias is None or not config.get("validate_by_alias", True):
        return ((name,),)
    paths = []
    for choice in getattr(alias, "choices", [alias]):
        paths.append(tuple(getattr(choice, "path", [choice])))
    if config.get("populate_by_name") or config.get("validate_by_name"):
        paths.append((name,))
    return tuple(paths)


def is_serializer(mark: object) -> bool:
    """Return True for a mark such as `PlainSerializer(str)`."""
    return type(mark).__name__.endswith("Serializer")


def literals_of(hint: Hint) -> tuple[Plain, ...]:
    """Return the values of a `Literal` as they are sent; nothing for any other hint."""
    if origin_of(bare(hint)) is not Literal:
        return ()
    return tuple(getattr(each, "value", each) for each in get_args(bare(hint)))


def _is_typed_dict(kind: Hint) -> bool:
    """Return True for a TypedDict; `typing.is_typeddict` misses that of typing_extensions."""
    return isinstance(kind, type) and issubclass(kind, dict) and hasattr(kind, "__total__")


def kept_by_hint[Made](make: Callable[..., Made]) -> Callable[..., Made]:
    """Keep what a function makes of a hint, if that has a hash.

    `A | B` equals `B | A` but is read otherwise, so the spelling counts too.
    """
    kept = lru_cache(maxsize=KEPT_MAX)(lambda hint, spelling, *more: make(hint, *more))

    def get(hint: Hint, *more: object) -> Made:
        if isinstance(hint, type):
            return kept(hint, "", *more)
        try:
            hash(hint)
        except TypeError:
            return make(hint, *more)
        return kept(hint, repr(hint), *more)

    return get


@kept_by_hint
def record_of(hint: Hint) -> Record | None:
    """Return the description of a class that is sent as its fields; None for any other hint."""
    kind = origin_of(hint)
    if not isinstance(kind, type):
        return None
    is_named_tuple = issubclass(kind, tuple) and hasattr(kind, "_field_defaults")
    has_fields = any(hasattr(kind, each) for each in _RECORD_ATTRIBUTES)
    return Record(hint) if has_fields or is_named_tuple or _is_typed_dict(kind) else None


def records_among(hints: Iterable[Hint]) -> list[Record]:
    """Return the records of those hints that have one."""
    return [record for hint in hints if (record := record_of(hint))]
