"""Writes a value so that Pydantic's validation makes an equal one of it.

A model's own JSON is made for the readers of results. It masks secrets, leaves out excluded fields,
and its serializers need not have an inverse. So a model is written field by field, and then read
as the receiver will read it. If that gives another value, other ways to write it are tried.
"""

from __future__ import annotations

import contextlib
import enum
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from pydantic import PydanticUserError

from libevrpc import compat
from libevrpc.encoding.typed.comparison import Comparison
from libevrpc.encoding.typed.models.instances import is_complete, load_fields
from libevrpc.encoding.typed.models.schemas import (
    BINARY_BYTES,
    InvalidError,
    Schema,
    dump_scalar,
    failed_field,
    schema_of,
    to_json,
)
from libevrpc.encoding.typed.models.subclasses import sends_subclasses
from libevrpc.encoding.typed.models.unset import marked
from libevrpc.encoding.typed.other_types import (
    JSON_SCALARS,
    SCALARS,
    TIMES,
    in_whole_minutes,
    is_array_value,
    is_model,
    is_pydantic_class,
    is_secret,
    pydantic_fields,
    simplified,
)
from libevrpc.encoding.typed.own_types import conversion_for
from libevrpc.encoding.typed.parts import ANYWHERE, Place, literals_of, place_of, places_in
from libevrpc.encoding.typed.problems import UnfitError, at, unsendable
from libevrpc.encoding.typed.records import (
    KEPT_MAX,
    Field,
    Record,
    held,
    holds,
    put,
    record_of,
)
from libevrpc.errors import with_article

_ARRAYS = (list, tuple, set, frozenset, deque)
_ABSENT = object()
_NOT_READ_AGAIN = "a validator fails on its own result; pass a dict in place of the model"
_EXACT = Comparison()
_OF_OBJECTS = Comparison(validated=False)


class _Way(enum.Enum):
    """How one field is written: by the model's serializer, as the value that it holds, or not."""

    SERIALIZED = enum.auto()
    HELD = enum.auto()
    OMITTED = enum.auto()


@dataclass(frozen=True)
class _Attempt:
    """One way to write a whole value.

    Attributes:
        searches: read each model back, and try another way for the fields that differ.
        sends_defaults: a union may need them to choose its member, and another class has others.
        sends_subclasses: a validator may choose the subclass, and then needs its fields.
    """

    searches: bool = False
    sends_defaults: bool = False
    sends_subclasses: bool = False


_ATTEMPTS = (_Attempt(), _Attempt(True), _Attempt(True, True), _Attempt(True, True, True))
_ATTEMPTS_BY_NAME = (_Attempt(sends_defaults=True), *_ATTEMPTS[2:])


class ArgumentWriter:
    """Writes one value. Its methods raise `UnfitError`.

    Args:
        by_name: the receiver's annotation is not known, and may be a base class or `Any`.
        keeps_masks: a secret is revealed only where it is read as a secret again.

    Attributes:
        iterated: each iterator that it has read, with its items, by its id.
    """

    def __init__(self, *, by_name: bool = False, keeps_masks: bool = False) -> None:
        self._by_name = by_name
        self._keeps_masks = keeps_masks
        self._attempt = _Attempt()
        self.iterated: dict[int, tuple[Any, list[Any]]] = {}

    def verified(self, value: Any, schema: Schema) -> Any:
        """Return the value in JSON's types, in a form from which the schema reads it unchanged."""
        if _is_json(value) and not schema.is_ambiguous:  # only the receiver validates it
            return value
        is_usual = schema.is_reversible and not self._by_name
        if is_usual and is_complete(value, schema.place, as_argument=True):
            with contextlib.suppress(TypeError, ValueError):  # a part has another type
                return schema.dump_strictly(value, exclude_unset=True)
        is_exact = schema.is_reversible and is_complete(value, schema.place)
        errors: list[UnfitError] = []
        changed: list[UnfitError] = []
        unverified, validated_anew = [], []
        for plain in self._candidates(value, schema, errors):
            try:
                read = schema.read(to_json(plain))
                if is_exact or _EXACT.difference(value, read, schema.place) is None:
                    return plain
                difference = _OF_OBJECTS.difference(value, read, schema.place)
            except Exception as exc:  # noqa: BLE001 - a validator may raise anything
                if isinstance(exc, AttributeError | TypeError) and not _is_json(value):
                    errors.append(UnfitError(f"{_NOT_READ_AGAIN} ({type(exc).__name__}: {exc})"))
                unverified.append(plain)
                continue
            if difference:
                changed.append(difference)
                unverified.append(plain)
            else:
                validated_anew.append(plain)
        # The second candidate is that of a search, which leaves only unavoidable differences.
        if validated_anew:
            return (validated_anew[1:] or validated_anew)[0]
        if unverified and compat.like_0_2():
            return unverified[0]
        if changed or errors:
            raise (changed[1:] or errors or changed)[0]
        return unverified[0]  # the receiver refuses it, and says why

    def _candidates(self, value: Any, schema: Schema, errors: list[UnfitError]) -> Iterator[Any]:
        for self._attempt in _ATTEMPTS_BY_NAME if self._by_name else _ATTEMPTS:  # noqa: B020
            try:
                yield self.write(value, schema.place)
            except UnfitError as error:
                errors.append(error)
        # The annotation itself may have a serializer, as `Base64Bytes` has.
        would_be_lost = _needs_own_writing if errors else is_secret
        if not self.iterated and not holds(value, would_be_lost):
            with contextlib.suppress(TypeError, ValueError):
                yield schema.dump_strictly(value)

    def write(self, value: Any, place: Place, config: Mapping[str, Any] | None = None) -> Any:
        """Return a value in JSON's types; `config` is that of the model around it."""
        kind = type(value)
        if kind in JSON_SCALARS:
            return value
        if is_secret(value) and not (self._keeps_masks and place.classes.isdisjoint(kind.__mro__)):
            inner = value.get_secret_value()
            return self.write(inner, place_of(type(inner)), config)
        if (own := record_of(kind)) and not isinstance(value, tuple):
            return self._object(value, own, place, config)
        if isinstance(value, Mapping):
            return self._map(value, place, config)
        if isinstance(value, Iterator):  # it can be read only once
            value = self.iterated.setdefault(id(value), (value, list(value)))[1]
        if isinstance(value, _ARRAYS):
            items = enumerate(value)
            return [at(n, self.write, each, place.at(n, False), config) for n, each in items]
        try:
            scalar = in_whole_minutes(value) if kind in TIMES else value
            bytes_mode = (config or {}).get("val_json_bytes", "utf8")
            return dump_scalar(scalar, bytes_mode=bytes_mode)
        except (TypeError, ValueError):
            return self.write(_simplest(value), place, config)

    def _map(self, value: Mapping[Any, Any], place: Place, config: Any) -> dict[str, Any]:
        written = {}
        for key, each in value.items():
            text = self.write(key, place.keys, config)
            inner = place.of_key(key)
            text = text if isinstance(text, str) else to_json(text)
            written[text] = at(key, self.write, each, inner, config)
        if len(written) < len(value):
            raise unsendable("two keys would become the same")
        return written

    def _object(self, value: Any, own: Record, place: Place, config: Any) -> Any:
        declared = place.record_for(own.kind)
        if declared is None and own.is_pydantic:
            is_read_as_model = place.records and not place.is_open and not self._keeps_masks
            return (
                self._other_model(value, own, place)
                if is_read_as_model
                else self._own_json(value, own)
            )
        record = declared or own
        if record is not own and (
            self._attempt.sends_subclasses
            or sends_subclasses(record)
            or place.has_mark("SerializeAsAny")
        ):
            record = own
        if record.is_pydantic:
            return self._model(value, record)
        parts = {each.key: getattr(value, each.name, _ABSENT) for each in record.fields.values()}
        given = {key: each for key, each in parts.items() if each is not _ABSENT}
        return self._map(given, place_of(record.hint) if declared else place, config)

    def _other_model(self, value: Any, own: Record, place: Place) -> Any:
        """Write a model that stands for one of an unrelated class, by the keys of that class."""
        written = self._own_json(value, own)
        if not isinstance(written, dict) or own.is_root_model:
            return written
        fields = [field for each in place.records.values() for field in each.fields.values()]
        shared = [each for each in fields if each.name in own.fields]
        if (
            fields
            and not shared
            and written.keys().isdisjoint(each.read_path[0] for each in fields)
        ):
            raise UnfitError(f"{with_article(own.kind.__name__)} has none of the expected fields")
        for field in shared:
            key = own.fields[field.name].key
            if key in written and field.read_path[0] not in written:
                put(written, field.read_path, written[key])
        fields_set = getattr(value, "model_fields_set", own.fields)
        return marked(written, [each.name for each in shared if each.name not in fields_set])

    def _own_json(self, value: Any, record: Record) -> Any:
        """Write a model that arrives as a dict: as it writes itself, but with its secrets."""
        if is_model(record.kind):
            load_fields(value)
        schema = schema_of(record.kind)
        try:
            written = schema.dump(value)
        except (TypeError, ValueError) as exc:
            raise failed_field(value, exc) from None
        if self._keeps_masks or not (schema.may_hold_secrets and holds(value, is_secret)):
            return written
        if record.is_root_model:
            return self.write(value.root, ANYWHERE, record.config)
        parts = {each.key: held(value, each.name, None) for each in record.fields.values()}
        for key, part in (parts | (getattr(value, "model_extra", None) or {})).items():
            if isinstance(written, dict) and key in written and holds(part, is_secret):
                written[key] = at(key, self.write, part, ANYWHERE, record.config)
        return written

    # -- models -------------------------------------------------------------------------

    def _model(self, value: Any, record: Record) -> Any:
        schema = schema_of(record.kind)
        fields_set = getattr(value, "model_fields_set", record.fields)
        parts = {name: held(value, name, _ABSENT) for name in record.fields}
        ways = {
            name: self._ways(record, record.fields[name], part, name in fields_set)
            for name, part in parts.items()
        }
        fields = _Fields(self, value, record, parts)
        written = self._joined(value, record, fields.written(ways))
        while self._attempt.searches and (wrong := _wrong_fields(value, written, schema, record)):
            if not (changeable := [name for name in wrong if len(ways.get(name, ())) > 1]):
                return self._as_a_whole(value, schema, record, written)
            for name in changeable:
                ways[name] = ways[name][1:]
            written = self._joined(value, record, fields.written(ways))
        return written

    def _ways(self, record: Record, field: Field, part: Any, is_set: bool) -> tuple[_Way, ...]:
        """Return the ways to write a field, in the order in which they are tried."""
        ways: tuple[_Way, ...] = (_Way.SERIALIZED, _Way.HELD)
        if part is _ABSENT:
            return (_Way.OMITTED,)
        if _is_better_held(field, part):
            ways = (_Way.HELD, _Way.SERIALIZED)
        if record.is_root_model or field.required:
            return ways
        if is_set:  # a default is not validated, and may be a value that validation refuses
            return (*ways, _Way.OMITTED) if part is field.default else ways
        is_needed = self._attempt.sends_defaults or len(literals_of(field.hint)) == 1
        if field.is_default(part) and not is_needed:
            return (_Way.OMITTED, *ways)
        return (*ways, _Way.OMITTED)

    def _joined(self, value: Any, record: Record, fields: dict[str, Any]) -> Any:
        """Return the map of a model with these written fields."""
        if record.is_root_model:
            return fields.get("root")
        written: dict[str, Any] = {}
        if record.config.get("extra") == "allow" and getattr(value, "model_extra", None):
            written = self._map(value.model_extra, ANYWHERE, record.config)
        bases = map(record_of, record.kind.__mro__[1:]) if self._by_name else ()
        # The receiver's class may be a base with other aliases.
        for each in (*filter(None, bases), record):
            if each is record or record.config.get("extra") in (None, "ignore"):
                for name, part in fields.items():
                    if name in each.fields:
                        put(written, each.fields[name].read_path, part)
        fields_set = getattr(value, "model_fields_set", fields)
        return marked(written, [name for name in fields if name not in fields_set])

    def _as_a_whole(self, value: Any, schema: Schema, record: Record, otherwise: Any) -> Any:
        """Return the model's own JSON if it reads that back, as with a `model_serializer`."""
        for exclude_unset in () if self.iterated else (True, False):
            with contextlib.suppress(TypeError, ValueError):
                written = schema.dump(value, exclude_unset=exclude_unset)
                if not _wrong_fields(value, written, schema, record):
                    return written
        return otherwise


class _Fields:
    """Writes the fields of one model, each at most once in each way."""

    def __init__(
        self, writer: ArgumentWriter, value: Any, record: Record, parts: dict[str, Any]
    ) -> None:
        self._writer = writer
        self._value = value
        self._record = record
        self._parts = parts
        self._held: dict[str, Any] = {}

    def written(self, ways: dict[str, tuple[_Way, ...]]) -> dict[str, Any]:
        """Return each field that is not omitted, written in the first of its ways that works."""
        serialized = self._serialized({n for n, each in ways.items() if each[0] is _Way.SERIALIZED})
        found = {}
        for field, place in places_in(self._record):
            name = field.name
            if name in serialized:
                found[name] = serialized[name]
            elif ways[name][0] is not _Way.OMITTED:
                try:
                    found[name] = self._as_held(name, place)
                except UnfitError as error:
                    if (
                        _Way.SERIALIZED in ways[name]
                        and not schema_of(self._record.kind).is_reversible
                    ):
                        found |= self._serialized({name})
                    if name not in found and _Way.OMITTED not in ways[name]:
                        raise error.within(name) from None
        return found

    def _as_held(self, name: str, place: Place) -> Any:
        if type(self._parts[name]) in JSON_SCALARS:
            return self._parts[name]
        if name not in self._held:
            self._held[name] = self._writer.write(self._parts[name], place, self._record.config)
        return self._held[name]

    def _serialized(self, names: set[str]) -> dict[str, Any]:
        """Return these fields as their serializers write them, as far as that works."""
        record = self._record
        if self._writer.iterated:  # the serializer would find these iterators empty
            names = {each for each in names if not holds(self._parts[each], _is_iterator)}
        if not names:
            return {}
        try:
            if record.is_root_model:
                return {"root": schema_of(record.kind).dump(self._value)}
            dumped = schema_of(record.kind).dump(self._value, include=names)
        except (TypeError, ValueError):
            return {}
        found = {}
        for name in names:
            if isinstance(dumped, dict) and (key := record.fields[name].key) in dumped:
                found[name] = dumped[key]
            elif schema := _schema_of_field(record, name):  # the model excludes it
                with contextlib.suppress(TypeError, ValueError):
                    found[name] = schema.dump(self._parts[name])
        return found


@lru_cache(maxsize=KEPT_MAX)
def _schema_of_field(record: Record, name: str) -> Schema | None:
    try:
        return Schema(pydantic_fields(record.kind)[name].rebuild_annotation())
    except (TypeError, NameError, PydanticUserError):  # it needs the configuration of its model
        return None


def _wrong_fields(value: Any, written: Any, schema: Schema, record: Record) -> list[str]:
    """Return the fields that the model would refuse or change; all of them if that is not known."""
    try:
        return list(_EXACT.fields(value, schema.read(to_json(written)), record))
    except InvalidError as error:
        keys = {each["loc"][0] for each in error.errors if each["loc"]}
    except Exception:  # noqa: BLE001 - a validator may raise anything
        keys = set()
    named = [name for name, each in record.fields.items() if keys & {name, each.read_path[0]}]
    return named or ["", *record.fields]


def _simplest(value: Any) -> Any:
    """Return a value that Pydantic cannot write in types that it can."""
    if isinstance(value, bytes | bytearray):
        raise unsendable(BINARY_BYTES)
    if conversion := conversion_for(value):
        return conversion.encoded(value)
    return value.tolist() if is_array_value(value) else simplified(value)


def _is_better_held(field: Field, part: Any) -> bool:
    if type(part) in JSON_SCALARS:
        return not field.has_rules  # else a validator may undo a serializer
    return type(part) not in SCALARS and holds(part, _needs_own_writing)


def _is_iterator(value: Any) -> bool:
    return isinstance(value, Iterator)


def _needs_own_writing(value: Any) -> bool:
    has_mixed_keys = isinstance(value, dict) and len(set(map(type, value))) > 1
    return (
        is_pydantic_class(type(value)) or is_secret(value) or _is_iterator(value) or has_mixed_keys
    )


def _is_json(value: Any) -> bool:
    """Return True for a value that consists of JSON's types alone."""
    if type(value) is dict:
        return {str}.issuperset(map(type, value)) and all(map(_is_json, value.values()))
    return all(map(_is_json, value)) if type(value) is list else type(value) in JSON_SCALARS
