"""`Adapter`: reads and writes the parts of a message that are Pydantic's."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import cached_property, lru_cache
from typing import Any

import msgspec
import pydantic
import pydantic_core
from pydantic.json_schema import GenerateJsonSchema

from libevrpc.encoding.typed.models.arguments import ArgumentWriter
from libevrpc.encoding.typed.models.results import ResultWriter
from libevrpc.encoding.typed.models.schemas import RELEASE, Schema, dump_scalar, schema_of, to_json
from libevrpc.encoding.typed.models.unset import MARK, apply_marks, load_marked
from libevrpc.encoding.typed.other_types import is_secret
from libevrpc.encoding.typed.parts import ANYWHERE, Place, hints_in, place_of, places_in, records_in
from libevrpc.encoding.typed.problems import UnfitError, unsendable
from libevrpc.encoding.typed.records import KEPT_MAX, put
from libevrpc.encoding.typed.writing import Purpose, Reading, Writing, Written


class Adapter:
    """Reads and writes the values of one hint. Immutable, any thread; made by `adapter_of`.

    Its methods raise `UnfitError`.
    """

    def __init__(self, hint: Any) -> None:
        self._hint = hint

    @cached_property
    def schema(self) -> Schema:
        """Pydantic's validator and serializer."""
        return schema_of(self._hint)

    @cached_property
    def results(self) -> ResultWriter:
        """What writes the results."""
        return ResultWriter(self.schema)

    @cached_property
    def problem(self) -> str:
        """Why no JSON can be read as the hint; empty: some can."""
        try:
            adapter = self.schema.adapter
        except pydantic.PydanticSchemaGenerationError:
            return "see libevrpc.register_type, and docs/reference/types.md for the supported types"
        except Exception as exc:  # noqa: BLE001 - Pydantic's errors have no common base
            return str(exc).partition("\n")[0]
        outside = map(place_of, hints_in(self._hint, in_models=False))
        if any(each.classes <= {type, Callable} and not each.is_open for each in outside):
            return "a class or a function has no form in JSON"
        if any(each["type"] == "is-instance" for each in self.schema.nodes):
            try:
                adapter.json_schema(schema_generator=QuietSchemas)
            except Exception as exc:  # noqa: BLE001 - as above
                # A type with a validator of its own may lack a schema too.
                if "IsInstanceSchema" in str(exc):
                    return "a field has a class without a form in JSON: " + str(exc).splitlines()[0]
        return ""

    def write(self, value: Any, how: Writing) -> Written:
        """Return a value in JSON's types. A result is validated."""
        if type(value) is re.Pattern and value.flags != re.compile(value.pattern).flags:
            raise unsendable("a pattern with flags; write them into it, as in (?i)")
        if how.is_result:
            return Written(self.results.write(value, how))
        writer = ArgumentWriter(by_name=how.purpose is Purpose.BY_NAME)
        return Written(writer.verified(value, self.schema))

    def read_message(self, message: bytes, how: Reading) -> Any:
        """Read and validate the part of a message that holds a value."""
        if not how.is_result and MARK in message:
            data = load_marked(message, how.is_json)
            value = self.read_plain(data, False)
            apply_marks(data, value)
            return value
        if how.is_json and not (how.is_result and self._has_other_keys):
            return self.schema.read(message)
        data = (msgspec.json if how.is_json else msgspec.msgpack).decode(message)
        if how.is_result and not self._has_other_keys and RELEASE >= (2, 7):
            # This encoder takes a quarter of the time. It would turn bytes into text, but a server
            # sends none here.
            return self.schema.read(pydantic_core.to_json(data, inf_nan_mode="constants"))
        return self.read_plain(data, how.is_result)

    def read_plain(self, data: Any, is_result: bool) -> Any:
        """Validate a value that was read without types."""
        if is_result and self._has_other_keys:
            _move_keys(data, self.schema.place)
        try:
            text = to_json(data)
        except TypeError as exc:
            raise UnfitError(f"Pydantic reads only JSON's types: {exc}") from None
        return self.schema.read(text)

    @cached_property
    def _has_other_keys(self) -> bool:
        return not all(each.reads_its_keys for each in records_in(self._hint))


class QuietSchemas(GenerateJsonSchema):
    """Makes JSON Schemas without warnings about what they leave out."""

    def emit_warning(self, kind: Any, detail: str) -> None:
        """Ignore a warning."""


def _move_keys(data: Any, place: Place) -> None:
    """Move each field from where its model writes it to where the model reads it.

    With an alias for one direction only, the field would otherwise silently take its default.
    """
    if not isinstance(data, dict | list):
        return
    records = place.records_for_data(data if isinstance(data, dict) else {})
    for root in (each for each in records if each.is_root_model):
        _move_keys(data, places_in(root)[0][1])
    objects = [each for each in records if not (each.is_root_model or each.is_array)]
    if isinstance(data, list) or not objects:
        for key, each in data.items() if isinstance(data, dict) else enumerate(data):
            _move_keys(each, place.at(key, isinstance(data, dict)))
        return
    record = min(objects, key=lambda each: len(data.keys() ^ {f.key for f in each.fields.values()}))
    sent = [(each, inner) for each, inner in places_in(record) if each.key in data]
    parts = [data.pop(field.key) for field, _ in sent]
    for (field, inner), part in zip(sent, parts, strict=True):
        _move_keys(part, inner)
        put(data, field.read_path, part)


def adapter_of(hint: Any) -> Adapter:
    """Return the adapter of a hint. Only those of classes are kept, as by `schema_of`."""
    return _kept_adapter(hint) if isinstance(hint, type) else Adapter(hint)


_kept_adapter = lru_cache(maxsize=KEPT_MAX)(Adapter)


def write_by_class(value: Any, how: Writing) -> Written:
    """Return an instance of one of Pydantic's classes in JSON's types, where no hint names it."""
    adapter = adapter_of(type(value))
    if how.is_result:
        return Written(adapter.results.write_unchecked(value, how))
    if how.purpose is Purpose.BY_NAME:
        return adapter.write(value, how)
    return Written(ArgumentWriter().write(value, ANYWHERE))


def write_scalar(value: Any, how: Writing) -> Written | None:
    """Return a secret, a URL or the like in JSON's types; None if Pydantic does not know it."""
    if is_secret(value) and not how.is_result:
        return Written(ArgumentWriter().write(value, ANYWHERE))
    try:
        return Written(dump_scalar(value))
    except (TypeError, ValueError):
        return None
