"""Compares a value with what its receiver would make of it.

A receiver validates what it reads, and so runs a program's own code on a value that has passed
through that code already. This comparison finds out whether that changes the value.

Python's `==` cannot answer that. It names no field, a class may define it by an id alone, and it
fails for arrays. It also reports differences that are none:

- A value that lacks its annotated type may arrive as that type, and a value under `Any` as one of
  JSON's types.
- Floats differ by rounding (rounding.py).
- A field that was assigned has not been validated, and may get the usual clean-ups only now.

The list of those clean-ups is closed, because each of them is a guess at what a validator means.
"""

import enum
from collections import deque
from collections.abc import Container, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from functools import cached_property

from libevrpc.encoding.hints import Hint
from libevrpc.encoding.typed import rounding
from libevrpc.encoding.typed.contents import held
from libevrpc.encoding.typed.other_types import JSON_SCALARS, SCALARS, TIMES, Value, is_secret
from libevrpc.encoding.typed.places import ANYWHERE, Place, places_in
from libevrpc.encoding.typed.problems import UnfitError
from libevrpc.encoding.typed.records import Record, record_of
from libevrpc.errors import with_article

_SEQUENCES = (list, tuple, deque)
_ABSENT = object()
_LETTER_CASES = (str, str.lower, str.upper, str.title, str.capitalize, str.casefold)
_EQUALITY_ERRORS = (ValueError, TypeError, ArithmeticError, RuntimeError)
"""What `==` raises if it has no single answer, as for a signalling NaN or a table."""
_SENT_ALIKE = "both are sent alike; use a union of classes that each have a Literal tag"
_CHANGED = (
    "the value would arrive changed, because it is validated again; let validators and"
    " __post_init__ leave their own results as they are, or pass a dict in place of the object"
)


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Comparison:
    """Finds the first difference between two values.

    Attributes:
        validated: the whole value has been validated. Otherwise only the fields of its objects
            have, and the receiver's validators may change the rest, but not its class in a union.
        in_models: compare the fields of Pydantic's classes too.
        allows_rounding: floats may differ in their last digits.
        allows_clean_ups: texts may be stripped or change their case, and lists lose duplicates.
        left_out: the fields that were not sent on purpose, each as its object's id and its name.
        dumped: the ids of the values for which `==` is known to compare all fields.
    """

    validated: bool = True
    in_models: bool = True
    allows_rounding: bool = True
    allows_clean_ups: bool = False
    left_out: Container[tuple[int, str]] = ()
    dumped: Container[int] = ()

    def difference(self, sent: Value, read: Value, place: Place) -> UnfitError | None:
        """Return the error that names the first difference; None if there is none."""
        if type(sent) in SCALARS:
            return self._of_scalars(sent, read, place)
        if id(sent) in self.dumped and _is_true(sent, read):
            return None
        # A NamedTuple is compared as a sequence, unless it has become an object of another class.
        is_exchanged = type(read) is not type(sent) and type(read) in place.records
        if record_of(type(sent)) and (is_exchanged or not isinstance(sent, tuple)):
            return self._of_objects(sent, read, place)
        if is_secret(sent) and is_secret(read):
            return self.difference(sent.get_secret_value(), read.get_secret_value(), ANYWHERE)
        if isinstance(sent, _SEQUENCES) and isinstance(read, (*_SEQUENCES, Iterator)):
            return self._of_sequences(sent, list(read), place)
        if isinstance(sent, Mapping) and isinstance(read, Mapping):
            return self._of_maps(sent, read, place)
        if isinstance(sent, Mapping) and (record := place.record_for(type(read))):
            return self._of_dict_and_object(sent, read, record, place)
        if isinstance(sent, Set) and isinstance(read, Set):
            return self._of_sets(sent, read, place)
        return self._of_scalars(sent, read, place)

    def fields(self, sent: Value, read: Value, record: Record) -> dict[str, UnfitError]:
        """Return the difference in each field of two objects that has one, by the field's name.

        The extra fields of a model count as one, whose name is empty.
        """
        found = {}
        for field, place in places_in(record):
            one = held(sent, field.name, _ABSENT)
            other = held(read, field.name, _ABSENT)
            if one is other or one is _ABSENT or not field.is_compared:
                continue
            if type(one) in JSON_SCALARS and type(one) is type(other) and one == other:
                continue
            if (id(sent), field.name) in self.left_out:
                continue
            if error := self.difference(one, other, place):
                if not record.is_root_model:
                    error.within(field.name)
                found[field.name] = error
        if record.config.get("extra") == "allow" and getattr(sent, "model_extra", None):
            extra = {key: read.model_extra.get(key) for key in sent.model_extra}
            if error := self._of_maps(sent.model_extra, extra, ANYWHERE):
                found[""] = error
        return found

    def _of_scalars(self, sent: Value, read: Value, place: Place) -> UnfitError | None:
        """Compare two values without parts, or two whose kinds differ."""
        if self._are_equal(sent, read):
            return None
        if type(sent) is type(read):
            if self.allows_clean_ups and type(sent) is str and _is_cleaned(sent, read):
                return None
            return self._changed()
        if place.is_open or not place.declares(sent):  # it has only now got its annotated type
            return None
        if read is None:
            return self._changed()
        if not place.declares(read):
            if self.validated:
                return _other_class(sent, read, "its class does not validate it as that type")
            return None
        if sent is None or isinstance(sent, type(read)):
            return self._changed()
        return _other_class(sent, read)

    def _are_equal(self, one: Value, other: Value) -> bool:
        """Return True for equal values, and for those that cannot be compared."""
        kind = type(one)
        if rounding.is_array_like(one):
            return rounding.are_arrays_equal(one, other, self.allows_rounding)
        try:
            if one == other or (one != one and other != other):  # NaN equals nothing
                return True
        except _EQUALITY_ERRORS:
            return True
        if kind is not type(other):
            return False
        if isinstance(one, float | complex):
            return self.allows_rounding and rounding.are_numbers_close(one, other)
        if kind in TIMES:  # in a repeated hour, a time equals none of another zone (PEP 495)
            return bool(one.isoformat() == other.isoformat())
        return not _is_comparable(kind)

    def _of_objects(self, sent: Value, read: Value, place: Place) -> UnfitError | None:
        record = place.record_for(type(sent))
        if record is None or place.is_open:  # it stands for another class, or for a dict
            return None
        if type(read) is not record.kind:
            if type(read) is type(sent):  # a validator has chosen the subclass
                record = record_of(type(read)) or record
            elif len(place.members) > 1:
                return _other_class(sent, read)
            else:
                return self._changed()
        if record.is_pydantic and not self.in_models:
            return None
        # The validators in the annotations of a plain dataclass run only when it is received.
        comparison = self
        if record.is_pydantic or record.has_post_init:
            comparison = self._within_validated_object
        differences = comparison.fields(sent, read, record)
        return next(iter(differences.values()), None)

    @cached_property
    def _within_validated_object(self) -> Comparison:
        """The comparison for the fields of an object whose constructor has validated them."""
        if self.validated:
            return self
        return replace(self, validated=True, allows_clean_ups=True)

    def _of_dict_and_object(
        self, sent: Mapping[Value, Value], read: Value, record: Record, place: Place
    ) -> UnfitError | None:
        """Compare a dict with the object that it has become; it may hold objects itself."""
        if place.keys.members and not sent.keys() <= record.read_keys:
            return _other_class(sent, read)  # it was meant as the union's dict
        for field, inner in places_in(record):
            key, *deeper = field.read_path
            if deeper or key not in sent:
                continue
            if error := self.difference(sent[key], held(read, field.name, None), inner):
                return error.within(key)
        return None

    def _of_sequences(
        self, sent: Sequence[Value], read: list[Value], place: Place
    ) -> UnfitError | None:
        if self.allows_clean_ups and _is_deduplicated(sent, read):
            return None
        if len(sent) != len(read):
            return self._changed()
        if JSON_SCALARS.issuperset(map(type, sent)) and _is_true(sent, read):
            return None
        if self.allows_rounding and rounding.are_vectors_close(sent, read):
            return None
        for index, (one, other) in enumerate(zip(sent, read, strict=True)):
            if error := self.difference(one, other, place.item(index)):
                return error.within(index)
        return None

    def _of_maps(
        self, sent: Mapping[Value, Value], read: Mapping[Value, Value], place: Place
    ) -> UnfitError | None:
        has_fixed_keys = any(each.is_dict for each in place.records.values())
        if len(sent) != len(read) and not has_fixed_keys:
            return self._changed()
        read_keys = list(read)
        if self.allows_rounding and not has_fixed_keys and _is_true(list(sent), read_keys):  # noqa: SIM102
            if rounding.are_vectors_close(sent.values(), read.values()):
                return None
        for index, (key, one) in enumerate(sent.items()):
            inner = place.entry(key)
            error = None
            if key in read:
                error = self.difference(one, read[key], inner)
            elif not has_fixed_keys:  # the key was converted, but has kept its position
                read_key = read_keys[index]
                error = self.difference(key, read_key, place.keys)
                error = error or self.difference(one, read[read_key], inner)
            elif inner.members:  # a TypedDict may drop only the keys that it does not declare
                error = self._changed()
            if error:
                return error.within(key)
        return None

    def _of_sets(self, sent: Set[Value], read: Set[Value], place: Place) -> UnfitError | None:
        """Look for each item that keeps its type. A set has no order by which to pair the rest."""
        for item in sent:
            kind = type(item)
            if kind in place.items.classes and _is_comparable(kind) and item not in read:
                return self._changed()
        return None

    def _changed(self) -> UnfitError | None:
        """Return the error for another value, unless only the receiver validates it."""
        if self.validated:
            return UnfitError(_CHANGED)
        return None


def _is_true(one: Value, other: Value) -> bool:
    """Return True if `==` says that two values are equal; False if it denies that or fails."""
    try:
        return bool(one == other)
    except _EQUALITY_ERRORS:
        return False


def _is_cleaned(sent: str, read: str) -> bool:
    """Return True if a text has only lost surrounding spaces, or changed its letter case."""
    return any(read in (case(sent), case(sent.strip())) for case in _LETTER_CASES)


def _is_deduplicated(sent: Sequence[Value], read: list[Value]) -> bool:
    """Return True for the outcome of `list(set(items))`, whose order may change each time."""
    try:
        if list(set(sent)) != read:
            return False
        # If a set always has the same order, then `sent` is no earlier outcome, but was reordered.
        orders = {tuple(set(each)) for each in (sent, sent[::-1], read)}
    except TypeError, ValueError:  # an item has no hash
        return False
    return len(read) < len(sent) or len(orders) > 1


def _other_class(sent: object, read: object, reason: str = _SENT_ALIKE) -> UnfitError:
    one = with_article(type(sent).__name__)
    other = with_article(type(read).__name__)
    return UnfitError(f"{one} would arrive as {other}, because {reason}")


def _is_comparable(kind: Hint) -> bool:
    """Return False for a class whose `==` compares only identities, so that no copy is equal."""
    return kind.__eq__ is not object.__eq__ or issubclass(kind, enum.Enum)
