"""Converts values of JSON and msgpack to the types of type hints, and back: dicts to dataclasses.

The type hints are those of `libevrpc.encoding.gob.schema`, so a handler has one signature
for all protocols. Names that a dataclass lacks are ignored. Fields that are not sent have their
default; without one they are required. cattrs is six times as fast, but by default it turns 1.9
into 1 and None into "None".
"""

from __future__ import annotations

import dataclasses
from types import SimpleNamespace
from typing import Any

from libevrpc.encoding.byte_places import from_base64, to_base64
from libevrpc.encoding.gob.primitives import short_repr
from libevrpc.encoding.gob.schema import SELF_ENCODED, Kind, Schema, Typed
from libevrpc.encoding.values import VALUES_MAX
from libevrpc.errors import ProtocolError, with_article

_UINT64_MAX = 0xFFFFFFFFFFFFFFFF
_TYPES: dict[Kind, tuple[type, ...]] = {
    Kind.BOOL: (bool,),
    Kind.INT: (int,),
    Kind.UINT: (int,),
    Kind.FLOAT: (float, int),
    Kind.STRING: (str,),
    Kind.BYTES: (bytes,),
    **dict.fromkeys(SELF_ENCODED, (bytes,)),
}


def to_type(value: Any, schema: Schema, *, zeros: bool = False) -> Any:
    """Return a value of JSON or msgpack as the type of a schema.

    Bytes may be a string in base64, as Go writes them in JSON. With `zeros`, a required field that
    was not sent is zero, as the Go peers of TinyRPC and gee-rpc expect.

    Raises:
        ProtocolError: it does not fit; the text names the field. Or the fields that were not sent
            are more than VALUES_MAX: an empty map may stand for a dataclass with many.
    """
    try:
        return _Conversion(zeros).to_type(value, schema)
    except RecursionError:
        raise ProtocolError(f"{with_article(schema.shown)} that is nested too deeply") from None


class _Conversion:
    """Converts one message, and counts the values created for fields that were not sent."""

    __slots__ = ("_room", "_zeros")

    def __init__(self, zeros: bool) -> None:
        self._zeros = zeros
        self._room = VALUES_MAX

    def to_type(self, value: Any, schema: Schema) -> Any:
        match schema.kind:
            case Kind.INTERFACE:
                return value
            case Kind.POINTER:
                assert schema.elem is not None
                return None if value is None else self.to_type(value, schema.elem)
            case Kind.STRUCT:
                return self._struct(value, schema)
            case Kind.SLICE | Kind.ARRAY:
                return self._list(value, schema)
            case Kind.MAP:
                return self._map(value, schema)
        return _basic(value, schema)

    def _struct(self, value: Any, schema: Schema) -> Any:
        if not isinstance(value, dict):
            raise _unfit(value, schema)
        found = {}
        for field in schema.fields:
            if field.name in value:
                try:
                    found[field.attribute] = self.to_type(value[field.name], field.schema)
                except ProtocolError as exc:
                    raise ProtocolError(f"{schema.name}.{field.name}: {exc}") from None
            elif field.make_default is None and not self._zeros:
                raise ProtocolError(f"{schema.name}.{field.name}: this required field is missing")
            else:
                self._room -= field.schema.weight
                if self._room < 0:
                    raise ProtocolError(f"more than {VALUES_MAX} values in one message")
                found[field.attribute] = (field.make_default or field.schema.zero)()
        assert schema.make is not None
        try:
            return schema.make(**found)
        except (TypeError, ValueError) as exc:
            raise ProtocolError(f"{schema.name} refuses this: {exc}") from None

    def _list(self, value: Any, schema: Schema) -> Any:
        assert schema.elem is not None
        assert schema.make is not None
        if value is None and schema.kind is Kind.SLICE:  # Go's nil slice
            return schema.make()
        if not isinstance(value, list | tuple):
            raise _unfit(value, schema)
        if schema.kind is Kind.ARRAY and len(value) != schema.length:
            raise ProtocolError(f"{len(value)} elements in {with_article(schema.shown)}")
        return schema.make([self.to_type(item, schema.elem) for item in value])

    def _map(self, value: Any, schema: Schema) -> Any:
        assert schema.key is not None
        assert schema.elem is not None
        if value is None:
            return {}
        if not isinstance(value, dict):
            raise _unfit(value, schema)
        found = {
            self._key(key, schema.key): self.to_type(item, schema.elem)
            for key, item in value.items()
        }
        if len(found) < len(value):  # such as "1" and "01"
            raise ProtocolError(f"two keys are the same {schema.key.shown}")
        return found

    def _key(self, key: Any, schema: Schema) -> Any:
        """Read a key; in JSON every one is a string."""
        if isinstance(key, str) and schema.kind in (Kind.INT, Kind.UINT):
            try:
                key = int(key)
            except ValueError:
                raise _unfit(key, schema) from None
        return self.to_type(key, schema)


def _basic(value: Any, schema: Schema) -> Any:
    kinds = _TYPES.get(schema.kind, ())
    if bytes in kinds and isinstance(value, str):
        return from_base64(value)
    if not isinstance(value, kinds) or (isinstance(value, bool) and schema.kind is not Kind.BOOL):
        raise _unfit(value, schema)
    if isinstance(value, int | float):
        if schema.kind is Kind.UINT and not 0 <= value <= _UINT64_MAX:
            raise _unfit(value, schema)
        try:
            return float(value) if schema.kind is Kind.FLOAT else value
        except OverflowError:
            raise _unfit(value, schema) from None
    return value


def _unfit(value: Any, schema: Schema) -> ProtocolError:
    return ProtocolError(f"{short_repr(value)} is no {schema.shown}")


def to_plain(value: Any) -> Any:
    """Return a dataclass or a namespace as a dict, and a `Typed` value without its hint.

    Encoders of JSON and msgpack call it for types that they do not have (`default=`).

    Raises:
        TypeError: it is of another type.
    """
    if isinstance(value, Typed):
        return value.value
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {
            field.metadata.get("gob", field.name): getattr(value, field.name)
            for field in dataclasses.fields(value)
        }
    if isinstance(value, SimpleNamespace):
        return vars(value)
    raise TypeError(
        "an int beyond 64 bits" if isinstance(value, int) else with_article(type(value).__name__)
    )


def to_plain_json(value: Any) -> Any:
    """Return the same as `to_plain`, and bytes as base64, as Go writes them in JSON.

    Raises:
        TypeError: it is of another type.
    """
    return to_base64(value) if isinstance(value, bytes) else to_plain(value)
