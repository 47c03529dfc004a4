"""The events that the engines of all protocols report, and the limits of a message. Pure.

Events are not frozen, because a frozen dataclass takes twice as long to define and to construct.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from libevrpc.errors import ProtocolError, RpcError


class Streams(NamedTuple):
    """Whether a method streams its requests, and its responses."""

    requests: bool
    responses: bool


UNARY = Streams(requests=False, responses=False)
REQUEST_STREAM = Streams(requests=True, responses=False)
RESPONSE_STREAM = Streams(requests=False, responses=True)
BOTH_STREAMS = Streams(requests=True, responses=True)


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


# -- calls ----------------------------------------------------------------------------------


class Head:
    """What the requests of one method have in common; many may share one. Immutable.

    Attributes:
        service, method: as they were sent.
        name: both together, which is the key of a server's methods.
        content_type: of request and reply.
    """

    __slots__ = ("content_type", "method", "name", "service")

    def __init__(self, service: str, method: str, content_type: int = 0) -> None:
        self.service = service
        self.method = method
        self.name = (service, method)
        self.content_type = content_type


@dataclass(slots=True, eq=False, repr=False)
class Request:
    """A request of any protocol. It is answered once, unless it is cancelled before.

    Attributes:
        engine: the `ServerEngine` that has read it, and answers it.
        correlation_id: by which its caller cancels it; in PRPC any int64, not unique.
        timeout_ms: how long the caller waits; 0 or less: unknown.
        payload: the message, still compressed.
        user_fields: string metadata; None when there is none.
        allows_shortcuts: the server may serve it without its engine; see
            `ServerEngine.decide_shortcuts`.
        attachment: raw bytes beside the message.
        log_id: for logs; 0 when absent.
        compress_type: of the payload.
        token: of the caller; None: it has sent none.
        oneway: no caller waits for the result.
        streams: of the stream that it offers, `UNARY` for a raw one; None: it offers none.
        stream_id: of that stream, in the events and methods of its engine.
        state: what the engine needs for the answer.
        needs_ack: it is one-way, and its client waits for its end and repeats it after a refusal.
    """

    engine: Any
    head: Head
    correlation_id: int = 0
    timeout_ms: int = 0
    payload: bytes = b""
    user_fields: dict[str, str] | None = None
    allows_shortcuts: bool = False
    attachment: bytes = b""
    log_id: int = 0
    compress_type: int = 0
    token: bytes | None = None
    oneway: bool = False
    streams: Streams | None = None
    stream_id: int = 0
    state: Any = None
    needs_ack: bool = False

    @property
    def service(self) -> str:
        """The name of the service, as it was sent."""
        return self.head.service

    @property
    def method(self) -> str:
        """The name of the method, as it was sent."""
        return self.head.method

    @property
    def content_type(self) -> int:
        """How the payload is encoded."""
        return self.head.content_type


@dataclass(slots=True, eq=False, repr=False)
class Reply:
    """A complete reply. Fields as in `Request`; `error_code` 0 is success."""

    correlation_id: int
    error_code: int
    error_text: str
    payload: bytes
    attachment: bytes = b""
    compress_type: int = 0
    content_type: int = 0
    user_fields: dict[str, str] | None = None


@dataclass(slots=True)
class Rejected:
    """A request that the engine refuses. The server counts it, and answers it unless `answered`."""

    request: Request
    error: RpcError
    answered: bool = False


@dataclass(slots=True)
class Cancelled:
    """A call has ended at its caller or in the engine, and needs no answer."""

    correlation_id: int


@dataclass(slots=True)
class Returned:
    """The server goes away without having taken this request; a `GoAway` comes before."""

    correlation_id: int


@dataclass(slots=True)
class PageRequest:
    """A request for a page that takes long to make; no call.

    Attributes:
        start: takes a function, the port or path of the connection's own end, whether the
            reader is an admin, its identities, and those in its certificate. It calls the
            function with the page, on any thread.
        answer: a step of the engine that takes the page.
        token: the one that the reader has sent.
        reader: the value of `READER_HEADER`, which nothing has checked; None without it.
    """

    start: Callable[..., object]
    answer: Callable[[Any], object]
    token: bytes | None = None
    reader: str | None = None


# -- streams --------------------------------------------------------------------------------


@dataclass(slots=True)
class StreamEvent:
    """Something has happened to a stream."""

    stream_id: int


@dataclass(slots=True)
class StreamOpened(StreamEvent):
    """The server has accepted a client's stream; unless `writable`, it reads no messages."""

    writable: bool = True


@dataclass(slots=True)
class Headers(StreamEvent):
    """The server has sent its initial metadata."""

    fields: dict[str, str]


@dataclass(slots=True)
class Message(StreamEvent):
    """A message has arrived. `Engine.consumed` gives the peer room for further ones."""

    data: bytes


@dataclass(slots=True)
class Writable(StreamEvent):
    """`Engine.has_room` may have become True."""


@dataclass(slots=True)
class StreamEnd(StreamEvent):
    """The peer sends no more messages, and goes on receiving."""


@dataclass(slots=True)
class StreamClosed(StreamEvent):
    """The stream has ended in both directions.

    Attributes:
        error: None after an orderly end.
        by_peer: the peer has ended it.
        unconfirmed: messages that this end has sent may not have been read.
        drop: the messages that the program has not taken yet are of no use.
    """

    error: RpcError | None
    by_peer: bool = True
    unconfirmed: bool = False
    drop: bool = False


@dataclass(slots=True)
class MessagesLost:
    """The last messages of a raw stream that was closed here may not have arrived."""

    reason: str


# -- the connection -------------------------------------------------------------------------


@dataclass(slots=True)
class Handshake:
    """The peer has sent a valid message that is no call, with this token.

    Attributes:
        precedes_call: a call is likely to follow, perhaps only after the answer to this message.
    """

    token: bytes | None = field(default=None, repr=False)
    precedes_call: bool = False


@dataclass(slots=True)
class Hello:
    """The peer supports heartbeats and GOAWAY.

    Attributes:
        client_timeout_s: from a server: it closes the connection of a client that is silent for
            this long.
        token: of a client, if it came in the same request.
    """

    client_timeout_s: float
    token: bytes | None = field(default=None, repr=False)


@dataclass(slots=True)
class GoAway:
    """The server takes no more calls on this connection; if `stale`, it does on a new one."""

    stale: bool


@dataclass(slots=True)
class LateCalls:
    """A stopping server offers to return these calls, which it may not finish in time.

    Attributes:
        drain_s: how much longer it runs calls.
    """

    correlation_ids: tuple[int, ...]
    drain_s: float


@dataclass(slots=True)
class IdleProcess:
    """A server offers to return a call that waits, because another of its processes is idle.

    Attributes:
        number: of that process, from 1.
        port_offset: its own port minus that of the process that has the call.
    """

    correlation_id: int
    number: int
    port_offset: int


@dataclass(slots=True)
class Awaiting:
    """A call is near its deadline, and its handler waits for a call of `origin`; empty: no more.

    The caller gives up before a reply at the server's deadline could arrive, so this comes first.
    """

    correlation_id: int
    origin: str


@dataclass(slots=True)
class Unauthenticated:
    """The server refuses the token of the connection, and so all its calls."""

    text: str


@dataclass(slots=True)
class Dropped:
    """A frame was ignored; the connection goes on."""

    reason: str


@dataclass(slots=True)
class Broken:
    """The bytes cannot be decoded any further: close the connection. Always the last event.

    Attributes:
        notified: the engine has sent the reason, which the peer should be able to read.
        by_peer: the peer has reported the error, and closes the connection.
    """

    error: ProtocolError
    notified: bool = False
    by_peer: bool = False


@dataclass(slots=True)
class Close:
    """End the connection behind what was sent; with `reset`, so that the peer's read fails."""

    reset: bool = False


@dataclass(slots=True)
class Switch:
    """`rest` and all later bytes are for `engine`; None: detect their protocol."""

    rest: bytes
    engine: Any = None


@dataclass(slots=True)
class Later:
    """Run this step of the engine on the loop after a delay; an engine has no timer of its own."""

    delay_s: float
    step: Callable[[], object]


Event = (
    Request
    | Reply
    | Rejected
    | Cancelled
    | Returned
    | PageRequest
    | StreamEvent
    | MessagesLost
    | Handshake
    | Hello
    | GoAway
    | LateCalls
    | IdleProcess
    | Awaiting
    | Unauthenticated
    | Dropped
    | Broken
    | Close
    | Switch
    | Later
)
