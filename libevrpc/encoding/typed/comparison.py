"""Compares a value with what its receiver would make of it.

Python's `==` cannot do that. It names no field, ignores classes, may be defined by an id alone, and
fails for arrays. Every difference counts, except those that docs/reference/types.md lists under
"What may differ". Each of these has one branch here.
"""

import enum
from collections import deque
from collections.abc import Container, Mapping, Sequence, Set
from datetime import date, datetime
from functools import partial
from typing import Any

from msgspec import UNSET

from libevrpc.encoding.typed import rounding
from libevrpc.encoding.typed.contents import held
from libevrpc.encoding.typed.other_types import (
    BYTES,
    JSON_SCALARS,
    MASKS,
    SCALARS,
    TIMES,
    Plain,
    Value,
    in_whole_minutes,
    is_locked,
    is_model,
    is_secret,
)
from libevrpc.encoding.typed.own_types import conversion_for
from libevrpc.encoding.typed.places import Place, extras_of, is_validator, place_of, places_in
from libevrpc.encoding.typed.problems import UnfitError, at
from libevrpc.encoding.typed.records import Field, Record, is_serializer, record_of
from libevrpc.encoding.typed.untyped import write_untyped
from libevrpc.encoding.typed.writing import Writing, unwrapped
from libevrpc.errors import with_article

_SEQUENCES = (list, tuple, deque)
_SENT_ALIKE = (
    "both are sent alike; use classes with Literal tags, or set a field that only this one has"
)
_CHANGED = "the value would arrive changed"
_REMEDIES = (
    "make validators, __post_init__ and serializers idempotent,"
    " set validate_default and validate_assignment"
)
_READ_OTHERWISE = "its JSON is read so; check the annotation, and any serializer or validator"
_NOT_IN_INIT = "a field with init=False would not arrive; let the constructor take it"
_OTHER_STATE = "the field would not stay set or unset; give it a key of its own"
NOWHERE = place_of()
"""A place that excuses no difference."""


class OtherClassError(UnfitError):
    """A value would arrive as another member of its union."""


class _Seen(enum.Enum):
    """What has validated the part that is being compared."""

    NOTHING = enum.auto()  # so the validators of its own annotation may still change it
    NO_CLASS = enum.auto()  # it lies in a dict that stands for an object, so any validator may
    ALL = enum.auto()


class Comparison:
    """Finds the first difference between two values. Immutable, any thread.

    Args:
        allows_rounding: floats may differ in their last digits.
        skipped: the fields of each class that were not read back, since they are lossless.
            With it, the same fields of an argument must count as set.
    """

    def __init__(
        self,
        how: Writing,
        allows_rounding: bool = True,
        skipped: Mapping[type, Container[str]] | None = None,
    ) -> None:
        self._how = how
        self._allows_rounding = allows_rounding
        self._skipped = skipped or {}
        self._sees_unset = skipped is not None and not how.is_result

    def compare(self, sent: Value, got: Value, place: Place, is_validated: bool = False) -> None:
        """Raise UnfitError for a difference. Unless `is_validated`, validators may act once."""
        self._compare(sent, got, place, _Seen.ALL if is_validated else _Seen.NOTHING)

    def are_equal(self, sent: Value, got: Value, place: Place, is_validated: bool = True) -> bool:
        """Return True if `compare` finds no difference."""
        try:
            self.compare(sent, got, place, is_validated)
        except UnfitError:
            return False
        return True

    def _compare(self, sent: Value, got: Value, place: Place, seen: _Seen) -> None:
        kind = type(sent)
        if sent is got or (kind in JSON_SCALARS and kind is type(got) and sent == got):
            return
        if place.is_any and kind in (dict, list) and _is_equal(sent, got):
            return
        validators = (e for e in place.marks if is_validator(e) and not is_serializer(e))
        if seen is _Seen.NOTHING and any(validators):
            seen = _Seen.NO_CLASS
        try:
            if is_secret(sent) and is_secret(got):
                self._of_secrets(sent, got, seen)
            elif kind is type(got) or self._is_base(sent, got, place):
                self._of_alike(sent, got, place, seen)
            else:
                self._of_unlike(sent, got, place, seen)
        except UnfitError as error:
            is_untyped = place.is_any and not place.declares(sent)
            if is_untyped and _is_form(write_untyped(sent, self._how), got):
                return
            is_declared = self._may_round(error) and any(map(is_serializer, place.marks))
            # Where a union's member cannot write bytes, Pydantic takes another one's serializer.
            is_foreign = isinstance(sent, BYTES) and place.has_alternatives
            if is_foreign or not (is_declared and _is_stable(place.hints[0], sent, got)):
                raise

    def _may_round(self, error: UnfitError) -> bool:
        """Return True if a serializer of the program may have made a difference on purpose."""
        return self._how.is_result and type(error) is not OtherClassError

    def _is_base(self, sent: Value, got: Value, place: Place) -> bool:
        """Return True if an object of a subclass arrives as the annotated class."""
        if record_of(type(got)):
            record = place.record_for(type(sent))
            return record is not None and record.kind is type(got)
        if type(sent) in place.classes or (isinstance(sent, datetime) and type(got) is date):
            return False
        return isinstance(sent, type(got)) and not (isinstance(sent, enum.Enum) or place.is_open)

    def _of_unlike(self, sent: Value, got: Value, place: Place, seen: _Seen) -> None:
        """Compare two values of different classes."""
        is_declared = place.declares(sent)
        if isinstance(sent, enum.Enum) != isinstance(got, enum.Enum) and sent == got:
            # Only a result can name which member of a union it is.
            must_stay = self._how.is_result if place.has_alternatives else is_declared
            if not must_stay:
                return None
        record = record_of(type(got))
        if isinstance(sent, Mapping) and record and seen is not _Seen.ALL:
            # Where the union has dicts too, only one that has yet to be validated is not meant so.
            is_input = seen is _Seen.NO_CLASS or self._how.is_result
            if not is_declared or (is_input and sent.keys() <= record.read_keys):
                return self._of_dict_and_object(sent, got, record)
        elif _is_converted(sent, got, place, seen is _Seen.ALL):
            if isinstance(sent, _SEQUENCES) and isinstance(got, _SEQUENCES):
                return self._of_sequences(sent, got, place, seen)
            if isinstance(sent, Mapping) and isinstance(got, Mapping):
                return self._of_maps(sent, got, place, seen)
            if not (isinstance(sent, BYTES) and isinstance(got, BYTES)) or sent == got:
                return None
        is_member = is_declared and place.has_alternatives
        if got is None or (seen is _Seen.NO_CLASS and not (is_member or place.declares(got))):
            return self._changed(seen)
        one, other = (with_article(type(each).__name__) for each in (sent, got))
        reason = _SENT_ALIKE if place.has_alternatives else _READ_OTHERWISE
        raise OtherClassError(f"{one} would arrive as {other}, because {reason}")

    def _of_alike(self, sent: Value, got: Value, place: Place, seen: _Seen) -> None:
        """Compare two values of one class."""
        if conversion := conversion_for(got) if type(got) not in SCALARS else None:
            if _is_equal(sent, got) is None or _compares_identity(type(got)):
                forms = conversion.encoded(sent), conversion.encoded(got)
                return self._compare(*forms, NOWHERE, _Seen.ALL)
            if not self._are_scalars_equal(sent, got) and seen is not _Seen.NO_CLASS:
                raise UnfitError(f"{_CHANGED}; let the decode of register_type restore all of it")
        elif record := record_of(type(got)):
            return self._of_objects(sent, got, place.records.get(type(got), record), seen)
        elif isinstance(got, _SEQUENCES):
            return self._of_sequences(sent, got, place, seen)
        elif isinstance(got, Mapping):
            return self._of_maps(sent, got, place, seen)
        elif isinstance(got, Set):
            return self._of_sets(sent, got, place, seen)
        if not self._are_scalars_equal(sent, got):
            # Bytes in a dict have no form of their own, so their model may read another.
            self._changed(_Seen.ALL if isinstance(got, BYTES) and not place.marks else seen)
        return None

    def _of_secrets(self, sent: Value, got: Value, seen: _Seen) -> None:
        is_masked = is_locked(got) or got.get_secret_value() in MASKS
        if not (is_masked and self._how.is_result):
            self._compare(sent.get_secret_value(), got.get_secret_value(), NOWHERE, seen)

    def _are_scalars_equal(self, one: Value, other: Value) -> bool:
        kind = type(other)
        if rounding.is_array_like(one):
            return rounding.are_arrays_equal(one, other, self._allows_rounding)
        if kind in TIMES:  # `==` ignores the offset, and fails in a repeated hour (PEP 495)
            return bool(kind.isoformat(in_whole_minutes(one)) == other.isoformat())
        if _is_equal(one, other) is not False or (one != one and other != other):
            return True
        if kind in (float, complex):
            return self._allows_rounding and rounding.are_numbers_close(one, other)
        return _compares_identity(kind) and not isinstance(one, enum.Enum)  # it cannot tell

    def _of_objects(self, sent: Value, got: Value, record: Record, seen: _Seen) -> None:
        # The constructor of a plain class has not run the validators in its annotations.
        seen = _Seen.ALL if record.is_pydantic or seen is _Seen.ALL else _Seen.NOTHING
        skipped = self._skipped.get(record.kind, ())
        for field, place in places_in(record):
            if field.name in skipped:
                continue
            one, other = held(sent, field.name, UNSET), held(got, field.name, UNSET)
            if one is UNSET or self._is_left_out(field, one):
                continue
            if record.config.get("use_enum_values"):  # It does not convert a default.
                one, other = _without_enums(one), _without_enums(other)
            try:
                self._compare(one, other, place, seen)
            except UnfitError as exc:
                error = exc if field.is_in_init or self._how.is_result else UnfitError(_NOT_IN_INIT)
                has_own = record.has_model_serializer or "json_encoders" in record.config
                is_declared = self._may_round(error) and (has_own or field.serializers)
                name = "" if record.is_root_model else field.name
                if not (is_declared and _is_stable(record.kind, sent, got, name)):
                    raise error.within(name) from None
        if self._sees_unset and is_model(record.kind) and not record.is_root_model:
            for name in (sent.model_fields_set ^ got.model_fields_set) & record.fields.keys():
                is_left_out = name in skipped or record.fields[name].is_excluded
                if not (is_left_out or repr(held(sent, name, None)) in ("None", "MISSING")):
                    raise UnfitError(_OTHER_STATE).within(name)
        if record.is_pydantic and record.config.get("extra") == "allow" and "" not in skipped:
            extras = [getattr(each, "__pydantic_extra__", None) or {} for each in (sent, got)]
            self._of_maps(extras[0], extras[1], extras_of(record), seen)

    def _is_left_out(self, field: Field, value: Value) -> bool:
        """Return True for a field whose value is declared not to arrive."""
        if self._how.is_result:
            return field.is_excluded or bool(field.exclude_if and field.exclude_if(value))
        return field.stays_local or not (field.is_in_init or field.is_compared)

    def _of_dict_and_object(self, sent: Mapping[Value, Value], got: Value, record: Record) -> None:
        """Compare a dict with the object that it has become; it may hold objects itself."""
        for field, place in places_in(record):
            key, *deeper = field.read_path
            if not deeper and key in sent and field.is_in_init and not field.is_excluded:
                part = held(got, field.name, None)
                at(key, self._compare, sent[key], part, place, _Seen.NO_CLASS)

    def _of_sequences(
        self, sent: Sequence[Value], got: Sequence[Value], place: Place, seen: _Seen
    ) -> None:
        if len(sent) != len(got) or getattr(sent, "maxlen", None) != getattr(got, "maxlen", None):
            return self._changed(seen)
        kinds = list(map(type, got))
        if JSON_SCALARS.issuperset(kinds) and kinds == list(map(type, sent)):
            is_close = self._allows_rounding and rounding.are_vectors_close
            if sent == got or (is_close and is_close(sent, got)):
                return None
        for index, (one, other) in enumerate(zip(sent, got, strict=True)):
            at(index, self._compare, one, other, place.item(index), seen)
        return None

    def _of_maps(
        self, sent: Mapping[Value, Value], got: Mapping[Value, Value], place: Place, seen: _Seen
    ) -> None:
        if not place.keys.members and place.records:  # a TypedDict drops the keys that it lacks
            sent = {key: each for key, each in sent.items() if place.entry(key).members}
        if len(sent) != len(got):
            return self._changed(seen)
        if {str}.issuperset(map(type, [*sent, *got])) and sent.keys() == got.keys():
            values = [got[key] for key in sent]
        else:  # a key that was converted has kept its position
            values = list(got.values())
            for one, other in zip(sent, got, strict=True):
                at(one, self._compare, one, other, place.keys, seen)
        if not (self._allows_rounding and rounding.are_vectors_close(sent.values(), values)):
            for (key, one), other in zip(sent.items(), values, strict=True):
                at(key, self._compare, one, other, place.entry(key), seen)
        return None

    def _of_sets(self, sent: Set[Value], got: Set[Value], place: Place, seen: _Seen) -> None:
        """Pair the items that are equal. A set has no order by which to pair the others."""
        if len(sent) != len(got):
            self._changed(seen)
        equals, others = {each: each for each in got}, list(got - sent)
        for item in sent:
            if item in equals:
                self._compare(item, equals[item], place.items, seen)
            elif not any(self.are_equal(item, each, place.items) for each in others):
                self._changed(seen)

    def _changed(self, seen: _Seen) -> None:
        """Refuse another value, unless only the receiver validates it."""
        if seen is not _Seen.NO_CLASS:
            remedy = "exclude the field" if self._how.is_result else "pass a dict for the object"
            raise UnfitError(f"{_CHANGED}; {_REMEDIES}, or {remedy}")


def _is_converted(sent: Value, got: Value, place: Place, is_validated: bool) -> bool:
    """Return True if a value lacks the annotated type, and has got it."""
    if place.is_open or got is None or sent is None:
        return False
    if place.declares(sent):  # A `Sequence` arrives as a list, and a `Mapping` as a dict.
        is_alike = any(isinstance(sent, e) and isinstance(got, e) for e in (Sequence, Mapping, Set))
        return is_alike and type(sent) not in place.classes and not isinstance(sent, str)
    # Some annotations, such as `AwareDatetime`, are no class of their values.
    others = place.classes - place.records.keys()
    is_certain = not any(hasattr(each, "__get_pydantic_core_schema__") for each in others)
    is_plain = isinstance(sent, (*JSON_SCALARS, *_SEQUENCES, Mapping))
    if place.has_alternatives:
        return is_certain and not (is_validated and type(sent) is str)
    return is_plain or (is_certain and not any(map(is_validator, place.marks)))


def _without_enums(value: Value) -> Value:
    """Return a value with the value of each enum member in it, outside of objects."""
    if type(value) in (list, tuple, set, frozenset):
        return type(value)(map(_without_enums, value))
    if type(value) is dict:
        return dict(map(_without_enums, value.items()))
    return value.value if isinstance(value, enum.Enum) else value


def _is_form(written: Value, got: Plain) -> bool:
    """Return True if a value is what `write_untyped` has made of another one."""
    written = unwrapped(written)
    if type(written) is dict and type(got) is dict:
        keys = [str(key) if type(key) is int else key for key in (*written, *got)]
        written = [*keys[: len(written)], *written.values()]
        got = [*keys[-len(got) :], *got.values()] if got else []
    if type(written) in (list, tuple):
        is_as_long = type(got) is list and len(got) == len(written)
        return is_as_long and all(map(_is_form, written, got, strict=True))
    if type(written) in JSON_SCALARS:
        return type(got) is type(written) and (written == got or written != written)
    return type(written) is not dict and isinstance(got, (str, dict, *BYTES))  # such as a date


def _is_stable(hint: Value, sent: Value, got: Value, field: str = "") -> bool:
    """Return True if two values, or one field of them, are serialised alike."""
    from libevrpc.encoding.typed.models.schemas import Way, schema_of

    dump = partial(schema_of(hint).dumper(Way.RESULT), include={field} if field else None)
    return bool(dump(sent) == dump(got))


def _compares_identity(kind: Any) -> bool:
    return kind.__eq__ is object.__eq__


def _is_equal(one: Value, other: Value) -> bool | None:
    """Return what `==` says; None if it has no single answer, as for a table."""
    try:
        return bool(one == other)
    except ValueError, TypeError, ArithmeticError, RuntimeError:
        return None
