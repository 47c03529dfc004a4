"""Describes the contract of a typed service as a `Service`.

Outside of Pydantic's parts it follows the forms, which decide how a value travels. Within them it
follows the annotations.
"""

import contextlib
import enum
import inspect
import sys
from collections.abc import Callable, Iterable, Mapping
from itertools import count
from pathlib import PurePath
from types import NoneType, SimpleNamespace
from typing import Any, ForwardRef, Literal, TypeVar, get_args, get_type_hints

from msgspec import NODEFAULT, UNSET, Meta, UnsetType
from msgspec.structs import replace

from libevrpc.call.contract import Contract, MethodContract
from libevrpc.call.exceptions.declared import DeclaredError
from libevrpc.call.interface.defaults import concealed, constant
from libevrpc.call.interface.format import (
    FACTORY,
    HIDDEN,
    ONLY_IN_RESULTS,
    UNREADABLE,
    UNSTATED,
    Class,
    Enum,
    Error,
    Field,
    Method,
    Position,
    Service,
    Type,
)
from libevrpc.call.interface.marks import options_for, with_marks, with_rules
from libevrpc.encoding.hints import (
    UNIONS,
    Hint,
    bare,
    hint_or,
    is_alias,
    marks_of,
    one_layer_less,
    origin_of,
    shown,
    signature_of,
)
from libevrpc.encoding.typed import containers, forms, records
from libevrpc.encoding.typed.builder import form_of
from libevrpc.encoding.typed.choices import ChoiceForm
from libevrpc.encoding.typed.definitions import hidden_fields
from libevrpc.encoding.typed.libraries import ARRAYS, MAPS, describes_field
from libevrpc.encoding.typed.other_types import BYTES, SCALARS, is_array, is_field_info, is_model
from libevrpc.encoding.typed.own_types import REGISTERED
from libevrpc.encoding.typed.places import hints_in, place_of
from libevrpc.encoding.typed.record_form import RecordForm
from libevrpc.encoding.typed.records import Config, Record, record_of

_BOTH: tuple[Position, ...] = ("requests", "results")
_OWN_FORMS = ("bytes", "timedelta", "any")
"""Pydantic writes these kinds otherwise than msgspec, as it does the keys of a dict."""
_STRANGE_VALUES = {str: ("libevrpc: no member",), int: (2**62, -(2**62))}


def describe_contract(
    name: str, contract: Contract, functions: Mapping[str, Callable[..., Any] | None], reveals: bool
) -> Service:
    """Return the interface of a service.

    Args:
        functions: the implementation of each method, whose defaults apply; None: it has none.
        reveals: a default that the contract does not have is included, at least as a digest.
    """
    types = _Types()
    methods = {}
    for key, function in sorted(functions.items()):
        if function is not None:
            methods[key] = _method(contract.methods[key], function, types, reveals)
    declared = contract.errors.by_class
    errors = {}
    for error in sorted(declared.values(), key=lambda each: each.name):
        bases = tuple(each.__name__ for each in error.kind.__mro__[1:] if each in declared)
        errors[error.name] = Error(error.code.name, _error_fields(error, types), bases)
    types.finish()
    classes, enums = dict(sorted(types.classes.items())), dict(sorted(types.enums.items()))
    service = Service(name, methods=methods, errors=errors, classes=classes, enums=enums)
    if contract.key is None:
        return service
    return replace(service, key=contract.key.path, spill=contract.key.spill)


def _method(
    method: MethodContract, function: Callable[..., Any], types: _Types, reveals: bool
) -> Method:
    declared = {**method.signature.parameters, **signature_of(function).parameters}
    parameters = []
    for name, hint in method.hints.items():
        field = Field(name, types.of(hint), required=name in method.required)
        if not field.required:
            default = constant(declared[name].default)
            is_public = default == constant(method.signature.parameters[name].default)
            if not (is_public or reveals or default == UNSTATED):
                default = HIDDEN  # It may be a secret, which a digest would let readers guess.
            elif not (is_public or isinstance(default, int | float | None) or default == UNSTATED):
                default = concealed(default)  # A report of `breaking` may go to a public log.
            field = replace(field, default=default, left_out_of=_BOTH[:1])
        parameters.append(field)
    item = types.of(get_args(method.item.hint)[0]) if method.stream_name else None
    return Method(types.of(method.result.hint), tuple(parameters), item, method.streams.responses)


def _error_fields(error: DeclaredError, types: _Types) -> tuple[Field, ...]:
    """Describe the fields of an exception. One is required if an object would otherwise lack it."""
    parameters = signature_of(error.kind.__init__).parameters
    fields = []
    for name, hint in error.hints.items():
        has_default = name in parameters and parameters[name].default is not inspect.Parameter.empty
        required = not (has_default or hasattr(error.kind, name))
        fields.append(Field(name, types.of(hint), required))
    return tuple(fields)


class _Types:
    """Describes the types of one service, and collects the classes and enums that they name.

    An argument `config` has the options that apply within a part of Pydantic; None: it is none.
    """

    def __init__(self) -> None:
        self.classes: dict[str, Class] = {}
        self.enums: dict[str, Enum] = {}
        self._names: dict[object, str] = {}
        # Classes wait here, since a long chain of them would exceed the limit of recursion.
        self._waiting: list[tuple[str, Callable[[], Class]]] = []
        self._unfolding: list[Hint] = []

    def of(self, hint: Hint) -> Type:
        """Describe the hint of a whole value."""
        return self._of_form(form_of(hint))

    def finish(self) -> None:
        """Describe all classes that have been named."""
        for name, describe in self._waiting:  # It grows.
            self.classes[name] = describe()

    def _of_form(self, form: forms.Form) -> Type:
        if isinstance(form, forms.PydanticForm):
            return self._of_hint(form.hint, {})
        if isinstance(form, RecordForm):
            found = self._named_class(form.record, None, lambda: self._class_of_form(form))
        else:
            found = self._around(form, tuple(map(self._of_form, form.parts)))
        return with_marks(found, form.constraints)

    def _around(self, form: forms.Form, parts: tuple[Type, ...]) -> Type:
        """Describe a form whose parts have been described."""
        kind = origin_of(bare(form.hint))
        match form:
            case ChoiceForm():  # The form of a member may depend on the other members.
                marked = with_marks(_union(parts), marks_of(form.hint))
                return with_rules(marked, {}, is_opaque=True)
            case containers.UnionForm():
                return _union(parts)
            case containers.TupleForm():
                return Type("tuple", parts=parts)
            case containers.ArrayForm():
                return Type(_array_kind(form.make), parts=parts)
            case containers.MapForm():
                return Type("dict", parts=parts)
            case forms.ConvertedForm() if kind in REGISTERED:
                return with_rules(parts[0], {}, [f"the conversion of {kind.__name__}"])
            case forms.AnyForm():
                return Type("any")
            case _:
                return self._single(bare(form.hint))

    def _of_hint(self, hint: Hint, config: Config) -> Type:
        """Describe a hint that Pydantic reads."""
        record = record_of(hint)
        if is_alias(hint) or (record and record.is_root_model):
            return self._unfolded(hint, config)
        if (inner := one_layer_less(hint)) is not hint:
            return with_marks(self._of_hint(inner, config), _without_meta(marks_of(hint)))
        if isinstance(hint, TypeVar):
            return _union([self._of_hint(each, config) for each in place_of(hint).members])
        if record:
            own = getattr(record.kind, "__pydantic_config__", config)
            options = record.config if record.is_pydantic else own
            return self._named_class(record, options, lambda: self._class_of_hints(record, options))
        found = self._generic(hint, config)
        has_own_keys = found.kind == "dict" and found.parts[0].kind != "str"
        found = replace(found, by_pydantic=has_own_keys or found.kind in _OWN_FORMS)
        return with_rules(found, options_for(found.kind, config))

    def _generic(self, hint: Hint, config: Config) -> Type:
        kind = origin_of(hint)
        if kind is Literal:
            return self._single(hint)
        arguments = [each for each in get_args(hint) if each not in (..., UnsetType)]
        parts = tuple(self._of_hint(each, config) for each in arguments)
        anything = Type("any", by_pydantic=True)
        if kind in UNIONS:
            return _union(parts)
        if kind is tuple and ... not in get_args(hint) and hasattr(hint, "__args__"):
            return Type("tuple", parts=parts)
        if isinstance(kind, type) and kind in ARRAYS:
            return Type(_array_kind(ARRAYS[kind]), parts=parts or (anything,))
        if kind in MAPS:
            return Type("dict", parts=parts or (anything, anything))
        found = self._single(hint)
        return replace(found, parts=parts) if found.kind == "other" else found

    def _unfolded(self, hint: Hint, config: Config) -> Type:
        """Describe an alias or a root model as what it stands for. Either may contain itself."""
        if hint in self._unfolding:
            return Type("other", shown(hint), is_opaque=True)
        self._unfolding.append(hint)
        if record := record_of(hint):
            whole = self._class_of_hints(record, record.config)
            found = with_rules(whole.fields[0].type, whole.limits, whole.code, whole.is_opaque)
        else:
            found = self._of_hint(_value_of_alias(hint), config)
        self._unfolding.pop()
        return found

    def _single(self, hint: Hint) -> Type:
        """Describe a type without parts."""
        kind = origin_of(hint)
        if kind in (Any, object):
            return Type("any")
        if kind in (None, NoneType):
            return Type("None")
        if kind is Literal:
            return self._literal(get_args(hint))
        if isinstance(hint, str | ForwardRef):
            return Type(UNREADABLE, is_opaque=True)
        if not isinstance(kind, type):
            return Type("other", shown(hint), is_opaque=True)
        if issubclass(kind, enum.Enum):
            return self._named_enum(kind, kind.__name__, _enum(kind))
        if is_array(kind):
            from libevrpc.encoding.typed.arrays import dimensions_of, dtypes_of

            limits = {"dimensions": count} if (count := dimensions_of(hint)) else {}
            return Type("ndarray", values=dtypes_of(hint), limits=limits)
        if issubclass(kind, PurePath):
            return Type("Path")
        if kind in SCALARS:
            return Type("bytes" if kind in BYTES else kind.__name__)
        return Type("other", kind.__qualname__, is_opaque=True)

    def _literal(self, values: tuple[Any, ...]) -> Type:
        parts = []
        for kind in dict.fromkeys(map(type, values)):
            alike: tuple[Any, ...] = tuple(each for each in values if type(each) is kind)
            if issubclass(kind, enum.Enum):
                members = Enum({each.name: constant(each) for each in alike})
                parts.append(self._named_enum((kind, *alike), f"Literal[{kind.__name__}]", members))
            elif kind is NoneType:
                parts.append(Type("None"))
            else:
                is_opaque = kind not in (str, int, bool)
                parts.append(
                    Type("literal", values=tuple(map(constant, alike)), is_opaque=is_opaque)
                )
        return _union(parts)

    def _named_enum(self, identity: object, wanted: str, described: Enum) -> Type:
        name = self._name_for(identity, wanted)
        self.enums[name] = described
        kinds = set(map(type, described.members.values()))
        return Type("enum", name, is_opaque=kinds not in ({str}, {int}))

    def _named_class(
        self, record: Record, config: Config | None, describe: Callable[[], Class]
    ) -> Type:
        classes = [e for e in hints_in(record.hint, in_records=False) if isinstance(e, type)]
        identity = (*classes, repr(record.hint), repr(config))  # Not every hint has a hash.
        is_new = identity not in self._names
        name = self._name_for(identity, shown(record.hint))
        if is_new:
            self._waiting.append((name, describe))
        return Type("class", name)

    def _name_for(self, identity: object, wanted: str) -> str:
        """Return the name of a class or an enum. It gets a number if another one has that name."""
        if identity not in self._names:
            names = (wanted if number == 1 else f"{wanted} ({number})" for number in count(1))
            self._names[identity] = next(each for each in names if each not in self._names.values())
        return self._names[identity]

    def _class_of_form(self, form: RecordForm) -> Class:
        record = form.record
        parts = dict(zip(form.fields, form.parts, strict=False))
        fields = []
        if record.tag:
            key, tag = record.tag
            default = UNSET if record.is_array else tag
            fields.append(Field(key, self._literal((tag,)), record.is_array, default))
        for field in record.fields.values():
            # The form of a union's member has no part for its tag.
            found = self._of_form(parts[field]) if field in parts else self.of(field.hint)
            found = with_rules(found, {}, [ONLY_IN_RESULTS] * (not field.is_in_init))
            fields.append(_field(record, field, found, field in form.unfit_defaults))
        extra, limits = _extra_of(record, {})
        return Class(tuple(fields), record.is_array, extra, limits, _code_of(record))

    def _class_of_hints(self, record: Record, config: Config) -> Class:
        fields = []
        for field in record.fields.values():
            # Pydantic also finds the local names of the function that has defined a model.
            hint = record.unreadable if record.unreadable and field.hint is Any else field.hint
            found = with_marks(self._of_hint(hint, config), _without_meta(field.marks))
            code = ["a validator"] * field.has_validator + ["a serializer"] * len(field.serializers)
            code += ["exclude_if"] * bool(field.exclude_if)
            code += ["init=False"] * (not field.is_in_init)
            found = with_rules(found, {}, code, bool(field.serializers))
            place = place_of(field.hint)
            is_unfit = field.default is None and not (place.is_open or NoneType in place.classes)
            fields.append(_field(record, field, found, is_unfit))
        for name, computed in record.computed_fields.items():
            hint = hint_or(getattr(computed.wrapped_property, "fget", None), "return", Any)
            found = self._of_hint(hint, config)
            fields.append(Field(name, found, alias=_alias(name, computed.alias), role="computed"))
        extra, limits = _extra_of(record, config)
        is_opaque = _hides_its_form(record, config)
        return Class(tuple(fields), record.is_array, extra, limits, _code_of(record), is_opaque)


def _extra_of(record: Record, config: Config) -> tuple[Any, dict[str, Any]]:
    """Return what a class does with unknown fields, and its limits."""
    limits = options_for("class", config)
    if record.is_dict and record.extra is not NODEFAULT:
        return "allow", limits | {"extra fields": shown(record.extra)}
    extra = "forbid" if record.forbids_unknown else config.get("extra") or "ignore"
    if extra == "allow" and (hint := hint_or(record.kind, "__pydantic_extra__", None)):
        limits["extra fields"] = shown(hint).removesuffix(" | None")
    return extra, limits


def _field(record: Record, field: records.Field, found: Type, has_unfit_default: bool) -> Field:
    """Describe a field of a class, given its type."""
    default: Any = UNSET
    if field.may_vary:
        default = FACTORY
    elif (value := field.make_default()) is not NODEFAULT and value is not UNSET:
        is_hidden = field.name in hidden_fields(record) and not field.starts_empty
        default = HIDDEN if is_hidden else constant(value)
    left_out_of: tuple[Position, ...] = ()
    is_omitted = record.omits_defaults and not field.may_vary
    if is_omitted or default is UNSET or has_unfit_default or field.exclude_if:
        left_out_of = _BOTH
    elif field.is_excluded or (is_model(record.kind) and _is_remade(record, field)):
        left_out_of = ("requests",)
    reads = tuple(".".join(map(str, path)) for path in field.read_paths)
    return Field(
        field.name,
        found,
        field.required,
        default,
        _alias(field.name, field.key),
        () if reads == (field.key,) else reads,
        () if field.required else left_out_of,
        "excluded" if field.is_excluded else "",
    )


def _is_remade(record: Record, field: records.Field) -> bool:
    """Return True if a proxy may leave a model's unset field to the server's default."""
    from libevrpc.encoding.typed.models.remade import defaults_of  # loads Pydantic

    return not field.may_vary or defaults_of(record).get(field.name) is not None


def _value_of_alias(hint: Hint) -> Hint:
    """Return what an alias stands for, with the names in quotes looked up as far as possible."""
    alias, value = origin_of(hint), one_layer_less(hint)
    known = getattr(sys.modules.get(alias.__module__), "__dict__", {})
    holder = SimpleNamespace(__annotations__={"value": value})
    with contextlib.suppress(NameError):
        return get_type_hints(holder, known, {alias.__name__: alias}, include_extras=True)["value"]
    return value


def _without_meta(marks: Iterable[object]) -> list[object]:
    """Return the marks that Pydantic may honour: all but the constraints of msgspec."""
    return [each for each in marks if not isinstance(each, Meta)]


def _alias(name: str, key: str | None) -> str:
    return key if key and key != name else ""


def _code_of(record: Record) -> tuple[str, ...]:
    """Name the kinds of the program's functions that see a whole object."""
    kind = record.kind
    # Pydantic's own `model_post_init` only sets the private attributes.
    of_model = getattr(kind, "model_post_init", None)
    is_own = of_model and not getattr(of_model, "__module__", "").startswith("pydantic.")
    has_post_init = record.has_post_init or is_own
    code = ["__post_init__"] if has_post_init else []
    if getattr(kind, "__pydantic_custom_init__", False):
        code.append("__init__")
    return (*code, *["a model validator"] * record.model_validator_count)


def _hides_its_form(record: Record, config: Config) -> bool:
    """Return True for a class in a part of Pydantic whose keys need not be those of its fields."""
    fields = record.fields.values()
    if record.has_model_serializer or any(len(p) > 1 for each in fields for p in each.read_paths):
        return True
    makers = (each for each in record.kind.__mro__ if "__get_pydantic_core_schema__" in vars(each))
    if any(not each.__module__.startswith("pydantic.") for each in makers):
        return True
    if record.is_pydantic:  # Only such a class shows the aliases that its fields get.
        return False
    has_aliases = any(is_field_info(each.default) or describes_field(each.hint) for each in fields)
    return has_aliases or "alias_generator" in config


def _enum(kind: type[enum.Enum]) -> Enum:
    members = {name: constant(each) for name, each in kind.__members__.items()}
    makers = (each for each in kind.__mro__ if "_missing_" in vars(each))
    has_missing = next(makers).__module__ != "enum"
    fallback = _fallback_of(kind) if has_missing else ""
    return Enum(members, issubclass(kind, enum.Flag), has_missing, fallback)


def _fallback_of(kind: type[enum.Enum]) -> str:
    """Return the name of the one member that `_missing_` makes of strange values; else nothing."""
    with contextlib.suppress(Exception):  # The program's `_missing_` refuses them in its own way.
        [value_kind] = {type(each.value) for each in kind}
        [member] = set(map(kind, _STRANGE_VALUES[value_kind]))
        if kind.__members__.get(member.name) is member:
            return member.name
    return ""


def _array_kind(made: type) -> str:
    return "set" if made in (set, frozenset) else "list"


def _union(parts: Iterable[Type]) -> Type:
    """Return the union of types, without inner unions and repetitions."""
    members: list[Type] = []
    for part in parts:
        for each in part.parts if part.kind == "union" else (part,):
            if each not in members:
                members.append(each)
    return members[0] if len(members) == 1 else Type("union", parts=tuple(members))
