"""Finds out which defaults of a model can be sent in place of fields that were not set.

Pydantic never validates a default, but the receiver validates all that it gets. So a default is
sent only if it comes out of that as it went in. The `None` of `size: int = None` would be refused.
The `0` of `rate: float = 0` would become `0.0`, which a server does not take for the default, and
so counts as set (unset.py). Such a field is left out. The mark states its default, so that a
receiver with another one refuses the call. Where no mark can travel, the sender refuses it.

Each default is tried once, by the schema of its field alone. That cannot show what the validators
of the whole model do with it, so the writers still read back a model that has any.
"""

import contextlib
import dataclasses
import enum
from collections.abc import Iterable, Iterator
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final

from pydantic_core import SchemaSerializer, SchemaValidator

from libevrpc.encoding.typed.contents import held, holds, is_iterator, objects_in
from libevrpc.encoding.typed.models.schemas import (
    dump_scalar,
    nodes_in,
    schema_of,
    takes_info,
    to_json,
)
from libevrpc.encoding.typed.models.unset import MAY_DROP, stated_default
from libevrpc.encoding.typed.other_types import (
    SCALARS,
    Plain,
    Value,
    is_model,
    is_secret,
)
from libevrpc.encoding.typed.places import Place, places_in, records_in
from libevrpc.encoding.typed.problems import UnfitError
from libevrpc.encoding.typed.records import KEPT_MAX, Field, Record, record_of
from libevrpc.encoding.typed.writing import Written, to_bytes


class UnmarkedError(UnfitError):
    """A default cannot be stated. Another way of writing would only make its field count as set."""


class _Outcome(enum.Enum):
    """The outcome of a trial that has found no form of a default."""

    UNFIT = enum.auto()
    DEPENDS_ON_OBJECT = enum.auto()


class Defaults:
    """The defaults of one model, in one format. Immutable, any thread; made by `defaults_of`.

    Excluded fields and factories such as `uuid4` are in none of its attributes.

    Attributes:
        constants: the form of each default that is the same in all objects, by its field.
        sent: the names of those, and of the defaults that must be written from each object.
        whole_numbers: the fields such as `rate: float = 0`, whose defaults arrive as equal values.
        stated: for each default that cannot be sent, its entry of the mark, by its field.
    """

    def __init__(self, record: Record | None = None, is_json: bool = False) -> None:
        self.constants: dict[Field, Plain] = {}
        self.sent: set[str] = set()
        self.whole_numbers: list[Field] = []
        self.stated: dict[str, str] = {}
        self._unfit: dict[str, Field] = {}
        # A dataclass has no fields that are not set.
        if record is None or not is_model(record.kind):
            return
        for field, place in places_in(record):
            if field.required or field.is_excluded or field.may_vary:
                continue
            outcome = _tried(record, field, place, is_json)
            if outcome is _Outcome.UNFIT:
                self._unfit[field.name] = _with_given_default(record, field)
                self.stated[field.name] = stated_default(field)
                if _is_equal_number(record, field):
                    self.whole_numbers.append(field)
                continue
            self.sent.add(field.name)
            if outcome is not _Outcome.DEPENDS_ON_OBJECT:
                self.constants[field] = outcome

    def is_unfit(self, name: str, value: Value) -> bool:
        """Return True if a field has its default, and that default cannot be sent."""
        return name in self._unfit and self._unfit[name].is_default(value)


defaults_of = lru_cache(maxsize=KEPT_MAX)(Defaults)


class Policy:
    """Sends the defaults of the fields that were not set, in one format. Immutable, any thread."""

    def __init__(self, is_json: bool) -> None:
        self._is_json = is_json

    def of(self, record: Record) -> Defaults:
        """Return the defaults that a model sends."""
        return defaults_of(record, self._is_json)

    def entries(self, sent: list[str], unsent: Iterable[Field] = ()) -> list[str]:
        """Return the entries of the mark for the unset fields that are sent, and for the others."""
        entries = [*filter(None, map(stated_default, unsent)), *sent]
        return [MAY_DROP, *entries] if entries else []

    def refuse(self, model: Value, unsent: Iterable[Field], advice: str) -> None:
        """Raise UnmarkedError if a model that gets no mark relies on the default of such a field.

        `None` stands for no value, as in a partial update, so that default is left to the receiver.
        """
        for field in unsent if _is_instance_of_model(model) else ():
            is_sent = field.name in model.model_fields_set or field.may_vary or field.is_tag
            if not (is_sent or field.required or field.is_excluded or field.default is None):
                raise UnmarkedError(
                    f"{type(model).__name__}.{field.name} is not set, and the server might give it"
                    f" another default; set the field, or {advice}"
                )


class _NoDefaults(Policy):
    """Leaves all defaults to the receiver."""

    _NONE = Defaults()

    def of(self, record: Record) -> Defaults:
        return self._NONE

    def entries(self, sent: list[str], unsent: Iterable[Field] = ()) -> list[str]:
        return sent

    def refuse(self, model: Value, unsent: Iterable[Field], advice: str) -> None:
        pass


SENDS_DEFAULTS: Final = {is_json: Policy(is_json) for is_json in (False, True)}
SENDS_NO_DEFAULTS: Final = _NoDefaults(False)


def _tried(record: Record, field: Field, place: Place, is_json: bool) -> Plain:
    """Return the form in which the default of a field arrives unchanged, or an `_Outcome`."""
    default = field.make_default()
    schema: Any
    config: Any
    try:
        schema, config = schema_of(record.kind).of_field(field.name)
        validator = SchemaValidator(schema, config)
        forms = list(_forms_of(default, SchemaSerializer(schema, config)))
    except Exception:  # noqa: BLE001 - Pydantic's errors have no common base
        return _Outcome.DEPENDS_ON_OBJECT
    try:
        to_bytes(Written(forms), is_json)
    except UnfitError:  # such as infinity in JSON
        return _Outcome.UNFIT
    # It would arrive as another value, which counts as set unless the default is mutable.
    if type(default).__hash__ is not None and holds(default, _has_excluded_value):
        return _Outcome.UNFIT
    # The models within it need marks of their own, and both forms have masked its secrets.
    needs_object = holds(default, _is_instance_of_model) or holds(default, is_secret)
    if not needs_object:
        for form in forms:
            with contextlib.suppress(Exception):  # a validator may raise anything
                if field.is_default(validator.validate_json(to_json(form))):
                    return form
        # A method that writes the field gets the object, and a validator may ask for other fields.
        needs_object = bool(field.serializers) or any(map(takes_info, nodes_in(schema["schema"])))
    if needs_object and _keeps_its_classes(default, field, place, record):
        return _Outcome.DEPENDS_ON_OBJECT
    return _Outcome.UNFIT


def _is_equal_number(record: Record, field: Field) -> bool:
    """Return True if a default is an `int` that validation turns into an equal number."""
    if type(field.default) is not int:
        return False
    schema: Any
    config: Any
    schema, config = schema_of(record.kind).of_field(field.name)
    try:
        read = SchemaValidator(schema, config).validate_json(to_json(field.default))
    except Exception:  # noqa: BLE001 - a validator may raise anything
        return False
    return isinstance(read, float | Decimal) and read == field.default


def _with_given_default(record: Record, field: Field) -> Field:
    """Return a field with the default that its objects get, which `validate_default` converts."""
    schema: Any
    config: Any
    schema, config = schema_of(record.kind).of_field(field.name)
    if schema["schema"].get("validate_default", config.get("validate_default")):
        with contextlib.suppress(Exception):  # a validator may raise anything
            if given := SchemaValidator(schema, config).get_default_value():
                return dataclasses.replace(field, default=given.value, factory=None)
    return field


def _forms_of(default: Value, serializer: SchemaSerializer) -> Iterator[Plain]:
    """Yield a default as its own type writes it and as its field does, as far as that works."""
    if holds(default, is_iterator):  # writing would use it up
        return
    if not holds(default, _is_instance_of_model):  # else the unfit defaults in it would be written
        with contextlib.suppress(TypeError, ValueError):
            yield dump_scalar(default)
    options: dict[str, Any] = {"by_alias": True, "round_trip": True, "warnings": False}
    with contextlib.suppress(Exception):  # a serializer may raise anything
        yield serializer.to_python(default, mode="json", exclude_unset=True, **options)


def _is_instance_of_model(value: Value) -> bool:
    return is_model(type(value))


def _has_excluded_value(value: Value) -> bool:
    """Return True if an object would leave a value with the caller that is not its default."""
    record = record_of(type(value))
    local = [each for each in record.fields.values() if each.may_stay_local] if record else []
    return not all(each.is_default(held(value, each.name, None)) for each in local)


def _keeps_its_classes(default: Value, field: Field, place: Place, record: Record) -> bool:
    """Return False if a default or an object in it would certainly arrive as another class."""
    if type(default) in SCALARS:
        return place.is_open or type(default) in place.classes
    if isinstance(default, enum.Enum):
        return not record.config.get("use_enum_values")
    declared = {each.kind for each in records_in(field.hint)}
    return all(type(each) in declared for each in objects_in(default) if record_of(type(each)))
