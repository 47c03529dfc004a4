"""The events that the decoders of all protocols return, and the limits of a message. Pure."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from libevrpc.errors import ProtocolError
from libevrpc.gen.rpc_meta_pb2 import StreamFrameMeta, StreamSettings
from libevrpc.observe.observer import CallObserver

__all__ = [
    "BadRequest",
    "Broken",
    "Dropped",
    "EndByReset",
    "EndPlainly",
    "Event",
    "MessageLimits",
    "Multiplexed",
    "PageRequest",
    "PauseReading",
    "Reply",
    "Request",
    "RequestHead",
    "SendNow",
    "SignedRequest",
    "StreamFrame",
    "UsualRequest",
]


@dataclass(frozen=True, slots=True)
class MessageLimits:
    """Longest parts of one message, in bytes.

    Attributes:
        body_bytes_max: everything after the 12-byte header.
        header_bytes_max: the RpcMeta.
        inflated_bytes_max: the message after decompression; decoders do not decompress.
    """

    body_bytes_max: int = 64 * 1024 * 1024
    header_bytes_max: int = 64 * 1024
    inflated_bytes_max: int = 64 * 1024 * 1024


class Request:
    """A complete request.

    Attributes:
        correlation_id: echoed in the reply; any int64, not unique.
        service, method: as sent, never empty.
        timeout_ms: how long the caller waits; 0 or less: unknown.
        log_id: for logs; 0 when absent.
        payload: the message, still compressed.
        attachment: raw bytes beside the message.
        compress_type, content_type: how the payload is encoded.
        user_fields: string metadata; None when there is none.
        observer: set by a server that observes calls, until this one has ended.
        offer: of a stream, by the client.
        stream: the `Stream` that the server has made of it.
    """

    __slots__ = (
        "attachment",
        "compress_type",
        "content_type",
        "correlation_id",
        "log_id",
        "method",
        "observer",
        "offer",
        "payload",
        "service",
        "stream",
        "timeout_ms",
        "user_fields",
    )

    def __init__(
        self,
        correlation_id: int,
        service: str,
        method: str,
        timeout_ms: int,
        log_id: int,
        payload: bytes,
        attachment: bytes = b"",
        compress_type: int = 0,
        content_type: int = 0,
        user_fields: dict[str, str] | None = None,
    ) -> None:
        self.correlation_id = correlation_id
        self.service = service
        self.method = method
        self.timeout_ms = timeout_ms
        self.log_id = log_id
        self.payload = payload
        self.attachment = attachment
        self.compress_type = compress_type
        self.content_type = content_type
        self.user_fields = user_fields
        self.observer: CallObserver | None = None
        self.offer: StreamSettings | None = None
        self.stream: Any = None


@dataclass(frozen=True, slots=True)
class RequestHead:
    """What many PRPC requests of a client have in common: all of their meta but the id.

    Attributes:
        name: service and method.
        timeout_ms, log_id, content_type: as in `Request`.
        reply_meta_bytes: length of the meta of a successful reply.
        reply_before, reply_after: what stands around the id there, from the meta's size on.
    """

    name: tuple[str, str]
    timeout_ms: int
    log_id: int
    content_type: int
    reply_meta_bytes: int
    reply_before: bytes
    reply_after: bytes


UsualRequest = tuple[RequestHead, bytes, bytes]
"""A PRPC request without metadata, attachment, compression or checksum: head, correlation id,
payload. The id stays encoded, and the reply repeats its bytes. A tuple, since making a `Request`
costs as much as decoding a short payload."""


class SignedRequest(Request):
    """A request with authentication data: the first one of a connection, if any.

    Attributes:
        authentication_data: a token, or the credential of a brpc client.
    """

    __slots__ = ("authentication_data",)

    authentication_data: bytes


class Reply:
    """A complete reply. Fields as in `Request`; `error_code` 0 is success."""

    __slots__ = (
        "attachment",
        "compress_type",
        "content_type",
        "correlation_id",
        "error_code",
        "error_text",
        "payload",
        "user_fields",
    )

    def __init__(
        self,
        correlation_id: int,
        error_code: int,
        error_text: str,
        payload: bytes,
        attachment: bytes = b"",
        compress_type: int = 0,
        content_type: int = 0,
        user_fields: dict[str, str] | None = None,
    ) -> None:
        self.correlation_id = correlation_id
        self.error_code = error_code
        self.error_text = error_text
        self.payload = payload
        self.attachment = attachment
        self.compress_type = compress_type
        self.content_type = content_type
        self.user_fields = user_fields


@dataclass(slots=True)
class StreamFrame:
    """A STRM frame."""

    meta: StreamFrameMeta
    data: bytes


@dataclass(frozen=True, slots=True)
class BadRequest:
    """A request that is answered with an error; the connection goes on."""

    correlation_id: int
    errno: int
    text: str


@dataclass(frozen=True, slots=True)
class Dropped:
    """A frame that was ignored; the connection goes on."""

    reason: str


@dataclass(frozen=True, slots=True)
class Broken:
    """The stream cannot be decoded any further: close it without a reply. Always the last event."""

    error: ProtocolError


@dataclass(frozen=True, slots=True)
class SendNow:
    """Bytes to send at once: the answer to a handshake, or a refusal. Not in PRPC.

    Attributes:
        data: the bytes; empty where the protocol has no answer to a valid handshake.
        close: end the connection after them; this is the last event then.
        token: the token in the handshake; empty: none.
    """

    data: bytes
    close: bool = False
    token: bytes = field(default=b"", repr=False)


@dataclass(frozen=True, slots=True)
class PauseReading:
    """Read nothing until the last request is answered: many bytes are kept until then."""


@dataclass(frozen=True, slots=True)
class EndByReset:
    """End the connection by a reset from now on, whether the stream is broken or the server ends.

    In mprpc the end of the stream is the end of a reply, so a plain end would look like one.
    """


@dataclass(frozen=True, slots=True)
class EndPlainly:
    """Undo `EndByReset`: the peer does not read the end of the stream as a reply. At most once."""


@dataclass(frozen=True, slots=True)
class Multiplexed:
    """The protocol sends by itself from now on, from any thread. At most once.

    Attributes:
        link: has `attach(transport)`, and `unsent_bytes` that wait for the peer's window.
    """

    link: Any


@dataclass(frozen=True, slots=True)
class PageRequest:
    """A request for a page that takes long to make; no call.

    Attributes:
        start: takes a function, and calls it with the page, on any thread.
        write: returns what to send of the page. Loop thread.
    """

    start: Callable[[Callable[[Any], object]], object]
    write: Callable[[Any], SendNow]


Event = (
    Request
    | UsualRequest
    | Reply
    | StreamFrame
    | BadRequest
    | Dropped
    | Broken
    | SendNow
    | PauseReading
    | EndByReset
    | EndPlainly
    | Multiplexed
    | PageRequest
)
