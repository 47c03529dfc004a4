"""Writes a result as FastAPI does: validated unless it is an instance, then serialised once."""

from __future__ import annotations

from typing import Any

from libevrpc.encoding.typed.comparison import Comparison
from libevrpc.encoding.typed.models.instances import is_complete, load_fields
from libevrpc.encoding.typed.models.schemas import (
    Schema,
    WrongTypeError,
    failed_field,
    to_json,
)
from libevrpc.encoding.typed.models.subclasses import narrow, needs_narrowing, outermost_in
from libevrpc.encoding.typed.models.validation import validated_as_json, validator_of
from libevrpc.encoding.typed.parts import records_in
from libevrpc.encoding.typed.records import Record
from libevrpc.encoding.typed.writing import Purpose, Writing, Written, to_bytes

_MEMBERS = Comparison(validated=False, in_models=False)
_CLOSED = ("forbid", "allow")


class ResultWriter:
    """Writes the results of one hint. Immutable, any thread; its methods raise `UnfitError`."""

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self.validated = validator_of(schema.hint)
        kinds = {each["type"] for each in schema.nodes}
        records = records_in(schema.hint)
        computing = [each for each in records if each.computed_fields]
        self._has_computed = bool(computing)
        self._has_any = "any" in kinds
        # A model that forbids unknown keys refuses its own computed fields, and one that allows
        # them would keep them as extra fields. So a proxy does not get them.
        self._unreadable = frozenset(
            field.alias or name
            for each in computing
            if each.config.get("extra") in _CLOSED
            for name, field in each.computed_fields.items()
        )
        # The keys of the other models, whose computed fields may have the same names.
        shapes = {each: frozenset(f.key for f in each.fields.values()) for each in computing}
        closed = [keys for each, keys in shapes.items() if each.config.get("extra") in _CLOSED]
        self._readable_shapes = {
            keys
            for keys in shapes.values()
            if not any(keys >= each or keys <= each for each in closed)
        }
        self._may_refuse_computed = any(each.looks_at_input for each in computing)
        self._has_serializers = any("serialization" in each for each in schema.nodes)
        self._reads_its_keys = all(each.reads_its_keys for each in records)
        # Validators such as that of `Base64Bytes` expect input, not what a dataclass holds.
        has_validators = any(each.startswith("function-") for each in kinds)
        self._has_only_validators = has_validators and not records
        self._has_json = "json" in kinds
        self._is_read_once = "generator" in kinds

    def write(self, given: Any, how: Writing) -> Any:
        """Validate a result, and return it in JSON's types."""
        schema = self._schema
        value = given if how.in_instance and self._has_only_validators else self.validated(given)
        subclasses: set[tuple[type, Record]] = set()
        try:
            if not is_complete(value, schema.place, subclasses=subclasses):
                raise WrongTypeError
            plain = self._dumped(value, how, not self._is_read_once)
            is_narrow = not any(self._has_serializers or needs_narrowing(*e) for e in subclasses)
        except WrongTypeError:
            plain = self._dumped(validated_as_json(value, schema), how, False)
            is_narrow = False
        if not is_narrow:
            narrow(value, plain, schema.place, outermost_in([given, value]))
        if how.purpose is Purpose.RESULT and schema.is_ambiguous and self._reads_its_keys:
            self._check_members(given, plain)
        return plain

    def write_unchecked(self, value: Any, how: Writing) -> Any:
        """Return an instance in JSON's types, for a caller that reads it as a dict."""
        load_fields(value)
        return self._dumped(value, how, False, as_dict=True)

    def _dumped(self, value: Any, how: Writing, strictly: bool, *, as_dict: bool = False) -> Any:
        """Serialise a value with its computed fields, and with its `Json` fields as text.

        Pydantic has one switch for both, `round_trip`. Only a hint that needs both is dumped twice.
        """
        if not (self._has_computed or self._has_any):
            return self._dump(value, True, strictly)
        for_proxy = how.purpose is Purpose.RESULT
        left_out = self._unreadable if for_proxy and not as_dict else frozenset()
        needs_both = self._has_json or left_out or self._is_read_once
        readable = self._dump(value, True, strictly) if needs_both else None
        try:
            whole = self._dump(value, False, strictly)
            if needs_both:
                whole = self._merged(readable, whole, left_out)
            if for_proxy and self._has_computed:
                to_bytes(Written(whole), how.is_json)
                if self._may_refuse_computed and self._reads_its_keys and not as_dict:
                    self._schema.read(to_json(whole))
        except Exception as exc:
            if not for_proxy or isinstance(exc, WrongTypeError):
                raise
            # A proxy computes such fields itself, and only if the program asks for them.
            return readable if needs_both else self._dump(value, True, strictly)
        return whole

    def _merged(self, readable: Any, whole: Any, left_out: frozenset[str]) -> Any:
        """Return a copy of `readable` with the keys that only `whole` has, at any depth."""
        if type(readable) is type(whole) is list and len(readable) == len(whole):
            return [self._merged(*pair, left_out) for pair in zip(readable, whole, strict=True)]
        if not type(readable) is type(whole) is dict:
            return readable
        merged = {k: self._merged(each, whole.get(k), left_out) for k, each in readable.items()}
        omitted = () if frozenset(readable) in self._readable_shapes else left_out
        return merged | {
            k: each for k, each in whole.items() if k not in merged and k not in omitted
        }

    def _dump(self, value: Any, round_trip: bool, strictly: bool) -> Any:
        dump = self._schema.dump_strictly if strictly else self._schema.dump
        try:
            return dump(value, round_trip=round_trip)
        except (WrongTypeError, MemoryError):
            raise
        except Exception as exc:
            raise failed_field(value, exc) from exc

    def _check_members(self, value: Any, plain: Any) -> None:
        """Refuse a value that a proxy would read as another member of its union."""
        try:
            read = self._schema.read(to_json(plain))
        except Exception:  # noqa: BLE001 - the proxy reports it, and others can read the value
            return
        if difference := _MEMBERS.difference(value, read, self._schema.place):
            raise difference
