"""Chooses the form of an annotation, and refuses annotations that cannot be carried.

Whatever msgspec can read stays with msgspec, and so has the same form with and without Pydantic.
Pydantic gets its own classes with the lists and dicts around them, and what msgspec cannot read.

A union gets the first of three forms that can carry it:

- `UnionForm`, if its members differ in their JSON type or in a tag, which msgspec needs.
- `PydanticForm`, if Pydantic sends every member as that member is sent alone.
- `ChoiceForm`, which lets each member keep its form.
"""

import copy
import enum
import inspect
from collections import abc
from itertools import chain
from types import GenericAlias, NoneType
from typing import Annotated, Any, ForwardRef, Literal, TypeVar, get_args, get_origin

import msgspec

from libevrpc.encoding.hints import (
    UNIONS,
    Hint,
    is_alias,
    marks_of,
    one_layer_less,
    origin_of,
    shown,
    union_of,
)
from libevrpc.encoding.typed.choices import ChoiceForm
from libevrpc.encoding.typed.containers import ArrayForm, MapForm, TupleForm, UnionForm
from libevrpc.encoding.typed.forms import AnyForm, ConvertedForm, Form, PydanticForm, forms_in
from libevrpc.encoding.typed.libraries import (
    ARRAYS,
    HINT_ERRORS,
    MAPS,
    describes_field,
    differs_in_pydantic,
    is_constraint,
    is_for_pydantic,
    length_limits,
    needs_pydantic,
    problem_for_msgspec,
)
from libevrpc.encoding.typed.other_types import (
    SCALARS,
    Plain,
    has_pydantic,
    is_array,
    is_field_info,
    is_model,
)
from libevrpc.encoding.typed.own_types import REGISTERED, Conversion, conversion_of
from libevrpc.encoding.typed.places import IMPORT_IT, hints_in, identity_of, place_of, records_in
from libevrpc.encoding.typed.record_form import (
    OpenDictForm,
    Parameters,
    ParametersForm,
    RecordForm,
    Tag,
)
from libevrpc.encoding.typed.records import Record, kept_by_hint, literals_of, record_of
from libevrpc.encoding.typed.untyped import is_plain_enum
from libevrpc.errors import UsageError


def check_hint(hint: Hint) -> None:
    """Refuse a hint that a typed service cannot have.

    Raises:
        UsageError: its values cannot be carried, or would not be validated as it says.
    """
    form = form_of(hint)
    read_alone = [form]
    for each in forms_in(form):
        if each.classes & {msgspec.Raw, msgspec.msgpack.Ext}:
            text = "msgspec's Raw and Ext cannot be carried, since they differ in JSON and msgpack"
            raise UsageError(text)
        if isinstance(each, ChoiceForm | OpenDictForm):
            read_alone += each.parts
    try:
        for each in read_alone:
            each.decoders  # noqa: B018 - msgspec checks the wire type as it makes them
    except NameError as exc:
        raise UsageError(f"{exc}; {IMPORT_IT}") from None
    except HINT_ERRORS as exc:
        raise UsageError(f"{shown(hint)} cannot be carried: {exc}") from None


def check_parameter(hint: Hint, default: object) -> None:
    """Refuse what Pydantic's `Field(...)` cannot say about a parameter, as `check_hint` does."""
    if is_field_info(default) or describes_field(hint):
        raise UsageError(
            "Pydantic's Field cannot give a parameter a default or an alias; write constraints as"
            " in `size: Annotated[int, Field(gt=0)] = 5`"
        )


def is_basic(hint: Hint) -> bool:
    """Return True if a hint has only msgspec's own types, models and arrays of numpy.

    A plain object has its arguments converted only to such types.
    """
    builder = _Builder(False)
    try:
        builder.form(hint)
        if builder.is_basic:
            check_hint(hint)
    except UsageError:
        return False
    return builder.is_basic


def form_if_any(hint: Hint) -> Form | None:
    """Return the form of a hint in arguments; None if only a plain object can take it."""
    try:
        check_hint(hint)
    except UsageError:
        return None
    return form_of(hint)


def form_of(hint: Hint, for_results: bool = False) -> Form:
    """Return the form of a hint in arguments or in results. Raises as `check_hint`."""
    return _form_of(hint, for_results, *map(id, REGISTERED.values()))


@kept_by_hint
def _form_of(hint: Hint, for_results: bool, *registrations: int) -> Form:
    root = _Builder(for_results).form(hint)
    forms = forms_in(root)
    _spread(forms)
    for each in forms:
        if isinstance(each, PydanticForm) and (problem := _problem_for_pydantic(each)):
            raise UsageError(f"{each.label}{shown(each.hint)} cannot be carried: {problem}")
        if for_results and isinstance(each, RecordForm) and each.unfit_defaults:
            each.is_native = False
    _spread(forms)
    return root


def _spread(forms: list[Form]) -> None:
    """Let a form be native or lossless only if its parts are. Classes may contain each other."""
    for quality in "is_native", "is_lossless":
        while wrong := [
            form
            for form in forms
            if getattr(form, quality) and not all(getattr(each, quality) for each in form.parts)
        ]:
            for form in wrong:
                setattr(form, quality, False)


def _problem_for_pydantic(form: PydanticForm) -> str:
    """Return why Pydantic cannot read a hint, or would ignore a part of it; empty: it can."""
    for each in hints_in(form.hint, in_models=False):
        if any(map(is_constraint, marks_of(each))):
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
        # A class has one form for each of its tags, so that one that contains itself ends.
        self._records: dict[tuple[Record, Tag | None], RecordForm] = {}
        self._converting: list[type] = []
        self._read_by_pydantic: dict[object, Hint] = {}  # It keeps the identities valid.
        self._label = ""  # the field that is being built, for the texts of errors
        self.is_basic = True

    def form(self, hint: Hint) -> Form:
        """Return the form of a hint, in which one adapter reads a whole list or dict of models."""
        return self._joined(self._single(hint))

    def _joined(self, form: Form) -> Form:
        """Pass a list or a dict of Pydantic's parts to Pydantic, whose loop is far quicker."""
        if form.constraints or not form.parts or not isinstance(form.parts[-1], PydanticForm):
            return form
        if isinstance(form, ArrayForm) and form.make is list:
            return PydanticForm(GenericAlias(list, form.parts[0].hint), self._label)
        if isinstance(form, MapForm) and form.make is dict and form.parts[0].hint is str:
            return PydanticForm(GenericAlias(dict, (str, form.parts[1].hint)), self._label)
        return form

    def _single(self, hint: Hint) -> Form:
        """Return the form of a hint by its outermost type."""
        if hint is None:
            hint = NoneType
        if one_layer_less(hint) is not hint:
            return self._wrapped(hint)
        if isinstance(hint, TypeVar):
            return self._single(hint.__bound__ or Any)
        if isinstance(hint, str | ForwardRef):
            raise self._refusal(f"the annotation {hint!r} cannot be read; {IMPORT_IT}")
        kind = origin_of(hint)
        arguments = get_args(hint)
        if kind in (Any, object):
            return AnyForm(hint)
        if kind in UNIONS:
            return self._union(hint)
        if conversion := conversion_of(kind):
            return self._converted(hint, conversion)
        if kind is Literal and any(isinstance(each, enum.Enum) for each in arguments):
            return self._converted(hint, _conversion_of_members(hint))
        if is_model(kind):
            if not all(each.reads_its_keys for each in records_in(hint)):
                self.is_basic = False
            return PydanticForm(hint, self._label)
        if record := record_of(hint):
            if needs_pydantic(record):
                return self._by_pydantic(hint)
            return self._record(record)
        if kind in MAPS:
            return self._map(hint, *(arguments or (Any, Any)))
        if kind is tuple and ... not in arguments and hasattr(hint, "__args__"):
            return TupleForm(hint, tuple, list(map(self.form, arguments)))
        if isinstance(kind, type) and kind in ARRAYS:
            return self._array(hint, kind, next(iter(arguments), Any))
        return self._scalar(hint, kind)

    def _scalar(self, hint: Hint, kind: Hint) -> Form:
        if kind in (msgspec.Raw, msgspec.msgpack.Ext):  # see `check_hint`
            return Form(hint)
        if kind is Literal or isinstance(kind, enum.EnumType):
            if problem := problem_for_msgspec(hint):  # such as an enum of floats
                return self._by_pydantic(hint, problem)
            form = Form(hint)
            form.is_lossless = kind is Literal or is_plain_enum(kind)
            return form
        if inspect.isroutine(kind):  # Pydantic would call it with what it receives
            raise self._refusal(f"{shown(hint)} cannot be carried: it is a function")
        if isinstance(kind, type) and (kind in SCALARS or is_array(kind)):
            return Form(hint)
        return self._by_pydantic(hint)

    def _wrapped(self, hint: Hint) -> Form:
        """Return the form of an `Annotated`, a `NewType` or an alias."""
        marks = marks_of(hint)
        if any(map(is_for_pydantic, marks)):
            return self._marked_for_pydantic(hint)
        if is_alias(hint) and _may_be_recursive(hint):
            return self._by_pydantic(hint, "only a class may contain itself")
        inner = self._single(one_layer_less(hint))
        constraints = tuple(each for each in marks if isinstance(each, msgspec.Meta))
        if isinstance(inner, PydanticForm):  # another mark may give it a schema
            is_marked = any(hasattr(each, "__get_pydantic_core_schema__") for each in marks)
            if is_marked or any(map(is_constraint, constraints)):
                return PydanticForm(hint, self._label)
            return inner
        form = copy.copy(inner)  # it shares `parts`, which a recursive class has yet to fill
        form.hint = hint
        form.constraints += constraints
        # msgspec knows no alias of typing_extensions, and no default of a type parameter.
        is_foreign = type(origin_of(hint)).__module__ != "typing"
        if is_alias(hint) and (is_foreign or len(get_args(hint)) < len(hint.__type_params__)):
            self._make_converted(form)
        return form

    def _marked_for_pydantic(self, hint: Hint) -> Form:
        """Return the form of an `Annotated` with Pydantic's marks, which it usually reads whole.

        The exceptions are marks that only describe a value, limit the length of bytes or name the
        tag of a union. They must not turn bytes into UTF-8 text.
        """
        inner = one_layer_less(hint)
        limits = length_limits(marks_of(hint))
        if limits is None:
            return self._by_pydantic(hint)
        limited_bytes = Annotated[bytes, msgspec.Meta(**limits)]
        if inner is bytes:
            return self._make_converted(self._wrapped(limited_bytes))
        place = place_of(inner)
        if place.classes == {bytes, NoneType} and not place.marks:
            return self._choice(
                self._by_pydantic(hint), [self._single(limited_bytes), self._single(None)]
            )
        while is_alias(inner):
            inner = one_layer_less(inner)
        is_union = get_origin(inner) in UNIONS and place.has_alternatives
        if is_union and not limits and differs_in_pydantic(inner):
            return self._choice(self._by_pydantic(hint), _flattened(self._members(inner)))
        return self._by_pydantic(hint)

    def _make_converted(self, form: Form) -> Form:
        """Let msgspec read a form by its wire type, since it would misread the hint itself."""
        form.is_native = False
        self.is_basic = False
        return form

    def _converted(self, hint: Hint, conversion: Conversion) -> Form:
        if hint in self._converting:
            raise self._refusal(f"{shown(hint)} cannot be sent as a type that contains itself")
        self.is_basic = False
        self._converting.append(hint)
        sent_as = self._single(conversion.sent_as)
        self._converting.pop()
        if isinstance(sent_as, PydanticForm | ChoiceForm):
            raise self._refusal(f"{shown(hint)} cannot be sent as a type that needs Pydantic")
        form = ConvertedForm(hint, conversion, sent_as)
        form.is_lossless = origin_of(hint) not in REGISTERED  # a path or a `Literal`
        return form

    def _array(self, hint: Hint, kind: type, item: Hint) -> Form:
        form = ArrayForm(hint, ARRAYS[kind], [self.form(item)])
        if kind is abc.Iterable:  # msgspec does not know it
            self._make_converted(form)
        hashes = [each.__hash__ for each in form.parts[0].classes]
        if form.make in (set, frozenset) and not any(hashes):
            raise self._refusal("the items of a set cannot be carried, since they have no hash")
        return form

    def _map(self, hint: Hint, key: Hint, value: Hint) -> Form:
        form = MapForm(hint, MAPS[origin_of(hint)], [self.form(key), self.form(value)])
        sent = form.parts[0]
        while isinstance(sent, ConvertedForm):
            sent = sent.parts[0]
        problem = "the keys of a dict cannot be carried in JSON; write a list of pairs"
        if isinstance(sent, ArrayForm | MapForm) or place_of(sent.hint).records:
            raise self._refusal(problem)
        if isinstance(sent, UnionForm | PydanticForm) or sent.classes <= {bool, NoneType}:
            return self._by_pydantic(hint, problem)
        form.is_lossless = len(sent.classes) == 1 or isinstance(sent, AnyForm)  # 1 beside "1"
        return form

    def _record(self, record: Record, tag: Tag | None = None) -> RecordForm:
        if record.unreadable:
            raise self._refusal(f"{record.unreadable}; {IMPORT_IT}")
        if (record, tag) in self._records:
            return self._records[record, tag]
        is_open = record.extra is not msgspec.NODEFAULT
        kind = ParametersForm if issubclass(record.kind, Parameters) else RecordForm
        kind = OpenDictForm if is_open else kind
        form = self._records[record, tag] = kind(record, tag, self._for_results)
        # msgspec 0.23 does not find a field whose name is not ASCII in any class but a Struct,
        # unless the process has encoded that name before (its pull request 1126).
        form.is_native &= record.is_struct or all(map(str.isascii, record.fields))
        if record.has_newer_hints or is_open:
            self._make_converted(form)
        label = self._label
        for field in form.fields:
            self._label = f"{shown(record.hint)}.{field.name}: "
            if is_field_info(field.default) or describes_field(field.hint):
                raise self._refusal("Pydantic's Field cannot give it a default or an alias")
            form.parts.append(self.form(field.hint))
        if is_open:
            form.parts.append(self.form(record.extra))
        self._label = label
        return form

    def _union(self, hint: Hint) -> Form:
        written = self._members(hint)
        members = _flattened(written)
        if any(isinstance(each, AnyForm) and object not in each.classes for each in members):
            return AnyForm(Any)
        others = [each for each in members if each.hint is not NoneType]
        if len(others) == 1 and isinstance(only := self._joined(others[0]), PydanticForm):
            if len(members) == 1:
                return only
            return PydanticForm(union_of([only.hint, None]), self._label)
        problem = ""
        if not any(isinstance(each, PydanticForm | ChoiceForm) for each in written):
            form = UnionForm(hint, self._tagged(members))
            problem = _ambiguity_of(form)
            if not problem:
                return form
        whole = self._by_pydantic(hint, problem)
        if all(isinstance(self._joined(each), PydanticForm) for each in others):
            return whole
        if differs_in_pydantic(hint) or not self._can_pydantic_read(whole):
            return self._choice(whole, members)
        return whole

    def _members(self, union: Hint) -> list[Form]:
        """Return the forms of a union's members. An unset field is not sent, and so needs none."""
        return [self._single(each) for each in get_args(union) if each is not msgspec.UnsetType]

    def _choice(self, whole: PydanticForm, members: list[Form]) -> Form:
        """Return the `ChoiceForm` that takes the place of Pydantic's form of a union."""
        parts = list(map(self._joined, members))
        return ChoiceForm(whole.hint, parts, whole if self._can_pydantic_read(whole) else None)

    def _can_pydantic_read(self, union: PydanticForm) -> bool:
        """Ask Pydantic about a union, unless it has accepted that as a part of another one.

        Pydantic studies all classes within the union, which in a recursive type are all of them.
        """
        if identity_of(union.hint) in self._read_by_pydantic:
            return True
        if _problem_for_pydantic(union):
            return False
        parts = list(hints_in(union.hint, in_models=False))
        # A class with a configuration may allow types that Pydantic does not read elsewhere.
        if not any(hasattr(each, "__pydantic_config__") for each in parts):
            self._read_by_pydantic |= {identity_of(each): each for each in parts}
        return True

    def _tagged(self, members: list[Form]) -> list[Form]:
        """Give the classes in a union their tags, if a `Literal` field tells them apart."""
        records: list[Record] = []
        others: list[Form] = []
        for member in members:
            if type(member) is not RecordForm or member.record.is_array:
                others.append(member)
            elif member.record not in records:
                records.append(member.record)
        if len(records) < 2 or any(each.tag for each in records):
            return members
        key = _tag_key(records)
        if key is None:
            return members
        self.is_basic = False
        tagged: list[Form] = []
        for record in records:
            tagged += (self._record(record, (key, tag)) for tag in _tags_of(record, key))
        return tagged + others

    def _by_pydantic(self, hint: Hint, problem: str = "") -> PydanticForm:
        """Return the form of a hint that msgspec cannot read, for the reason `problem`."""
        if not has_pydantic():
            problem = problem or "see libevrpc.register_type, and docs/reference/types.md"
            raise self._refusal(f"{shown(hint)} cannot be carried without Pydantic: {problem}")
        self.is_basic = False
        return PydanticForm(hint, self._label)

    def _refusal(self, text: str) -> UsageError:
        return UsageError(self._label + text)


def _flattened(members: list[Form]) -> list[Form]:
    """Replace each union among the members of a union, as behind an alias, by its own members."""
    flat: list[Form] = []
    for member in members:
        if isinstance(member, UnionForm):
            flat += member.parts
        else:
            flat.append(member)
    return flat


def _ambiguity_of(union: UnionForm) -> str:
    """Return why a received value would not show its member; empty: it would."""
    sent = [each.wire_classes for each in union.parts]
    for index, member in enumerate(union.parts):
        others = sent[:index] + sent[index + 1 :]
        if isinstance(member, ConvertedForm) and any(sent[index] & each for each in others):
            return f"{shown(member.hint)} is sent like another member"
    # msgspec 0.23 crashes in the garbage collector with a decoder of such a union.
    has_tuple = any(isinstance(each, TupleForm) for each in union.parts)
    if has_tuple and any(each.constraints for each in union.parts):
        return "msgspec cannot read a tuple beside a member with constraints"
    if "Struct" in (problem := problem_for_msgspec(union.outline())):
        return "its members are sent alike; give each class a field with a Literal tag"
    return problem


def _tag_key(records: list[Record]) -> str | None:
    """Return the key of a `Literal` field that has other values in each class; None: none has."""
    for field in records[0].fields.values():
        tags = [_tags_of(each, field.key) for each in records]
        every = list(chain.from_iterable(tags))
        if all(tags) and len(set(every)) == len(every):
            return field.key
    return None


def _tags_of(record: Record, key: str) -> tuple[Plain, ...]:
    """Return the values of a `Literal` field that msgspec can take for a tag; else nothing."""
    for field in record.fields.values():
        if field.key == key and (field.required or not record.is_dict):
            tags = literals_of(field.hint)
            if {str, int}.issuperset(map(type, tags)):
                return tags
    return ()


def _conversion_of_members(hint: Hint) -> Conversion:
    """Return the conversion of a `Literal` with members of enums, which msgspec does not know."""
    members = dict(zip(literals_of(hint), get_args(hint), strict=True))
    sent_as = Literal[tuple(members)]  # type: ignore[valid-type]
    return Conversion(sent_as, lambda each: getattr(each, "value", each), members.__getitem__)


def _may_be_recursive(hint: Hint) -> bool:
    """Return True if an alias names itself, or has a name in quotes that may be its own."""
    alias = origin_of(hint)
    try:
        inner = hints_in(alias.__value__, in_records=False)
    except NameError as exc:
        raise UsageError(f"{exc}; {IMPORT_IT}") from None
    return any(origin_of(each) is alias or isinstance(each, str | ForwardRef) for each in inner)
