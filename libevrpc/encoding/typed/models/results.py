"""Writes a result as FastAPI does: validated unless it is an instance, then serialised once."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from itertools import chain
from types import NoneType
from typing import Any, get_args, get_origin

from libevrpc.encoding.hints import UNIONS
from libevrpc.encoding.typed.comparison import Comparison
from libevrpc.encoding.typed.models.arguments import ArgumentWriter
from libevrpc.encoding.typed.models.instances import is_complete, load_fields
from libevrpc.encoding.typed.models.schemas import (
    InvalidError,
    Schema,
    WrongTypeError,
    failed_field,
    schema_of,
    to_json,
)
from libevrpc.encoding.typed.other_types import (
    has_items,
    is_model,
    is_pydantic_class,
    is_table,
    simplified,
)
from libevrpc.encoding.typed.parts import Place, hints_in, place_of, records_in
from libevrpc.encoding.typed.problems import UnfitError, at, each_item
from libevrpc.encoding.typed.records import holds, record_of
from libevrpc.encoding.typed.writing import Purpose, Writing

_MEMBERS = Comparison(in_models=False, only_classes=True)


class ResultWriter:
    """Writes the results of one hint. Immutable, any thread; its methods raise `UnfitError`."""

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self.validated = _validator_of(schema.hint)
        kinds = {each["type"] for each in schema.nodes}
        self._has_computed = "computed-field" in kinds or "any" in kinds
        # A model that forbids unknown keys refuses its own computed fields, and one that allows
        # them would keep them as extra fields. So a proxy does not get them.
        self._unreadable = frozenset(
            each.alias or name
            for record in records_in(schema.hint)
            if record.config.get("extra") in ("forbid", "allow")
            for name, each in record.computed_fields.items()
        )
        # Validators such as that of `Base64Bytes` expect input, not what a dataclass holds.
        has_validators = any(each.startswith("function-") for each in kinds)
        self._has_only_validators = has_validators and not records_in(schema.hint)
        self._has_json = "json" in kinds
        self._is_read_once = "generator" in kinds
        outside = list(map(place_of, hints_in(schema.hint, in_models=False)))
        self._may_be_ambiguous = any(
            len(classes := each.classes - {NoneType}) > 1 and not all(map(is_model, classes))
            for each in outside
        )

    def write(self, value: Any, how: Writing) -> Any:
        """Validate a result, and return it in JSON's types."""
        for_proxy = how.purpose is Purpose.RESULT
        if not (how.in_instance and self._has_only_validators):
            value = self.validated(value)
        if not is_complete(value, self._schema.place):
            value = _validated_as_json(value, self._schema)
        try:
            plain = self._dumped(value, for_proxy, not self._is_read_once)
        except WrongTypeError:
            plain = self._dumped(_validated_as_json(value, self._schema), for_proxy, False)
        if for_proxy and self._may_be_ambiguous:
            self._check_members(value, plain)
        return plain

    def write_unchecked(self, value: Any, for_proxy: bool) -> Any:
        """Return an instance in JSON's types, for a caller that reads it as a dict."""
        load_fields(value)
        return self._dumped(value, for_proxy, False, frozenset())

    def _dumped(
        self, value: Any, for_proxy: bool, strictly: bool, left_out: frozenset[str] | None = None
    ) -> Any:
        """Serialise a value with its computed fields, and with its `Json` fields as text.

        Pydantic has one switch for both, `round_trip`. Only a hint that needs both is dumped twice.
        """
        if left_out is None:
            left_out = self._unreadable if for_proxy else frozenset()
        if not self._has_computed:
            return self._dump(value, True, strictly)
        needs_both = self._has_json or left_out or self._is_read_once
        readable = self._dump(value, True, strictly) if needs_both else None
        try:
            whole = self._dump(value, False, strictly)
        except UnfitError:
            if not for_proxy:
                raise
            # A proxy computes such fields itself, and only if the program asks for them.
            return readable if needs_both else self._dump(value, True, strictly)
        return _merged(readable, whole, left_out) if needs_both else whole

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
        except InvalidError:  # the proxy reports this itself, and other callers can read the value
            return
        if difference := _MEMBERS.difference(value, read, self._schema.place):
            raise difference


def _merged(readable: Any, whole: Any, left_out: frozenset[str]) -> Any:
    """Return `readable` with the keys that only `whole` has, at any depth."""
    if type(readable) is type(whole) is dict:
        for key, each in whole.items():
            if key in readable:
                _merged(readable[key], each, left_out)
            elif key not in left_out:
                readable[key] = each
    elif type(readable) is type(whole) is list:
        for pair in zip(readable, whole, strict=False):
            _merged(*pair, left_out)
    return readable


# -- validation -----------------------------------------------------------------------------


def _validator_of(hint: Any) -> Callable[[Any], Any]:
    """Return a function that validates a result, but leaves the instances in it as they are.

    Pydantic would run a model's "after" and "wrap" validators again on an instance.
    """
    origin, arguments = get_origin(hint), get_args(hint)
    whole = _Validator(hint)
    if not any(map(is_pydantic_class, hints_in(hint, in_records=False))):
        return whole
    if origin is list:
        item = _validator_of(arguments[0])
        return lambda value: each_item(item, value) if has_items(value) else whole(value)
    if origin is dict and arguments[0] is str:
        entry = _validator_of(arguments[1])
        return lambda value: (
            {key: at(key, entry, each) for key, each in value.items()}
            if isinstance(value, Mapping) and {str}.issuperset(map(type, value))
            else whole(value)
        )
    if origin in UNIONS and len(arguments) == 2 and NoneType in arguments:
        other = _validator_of(arguments[arguments[0] is NoneType])
        return lambda value: None if value is None else other(value)
    return whole


class _Validator:
    """Validates the values of a hint that are not instances of its classes."""

    def __init__(self, hint: Any) -> None:
        self._hint = hint
        marks = (getattr(each, "__metadata__", ()) for each in hints_in(hint, in_records=False))
        has_validators = any(hasattr(each, "func") for each in chain.from_iterable(marks))
        self._trusted = tuple(
            kind
            for kind, record in place_of(hint).records.items()
            if record.is_pydantic
            and record.config.get("revalidate_instances", "never") == "never"
            and not has_validators
        )

    @cached_property
    def _schema(self) -> Schema:
        return schema_of(self._hint)

    def __call__(self, value: Any) -> Any:
        if isinstance(value, self._trusted):
            return value
        if is_table(value) and not isinstance(value, Mapping) and not self._trusted:
            value = simplified(value)
        try:
            return self._schema.validate(_with_aliases(value, self._schema.place))
        except InvalidError as error:
            refusal = error
        # JSON's rules take more: a date as text in a strict model, and a UUID in place of a text.
        if not holds(value, lambda each: isinstance(each, Iterator)):
            with contextlib.suppress(UnfitError):
                plain = ArgumentWriter(keeps_masks=True).verified(value, self._schema)
                if refusal.errors and all(_is_in(plain, each) for each in refusal.errors):
                    return self._schema.read(to_json(plain))
        raise refusal


def _with_aliases(value: Any, place: Place) -> Any:
    """Let an object of another class be read also by the keys under which it writes its fields."""
    source = record_of(type(value))
    if source is None or place.record_for(source.kind):
        return value
    names = {each.key: name for name, each in source.fields.items() if each.key != name}
    wanted = (field for each in place.records.values() for field in each.fields.values())
    is_needed = names and any(each.read_path[0] in names for each in wanted)
    return _Aliased(value, names) if is_needed else value


class _Aliased:
    """Has the attributes of an object, and further names for some of them."""

    def __init__(self, value: Any, names: dict[str, str]) -> None:
        self._value = value
        self._names = names

    def __getattr__(self, name: str) -> Any:
        return getattr(self._value, self._names.get(name, name))


def _is_in(plain: Any, error: Any) -> bool:
    """Return False if the refused value is not in the JSON, so that it would become a default."""
    steps = list(error["loc"])
    while steps and isinstance(plain, dict | list):
        try:
            plain = plain[steps.pop(0)]
        except (LookupError, TypeError):  # the path also names the members of unions
            if not steps:
                return bool(error["type"] == "missing")
    return True


def _validated_as_json(value: Any, schema: Schema) -> Any:
    """Return a value with the types of its fields, unless validation would change it otherwise."""
    return schema.read(to_json(ArgumentWriter(keeps_masks=True).verified(value, schema)))
