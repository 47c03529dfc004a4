"""`Schema`: Pydantic's validator and serializer of one hint, with errors that name the field."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping
from functools import cached_property, lru_cache
from typing import Any, Final

import pydantic
from pydantic_core import SchemaSerializer, to_jsonable_python

from libevrpc.encoding.typed.parts import hints_in, place_of, records_in
from libevrpc.encoding.typed.problems import UnfitError, unsendable
from libevrpc.encoding.typed.records import KEPT_MAX, record_of

RELEASE: Final = tuple(map(int, pydantic.VERSION.split(".")[:2]))
"""Pydantic is the program's dependency, not ours, so it may be any release from 2.0 on."""
_BY_NAME: dict[str, Any] = {"by_name": True} if RELEASE >= (2, 11) else {}
_WRONG_TYPE = ("Pydantic serializer warnings", "Unable to serialize unknown type")
_ERRORS_READ_MAX = 1000
"""Pydantic makes a dict of each of its errors if the first one is asked for."""
_PLAIN_NODES = {
    *("none", "bool", "int", "float", "decimal", "str", "uuid", "literal", "enum"),
    *("date", "datetime", "timedelta", "list", "tuple", "dict", "default", "nullable"),
    *("model", "model-fields", "model-field", "computed-field", "definitions", "definition-ref"),
}
_CHANGING_KEYS = (
    *("serialization", "serialization_exclude", "serialization_exclude_if"),
    *("post_init", "custom_init", "root_model", "to_lower", "to_upper", "strip_whitespace"),
)
_HARMLESS_OPTIONS = {
    *("title", "strict", "from_attributes", "extra_fields_behavior"),
    *("validate_by_alias", "validate_by_name", "serialize_by_alias"),
}
"""These three list names of `pydantic_core.core_schema`."""
BINARY_BYTES = (
    "Pydantic writes bytes as UTF-8 text; for binary data, give the model ser_json_bytes='base64'"
    " and val_json_bytes='base64'"
)
to_json = json.JSONEncoder(check_circular=False, separators=(",", ":")).encode
"""Keeps NaN and infinity, and refuses bytes. msgspec's and Pydantic's encoders change them."""


class InvalidError(UnfitError):
    """Pydantic refuses a value.

    Attributes:
        errors: the details, as its `ValidationError` has them; empty if there are too many.
    """

    def __init__(self, error: pydantic.ValidationError) -> None:
        count = error.error_count()
        self.errors: list[Any] = []
        if count > _ERRORS_READ_MAX:
            super().__init__(f"{count} values in it are wrong or missing")
            return
        self.errors = error.errors(include_url=False, include_context=False, include_input=False)
        more = f" (and {count - 1} more)" if count > 1 else ""
        super().__init__(self.errors[0]["msg"] + more)
        self.within(*self.errors[0]["loc"])


class WrongTypeError(ValueError):
    """A field was assigned a value of another type, or its model was made without validation."""


class Schema:
    """Validates and serialises the values of one hint. Immutable, any thread.

    Raises:
        Exception: Pydantic does not know the hint; its errors have no common base.
    """

    def __init__(self, hint: Any) -> None:
        self.hint = hint
        self.place = place_of(hint)
        self.adapter: pydantic.TypeAdapter[Any] = pydantic.TypeAdapter(hint)
        if RELEASE >= (2, 10):
            self.adapter.rebuild()  # a model may defer its schema

    def read(self, text: str | bytes) -> Any:
        """Validate by the rules for JSON: a strict model takes a date as text only there."""
        try:
            return self.adapter.validate_json(text)
        except pydantic.ValidationError as exc:
            raise InvalidError(exc) from None

    def validate(self, value: Any) -> Any:
        """Validate a Python object, such as a row of an ORM, whose attributes have no aliases."""
        try:
            return self.adapter.validate_python(value, from_attributes=True, **_BY_NAME)
        except pydantic.ValidationError as exc:
            raise InvalidError(exc) from None

    def dump(self, value: Any, **options: Any) -> Any:
        """Return a value in JSON's types, by default in the form that `read` is meant to read."""
        options = {"round_trip": True, "warnings": False} | options
        return self._serializer.to_python(value, mode="json", by_alias=True, **options)

    def dump_strictly(self, value: Any, **options: Any) -> Any:
        """Do `dump`, but raise WrongTypeError if a part may lack the type of its field."""
        if RELEASE < (2, 7):  # it can only warn
            raise WrongTypeError
        try:
            return self.dump(value, warnings="error", **options)
        except ValueError as exc:
            if str(exc).startswith(_WRONG_TYPE):
                raise WrongTypeError from None
            raise

    @cached_property
    def nodes(self) -> list[dict[str, Any]]:
        """All parts of Pydantic's core schema."""
        return list(_nodes_in(self.adapter.core_schema))

    @cached_property
    def is_reversible(self) -> bool:
        """Whether `read` certainly undoes `dump`, since no code of the program takes part."""
        are_plain = (
            each["type"] in _PLAIN_NODES
            and not any(map(each.get, _CHANGING_KEYS))
            and each.get("config", {}).keys() <= _HARMLESS_OPTIONS
            and each.get("config", {}).get("extra_fields_behavior") != "allow"
            for each in self.nodes
        )
        return all(are_plain) and all(each.reads_its_keys for each in records_in(self.hint))

    @cached_property
    def _serializer(self) -> SchemaSerializer:
        # Values under `Any` follow the outermost configuration, which a list of models lacks. Its
        # default would turn infinity into None.
        config: Any = {"ser_json_inf_nan": "constants"}
        for record in filter(None, map(record_of, hints_in(self.hint, in_records=False))):
            config |= {k: v for k, v in record.config.items() if k.startswith("ser_json_")}
        return SchemaSerializer(self.adapter.core_schema, config)


def _nodes_in(schema: Any) -> Iterator[dict[str, Any]]:
    left, seen = [schema], set()
    for each in left:
        if not isinstance(each, dict | list | tuple) or id(each) in seen:
            continue
        seen.add(id(each))
        if isinstance(each, dict) and isinstance(each.get("type"), str):
            yield each
            left += (part for key, part in each.items() if key not in ("metadata", "default"))
        else:
            left += each.values() if isinstance(each, dict) else each


def schema_of(hint: Any) -> Schema:
    """Return the schema of a hint. Only those of classes are kept: `A | B` equals `B | A`."""
    return _kept_schema(hint) if isinstance(hint, type) else Schema(hint)


_kept_schema = lru_cache(maxsize=KEPT_MAX)(Schema)


def failed_field(value: Any, error: Exception) -> UnfitError:
    """Return an error of Pydantic's serializer with its path, which Pydantic does not report."""
    is_binary = isinstance(error, UnicodeDecodeError)
    found = unsendable(BINARY_BYTES if is_binary else error)
    return found if "Circular reference" in str(error) else found.within(*_failing_path(value))


def _failing_path(value: Any) -> list[Any]:
    if (record := record_of(type(value))) and record.is_pydantic:
        for name in (*record.fields, *record.computed_fields):
            try:
                schema_of(record.kind).dump(value, include={name}, round_trip=False)
            except Exception:  # noqa: BLE001 - a computed field may raise anything
                return [name, *_failing_path(getattr(value, "__dict__", {}).get(name))]
    elif isinstance(value, Mapping | list | tuple):
        for key, each in value.items() if isinstance(value, Mapping) else enumerate(value):
            if path := _failing_path(each):
                return [key, *path]
    return []


def dump_scalar(value: Any, bytes_mode: Any = "utf8") -> Any:
    """Return a value such as a date or a URL in JSON's types; raise ValueError if it is unknown."""
    try:
        return to_jsonable_python(value, bytes_mode=bytes_mode)
    except ValueError as unknown:
        # Pydantic knows some classes only as annotations.
        if isinstance(value, Collection) and not hasattr(value, "__get_pydantic_core_schema__"):
            raise
        try:
            return schema_of(type(value)).dump(value)
        except (TypeError, NameError, pydantic.PydanticUserError):
            raise unknown from None
