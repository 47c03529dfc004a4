"""The messages of rpc_meta.proto, in the fastest form that this interpreter has. Pure.

Free-threaded Python has only protobuf's implementation in Python, which takes longer for one meta
than the rest of a call does. There, these names are small classes that read and write the same
bytes (protobuf's guide "Encoding"). Unlike protobuf's messages, they take a nested
message only in their constructor, and drop unknown fields.
"""

from functools import cache, cached_property
from struct import Struct
from struct import error as struct_error
from types import FunctionType
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from libevrpc.gen import rpc_meta_pb2

__all__ = [
    "RpcMeta",
    "RpcRequestMeta",
    "StreamFrameMeta",
    "StreamSettings",
    "UserField",
    "encode_varint",
]

_VARINT, _FIXED_64, _DELIMITED = 0, 1, 2
_DOUBLE = Struct("<d")
_BITS = {FieldDescriptor.TYPE_INT32: 32, FieldDescriptor.TYPE_INT64: 64}
_WIRE_TYPES = {
    FieldDescriptor.TYPE_INT32: _VARINT,
    FieldDescriptor.TYPE_INT64: _VARINT,
    FieldDescriptor.TYPE_BOOL: _VARINT,
    FieldDescriptor.TYPE_DOUBLE: _FIXED_64,
    FieldDescriptor.TYPE_BYTES: _DELIMITED,
    FieldDescriptor.TYPE_MESSAGE: _DELIMITED,
}
_ONE_BYTE = [bytes((value,)) for value in range(0x80)]


def encode_varint(value: int) -> bytes:
    """Encode an int64 as protobuf does: negatives as their 64-bit two's complement."""
    if 0 <= value < 0x80:
        return _ONE_BYTE[value]
    if 0 <= value < 0x4000:
        return bytes((value & 0x7F | 0x80, value >> 7))
    if 0 <= value < 0x200000:
        return bytes((value & 0x7F | 0x80, value >> 7 & 0x7F | 0x80, value >> 14))
    rest = value & 0xFFFFFFFFFFFFFFFF
    encoded = bytearray()
    while rest >= 0x80:
        encoded.append(rest & 0x7F | 0x80)
        rest >>= 7
    encoded.append(rest)
    return bytes(encoded)


class _UnusualError(Exception):
    """The bytes are left to protobuf, which decides whether they are valid."""


def _read_varint(data: bytes, position: int) -> tuple[int, int]:
    """Return a number of several bytes, and its end."""
    value = 0
    for shift in range(0, 70, 7):
        byte = data[position]
        position += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            if byte and value < 2**64:  # Runtimes differ about padded numbers, and larger ones.
                return value, position
            break
    raise _UnusualError


class _Field(NamedTuple):
    """One field; `limit` is the lowest integer that it cannot hold, or 0 if it is no integer."""

    name: str
    key: bytes
    wire_type: int
    limit: int
    nested: Any
    is_repeated: bool


class _Repeated(list[Any]):
    def add(self, **fields: object) -> None:
        self.append(fields)


class _SmallMessage:
    """A message whose attributes are the fields that are set; its class has the defaults."""

    original: ClassVar[type[Message]]
    by_key: ClassVar[dict[int, _Field]]
    numbers: ClassVar[frozenset[int]]

    def __init__(self, **fields: object) -> None:
        vars(self).update(fields)

    def HasField(self, name: str) -> bool:  # noqa: N802 - these are the names of protobuf
        return vars(self).get(name) is not None

    def SerializeToString(self) -> bytes:  # noqa: N802
        return self.write(vars(self))

    @classmethod
    def FromString(cls, data: bytes) -> object:  # noqa: N802
        try:
            return cls().read(data)
        except _UnusualError, IndexError, struct_error:
            return cls.original.FromString(data)

    @classmethod
    def write(cls, values: dict[str, Any]) -> bytes:
        """Encode the fields in the order of their numbers, as `FrameCutter` expects them."""
        parts: list[bytes] = []
        for field in cls.by_key.values():
            if (found := values.get(field.name)) is None:
                continue
            name, key, wire_type, limit, nested, is_repeated = field
            for value in found if is_repeated else (found,):
                if wire_type == _VARINT:
                    if limit and not -limit <= value < limit:
                        raise ValueError(f"{name} is out of range: {value}")
                    parts += key, encode_varint(value)
                elif wire_type == _FIXED_64:
                    parts += key, _DOUBLE.pack(value)
                else:
                    data = value
                    if nested is not None:
                        data = nested.write(value if type(value) is dict else vars(value))
                    parts += key, encode_varint(len(data)), data
        return b"".join(parts)

    def read(self, data: bytes) -> _SmallMessage:
        """Add the fields of `data`. As in protobuf, a nested message that recurs is merged."""
        values = vars(self)
        position = 0
        value: Any
        while position < len(data):
            key = data[position]
            key, position = (key, position + 1) if key < 0x80 else _read_varint(data, position)
            if key & 7 == _FIXED_64:
                (value,) = _DOUBLE.unpack_from(data, position)
                position += _DOUBLE.size
            elif (value := data[position]) < 0x80:
                position += 1
            else:
                value, position = _read_varint(data, position)
            if key & 7 == _DELIMITED:
                start = position
                position += value
                value = data[start:position]
            if (field := self.by_key.get(key)) is None:
                is_unknown = key & 7 <= _DELIMITED and 8 <= key < 2**32
                if is_unknown and key >> 3 not in self.numbers:
                    continue
                raise _UnusualError
            name, _, wire_type, limit, nested, is_repeated = field
            if limit:
                value = (value + limit) % (2 * limit) - limit
            elif wire_type == _VARINT:
                value = bool(value)
            elif nested is not None:
                value = (nested() if is_repeated else values.get(name) or nested()).read(value)
            if is_repeated:
                getattr(self, name).append(value)
            else:
                values[name] = value
        if position > len(data):
            raise _UnusualError
        return self


@cache
def small_class(original: Any) -> Any:
    """Return the small class for a message of rpc_meta.proto."""
    empty = original()
    by_key = {}
    attributes: dict[str, object] = {}
    for each in sorted(original.DESCRIPTOR.fields, key=lambda field: field.number):
        default = getattr(empty, each.name)
        is_repeated = hasattr(default, "append")
        nested = each.message_type and small_class(getattr(rpc_meta_pb2, each.message_type.name))
        wire_type = _WIRE_TYPES[each.type]
        key = each.number << 3 | wire_type
        limit = 2 ** _BITS.get(each.type, 0) // 2
        by_key[key] = _Field(each.name, encode_varint(key), wire_type, limit, nested, is_repeated)
        if is_repeated:
            attributes[each.name] = cached_property(lambda _: _Repeated())
        else:
            attributes[each.name] = default if nested is None else nested()
    numbers = frozenset(key >> 3 for key in by_key)
    attributes |= {"original": original, "by_key": by_key, "numbers": numbers}
    return type(original.__name__, (_SmallMessage,), attributes)


def _fastest(original: Any) -> Any:
    is_in_python = isinstance(original.SerializeToString, FunctionType)
    return small_class(original) if is_in_python else original


if TYPE_CHECKING:
    from libevrpc.gen.rpc_meta_pb2 import (
        RpcMeta,
        RpcRequestMeta,
        StreamFrameMeta,
        StreamSettings,
        UserField,
    )
else:
    RpcMeta = _fastest(rpc_meta_pb2.RpcMeta)
    RpcRequestMeta = _fastest(rpc_meta_pb2.RpcRequestMeta)
    StreamFrameMeta = _fastest(rpc_meta_pb2.StreamFrameMeta)
    StreamSettings = _fastest(rpc_meta_pb2.StreamSettings)
    UserField = _fastest(rpc_meta_pb2.UserField)
