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

`PrpcDecoder` takes bytes in pieces of any size and returns events. An error ends the stream with
one `Broken`, after the events of all complete frames before it. Memory is allocated for what has
arrived of a frame, never for what its header announces.

Most frames of a connection have the meta of the one before, except for the correlation id. The
decoder remembers where that id stands, and compares the bytes around it instead of decoding them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from struct import Struct
from typing import Any, Final, Literal

from google.protobuf.message import DecodeError

from libevrpc.encoding.checksum import CRC32C, checksum_fault, masked_crc32c
from libevrpc.errors import ERROR_TEXT_BYTES_MAX, Errno, ProtocolError, RpcError
from libevrpc.gen.rpc_meta_pb2 import RpcMeta, RpcRequestMeta, StreamFrameMeta, StreamSettings
from libevrpc.net.pieces import LONG_BYTES, Frame, Pieces
from libevrpc.protocols.events import (
    BadRequest,
    Broken,
    Dropped,
    Event,
    MessageLimits,
    Reply,
    Request,
    RequestHead,
    SignedRequest,
    StreamFrame,
    UsualRequest,
)

__all__ = [
    "META_ROOM_BYTES",
    "PrpcDecoder",
    "RequestEncoder",
    "decode_request",
    "decode_wrapped",
    "encode_error",
    "encode_names",
    "encode_reply",
    "encode_request",
    "encode_signed",
    "encode_stream_frame",
    "encode_usual_reply",
    "request_of",
    "with_stream",
]

MAGIC: Final = b"PRPC"
STREAM_MAGIC: Final = b"STRM"
MAGICS: Final = (MAGIC, STREAM_MAGIC)
MAGIC_BYTES: Final = len(MAGIC)
HEADER: Final = Struct(">4sII")
HEADER_BYTES: Final = HEADER.size
META_ROOM_BYTES: Final = 4096
"""Part of a body limit that senders leave to the meta."""
HEADS_MAX: Final = 4096
"""Request heads that the process keeps decoded; one more clears them."""
LOOSE_PARTS_MAX: Final = 1024
"""Pieces of an incomplete frame kept apart; more are joined, which bounds the cost of tiny ones."""
_REPLY_BEGINS: Final = b"\x12\x00\x20"
"""An empty field 2, which means success, and the tag of field 4, the correlation id."""
_CONTINUED: Final = bytes(range(0x80, 0x100))
"""The bytes of a varint other than its last."""

_unpack_header, _pack_header = HEADER.unpack_from, HEADER.pack
_pack_start = Struct(">4sI").pack

# What follows field 1 or 2 in a usual meta: the id, of up to nine bytes since a longer one is
# negative, and perhaps a content type. brpc also writes the zeros of compression and checksum.
_match_tail = re.compile(
    rb"(?:\x18\x00)?\x20([\x80-\xff]{0,8}[\x00-\x7f])"
    rb"(?:\x50[\x80-\xff]?[\x00-\x7f])?(?:\x58\x00)?(?:\x62\x00)?"
).fullmatch

_Layout = tuple[Callable[[bytes, int], tuple[Any, ...]], int, bytes, bytes, Any]
"""The constant parts of usual frames:

0. a function that splits header and meta into magic, body size, bytes before the id, id, the rest;
1. the length of header and meta;
2. the expected bytes before the id;
3. the expected rest;
4. of requests their `RequestHead`; of replies the id without its first byte, and the content type.
"""
_heads: dict[tuple[bytes, int, bytes], _Layout | None] = {}


class PrpcDecoder:
    """Decodes the byte stream of one connection in one direction.

    Args:
        side: "server" reads requests, "client" reads replies.
        limits: longest frames.

    Attributes:
        usual: return a `UsualRequest` where one can stand for a `Request`; see `request_of`.
        mid_message: False if the next bytes certainly begin a frame; see `_resume`.
    """

    __slots__ = (
        "_body_bytes_max",
        "_broken",
        "_buffered",
        "_layout",
        "_meta_bytes_max",
        "_needed",
        "_packed",
        "_parts",
        "_serves",
        "_skip",
        "mid_message",
        "usual",
    )

    def __init__(self, side: Literal["server", "client"], limits: MessageLimits) -> None:
        self._serves = side == "server"
        self._body_bytes_max = limits.body_bytes_max
        self._meta_bytes_max = limits.header_bytes_max
        self.mid_message = False
        self._broken = False
        self._skip = 0  # bytes left of a dropped frame
        self._parts: list[bytes] = []  # of the incomplete frame
        self._packed = 0  # parts at the front that were joined from many
        self._buffered = 0  # bytes in `_parts`
        self._needed = 0  # bytes that complete the frame, or its header
        self.usual = False
        self._layout: _Layout | None = None  # of the last usual frame

    @property
    def partial(self) -> bool:
        """True in the middle of a frame."""
        return self._buffered > 0 or self._skip > 0

    @property
    def buffered_bytes(self) -> int:
        """Bytes kept of the frame that is not complete yet."""
        return self._buffered

    @property
    def missing_bytes(self) -> int:
        """Bytes that the incomplete frame still lacks, as far as that is known."""
        return self._needed - self._buffered if self._buffered else 0

    def receive_data(self, data: bytes) -> list[Event]:
        """Take what arrived and return the events that are complete now; none after `Broken`."""
        events: list[Event] = []
        try:
            if self.mid_message:
                data = self._resume(data, events)
            elif self._layout is not None:
                data = data[self._cut_usual(self._layout, data, 0, events) :]
            while data:
                data = self._cut(data, events)
        except ProtocolError as exc:
            self._broken = self.mid_message = True
            events.append(Broken(exc))
        return events

    def _cut_usual(self, layout: _Layout, data: bytes, position: int, events: list[Event]) -> int:
        """Take the frames from `position` on that have this layout; return where they end."""
        split, fixed_bytes, before, after, meaning = layout
        end = len(data)
        while (payload_at := position + fixed_bytes) <= end:
            magic, body_bytes, found_before, found_id, found_after = split(data, position)
            stop = position + (HEADER_BYTES + body_bytes)
            if (
                found_before != before
                or found_after != after
                or magic != MAGIC
                or not payload_at <= stop <= end
                or body_bytes > self._body_bytes_max
            ):
                break
            if self._serves:
                if len(found_id.lstrip(_CONTINUED)) != 1:  # not exactly one varint
                    break
                events.append((meaning, found_id, data[payload_at:stop]))
            elif found_id >= 0x80:
                id_base, content_type = meaning
                payload = data[payload_at:stop]
                events.append(Reply(id_base + found_id, 0, "", payload, b"", 0, content_type))
            else:
                break
            position = stop
        return position

    def _cut(self, data: bytes, events: list[Event]) -> bytes:
        """Decode the frames in `data`; return what follows a message of another protocol."""
        position = 0
        end = len(data)
        while end - position >= HEADER_BYTES:
            magic, body_bytes, meta_bytes = _unpack_header(data, position)
            if magic not in MAGICS:
                break
            start = position + HEADER_BYTES
            payload_at, stop = start + meta_bytes, start + body_bytes
            if (
                meta_bytes > body_bytes
                or body_bytes > self._body_bytes_max
                or meta_bytes > self._meta_bytes_max
            ):
                events.append(self._drop(body_bytes, meta_bytes))
                if stop > end:
                    self._skip = stop - end
                    self.mid_message = True
                    return b""
            elif stop > end:
                self._keep(data[position:], HEADER_BYTES + body_bytes)
                return b""
            elif magic == STREAM_MAGIC:
                events.append(_stream_frame(data[start:payload_at], data[payload_at:stop]))
            else:
                events.append(self._decode(data[start:payload_at], data[payload_at:stop]))
                if self._layout is not None and stop < end:
                    stop = self._cut_usual(self._layout, data, stop, events)
            position = stop
        return self._begin(data[position:], events) if position < end else b""

    def _decode(self, encoded: bytes, body: bytes) -> Event:
        """Decode a frame from its meta and what follows that; remember a usual one's layout."""
        if not self._serves:
            reply = _reply(encoded, body)
            tail = _match_tail(encoded, 2) if encoded.startswith(b"\x12\x00") else None
            if tail is not None and isinstance(reply, Reply) and len(tail[1]) > 1:
                # The ids of 128 calls in a row differ in their first byte only.
                id_at = tail.start(1)
                meaning = reply.correlation_id - encoded[id_at], reply.content_type
                self._layout = _layout_of(encoded, id_at, id_at + 1, "B", meaning)
            return reply
        has_head = self.usual and len(encoded) > 1 and encoded[0] == 0x0A and encoded[1] < 0x80
        tail = _match_tail(encoded, 2 + encoded[1]) if has_head else None
        if tail is None:
            return decode_request(encoded, body)
        id_at, id_end = tail.span(1)
        key = encoded[:id_at], id_end, encoded[id_end:]
        layout = _heads.get(key)
        if layout is None:
            if len(_heads) >= HEADS_MAX:
                _heads.clear()
            request = decode_request(encoded, body)
            # A layout is made when a head comes again: many are unique by log id or time-out.
            if key not in _heads or not isinstance(request, Request):
                _heads[key] = None
                return request
            head = _head_of(request, id_end - id_at)
            layout = _heads[key] = _layout_of(encoded, id_at, id_end, f"{id_end - id_at}s", head)
        self._layout = layout
        return layout[4], tail[1], body

    # -- incomplete frames --------------------------------------------------------------

    def _resume(self, data: bytes, events: list[Event]) -> bytes:
        """Add `data` to the incomplete frame; once that is complete, return what is to be cut."""
        if self._broken:
            return b""
        if self._skip:
            skip = min(self._skip, len(data))
            self._skip -= skip
            self.mid_message = self._skip > 0
            return data[skip:]
        parts = self._parts
        parts.append(data)
        self._buffered += len(data)
        if self._buffered < self._needed:
            if len(parts) - self._packed >= LOOSE_PARTS_MAX:
                parts[self._packed :] = [b"".join(parts[self._packed :])]
                self._packed += 1
            return b""
        is_one_long_frame = self._buffered == self._needed >= LONG_BYTES
        self._parts = []
        self._packed = 0
        self._buffered = 0
        self.mid_message = False
        if is_one_long_frame:  # its body is copied once, instead of joined and then sliced
            first = parts[0]
            payload_at = HEADER_BYTES + _unpack_header(first)[2]
            if payload_at <= len(first):
                parts[0] = first[payload_at:]
                decode = self._decode if first.startswith(MAGIC) else _stream_frame
                events.append(decode(first[HEADER_BYTES:payload_at], b"".join(parts)))
                return b""
        return b"".join(parts)

    def _keep(self, rest: bytes, needed_bytes: int) -> None:
        self._parts.append(rest)
        self._buffered = len(rest)
        self._needed = needed_bytes
        self.mid_message = True

    def _begin(self, rest: bytes, events: list[Event]) -> bytes:
        """Take an incomplete header, or a message that is not PRPC; return what is left of it."""
        if len(rest) >= MAGIC_BYTES and not rest.startswith(MAGICS):
            return self._read_other(rest, events)
        self._keep(rest, MAGIC_BYTES if len(rest) < MAGIC_BYTES else HEADER_BYTES)
        return b""

    def _read_other(self, rest: bytes, events: list[Event]) -> bytes:
        """Read a message that does not begin with the magic; return what follows it.

        Raises:
            ProtocolError: always; a server with other protocols overrides this.
        """
        settings_frame = rest[:2] == b"\0\0" and rest[3:4] == b"\4"  # RFC 9113, 3.4
        hint = "; for gRPC's servers, set wire = grpc" * settings_frame
        raise ProtocolError(f"message begins with {rest[:MAGIC_BYTES]!r}, not {MAGIC!r}{hint}")

    def _drop(self, body_bytes: int, meta_bytes: int) -> Dropped:
        if body_bytes > self._body_bytes_max:
            raise ProtocolError(f"body of {body_bytes} bytes, limit {self._body_bytes_max}")
        if meta_bytes > body_bytes:
            return Dropped(f"meta of {meta_bytes} bytes in a body of {body_bytes}")
        raise ProtocolError(f"meta of {meta_bytes} bytes, limit {self._meta_bytes_max}")


def request_of(usual: UsualRequest) -> Request:
    """Return the `Request` that a usual one stands for."""
    head, encoded_id, payload = usual
    call_id = RpcMeta.FromString(b"\x20" + encoded_id).correlation_id
    return Request(
        call_id, *head.name, head.timeout_ms, head.log_id, payload, b"", 0, head.content_type
    )


def _layout_of(meta: bytes, id_at: int, id_end: int, id_format: str, meaning: object) -> _Layout:
    before, after = len(meta).to_bytes(4) + meta[:id_at], meta[id_end:]
    parts = Struct(f">4sI{len(before)}s{id_format}{len(after)}s")
    return parts.unpack_from, parts.size, before, after, meaning


def _head_of(request: Request, id_bytes: int) -> RequestHead:
    after = _content_type_field(request.content_type)
    meta_bytes = len(_REPLY_BEGINS) + id_bytes + len(after)
    return RequestHead(
        (request.service, request.method),
        request.timeout_ms,
        request.log_id,
        request.content_type,
        meta_bytes,
        meta_bytes.to_bytes(4) + _REPLY_BEGINS,
        after,
    )


def decode_request(encoded: bytes, body: bytes) -> Event:
    """Decode any request, from its meta and what follows that."""
    meta = _parse(encoded)
    call = meta.request
    if not call.service_name or not call.method_name:
        return _nameless(meta)
    fault = _body_fault(meta, body)
    if fault is not None:
        return BadRequest(meta.correlation_id, Errno.BAD_REQUEST, fault)
    try:
        service, method = call.service_name.decode(), call.method_name.decode()
    except UnicodeDecodeError:
        text = "name of service or method is not UTF-8"
        return BadRequest(meta.correlation_id, Errno.BAD_REQUEST, text)
    split = len(body) - meta.attachment_size
    # present but empty where an authenticator of brpc has no credential yet
    signed = meta.HasField("authentication_data")
    request = (SignedRequest if signed else Request)(
        meta.correlation_id,
        service,
        method,
        call.timeout_ms,
        call.log_id,
        body[:split],
        body[split:],
        meta.compress_type,
        meta.content_type,
        _user_fields(meta),
    )
    if isinstance(request, SignedRequest):
        request.authentication_data = meta.authentication_data
    if meta.HasField("stream_settings"):
        request.offer = meta.stream_settings
    return request


def _reply(encoded: bytes, body: bytes) -> Event:
    """Decode any reply, from its meta and what follows that."""
    meta = _parse(encoded)
    if meta.HasField("request") and not meta.HasField("response"):
        return Dropped("request sent to a client")
    errno = meta.response.error_code
    if errno:
        # brpc's SendRpcResponse sets checksum and compression as for a success, but sends no
        # body. Its client ignores both in an error, and so does this one.
        text = meta.response.error_text.decode("utf-8", "replace")
        return Reply(meta.correlation_id, errno, text, b"", user_fields=_user_fields(meta))
    fault = _body_fault(meta, body)
    if fault is not None:
        return Reply(meta.correlation_id, Errno.BAD_RESPONSE, fault, b"")
    split = len(body) - meta.attachment_size
    return Reply(
        meta.correlation_id,
        0,
        "",
        body[:split],
        body[split:],
        meta.compress_type,
        meta.content_type,
        _user_fields(meta),
    )


def _stream_frame(encoded: bytes, body: bytes) -> Event:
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
        meta, reply = _parse(encoded), _reply(encoded, data[HEADER_BYTES + meta_bytes :])
        if isinstance(reply, Reply):
            return reply, meta.stream_settings if meta.HasField("stream_settings") else None
    raise ProtocolError("a stream has other data where its reply should be")


def _parse(encoded: bytes) -> RpcMeta:
    try:
        return RpcMeta.FromString(encoded)
    except DecodeError as exc:
        raise ProtocolError(f"meta cannot be decoded: {exc}") from None


def _nameless(meta: RpcMeta) -> BadRequest:
    """Return the error for a meta without the name of a service or method.

    Raises:
        ProtocolError: a required field is absent, so that brpc could not decode the meta.
    """
    if not meta.HasField("request"):
        what = "reply" if meta.HasField("response") else "meta without a request"
        return BadRequest(meta.correlation_id, Errno.NO_SERVICE, f"{what} sent to a server")
    for name in ("service_name", "method_name"):
        if not meta.request.HasField(name):
            raise ProtocolError(f"meta cannot be decoded: request lacks {name}")
    if not meta.request.service_name:
        return BadRequest(meta.correlation_id, Errno.NO_SERVICE, "name of the service is empty")
    return BadRequest(meta.correlation_id, Errno.NO_METHOD, "name of the method is empty")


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


def _user_fields(meta: RpcMeta) -> dict[str, str] | None:
    """Return the metadata as text; invalid UTF-8 is replaced, the last value of a key counts."""
    if not meta.user_fields:
        return None
    return {
        field.key.decode("utf-8", "replace"): field.value.decode("utf-8", "replace")
        for field in meta.user_fields
    }


# -- encoding --------------------------------------------------------------------------

TIMEOUT_MS_MAX = 2**31 - 1
"""The largest int32, 24 days; longer time-outs are sent as this."""
META_BYTES_MAX = 64 * 1024
"""Longest meta that is sent: a peer with default limits closes the connection of a longer one."""
STATUS_FIELD = "grpc-status"
STATUS_DIGITS_MAX = 2
_METAS_MAX = 64
"""Encoded metas that are kept for one method; one more clears them all."""
_LAST_BYTES = [bytes((each,)) for each in range(0x80)]
_CONTINUED_BYTES = [bytes((each,)) for each in _CONTINUED]
_Meta = tuple[int, bytes, list[bytes], bytes]
"""A meta's length; the bytes from that size to the id; each first byte of an id; the rest."""


class RequestEncoder:
    """Encodes the usual requests of one method; what they share is encoded once. Thread-safe."""

    __slots__ = ("_metas", "_method", "_service", "_suffix")

    def __init__(self, service: str, method: str, content_type: int = 0) -> None:
        self._service = service
        self._method = method
        self._metas: dict[tuple[int, int], _Meta] = {}
        self._suffix = _content_type_field(content_type)

    def encode(self, correlation_id: int, payload: bytes, timeout_ms: int) -> Frame:
        """Return the frame of a request that has only a method, a time-out and a body."""
        # The ids of 128 calls in a row differ in their first byte only.
        block = correlation_id >> 7
        found = self._metas.get((block, timeout_ms))
        meta_bytes, before, first_bytes, after = found or self._meta(block, timeout_ms)
        start = _pack_start(MAGIC, meta_bytes + len(payload))
        first = first_bytes[correlation_id & 0x7F]
        if len(payload) < LONG_BYTES:
            return b"".join((start, before, first, after, payload))
        return Pieces(start + before + first + after, payload)

    def _meta(self, block: int, timeout_ms: int) -> _Meta:
        """Encode and remember the meta for the ids from 128 * `block` on."""
        before = (
            _request_meta(self._service, self._method, timeout_ms, 0).SerializeToString() + b"\x20"
        )
        after = _encode_varint(block << 7)[1:] + self._suffix
        meta_bytes = len(before) + 1 + len(after)
        if len(self._metas) >= _METAS_MAX:
            self._metas.clear()
        first_bytes = _CONTINUED_BYTES if block else _LAST_BYTES
        made = meta_bytes, meta_bytes.to_bytes(4) + before, first_bytes, after
        self._metas[block, timeout_ms] = made
        return made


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
    return _frame(
        meta, correlation_id, payload, attachment, compress_type, content_type, user_fields,
        checksum,
    )  # fmt: skip


def encode_signed(
    service: str, method: str, correlation_id: int, authentication_data: bytes, timeout_ms: int
) -> bytes:
    """Return the frame of an empty request that authenticates its sender. Any thread."""
    meta = _request_meta(service, method, timeout_ms, 0)
    meta.authentication_data = authentication_data
    return bytes(_frame(meta, correlation_id, b"", b"", 0, 0, None, False))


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
        encoded = _REPLY_BEGINS + _encode_varint(correlation_id) + _content_type_field(content_type)
        return _pack_header(MAGIC, len(encoded) + len(payload), len(encoded)) + encoded + payload
    meta = RpcMeta()
    meta.response.SetInParent()
    return _frame(
        meta,
        correlation_id,
        payload,
        attachment,
        compress_type,
        content_type,
        user_fields,
        checksum,
    )


def encode_usual_reply(head: RequestHead, encoded_id: bytes, payload: bytes) -> Frame:
    """Return the frame of a successful reply to a `UsualRequest`. Any thread."""
    start = _pack_start(MAGIC, head.reply_meta_bytes + len(payload))
    if len(payload) < LONG_BYTES:
        return b"".join((start, head.reply_before, encoded_id, head.reply_after, payload))
    return Pieces(start + head.reply_before + encoded_id + head.reply_after, payload)


def encode_error(
    correlation_id: int, errno: int, text: str, user_fields: Mapping[str, str] | None = None
) -> bytes:
    """Return the frame of a failed call. Any thread.

    `errno` must not be 0, which would mean success. `text` is cut at ERROR_TEXT_BYTES_MAX. Of
    metadata that is too long for any peer only the status is sent.
    """
    assert errno != 0, "an error reply needs a number"
    meta = RpcMeta()
    meta.response.error_code = errno
    meta.response.error_text = _cut_text(text.encode("utf-8", "replace"), ERROR_TEXT_BYTES_MAX)
    try:
        return bytes(_frame(meta, correlation_id, b"", b"", 0, 0, user_fields, False))
    except RpcError:
        status = (user_fields or {}).get(STATUS_FIELD, "")[:STATUS_DIGITS_MAX]
        del meta.user_fields[:]
        return bytes(_frame(meta, correlation_id, b"", b"", 0, 0, {STATUS_FIELD: status}, False))


def encode_stream_frame(meta: StreamFrameMeta, data: bytes) -> Frame:
    """Return one STRM frame. Any thread."""
    encoded = meta.SerializeToString()
    start = _pack_header(STREAM_MAGIC, len(encoded) + len(data), len(encoded)) + encoded
    return start + data if len(data) < LONG_BYTES else Pieces(start, data)


def with_stream(frame: Frame, settings: StreamSettings) -> bytes:
    """Return a request that offers a stream, or a reply that accepts one. Any thread."""
    data, field = bytes(frame), RpcMeta(stream_settings=settings).SerializeToString()
    _, body_bytes, meta_bytes = _unpack_header(data)
    header = _pack_header(MAGIC, body_bytes + len(field), meta_bytes + len(field))
    meta_end = HEADER_BYTES + meta_bytes
    return b"".join((header, data[HEADER_BYTES:meta_end], field, data[meta_end:]))


def encode_names(service: str, method: str) -> bytes:
    """Return how the first field of the meta begins in each request of a method."""
    return RpcRequestMeta(
        service_name=service.encode(errors="replace"), method_name=method.encode()
    ).SerializeToString()


def _request_meta(service: str, method: str, timeout_ms: int, log_id: int) -> RpcMeta:
    meta = RpcMeta()
    meta.request.service_name = service.encode()
    meta.request.method_name = method.encode()
    if log_id:
        meta.request.log_id = log_id
    meta.request.timeout_ms = min(timeout_ms, TIMEOUT_MS_MAX)
    return meta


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
    payload: bytes,
    attachment: bytes,
    compress_type: int,
    content_type: int,
    user_fields: Mapping[str, str] | None,
    checksum: bool,
) -> Frame:
    meta.correlation_id = correlation_id
    if attachment:
        meta.attachment_size = len(attachment)
    if compress_type:
        meta.compress_type = compress_type
    if content_type:
        meta.content_type = content_type
    if user_fields:
        for key, value in user_fields.items():
            meta.user_fields.add(
                key=key.encode("utf-8", "replace"), value=value.encode("utf-8", "replace")
            )
    if checksum:
        meta.checksum_type = CRC32C
        meta.checksum_value = masked_crc32c(payload)
    encoded = meta.SerializeToString()
    if len(encoded) > META_BYTES_MAX:
        errno = Errno.BAD_REQUEST if meta.HasField("request") else Errno.BAD_RESPONSE
        text = f"names and metadata of {len(encoded)} bytes, limit {META_BYTES_MAX}"
        raise RpcError.from_errno(errno, text)
    body_bytes = len(encoded) + len(payload) + len(attachment)
    header = HEADER.pack(MAGIC, body_bytes, len(encoded))
    if body_bytes < LONG_BYTES:
        return b"".join((header, encoded, payload, attachment))
    # The join copies an attachment only if it is not `bytes`: its owner could change it.
    return Pieces(header + encoded, payload, b"".join((attachment,)))


def _content_type_field(content_type: int) -> bytes:
    return b"\x50" + _encode_varint(content_type) if content_type else b""


def _encode_varint(value: int) -> bytes:
    """Encode an int64 as protobuf does: negatives as their 64-bit two's complement."""
    if 0 <= value < 0x80:
        return bytes((value,))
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
