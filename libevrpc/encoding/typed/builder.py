"""Chooses the form of an annotation, and refuses annotations that cannot be carried.

Whatever msgspec can read stays with msgspec, and so has the same form with and without Pydantic.
Pydantic gets its own classes with the lists and dicts around them, and what msgspec cannot read.
"""

from __future__ import annotations

import copy
import dataclasses
import enum
import inspect
from collections import abc
from types import GenericAlias, NoneType
from typing import Annotated, Any, ForwardRef, Literal, TypeVar, Union, get_args, get_origin

import msgspec

from libevrpc.encoding.hints import UNIONS, is_alias, one_layer_less, shown
from libevrpc.encoding.typed.forms import (
    AnyForm,
    ArrayForm,
    ConvertedForm,
    Form,
    MapForm,
    PydanticForm,
    TupleForm,
    UnionForm,
    WireTypes,
    forms_in,
)
from libevrpc.encoding.typed.other_types import (
    SCALARS,
    has_pydantic,
    is_array,
    is_field_info,
    is_model,
)
from libevrpc.encoding.typed.own_types import REGISTERED, Conversion, conversion_of
from libevrpc.encoding.typed.parts import IMPORT_IT, hints_in, literals_of, place_of, records_in
from libevrpc.encoding.typed.record_form import RecordForm
from libevrpc.encoding.typed.records import Record, record_of
from libevrpc.errors import UsageError

_ARRAYS: dict[Any, type] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    frozenset: frozenset,
    tuple: tuple,
}
"""The class as which each kind of collection arrives."""
_MAPS = (dict, abc.Mapping, abc.MutableMapping)
_CONSTRAINTS = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz")
_HINT_ERRORS = (TypeError, ValueError, AttributeError, SyntaxError, NotImplementedError)
"""What msgspec raises for an annotation."""


def check_hint(hint: Any) -> None:
    """Refuse a hint that a typed service cannot have.

    Raises:
        UsageError: its values cannot be carried, or would not be validated as it says.
    """
    form = form_of(hint)
    if any(each.classes & {msgspec.Raw, msgspec.msgpack.Ext} for each in forms_in(form)):
        raise UsageError(
            "msgspec's Raw and Ext cannot be carried, since they differ in JSON and msgpack"
        )
    try:
        msgspec.json.Decoder(WireTypes(lambda form: Any).of(form))
    except NameError as exc:
        raise UsageError(f"{exc}; {IMPORT_IT}") from None
    except _HINT_ERRORS as exc:
        raise UsageError(f"{shown(hint)} cannot be carried: {exc}") from None


def check_parameter(hint: Any, default: Any) -> None:
    """Refuse what Pydantic's `Field(...)` cannot say about a parameter, as `check_hint` does."""
    if is_field_info(default) or _describes_field(hint):
        raise UsageError(
            "Pydantic's Field cannot give a parameter a default or an alias; write constraints as"
            " in `size: Annotated[int, Field(gt=0)] = 5`"
        )


def is_basic(hint: Any) -> bool:
    """Return True if a hint has only msgspec's own types, models and arrays of numpy."""
    builder = _Builder(False)
    try:
        builder.form(hint)
        if builder.is_basic:
            check_hint(hint)
    except UsageError:
        return False
    return builder.is_basic


def form_of(hint: Any, *, for_results: bool = False) -> Form:
    """Return the form of a hint. Raises as `check_hint`.

    Args:
        for_results: msgspec is to build no class that has a `__post_init__` or unfit defaults.
    """
    root = _Builder(for_results).form(hint)
    forms = forms_in(root)
    _spread_conversions(forms)
    for each in forms:
        if isinstance(each, PydanticForm) and (problem := _problem_for_pydantic(each)):
            raise UsageError(f"{each.label}{shown(each.hint)} cannot be carried: {problem}")
    for each in forms:
        if for_results and isinstance(each, RecordForm) and each.unfit_defaults:
            each.is_native = False
    _spread_conversions(forms)
    return root


def _spread_conversions(forms: list[Form]) -> None:
    """Let no form be native that contains one that is not. Classes may contain each other."""
    while outer := [
        each for each in forms if each.is_native and not all(p.is_native for p in each.parts)
    ]:
        for each in outer:
            each.is_native = False


def _problem_for_pydantic(form: PydanticForm) -> str:
    """Return why Pydantic cannot read a hint, or would ignore a part of it; empty: it can."""
    for each in hints_in(form.hint, in_models=False):
        if any(map(_is_constraint, _marks_of(each))):
            return "only Pydantic can read it, which ignores msgspec.Meta; use Pydantic's Field"
        if isinstance(each, type) and each in REGISTERED:
            return f"only Pydantic can read it, which ignores the registration of {each.__name__}"
    return form.adapter.problem


class _Builder:
    """Makes the forms within one hint.

    Attributes:
        is_basic: see the function of that name.
    """

    def __init__(self, for_results: bool) -> None:
        self._for_results = for_results
        self._records: dict[tuple[Record, Any], RecordForm] = {}
        self._converting: list[type] = []
        self._label = ""
        self.is_basic = True

    def form(self, hint: Any) -> Form:
        """Return the form of a hint, in which one adapter reads a whole list or dict of models."""
        return self._joined(self._single(hint))

    def _joined(self, form: Form) -> Form:
        if form.constraints or not form.parts or not isinstance(form.parts[-1], PydanticForm):
            return form
        if isinstance(form, ArrayForm) and form.make is list:
            return PydanticForm(GenericAlias(list, form.parts[0].hint), self._label)
        if isinstance(form, MapForm) and form.parts[0].hint is str:
            return PydanticForm(GenericAlias(dict, (str, form.parts[1].hint)), self._label)
        return form

    def _single(self, hint: Any) -> Form:
        hint = NoneType if hint is None else hint
        if one_layer_less(hint) is not hint:
            return self._wrapped(hint)
        if isinstance(hint, TypeVar):
            return self._single(hint.__bound__ or Any)
        if isinstance(hint, str | ForwardRef):
            raise self._refusal(f"the annotation {hint!r} cannot be read; {IMPORT_IT}")
        kind, arguments = get_origin(hint) or hint, get_args(hint)
        if kind in (Any, object):
            return AnyForm(hint)
        if kind in UNIONS:
            return self._union(hint)
        if conversion := conversion_of(kind):
            return self._converted(hint, conversion)
        if kind is Literal and any(isinstance(each, enum.Enum) for each in arguments):
            return self._converted(hint, _conversion_of_members(hint))
        if is_model(kind):
            self.is_basic &= all(each.reads_its_keys for each in records_in(hint))
            return PydanticForm(hint, self._label)
        if record := record_of(hint):
            return self._by_pydantic(hint) if _needs_pydantic(record) else self._record(record)
        if kind in _MAPS:
            return self._map(hint, *(arguments or (Any, Any)))
        if kind is tuple and ... not in arguments and hasattr(hint, "__args__"):
            return TupleForm(hint, tuple, list(map(self.form, arguments)))
        if isinstance(kind, type) and kind in _ARRAYS:
            return self._array(hint, kind, arguments[0] if arguments else Any)
        return self._scalar(hint, kind)

    def _scalar(self, hint: Any, kind: Any) -> Form:
        if kind in (msgspec.Raw, msgspec.msgpack.Ext):  # see `check_hint`
            return Form(hint)
        if kind is Literal or isinstance(kind, enum.EnumType):
            problem = _problem_with(hint)
            return self._by_pydantic(hint, problem) if problem else Form(hint)
        if inspect.isroutine(kind):  # Pydantic would call it with what it receives
            raise self._refusal(f"{shown(hint)} cannot be carried: it is a function")
        is_known = isinstance(kind, type) and (kind in SCALARS or is_array(kind))
        return Form(hint) if is_known else self._by_pydantic(hint)

    def _wrapped(self, hint: Any) -> Form:
        """Return the form of an `Annotated`, a `NewType` or an alias."""
        marks = _marks_of(hint)
        if one_layer_less(hint) is bytes and (limits := _length_limits(marks)) is not None:
            # Pydantic would send the bytes as UTF-8 text.
            form = self._wrapped(Annotated[bytes, msgspec.Meta(**limits)])
            form.is_native = self.is_basic = False
            return form
        if any(map(_is_for_pydantic, marks)):
            return self._by_pydantic(hint)
        if is_alias(hint) and _may_be_recursive(hint):
            return self._by_pydantic(hint, "only a class may contain itself")
        inner = self._single(one_layer_less(hint))
        constraints = tuple(each for each in marks if isinstance(each, msgspec.Meta))
        if isinstance(inner, PydanticForm):  # another mark may give it a schema
            is_marked = any(hasattr(each, "__get_pydantic_core_schema__") for each in marks)
            is_whole = is_marked or any(map(_is_constraint, constraints))
            return PydanticForm(hint, self._label) if is_whole else inner
        form = copy.copy(inner)  # it shares `parts`, which a recursive class has yet to fill
        form.hint = hint
        form.constraints += constraints
        # msgspec knows no alias of typing_extensions.
        if is_alias(hint) and type(get_origin(hint) or hint).__module__ != "typing":
            form.is_native = self.is_basic = False
        return form

    def _converted(self, hint: Any, conversion: Conversion) -> Form:
        if hint in self._converting:
            raise self._refusal(f"{shown(hint)} cannot be sent as a type that contains itself")
        self.is_basic = False
        self._converting.append(hint)
        sent_as = self._single(conversion.sent_as)
        self._converting.pop()
        if isinstance(sent_as, PydanticForm):
            raise self._refusal(f"{shown(hint)} cannot be sent as a type that needs Pydantic")
        return ConvertedForm(hint, conversion, sent_as)

    def _array(self, hint: Any, kind: type, item: Any) -> Form:
        form = ArrayForm(hint, _ARRAYS[kind], [self.form(item)])
        if kind is abc.Iterable:  # msgspec does not know it
            form.is_native = self.is_basic = False
        hashes = [each.__hash__ for each in form.parts[0].classes]
        if form.make in (set, frozenset) and not any(hashes):
            raise self._refusal("the items of a set cannot be carried, since they have no hash")
        return form

    def _map(self, hint: Any, key: Any, value: Any) -> Form:
        form = MapForm(hint, [self.form(key), self.form(value)])
        sent = form.parts[0]
        while isinstance(sent, ConvertedForm):
            sent = sent.parts[0]
        problem = "the keys of a dict cannot be carried in JSON; write a list of pairs"
        if isinstance(sent, ArrayForm | MapForm) or place_of(sent.hint).records:
            raise self._refusal(problem)
        if isinstance(sent, UnionForm | PydanticForm) or sent.classes <= {bool, NoneType}:
            return self._by_pydantic(hint, problem)
        return form

    def _record(self, record: Record, tag: tuple[str, Any] | None = None) -> RecordForm:
        if record.unreadable:
            raise self._refusal(f"{record.unreadable}; {IMPORT_IT}")
        if (record, tag) in self._records:
            return self._records[record, tag]
        form = self._records[record, tag] = RecordForm(record, tag, self._for_results)
        # msgspec 0.23 does not find a field whose name is not ASCII in any class but a Struct,
        # unless the process has encoded that name before (its pull request 1126).
        misses_names = not record.is_struct and not all(map(str.isascii, record.fields))
        self.is_basic &= not record.has_newer_hints
        if misses_names or record.has_newer_hints or (self._for_results and record.has_post_init):
            form.is_native = False
        label = self._label
        for field in form.fields:
            self._label = f"{shown(record.hint)}.{field.name}: "
            if is_field_info(field.default) or _describes_field(field.hint):
                raise self._refusal("Pydantic's Field cannot give it a default or an alias")
            form.parts.append(self.form(field.hint))
        self._label = label
        return form

    def _union(self, hint: Any) -> Form:
        members: list[Form] = []
        for each in get_args(hint):
            if each is not msgspec.UnsetType:
                member = self._single(each)
                members += member.parts if isinstance(member, UnionForm) else [member]
        if any(isinstance(each, AnyForm) and object not in each.classes for each in members):
            return AnyForm(Any)
        others = [each for each in members if each.hint is not NoneType]
        if len(others) == 1 and isinstance(only := self._joined(others[0]), PydanticForm):
            is_optional = len(members) > 1
            return PydanticForm(Union[only.hint, None], self._label) if is_optional else only  # noqa: UP007
        if any(isinstance(each, PydanticForm) for each in members):
            return self._by_pydantic(hint)
        form = UnionForm(hint, self._tagged(members))
        if problem := _ambiguity_of(form):
            return self._by_pydantic(hint, problem)
        return form

    def _tagged(self, members: list[Form]) -> list[Form]:
        """Give the classes in a union their tags, if a `Literal` field tells them apart."""
        classes = [m for m in members if isinstance(m, RecordForm) and not m.record.is_array]
        records = list(dict.fromkeys(each.record for each in classes))
        if len(records) < 2 or any(each.tag for each in records):
            return members
        for key in (each.key for each in records[0].fields.values()):
            tags = [_tags_of(each, key) for each in records]
            every = [tag for own in tags for tag in own]
            if all(tags) and len(set(every)) == len(every):
                self.is_basic = False
                pairs = zip(records, tags, strict=True)
                tagged = [self._record(record, (key, tag)) for record, own in pairs for tag in own]
                return [*tagged, *(each for each in members if each not in classes)]
        return members

    def _by_pydantic(self, hint: Any, problem: str = "") -> Form:
        """Return the form of a hint that msgspec cannot read, for the reason `problem`."""
        if not has_pydantic():
            problem = problem or "see libevrpc.register_type, and docs/reference/types.md"
            raise self._refusal(f"{shown(hint)} cannot be carried without Pydantic: {problem}")
        self.is_basic = False
        return PydanticForm(hint, self._label)

    def _refusal(self, text: str) -> UsageError:
        return UsageError(self._label + text)


def _problem_with(hint: Any) -> str:
    """Return why msgspec refuses a hint; empty: it does not."""
    try:
        msgspec.json.Decoder(hint)
    except _HINT_ERRORS as exc:
        return str(exc).partition(" - type `")[0]
    return ""


def _ambiguity_of(union: UnionForm) -> str:
    """Return why a received value would not show its member; empty: it would."""
    sent = [place_of(each.outline()).classes for each in union.parts]
    for index, member in enumerate(union.parts):
        others = sent[:index] + sent[index + 1 :]
        if isinstance(member, ConvertedForm) and any(sent[index] & each for each in others):
            return f"{shown(member.hint)} is sent like another member"
    if "Struct" in (problem := _problem_with(union.outline())):
        return "its members are sent alike; give each class a field with a Literal tag"
    return problem


def _tags_of(record: Record, key: str) -> tuple[Any, ...]:
    """Return the values of a `Literal` field that msgspec can take for a tag; else nothing."""
    field = next((each for each in record.fields.values() if each.key == key), None)
    if field is None or (record.is_dict and not field.required):
        return ()
    tags = literals_of(field.hint)
    return tags if {str, int}.issuperset(map(type, tags)) else ()


def _conversion_of_members(hint: Any) -> Conversion:
    """Return the conversion of a `Literal` with members of enums, which msgspec does not know."""
    members = dict(zip(literals_of(hint), get_args(hint), strict=True))
    sent_as = Literal[tuple(members)]  # type: ignore[valid-type]
    return Conversion(sent_as, lambda each: getattr(each, "value", each), members.__getitem__)


def _marks_of(hint: Any) -> tuple[Any, ...]:
    return get_args(hint)[1:] if get_origin(hint) is Annotated else ()


def _is_constraint(mark: Any) -> bool:
    is_meta = isinstance(mark, msgspec.Meta)
    return is_meta and any(getattr(mark, name) is not None for name in _CONSTRAINTS)


def _is_for_pydantic(mark: Any) -> bool:
    bases = (mark if isinstance(mark, type) else type(mark)).__mro__
    packages = {each.__module__.partition(".")[0] for each in bases}
    return not packages.isdisjoint({"pydantic", "annotated_types"})


def _length_limits(marks: tuple[Any, ...]) -> dict[str, Any] | None:
    """Return the limits of a length in Pydantic's marks; None if they say anything else."""
    rules = [rule for each in marks for rule in (each.metadata if is_field_info(each) else [each])]
    if not marks or any(type(each).__name__ not in ("MinLen", "MaxLen", "Len") for each in rules):
        return None
    return {name: value for each in rules for name, value in dataclasses.asdict(each).items()}


def _describes_field(hint: Any) -> bool:
    """Return True if a `Field(...)` in a hint says what only the class around it can honour."""
    return any(
        each.validation_alias or each.serialization_alias or each.exclude or not each.is_required()
        for each in filter(is_field_info, _marks_of(hint))
    )


def _needs_pydantic(record: Record) -> bool:
    """Return True for a class that only Pydantic reads as it is written."""
    if record.is_pydantic:
        return True
    declared = getattr(record.kind, "__dataclass_fields__", {}).values()
    if any("InitVar" in str(each.type) for each in declared):
        raise UsageError(f"{shown(record.hint)} cannot be carried: its objects keep no InitVar")
    if getattr(record.kind, "__pydantic_config__", {}).get("arbitrary_types_allowed"):
        # Only this configuration lets Pydantic skip an unknown member, as in `str | IO[bytes]`.
        hints = hints_in(*(each.hint for each in record.fields.values()), in_records=False)
        unions = (place_of(each) for each in hints if get_origin(each) in UNIONS)
        if any(_problem_with(Union[*(u.classes - set(u.records)), None]) for u in unions):
            return True
    fields = record.fields.values() if declared or record.is_dict else ()
    return any(is_field_info(each.default) or _describes_field(each.hint) for each in fields)


def _may_be_recursive(hint: Any) -> bool:
    alias = get_origin(hint) or hint
    try:
        inner = hints_in(alias.__value__, in_records=False)
    except NameError as exc:
        raise UsageError(f"{exc}; {IMPORT_IT}") from None
    return any(
        (get_origin(each) or each) is alias or isinstance(each, str | ForwardRef) for each in inner
    )
