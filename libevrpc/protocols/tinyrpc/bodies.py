"""TinyRPC's three codecs: how a header and a body follow each other in a stream. Pure.

| codec | header, body |
| --- | --- |
| `application/gob` | two gob values; types are defined once per direction |
| `application/json` | two JSON values, a line each |
| `application/msgpack` | two msgpack `bin`s that hold a msgpack value each; only ours |

A `UnitReader` cuts the stream into units: headers and bodies. Bodies are decoded later, possibly on
another thread. Of a `UnitWriter`, `body` is thread-safe, and `frame` must be called in the order in
which frames are sent.
"""

import json
import re
from collections.abc import Callable, Sized
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, Protocol

import msgpack

from libevrpc.encoding.conversion import converter, to_plain, to_plain_json
from libevrpc.encoding.gob import (
    EncodedValue,
    GobReader,
    GobTooLongError,
    GobWriter,
    RawValue,
    Schema,
    Uint,
    encode_value,
    natural_schema,
    record_schema,
    schema_of,
)
from libevrpc.encoding.values import BoundError, load_json, load_msgpack
from libevrpc.errors import ProtocolError, UsageError

GOB: Final = "application/gob"
JSON: Final = "application/json"
MSGPACK: Final = "application/msgpack"
CODECS: Final = (GOB, JSON, MSGPACK)

_HINTS_KEPT_MAX = 4096
_UINT64_MAX = 0xFFFFFFFFFFFFFFFF


@dataclass(slots=True)
class Header:
    """The header before each body. The names are the protocol's.

    Attributes:
        ServiceMethod: `Service.Method`; in a reply the request's.
        Seq: number of the request, the same in its reply.
        Error: empty in requests and successful replies.
    """

    ServiceMethod: str
    Seq: Uint
    Error: str


class TooLongError(ProtocolError):
    """A header or a body over its limit; what follows it cannot be found."""


class Body(Protocol):
    """A body as it arrived. Thread-safe."""

    def decode(self, hint: Any = None) -> Any:
        """Return the value as the type `hint`; without one, as its bytes describe it.

        Raises:
            ProtocolError: it is something else.
            UsageError: gob has no type for the hint.
        """

    @property
    def named(self) -> bool:
        """True if it is a map or struct with names, which can be keyword arguments."""

    @property
    def data(self) -> bytes:
        """Its bytes, without definitions of types."""


class UnitReader(Protocol):
    """Cuts one direction of a stream into headers and bodies."""

    @property
    def buffered_bytes(self) -> int:
        """Bytes that belong to no unit yet."""

    def feed(self, data: bytes) -> None:
        """Take what arrived."""

    def next_unit(self, bytes_max: int) -> Body | None:
        """Return the next header or body; None: feed more.

        Raises:
            TooLongError: it is longer than `bytes_max`.
            ProtocolError: it cannot be read, nor can what follows.
        """


class UnitWriter(Protocol):
    """Writes headers and bodies."""

    def body(self, value: Any, hint: Any = None) -> Sized:
        """Encode a body by its type hint, else by its value. Thread-safe.

        Raises:
            ProtocolError: the value is not what the hint says, or cannot be sent.
            UsageError: gob has no type for the hint.
        """

    def empty(self) -> Sized:
        """Return the body of an error."""

    def frame(self, header: Header, body: Sized) -> bytes:
        """Return a header and an encoded body as bytes.

        Raises:
            ProtocolError: the header cannot be sent.
        """


def open_codec(name: str) -> tuple[UnitReader, UnitWriter]:
    """Return both halves of a codec for one connection; `name` is one of CODECS."""
    match name:
        case "application/gob":
            reader = GobReader()
            return _GobUnits(reader), _GobUnitWriter(GobWriter(reader._table_))
        case "application/json":
            return JsonUnits(), _JsonWriter()
        case _:
            assert name == MSGPACK, name
            return _BinUnits(), _BinWriter()


# -- gob --------------------------------------------------------------------------------

_EMPTY = record_schema("", ())
"""`struct{}`: the body of an error, and of a call that returns nothing."""


@dataclass(frozen=True, slots=True)
class _GobContent:
    """An encoded body."""

    schema: Schema
    content: EncodedValue

    def __len__(self) -> int:
        return len(self.content._data_)


@dataclass(frozen=True, slots=True)
class _GobBody:
    raw: RawValue

    def decode(self, hint: Any = None) -> Any:
        if hint is None:
            value = self.raw.decode()
            return None if value == {} and self.named else value
        return self.raw.decode(hint)

    @property
    def named(self) -> bool:
        return self.raw.is_struct

    @property
    def data(self) -> bytes:
        return self.raw._data_


class _GobUnits:
    __slots__ = ("_reader",)

    def __init__(self, reader: GobReader) -> None:
        self._reader = reader

    @property
    def buffered_bytes(self) -> int:
        return self._reader.buffered_bytes

    def feed(self, data: bytes) -> None:
        self._reader.feed(data)

    def next_unit(self, bytes_max: int) -> Body | None:
        try:
            raw = self._reader.next_value(bytes_max)
        except GobTooLongError as exc:
            raise TooLongError(str(exc)) from None
        return None if raw is None else _GobBody(raw)


class _GobUnitWriter:
    __slots__ = ("_header", "_writer")

    def __init__(self, writer: GobWriter) -> None:
        self._writer = writer
        self._header = schema_of(Header)

    def body(self, value: Any, hint: Any = None) -> Sized:
        if value is None and hint in (None, type(None)):
            return self.empty()
        schema = natural_schema(value) if hint is None else schema_of(hint)
        return _GobContent(schema, encode_value(schema, value))

    def empty(self) -> Sized:
        return _GobContent(_EMPTY, EncodedValue(_EMPTY._head_ + b"\0", ()))

    def frame(self, header: Header, body: Sized) -> bytes:
        assert isinstance(body, _GobContent)
        head = encode_value(self._header, header)
        return b"".join(
            (
                self._writer.framed(self._header, head),
                self._writer.framed(body.schema, body.content),
            )
        )


# -- JSON -------------------------------------------------------------------------------

_BLANK = re.compile(rb"[ \t\r\n]*")
_MARK = re.compile(rb'["{}\[\]]')
_QUOTE = re.compile(rb'["\\]')
_SCALAR_END = re.compile(rb'[ \t\r\n,"{}\[\]]')


@dataclass(frozen=True, slots=True)
class PlainBody:
    """A body of JSON or, `packed`, of msgpack; see `Body`."""

    data: bytes
    packed: bool

    def decode(self, hint: Any = None) -> Any:
        """Return the value. See `Body`."""
        value = _loaded(self.data, packed=self.packed)
        if hint is None:
            return value
        return converter_with_zeros(hint, False, not self.packed)(value)

    @property
    def named(self) -> bool:
        """True if it is a map."""
        first = self.data[:1]
        if self.packed:
            return b"\x80" <= first <= b"\x8f" or first in (b"\xde", b"\xdf")
        return first == b"{"


def gob_schema(hint: Any) -> Schema | None:
    """Return the schema of a hint; None if there is no hint, or gob has no type for it."""
    try:
        return None if hint in (None, type(None)) else _known_schema(hint)
    except TypeError:  # it has no hash
        return None


@lru_cache(maxsize=_HINTS_KEPT_MAX)
def _known_schema(hint: Any) -> Schema | None:
    try:
        return schema_of(hint)
    except UsageError:  # this is kept too, since each try uses up ids of types
        return None


@lru_cache(maxsize=_HINTS_KEPT_MAX)
def converter_with_zeros(
    hint: Any, lenient: bool = False, from_json: bool = False
) -> Callable[[Any], Any]:
    """Return a `converter` for which a required field that was not sent is zero, as in Go."""

    def zero(field: Any) -> tuple[Callable[[], Any], int] | None:
        schema = gob_schema(field)
        return None if schema is None else (schema._zero_, schema._weight_)

    return converter(hint, lenient=lenient, zero=zero, from_json=from_json)


def _loaded(data: bytes, *, packed: bool) -> Any:
    try:
        return load_msgpack(data) if packed else load_json(data)
    except BoundError as exc:
        raise ProtocolError(str(exc)) from None
    except (ValueError, msgpack.UnpackException, TypeError) as exc:
        kind = "msgpack" if packed else "JSON"
        raise ProtocolError(f"not {kind}: {str(exc) or type(exc).__name__}") from None


class JsonUnits:
    """Finds where JSON values end without decoding them; reads each byte once."""

    __slots__ = ("_buffer", "_depth", "_quoted", "_scanned")

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._scanned = 0  # of the value that stands first in the buffer
        self._depth = 0
        self._quoted = False

    @property
    def buffered_bytes(self) -> int:
        """Bytes that belong to no value yet."""
        return len(self._buffer)

    def feed(self, data: bytes) -> None:
        """Take what arrived."""
        self._buffer += data

    def rest(self) -> bytes:
        """Remove and return the bytes behind the last value, before `next_unit` reads them."""
        rest = bytes(self._buffer)
        self._buffer.clear()
        return rest

    def next_unit(self, bytes_max: int) -> PlainBody | None:
        """Return the next value; None: feed more.

        Raises:
            TooLongError: it is longer than `bytes_max`.
        """
        buffer = self._buffer
        if not self._scanned:
            blank = _BLANK.match(buffer)
            assert blank is not None
            del buffer[: blank.end()]
        end = self._end()
        length = len(buffer) if end is None else end
        if length > bytes_max:
            raise TooLongError(f"JSON value of {length} bytes or more, limit {bytes_max}")
        if end is None:
            return None
        data = bytes(memoryview(buffer)[:end])
        del buffer[:end]
        self._scanned = 0
        return PlainBody(data, packed=False)

    def _end(self) -> int | None:
        """Return where the value ends, None if it goes on."""
        buffer = self._buffer
        if not buffer:
            return None
        if buffer[0] not in b'{["':
            found = _SCALAR_END.search(buffer, max(self._scanned, 1))
            self._scanned = len(buffer)
            return None if found is None else found.start()
        while True:
            found = (_QUOTE if self._quoted else _MARK).search(buffer, self._scanned)
            if found is None:
                self._scanned = len(buffer)
                return None
            mark, self._scanned = found[0], found.end()
            if mark == b"\\":
                if self._scanned == len(buffer):  # the escaped character has not arrived
                    self._scanned -= 1
                    return None
                self._scanned += 1
            elif mark == b'"':
                self._quoted = not self._quoted
            else:
                self._depth += 1 if mark in b"{[" else -1
            if not self._depth and not self._quoted:
                return self._scanned


class _JsonWriter:
    __slots__ = ()

    def body(self, value: Any, hint: Any = None) -> Sized:
        del hint
        try:
            options: Any = {"separators": (",", ":"), "allow_nan": False, "ensure_ascii": False}
            made = json.dumps(value, default=to_plain_json, **options)
        except (TypeError, ValueError, RecursionError) as exc:
            raise ProtocolError(f"value cannot be sent: {exc}") from None
        return made.encode(errors="backslashreplace") + b"\n"  # JSON's escape for a surrogate

    def empty(self) -> Sized:
        return b"{}\n"

    def frame(self, header: Header, body: Sized) -> bytes:
        assert isinstance(body, bytes)
        made = json.dumps(_fields(header), separators=(",", ":"))
        return made.encode() + b"\n" + body


def _fields(header: Header) -> dict[str, Any]:
    return {"ServiceMethod": header.ServiceMethod, "Seq": header.Seq, "Error": header.Error}


# -- msgpack ----------------------------------------------------------------------------

_BIN_SIZES = {0xC4: 1, 0xC5: 2, 0xC6: 4}
"""Each value is inside a `bin`, which has a length: to find the end of a bare value that arrives in
pieces takes time that grows with their square."""


class _BinUnits:
    __slots__ = ("_buffer",)

    def __init__(self) -> None:
        self._buffer = bytearray()

    @property
    def buffered_bytes(self) -> int:
        return len(self._buffer)

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def next_unit(self, bytes_max: int) -> Body | None:
        buffer = self._buffer
        if not buffer:
            return None
        width = _BIN_SIZES.get(buffer[0])
        if width is None:
            raise ProtocolError(f"byte {buffer[0]:#04x} where a msgpack bin is expected")
        if len(buffer) <= width:
            return None
        start = 1 + width
        size = int.from_bytes(buffer[1:start], "big")
        if size > bytes_max:
            raise TooLongError(f"msgpack bin of {size} bytes, limit {bytes_max}")
        end = start + size
        if len(buffer) < end:
            return None
        data = bytes(memoryview(buffer)[start:end])
        del buffer[:end]
        return PlainBody(data, packed=True)


class _BinWriter:
    __slots__ = ()

    def body(self, value: Any, hint: Any = None) -> Sized:
        del hint
        return _packed(_packed(value))

    def empty(self) -> Sized:
        return _packed(_packed({}))

    def frame(self, header: Header, body: Sized) -> bytes:
        assert isinstance(body, bytes)
        return _packed(_packed(_fields(header))) + body


def _packed(value: Any) -> bytes:
    try:
        return bytes(msgpack.packb(value, default=to_plain))
    except (TypeError, ValueError, OverflowError) as exc:
        raise ProtocolError(f"value cannot be sent: {exc}") from None
