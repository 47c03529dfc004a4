"""PRPC, brpc's baidu_std: decode and encode frames. Pure.

====== ================================ =============================================
offset size                             meaning
====== ================================ =============================================
0      4                                ASCII ``PRPC``
4      4                                body size, big-endian: meta + message + attachment
8      4                                meta size, big-endian, at most the body size
12     meta size                        RpcMeta, protobuf
..     body - meta - attachment         message, after compression if there is any
..     attachment size (in the meta)    raw attachment
====== ================================ =============================================

Frames of streams have the same shape, with ``STRM`` and a StreamFrameMeta.

A *fragment* has ``FRAG``, its length and a slot in place of the header's three fields, and then the
next bytes of a long frame. The fragments of a slot make one frame, and an empty one drops it.

`PrpcDecoder` takes bytes in pieces of any size and returns events. An error ends the stream with
one `Broken`, after the events of all complete frames before it. Memory follows what has arrived
of a frame, and not what its header announces; see `new_buffer`.

A *plain* frame is a request or a successful reply without compression, checksum, token, stream or a
field of our extensions. `FrameCutter` reads those without the general decoder.
"""

import re
from collections.abc import Callable, Mapping, Sequence, Sized
from dataclasses import dataclass
from functools import lru_cache
from struct import Struct
from typing import Any, Final, Literal

from google.protobuf.message import DecodeError

from libevrpc.encoding.buffers import SHARED_BYTES_MIN, MessageBuffer, new_buffer, place_in
from libevrpc.encoding.checksum import CRC32C, checksum_fault, masked_crc32c
from libevrpc.encoding.protobufs import ContentType
from libevrpc.errors import ERROR_TEXT_BYTES_MAX, Errno, ProtocolError, RpcError
from libevrpc.native import replaceable
from libevrpc.net.pieces import LONG_BYTES, Frame, Pieces
from libevrpc.protocols.arrival import Arrival
from libevrpc.protocols.engine import NOT_SERVED_MARK, RequestExtras
from libevrpc.protocols.events import (
    Broken,
    Dropped,
    Event,
    Head,
    MessageLimits,
    Rejected,
    Reply,
    Request,
    Streams,
    Switch,
)
from libevrpc.protocols.prpc.meta import (
    RpcMeta,
    RpcRequestMeta,
    StreamFrameMeta,
    StreamSettings,
    UserField,
    encode_varint,
)

MAGIC: Final = b"PRPC"
STREAM_MAGIC: Final = b"STRM"
MAGICS: Final = (MAGIC, STREAM_MAGIC)
FRAGMENT_MAGIC: Final = b"FRAG"
FRAGMENT_SLOTS: Final = 4
"""So many frames travel in fragments at a time, which bounds the memory of their receiver."""
MAGIC_BYTES: Final = len(MAGIC)
HEADER: Final = Struct(">4sII")
HEADER_BYTES: Final = HEADER.size
_META_SIZE_AT: Final = 8
"""Where the header has the size of the meta."""
META_ROOM_BYTES: Final = 4096
"""Part of a body limit that senders leave to the meta."""
ONEWAY_FIELD: Final = "evrpc-oneway"
"""Marks the one-way calls of gRPC, and those of release 0.5.0, which get no reply over PRPC."""
ONEWAY_ACK_FIELD: Final = "evrpc-oneway-ack"
"""Marks a one-way call that gets a reply. A server without this rule runs an ordinary call."""
LOOSE_PARTS_MAX: Final = 1024
"""Pieces of an incomplete frame kept apart; more are joined, which bounds the cost of tiny ones."""
_REPLY_BEGINS: Final = b"\x12\x00\x20"
"""An empty field 2, which means success, and the tag of field 4, the correlation id."""

_unpack_header = HEADER.unpack_from
_pack_header = HEADER.pack

# What follows field 1 or 2 in a meta without metadata: the id, of up to nine bytes since a longer
# one is negative, and perhaps a content type. brpc also writes zeros for compression and checksum.
_match_tail = re.compile(
    rb"(?:\x18\x00)?\x20([\x80-\xff]{0,8}[\x00-\x7f])"
    rb"(?:\x50[\x80-\xff]?[\x00-\x7f])?(?:\x58\x00)?(?:\x62\x00)?"
).fullmatch


@dataclass(slots=True)
class StreamFrame:
    """A STRM frame."""

    meta: StreamFrameMeta
    data: bytes


@dataclass(slots=True)
class LongFrame:
    """A long frame whose meta has arrived, and whose body is being collected.

    Attributes:
        slot: of its fragments; None: it arrives whole.
        arrival: for a server's time limit.
    """

    magic: bytes
    meta: bytes
    body: MessageBuffer
    missing_bytes: int
    slot: int | None = None
    arrival: Arrival | None = None


@dataclass(slots=True)
class _Layout:
    """The meta of a plain frame, split at the first byte of its correlation id.

    Attributes:
        before_id: the bytes from the meta's size in the header up to that byte.
        id_byte: that byte. Its top bit says whether the id has further bytes.
        after_id: the rest of the meta.
        id_base: the correlation id minus `id_byte`.
        head: what the meta says about the method; for a reply, only the content type.
        timeout_ms, log_id: the values of a request.
    """

    before_id: bytes
    id_byte: int
    after_id: bytes
    id_base: int
    head: Head
    timeout_ms: int = 0
    log_id: int = 0


@replaceable
class FrameCutter:
    """Reads and writes plain frames; see `PlainFrames`. `cut` may leave any frame to the decoder.

    Most frames of a connection have the meta of the one before, except for the first byte of the
    correlation id. So this class compares the bytes around that one instead of decoding them.

    Args:
        body_bytes_max, meta_bytes_max: longest frame without its header, and longest meta.

    Attributes:
        serves: it reads requests, not replies.
        engine: the engine that answers those requests.
    """

    __slots__ = ("_body_bytes_max", "_layout", "_meta_bytes_max", "engine", "serves")

    def __init__(
        self, serves: bool, engine: object, body_bytes_max: int, meta_bytes_max: int
    ) -> None:
        self.serves = serves
        self.engine = engine
        self._body_bytes_max = body_bytes_max
        self._meta_bytes_max = meta_bytes_max
        self._layout: _Layout | None = None

    def cut(self, data: bytes, position: int, events: list[Any], /) -> int:
        """See `PlainFrames`."""
        end = len(data)
        while end - position >= HEADER_BYTES:
            magic, body_bytes, meta_bytes = _unpack_header(data, position)
            payload_at = position + HEADER_BYTES + meta_bytes
            stop = position + HEADER_BYTES + body_bytes
            if magic != MAGIC or not payload_at <= stop <= end or body_bytes > self._body_bytes_max:
                break
            layout = self._layout
            size_at = position + _META_SIZE_AT
            if layout is not None:
                id_at = size_at + len(layout.before_id)
                has_same_layout = (
                    data.startswith(layout.before_id, size_at)
                    and data[id_at] ^ layout.id_byte < 0x80  # the top bits are equal
                    and data.startswith(layout.after_id, id_at + 1)
                )
                if not has_same_layout:
                    layout = None
            if layout is None:
                if meta_bytes > self._meta_bytes_max:
                    break
                layout = self._learn(data[position + HEADER_BYTES : payload_at])
                if layout is None:
                    break
                id_at = size_at + len(layout.before_id)
            call_id = layout.id_base + data[id_at]
            payload = data[payload_at:stop]
            if self.serves:
                request = Request(self.engine, layout.head, call_id, layout.timeout_ms, payload)
                request.log_id = layout.log_id
                request.allows_shortcuts = True  # see `ServerEngine.decide_shortcuts`
                events.append(request)
            else:
                reply = Reply(call_id, 0, "", payload)
                reply.content_type = layout.head.content_type
                events.append(reply)
            position = stop
        return position

    def _learn(self, meta: bytes) -> _Layout | None:
        """Remember and return the layout of a meta; None if its frame is not plain."""
        if self.serves:  # the tag of field 1, the request, and a length of one byte
            begins = len(meta) > 1 and meta[0] == 0x0A and meta[1] < 0x80
        else:  # an empty field 2, the response
            begins = meta.startswith(b"\x12\x00")
        if not begins:
            return None
        tail = _match_tail(meta, 2 + meta[1])
        if tail is None:
            return None
        try:
            known = _request(self.engine, meta, b"") if self.serves else _reply(meta, b"")
        except ProtocolError:
            return None
        if not isinstance(known, Request | Reply):
            return None
        id_at = tail.start(1)
        before_id = len(meta).to_bytes(4) + meta[:id_at]
        id_byte = meta[id_at]
        after_id = meta[id_at + 1 :]
        layout = _Layout(before_id, id_byte, after_id, known.correlation_id - id_byte, _NO_HEAD)
        if isinstance(known, Request):
            layout.head = _shared_head(*known.head.name, known.head.content_type)
            layout.timeout_ms = known.timeout_ms
            layout.log_id = known.log_id
        elif known.content_type:
            layout.head = _shared_head("", "", known.content_type)
        self._layout = layout
        return layout

    def reply_frame(self, request: Request, body: bytes, /) -> Frame:
        """See `PlainFrames`; `body` is shorter than `LONG_BYTES`."""
        return encode_reply(request.correlation_id, body, content_type=request.head.content_type)


_NO_HEAD = Head("", "")
_shared_head = lru_cache(256)(Head)  # an idle connection then has none of its own
PLAIN_REQUEST = Request(None, _NO_HEAD, allows_shortcuts=True)
PLAIN_REPLY = Reply(0, 0, "", b"")
"""The data plane makes each plain request and reply as a copy of one of these two."""
_NO_PARTS: list[bytes] = []
"""Shared by all decoders that are between two frames; it is never changed."""


class PrpcDecoder(FrameCutter):
    """Decodes the byte stream of one connection in one direction.

    Args:
        side: "server" reads requests, "client" reads replies.
        limits: longest frames.
        engine: for the requests. With one, a message of another protocol is a `Switch`.

    Attributes:
        mid_message: False if the next bytes certainly begin a frame; see `_resume`.
        fragmented: the frames that arrive in fragments, by their slots; None: the peer sends none.
        long_bytes: counts the bytes of all long frames.
    """

    __slots__ = (
        "_broken", "_buffered", "_filled", "_left", "_limits", "_needed", "_packed", "_parts",
        "fragmented", "long_bytes", "mid_message",
    )  # fmt: skip

    def __init__(
        self, side: Literal["server", "client"], limits: MessageLimits, engine: object = None
    ) -> None:
        super().__init__(side == "server", engine, limits.body_bytes_max, limits.header_bytes_max)
        self._limits = limits
        self.mid_message = False
        self._broken = False
        self.fragmented: dict[int, LongFrame] | None = None if self.serves else {}
        self.long_bytes = 0
        self._left = 0  # the missing bytes of a long frame, a fragment or a dropped frame
        self._filled: LongFrame | None = None  # takes those bytes; None: they are dropped
        self._parts = _NO_PARTS  # the pieces of the incomplete frame
        self._packed = 0  # parts at the front that were joined from many
        self._buffered = 0  # bytes in `_parts`
        self._needed = 0  # bytes that complete the frame, or its header

    @property
    def buffered_bytes(self) -> int:
        """Bytes kept of the frame that is not complete yet."""
        return self._buffered if self._filled is None else self._filled.body.tell()

    @property
    def missing_bytes(self) -> int:
        """Bytes that the incomplete frame still lacks, as far as that is known."""
        return self._needed - self._buffered if self._buffered else self._left

    def expected_place(self) -> memoryview | None:
        """See `Engine`."""
        return None if self._filled is None else place_in(self._filled.body, self._left)

    def receive_data(self, data: bytes) -> list[Event | StreamFrame]:
        """Take what arrived and return the events that are complete now; none after `Broken`."""
        events: list[Event | StreamFrame] = []
        try:
            if not self.mid_message:
                self._read_frames(data, 0, events)
            elif not self._left:
                self._read_frames(self._resume(data), 0, events)
            elif (position := self._fill(self._filled, self._left, data, 0, events)) < len(data):
                self._read_frames(data, position, events)
        except ProtocolError as exc:
            self._broken = True
            self._left = 0
            self.mid_message = True
            events.append(Broken(exc))
        return events

    def _read_frames(self, data: bytes, position: int, events: list[Event | StreamFrame]) -> None:
        end = len(data)
        limits = self._limits
        while end - (position := self.cut(data, position, events)) >= HEADER_BYTES:
            magic, body_bytes, meta_bytes = _unpack_header(data, position)
            start = position + HEADER_BYTES
            payload_at = start + meta_bytes
            stop = start + body_bytes
            if magic not in MAGICS:
                if magic != FRAGMENT_MAGIC or self.fragmented is None:
                    break
                stop = self._read_fragment(self.fragmented, data, position, events)
            elif (
                meta_bytes > body_bytes
                or body_bytes > limits.body_bytes_max
                or meta_bytes > limits.header_bytes_max
            ):
                events.append(self._drop(body_bytes, meta_bytes))
                stop = self._fill(None, body_bytes, data, start, events)
            elif stop <= end:
                events.append(self._decode(magic, data[start:payload_at], data[payload_at:stop]))
            elif body_bytes < LONG_BYTES or payload_at > end:
                needed_bytes = HEADER_BYTES + (
                    body_bytes if body_bytes < LONG_BYTES else meta_bytes
                )
                stop = self._keep(data, position, needed_bytes)
            else:
                frame = _long_frame(data, position)
                stop = self._fill(frame, frame.missing_bytes, data, payload_at, events)
            position = stop
        if position < end:
            self._begin(data[position:], events)

    def _decode(self, magic: bytes, meta: bytes, body: bytes) -> Event | StreamFrame:
        if magic == STREAM_MAGIC:
            return _stream_frame(meta, body)
        if self.serves:
            return _request(self.engine, meta, body)
        return _reply(meta, body)

    # -- incomplete frames --------------------------------------------------------------

    def _read_fragment(
        self, frames: dict[int, LongFrame], data: bytes, position: int, events: list[Any]
    ) -> int:
        """Take the fragment whose header is at `position`; return where its part of `data` ends."""
        _, size, slot = _unpack_header(data, position)
        start = position + HEADER_BYTES
        if slot >= FRAGMENT_SLOTS:
            raise ProtocolError(f"fragment for the slot {slot}, limit {FRAGMENT_SLOTS - 1}")
        if not size:
            frames.pop(slot, None)
            return start
        if (frame := frames.get(slot)) is None:
            if len(data) - start < HEADER_BYTES:
                return self._keep(data, position, 2 * HEADER_BYTES)
            magic, body_bytes, meta_bytes = _unpack_header(data, start)
            head_bytes = HEADER_BYTES + meta_bytes
            if magic not in MAGICS or meta_bytes > body_bytes or head_bytes > size:
                raise ProtocolError("a first fragment lacks the header and the meta of a frame")
            if (
                body_bytes > self._limits.body_bytes_max
                or meta_bytes > self._limits.header_bytes_max
            ):
                self._drop(body_bytes, meta_bytes)
            if len(data) - start < head_bytes:
                return self._keep(data, position, HEADER_BYTES + head_bytes)
            frame = frames[slot] = _long_frame(data, start)
            frame.slot = slot
            start += head_bytes
            size -= head_bytes
        if size > frame.missing_bytes:
            raise ProtocolError("a fragment is longer than the rest of its frame")
        return self._fill(frame, size, data, start, events)

    def _fill(
        self, frame: LongFrame | None, size: int, data: bytes, start: int, events: list[Any]
    ) -> int:
        """Give a frame what `data` has of the next `size` bytes; return where that ends."""
        stop = min(len(data), start + size)
        self._left = size - (stop - start)
        self.mid_message = self._left > 0
        self._filled = frame if self._left else None
        if frame is not None:
            frame.body.write(memoryview(data)[start:stop])
            frame.missing_bytes -= stop - start
            self.long_bytes += stop - start
            if not frame.missing_bytes:
                if self.fragmented and frame.slot is not None:
                    del self.fragmented[frame.slot]
                events.append(self._decode(frame.magic, frame.meta, frame.body.getvalue()))
        return stop

    def _resume(self, data: bytes) -> bytes:
        """Add `data` to the bytes that were kept; once they suffice, return all of them."""
        if self._broken:
            return b""
        parts = self._parts
        parts.append(data)
        self._buffered += len(data)
        if self._buffered < self._needed:
            if len(parts) - self._packed >= LOOSE_PARTS_MAX:
                parts[self._packed :] = [b"".join(parts[self._packed :])]
                self._packed += 1
            return b""
        self._parts = _NO_PARTS
        self._packed = 0
        self._buffered = 0
        self.mid_message = False
        return b"".join(parts)

    def _keep(self, data: bytes, position: int, needed_bytes: int) -> int:
        """Keep the rest of `data` until it has `needed_bytes`; return the end of `data`."""
        self._parts = [data[position:]]
        self._buffered = len(data) - position
        self._needed = needed_bytes
        self.mid_message = True
        return len(data)

    def _begin(self, rest: bytes, events: list[Event | StreamFrame]) -> None:
        """Take an incomplete header, or a message that is not PRPC."""
        is_fragment = self.fragmented is not None and rest.startswith(FRAGMENT_MAGIC)
        if len(rest) < MAGIC_BYTES:
            self._keep(rest, 0, MAGIC_BYTES)
        elif is_fragment or rest.startswith(MAGICS):
            self._keep(rest, 0, HEADER_BYTES)
        elif self.engine is not None:
            events.append(Switch(rest))
        else:
            settings_frame = rest[:2] == b"\0\0" and rest[3:4] == b"\4"  # RFC 9113, 3.4
            hint = "; for gRPC's servers, set wire = grpc" if settings_frame else ""
            raise ProtocolError(f"message begins with {rest[:MAGIC_BYTES]!r}, not {MAGIC!r}{hint}")

    def _drop(self, body_bytes: int, meta_bytes: int) -> Dropped:
        if body_bytes > self._limits.body_bytes_max:
            limit = f"{self._limits.body_bytes_max} (the receiver's body_bytes_max)"
            raise ProtocolError(f"body of {body_bytes} bytes, limit {limit}")
        if meta_bytes > body_bytes:
            return Dropped(f"meta of {meta_bytes} bytes in a body of {body_bytes}")
        raise ProtocolError(f"meta of {meta_bytes} bytes, limit {self._limits.header_bytes_max}")


def _long_frame(data: bytes, position: int) -> LongFrame:
    """Begin the frame whose valid header, and whole meta, are at `position`."""
    magic, body_bytes, meta_bytes = _unpack_header(data, position)
    payload_at = position + HEADER_BYTES + meta_bytes
    encoded = data[position + HEADER_BYTES : payload_at]
    size = body_bytes - meta_bytes
    is_msgpack = False
    if magic == MAGIC and size > SHARED_BYTES_MIN:
        meta = _parse(encoded)
        is_bare = not (meta.attachment_size or meta.compress_type or meta.checksum_type)
        is_msgpack = is_bare and meta.content_type == ContentType.MSGPACK
    return LongFrame(magic, encoded, new_buffer(size, is_msgpack), size)


def _request(engine: object, encoded: bytes, body: bytes) -> Request | Rejected:
    """Decode any request, from its meta and what follows that. An offer becomes its `state`."""
    meta = _parse(encoded)
    call = meta.request
    request = Request(engine, _NO_HEAD, meta.correlation_id, call.timeout_ms)
    if not call.service_name or not call.method_name:
        return Rejected(request, _nameless(meta))
    try:
        service = call.service_name.decode()
        method = call.method_name.decode()
    except UnicodeDecodeError:
        text = "name of service or method is not UTF-8"
        return Rejected(request, RpcError.from_errno(Errno.BAD_REQUEST, text))
    request.head = Head(service, method, meta.content_type)
    if (fault := _body_fault(meta, body)) is not None:
        return Rejected(request, RpcError.from_errno(Errno.BAD_REQUEST, fault))
    request.payload, request.attachment = _split(body, meta.attachment_size)
    request.log_id = call.log_id
    request.compress_type = meta.compress_type
    request.user_fields = read_fields(meta.user_fields)
    if meta.HasField("authentication_data"):  # empty while an authenticator of brpc has none
        request.token = meta.authentication_data
    if meta.HasField("stream_settings"):
        request.state = meta.stream_settings
    return request


def _reply(encoded: bytes, body: bytes) -> Event:
    """Decode any reply, from its meta and what follows that."""
    meta = _parse(encoded)
    if meta.HasField("request") and not meta.HasField("response"):
        return Dropped("request sent to a client")
    errno = meta.response.error_code
    fields = read_fields(meta.user_fields)
    if errno:
        # brpc's SendRpcResponse sets checksum and compression as for a success, but sends no
        # body. Its client ignores both in an error, and so does this one.
        text = meta.response.error_text.decode("utf-8", "replace")
        mark = NOT_SERVED_MARK if body == NOT_SERVED_MARK else b""
        return Reply(meta.correlation_id, errno, text, mark, user_fields=fields)
    fault = _body_fault(meta, body)
    if fault is not None:
        return Reply(meta.correlation_id, Errno.BAD_RESPONSE, fault, b"")
    payload, attachment = _split(body, meta.attachment_size)
    reply = Reply(meta.correlation_id, 0, "", payload, attachment, user_fields=fields)
    reply.compress_type = meta.compress_type
    reply.content_type = meta.content_type
    return reply


def _split(body: bytes, attachment_bytes: int) -> tuple[bytes, bytes]:
    """Return the message and the attachment of a body."""
    if not attachment_bytes:
        return body, b""
    return body[:-attachment_bytes], body[-attachment_bytes:]


def _stream_frame(encoded: bytes, body: bytes) -> StreamFrame:
    try:
        return StreamFrame(StreamFrameMeta.FromString(encoded), body)
    except DecodeError as exc:
        raise ProtocolError(f"meta of a stream cannot be decoded: {exc}") from None


def decode_wrapped(data: bytes) -> tuple[Reply, StreamSettings | None]:
    """Decode the reply in a STRM frame, and the settings with which it accepts the stream.

    Raises:
        ProtocolError: `data` is not one reply.
    """
    magic, body_bytes, meta_bytes = _unpack_header(data[:HEADER_BYTES].ljust(HEADER_BYTES))
    if magic == MAGIC and meta_bytes <= body_bytes == len(data) - HEADER_BYTES:
        encoded = data[HEADER_BYTES : HEADER_BYTES + meta_bytes]
        meta = _parse(encoded)
        reply = _reply(encoded, data[HEADER_BYTES + meta_bytes :])
        if isinstance(reply, Reply):
            return reply, meta.stream_settings if meta.HasField("stream_settings") else None
    raise ProtocolError("a stream has other data where its reply should be")


def _parse(encoded: bytes) -> RpcMeta:
    try:
        return RpcMeta.FromString(encoded)
    except DecodeError as exc:
        raise ProtocolError(f"meta cannot be decoded: {exc}") from None


def _nameless(meta: RpcMeta) -> RpcError:
    """Return the error for a meta without the name of a service or method.

    Raises:
        ProtocolError: a required field is absent, so that brpc could not decode the meta.
    """
    if not meta.HasField("request"):
        what = "reply" if meta.HasField("response") else "meta without a request"
        return RpcError.from_errno(Errno.NO_SERVICE, f"{what} sent to a server")
    for name in ("service_name", "method_name"):
        if not meta.request.HasField(name):
            raise ProtocolError(f"meta cannot be decoded: request lacks {name}")
    if not meta.request.service_name:
        return RpcError.from_errno(Errno.NO_SERVICE, "name of the service is empty")
    return RpcError.from_errno(Errno.NO_METHOD, "name of the method is empty")


def _body_fault(meta: RpcMeta, body: bytes) -> str | None:
    """Return what is wrong with the sizes or the checksum of a body; None if nothing is."""
    attachment_bytes = meta.attachment_size
    if not 0 <= attachment_bytes <= len(body):
        return f"attachment of {attachment_bytes} bytes in {len(body)} bytes of payload"
    checksum_type = meta.checksum_type
    if not checksum_type:
        return None
    if checksum_type != CRC32C:
        return f"checksum_type {checksum_type} is unknown; send 0 (none) or 1 (crc32c)"
    covered = body if meta.checksum_with_attachment else body[: len(body) - attachment_bytes]
    return checksum_fault(covered, meta.checksum_value)


def read_fields(fields: Sequence[UserField]) -> dict[str, str] | None:
    """Return metadata as text; invalid UTF-8 is replaced, the last value of a key counts."""
    if not fields:
        return None
    return {
        field.key.decode("utf-8", "replace"): field.value.decode("utf-8", "replace")
        for field in fields
    }


# -- encoding --------------------------------------------------------------------------

TIMEOUT_MS_MAX = 2**31 - 1
"""The largest int32, 24 days; longer time-outs are sent as this."""
META_BYTES_MAX = 64 * 1024
"""Longest meta that is sent: a peer with default limits closes the connection of a longer one."""
STATUS_FIELD = "grpc-status"
STATUS_DIGITS_MAX = 2
_NO_EXTRAS = RequestExtras()
_ONLY_ONEWAY = RequestExtras(oneway=True)
_TIMEOUTS_MAX = 64
"""Time-outs for which one method keeps its encoded names; one more clears them all."""


@dataclass(slots=True)
class Offer:
    """A request that offers a stream."""

    frame: Frame
    streams: Streams

    def __len__(self) -> int:
        return len(self.frame)


@replaceable
class EncoderCore:
    """Encodes the short, plain requests of one method; it may leave any to `encode_in_full`.

    Args:
        names: the fields of `RpcRequestMeta` with service and method.
        content_type: of the requests.
    """

    __slots__ = ("_begins", "_ends", "_names")

    # What the subclass does for the other cases:
    encode_in_full: Callable[
        [int, bytes, int, Mapping[str, str] | None, RequestExtras | None], Sized
    ]

    def __init__(self, names: bytes, content_type: int) -> None:
        self._names = names
        self._ends = _content_type_field(content_type)
        self._begins: dict[int, bytes] = {}  # the meta up to the id, by time-out

    def encode(
        self,
        correlation_id: int,
        payload: bytes,
        timeout_ms: int,
        fields: Mapping[str, str] | None,
        extras: RequestExtras | None,
        /,
    ) -> Sized:
        """See `RequestEncoder`."""
        long = len(payload) >= LONG_BYTES or len(self._names) > META_ROOM_BYTES
        if fields or extras is not None or long:
            return self.encode_in_full(correlation_id, payload, timeout_ms, fields, extras)
        if (begins := self._begins.get(timeout_ms)) is None:
            if len(self._begins) >= _TIMEOUTS_MAX:
                self._begins.clear()
            call = self._names + b"\x40" + encode_varint(min(timeout_ms, TIMEOUT_MS_MAX))
            begins = b"\x0a" + encode_varint(len(call)) + call + b"\x20"
            self._begins[timeout_ms] = begins
        meta = begins + encode_varint(correlation_id) + self._ends
        return _pack_header(MAGIC, len(meta) + len(payload), len(meta)) + meta + payload


class PrpcEncoder(EncoderCore):
    """The `RequestEncoder` of PRPC."""

    __slots__ = ("_head",)

    def __init__(self, service: str, method: str, content_type: int = 0) -> None:
        names = RpcRequestMeta(service_name=service.encode(), method_name=method.encode())
        super().__init__(names.SerializeToString(), content_type)
        self._head = Head(service, method, content_type)

    def encode_in_full(
        self,
        correlation_id: int,
        payload: bytes,
        timeout_ms: int,
        fields: Mapping[str, str] | None,
        extras: RequestExtras | None,
    ) -> Sized:
        """Encode any request."""
        extras = extras or _NO_EXTRAS
        if extras.oneway:
            fields = {**(fields or {}), ONEWAY_ACK_FIELD: "1"}
            if extras == _ONLY_ONEWAY:
                return self.encode(correlation_id, payload, timeout_ms, fields, None)
        offer = None if extras.streams is None else stream_settings(correlation_id, extras.streams)
        meta = _request_meta(*self._head.name, timeout_ms, extras.log_id, offer)
        frame = _frame(meta, correlation_id, payload, self._head.content_type, fields, extras)
        return frame if extras.streams is None else Offer(frame, extras.streams)


def stream_settings(stream_id: int, streams: Streams) -> StreamSettings:
    """Return the settings with which either end offers or accepts a stream."""
    settings = StreamSettings(stream_id=stream_id, need_feedback=True, writable=True)
    if any(streams):
        settings.streams_requests = streams.requests
        settings.streams_responses = streams.responses
    return settings


def write_fields(fields: Mapping[str, str]) -> list[UserField]:
    """Return metadata as it is sent."""
    return [
        UserField(key=key.encode("utf-8", "replace"), value=value.encode("utf-8", "replace"))
        for key, value in fields.items()
    ]


def encode_request(
    service: str,
    method: str,
    correlation_id: int,
    payload: bytes,
    *,
    timeout_ms: int,
    attachment: bytes = b"",
    compress_type: int = 0,
    content_type: int = 0,
    user_fields: Mapping[str, str] | None = None,
    log_id: int = 0,
    checksum: bool = False,
) -> Frame:
    """Return one request frame. Any thread.

    Raises:
        RpcError: 1003, names and metadata are too long for any peer.
    """
    meta = _request_meta(service, method, timeout_ms, log_id)
    extras = RequestExtras(attachment, compress_type, checksum=checksum)
    return _frame(meta, correlation_id, payload, content_type, user_fields, extras)


def encode_signed(
    service: str, method: str, correlation_id: int, authentication_data: bytes, timeout_ms: int
) -> bytes:
    """Return the frame of an empty request that authenticates its sender. Any thread."""
    meta = _request_meta(service, method, timeout_ms, 0)
    meta.authentication_data = authentication_data
    return bytes(_frame(meta, correlation_id))


def encode_reply(
    correlation_id: int,
    payload: bytes,
    *,
    attachment: bytes = b"",
    compress_type: int = 0,
    content_type: int = 0,
    user_fields: Mapping[str, str] | None = None,
    checksum: bool = False,
) -> Frame:
    """Return the frame of a successful reply. Any thread.

    Raises:
        RpcError: 2002, the metadata is too long for any peer.
    """
    if not (attachment or compress_type or user_fields or checksum or len(payload) >= LONG_BYTES):
        encoded = _REPLY_BEGINS + encode_varint(correlation_id) + _content_type_field(content_type)
        return _pack_header(MAGIC, len(encoded) + len(payload), len(encoded)) + encoded + payload
    meta = RpcMeta(response={})
    extras = RequestExtras(attachment, compress_type, checksum=checksum)
    return _frame(meta, correlation_id, payload, content_type, user_fields, extras)


def encode_error(
    correlation_id: int,
    errno: int,
    text: str,
    user_fields: Mapping[str, str] | None = None,
    payload: bytes = b"",
) -> bytes:
    """Return the frame of a failed call. Any thread.

    `errno` must not be 0, which would mean success. `text` is cut at ERROR_TEXT_BYTES_MAX. Of
    metadata that is too long for any peer only the status is sent.
    """
    assert errno != 0, "an error reply needs a number"
    sent_text = _cut_text(text.encode("utf-8", "replace"), ERROR_TEXT_BYTES_MAX)
    meta = RpcMeta(response={"error_code": errno, "error_text": sent_text})
    try:
        return bytes(_frame(meta, correlation_id, payload, user_fields=user_fields))
    except RpcError:
        status = (user_fields or {}).get(STATUS_FIELD, "")[:STATUS_DIGITS_MAX]
        del meta.user_fields[:]
        return bytes(_frame(meta, correlation_id, user_fields={STATUS_FIELD: status}))


def encode_stream_frame(meta: StreamFrameMeta, data: bytes) -> Frame:
    """Return one STRM frame. Any thread."""
    return stream_frame_of(meta.SerializeToString(), data)


def stream_frame_of(meta: bytes, data: bytes) -> Frame:
    """Do `encode_stream_frame` with a meta that is serialized."""
    start = _pack_header(STREAM_MAGIC, len(meta) + len(data), len(meta)) + meta
    return start + data if len(data) < LONG_BYTES else Pieces(start, data)


def with_fields(frame: Frame, more: RpcMeta) -> Frame:
    """Return a frame whose meta has further fields; the same one if that would be too long."""
    first, *rest = frame.parts if isinstance(frame, Pieces) else (frame,)
    field = more.SerializeToString()
    _, body_bytes, meta_bytes = _unpack_header(first)
    if more.user_fields and meta_bytes + len(field) > META_BYTES_MAX:
        return frame
    header = _pack_header(MAGIC, body_bytes + len(field), meta_bytes + len(field))
    meta_end = HEADER_BYTES + meta_bytes
    start = b"".join((header, first[HEADER_BYTES:meta_end], field, first[meta_end:]))
    return Pieces(start, *rest) if rest else start


def _request_meta(
    service: str, method: str, timeout_ms: int, log_id: int, offer: StreamSettings | None = None
) -> RpcMeta:
    request = {
        "service_name": service.encode(),
        "method_name": method.encode(),
        "timeout_ms": min(timeout_ms, TIMEOUT_MS_MAX),
    }
    if log_id:
        request["log_id"] = log_id
    return RpcMeta(request=request, stream_settings=offer)


def _cut_text(text: bytes, bytes_max: int) -> bytes:
    """Return at most `bytes_max` of a UTF-8 text, without splitting a character."""
    if len(text) <= bytes_max:
        return text
    while text[bytes_max] & 0xC0 == 0x80:
        bytes_max -= 1
    return text[:bytes_max]


def _frame(
    meta: RpcMeta,
    correlation_id: int,
    payload: Frame = b"",
    content_type: int = 0,
    user_fields: Mapping[str, str] | None = None,
    extras: RequestExtras = _NO_EXTRAS,
) -> Frame:
    """Complete `meta` and return its frame. Of `extras`, it takes what a reply can have too."""
    meta.correlation_id = correlation_id
    if attachment := extras.attachment:
        meta.attachment_size = len(attachment)
    if extras.compress_type:
        meta.compress_type = extras.compress_type
    if content_type:
        meta.content_type = content_type
    if user_fields:
        for key, value in user_fields.items():  # faster than `write_fields`
            meta.user_fields.add(
                key=key.encode("utf-8", "replace"), value=value.encode("utf-8", "replace")
            )
    if extras.checksum:
        meta.checksum_type = CRC32C
        meta.checksum_value = masked_crc32c(bytes(payload))
    encoded = meta.SerializeToString()
    if len(encoded) > META_BYTES_MAX:
        errno = Errno.BAD_REQUEST if meta.HasField("request") else Errno.BAD_RESPONSE
        text = f"names and metadata of {len(encoded)} bytes, limit {META_BYTES_MAX}"
        raise RpcError.from_errno(errno, text)
    body_bytes = len(encoded) + len(payload) + len(attachment)
    header = HEADER.pack(MAGIC, body_bytes, len(encoded))
    parts = payload.parts if isinstance(payload, Pieces) else (payload,)
    if body_bytes < LONG_BYTES:
        return b"".join((header, encoded, *parts, attachment))
    # The join copies an attachment only if it is not `bytes`: its owner could change it.
    return Pieces(header + encoded, *parts, b"".join((attachment,)))


def _content_type_field(content_type: int) -> bytes:
    return b"\x50" + encode_varint(content_type) if content_type else b""
