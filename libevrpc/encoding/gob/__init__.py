"""Go's own encoding of values, `encoding/gob`, which TinyRPC and `net/rpc` use. Pure."""

from libevrpc.encoding.gob.encode import (
    EncodedValue,
    GobWriter,
    encode_value,
    natural_schema,
)
from libevrpc.encoding.gob.primitives import GobError, GobTooLongError
from libevrpc.encoding.gob.schema import (
    BinaryMarshaled,
    GobEncoded,
    Schema,
    TextMarshaled,
    Typed,
    Uint,
    record_schema,
    schema_of,
)
from libevrpc.encoding.gob.stream import GobReader, RawValue

__all__ = [
    "BinaryMarshaled",
    "EncodedValue",
    "GobEncoded",
    "GobError",
    "GobReader",
    "GobTooLongError",
    "GobWriter",
    "RawValue",
    "Schema",
    "TextMarshaled",
    "Typed",
    "Uint",
    "encode_value",
    "natural_schema",
    "record_schema",
    "schema_of",
]
