"""The types that a stream has defined: each one once, before its first value."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from libevrpc.encoding.gob import primitives
from libevrpc.encoding.gob.primitives import Cursor, GobError
from libevrpc.encoding.gob.schema import SELF_ENCODED, Kind, Schema


@dataclass(frozen=True, slots=True)
class StreamType:
    """One type of the stream.

    Attributes:
        elem, key: ids, possibly not defined yet.
        fields: name and id of each.
    """

    kind: Kind
    name: str = ""
    elem: int = 0
    key: int = 0
    length: int = 0
    fields: tuple[tuple[str, int], ...] = ()

    @property
    def shown(self) -> str:
        """The type as error texts name it."""
        what = "opaque" if self.kind in SELF_ENCODED else self.kind.name.lower()
        what = "str" if what == "string" else what
        return f"{what} {self.name:.60}" if self.name else what

    @property
    def needs(self) -> tuple[int, ...]:
        """Ids of the types that this one is made of."""
        inner = tuple(part for part in (self.key, self.elem) if part)
        return inner + tuple(type_id for _, type_id in self.fields)


def _struct(name: str, *fields: tuple[str, int]) -> StreamType:
    return StreamType(Kind.STRUCT, name, fields=fields)


_COMMON = ("CommonType", 18)
_BUILT_IN = {
    primitives.BOOL: StreamType(Kind.BOOL),
    primitives.INT: StreamType(Kind.INT),
    primitives.UINT: StreamType(Kind.UINT),
    primitives.FLOAT: StreamType(Kind.FLOAT),
    primitives.BYTES: StreamType(Kind.BYTES),
    primitives.STRING: StreamType(Kind.STRING),
    primitives.COMPLEX: StreamType(Kind.COMPLEX),
    primitives.INTERFACE: StreamType(Kind.INTERFACE),
    primitives.WIRE_TYPE: _struct(
        "wireType",
        ("ArrayT", 17),
        ("SliceT", 19),
        ("StructT", 20),
        ("MapT", 23),
        ("GobEncoderT", 24),
        ("BinaryMarshalerT", 24),
        ("TextMarshalerT", 24),
    ),
    17: _struct("arrayType", _COMMON, ("Elem", primitives.INT), ("Len", primitives.INT)),
    18: _struct("CommonType", ("Name", primitives.STRING), ("Id", primitives.INT)),
    19: _struct("sliceType", _COMMON, ("Elem", primitives.INT)),
    20: _struct("structType", _COMMON, ("Field", 22)),
    21: _struct("fieldType", ("Name", primitives.STRING), ("Id", primitives.INT)),
    22: StreamType(Kind.SLICE, "[]fieldType", elem=21),
    23: _struct("mapType", _COMMON, ("Key", primitives.INT), ("Elem", primitives.INT)),
    24: _struct("gobEncoderType", _COMMON),
}
"""gob's own types, whose ids are the same in every stream. Those from 16 on describe types."""


class TypeTable:
    """What one stream has defined so far.

    Only the thread that reads the stream defines types; `get` is thread-safe.

    Attributes:
        types: by id.
        readers: functions that read values, by the id of their type and the schema to fill.
        sources: the stream's struct that a dataclass was read from.
    """

    __slots__ = ("_bytes", "_count", "_with_interface", "readers", "sources", "types")

    def __init__(self) -> None:
        self.types: dict[int, StreamType] = dict(_BUILT_IN)
        self.readers: dict[tuple[int, Schema], Callable[[Cursor], Any]] = {}
        self.sources: dict[Schema, StreamType] = {}
        self._with_interface: dict[int, bool] = {}
        self._count = 0
        self._bytes = 0

    def get(self, type_id: int) -> StreamType:
        """Return a type.

        Raises:
            GobError: the stream has not defined it.
        """
        found = self.types.get(type_id)
        if found is None:
            raise GobError(f"type {type_id} has not been defined")
        return found

    def holds_interface(self, type_id: int) -> bool:
        """Return whether values of a type may hold interface values, which name their own type.

        Raises:
            GobError: the type, or one that it is made of, has not been defined.
        """
        known = self._with_interface.get(type_id)
        if known is not None:
            return known
        waiting, seen = [type_id], {type_id}
        result = False
        while waiting:
            each = self.get(waiting.pop())
            result = result or each.kind is Kind.INTERFACE
            unseen = {part for part in each.needs if part not in seen}
            seen |= unseen
            waiting.extend(unseen)
        self._with_interface[type_id] = result
        return result

    def admit(self, size: int) -> None:
        """Count a definition of so many bytes.

        Raises:
            GobError: there are too many.
        """
        self._count += 1
        self._bytes += size
        if self._count > primitives.DEFINITIONS_MAX:
            raise GobError(f"more than {primitives.DEFINITIONS_MAX} types defined in one stream")
        if self._bytes > primitives.DEFINITIONS_BYTES_MAX:
            raise GobError(
                f"definitions of more than {primitives.DEFINITIONS_BYTES_MAX} bytes in one stream"
            )

    def define(self, type_id: int, described: dict[str, Any]) -> None:
        """Add a type from its WireType.

        Raises:
            GobError: the id is gob's own or taken, or `described` is no type.
        """
        if type_id < primitives.FIRST_USER_ID:
            raise GobError(
                f"type {type_id} defined: ids below {primitives.FIRST_USER_ID} are gob's"
            )
        if type_id in self.types:
            raise GobError(f"type {type_id} defined a second time")
        given = {label: part for label, part in described.items() if part is not None}
        if len(given) != 1:
            raise GobError(f"type {type_id} is described {len(given)} times, not once")
        label, part = given.popitem()
        name = (part["CommonType"] or {}).get("Name", "")
        match label:
            case "ArrayT":
                made = StreamType(Kind.ARRAY, name, part["Elem"], length=part["Len"])
            case "SliceT":
                made = StreamType(Kind.SLICE, name, part["Elem"])
            case "MapT":
                made = StreamType(Kind.MAP, name, part["Elem"], part["Key"])
            case "StructT":
                fields = tuple((field["Name"], field["Id"]) for field in part["Field"])
                made = StreamType(Kind.STRUCT, name, fields=fields)
            case "GobEncoderT":
                made = StreamType(Kind.GOB_ENCODER, name)
            case "BinaryMarshalerT":
                made = StreamType(Kind.BINARY_MARSHALER, name)
            case _:
                made = StreamType(Kind.TEXT_MARSHALER, name)
        self.types[type_id] = made
