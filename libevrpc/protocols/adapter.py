"""How other protocols than PRPC share a server's port.

A `ProtocolAdapter` recognizes a protocol by its first bytes. It opens a `RequestReader` for each
connection, which makes an `AdapterRequest` of each call, and the `ReplyWriter` in the request makes
bytes of its result. All between the two is the server's: limits, deadlines, tokens, workers,
statistics.

`ProtocolSwitch` decodes what arrives on a connection, and finds the protocol of each message. A
PRPC message costs no more than without it: adapters are asked only where the bytes begin no PRPC
frame.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final, Protocol, runtime_checkable

from libevrpc.errors import Errno, ProtocolError, RpcError
from libevrpc.protocols.events import (
    Broken,
    EndByReset,
    EndPlainly,
    Event,
    MessageLimits,
    PauseReading,
    Request,
    SendNow,
)
from libevrpc.protocols.prpc.codec import MAGIC_BYTES, MAGICS, PrpcDecoder

if TYPE_CHECKING:
    from libevrpc.encoding.gob.schema import Schema
    from libevrpc.encoding.objects import ByteArguments

__all__ = [
    "EXPIRED",
    "HELD_BYTES_MAX",
    "PROBE_BYTES_MAX",
    "AdapterRequest",
    "BodyWriter",
    "Callee",
    "EndByReset",
    "EndPlainly",
    "InOrderReader",
    "MissingMethod",
    "ObjectShape",
    "Out",
    "PauseReading",
    "Probe",
    "ProtocolAdapter",
    "ProtocolSwitch",
    "ReplyWriter",
    "RequestReader",
    "SendNow",
    "attachment_error",
]

PROBE_BYTES_MAX: Final = 64
"""Most bytes that an adapter gets to recognize its protocol."""
HELD_BYTES_MAX: Final = 64 * 1024
"""A connection is not read further while its reader holds back more than this."""
EXPIRED: Final = "deadline reached before the handler finished"
"""Text of the error that the server itself sends for a call whose deadline has passed."""
_HTTP_STARTS: Final = (b"GET ", b"HEAD", b"POST", b"PUT ", b"DELE", b"OPTI", b"CONN")
"""How HTTP requests begin; for the error text of a server that has no HTTP."""


# -- what is called -------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ObjectShape:
    """The signature of a plain object's method; the controller's parameter does not count.

    Attributes:
        names: its positional parameters.
        single: it takes one value and nothing else.
        argument: the schema of that value, None if it has no type hint.
        result: the schema of what it returns, None if it has no type hint.
        byte_arguments: where its parameters have bytes; None for a dataclass in `argument`.
    """

    names: tuple[str, ...]
    single: bool = False
    argument: Schema | None = None
    result: Schema | None = None
    byte_arguments: ByteArguments | None = None

    @property
    def takes_nothing(self) -> bool:
        """True for a method without parameters."""
        return not self.names and not self.single


class Callee(Protocol):
    """The method that a request calls, as the server has it."""

    @property
    def service(self) -> str:
        """Full name of the service."""

    @property
    def method(self) -> str:
        """Name of the method."""

    @property
    def shape(self) -> ObjectShape | None:
        """Signature of a plain object's method; None for protobuf services."""

    @property
    def streams(self) -> tuple[bool, bool]:
        """Whether it streams its requests, and its responses."""

    @property
    def decode(self) -> Callable[[bytes, int], Any]:
        """Request bytes and content type to the handler's arguments; raises RpcError."""

    @property
    def encode(self) -> Callable[[Any, int], bytes]:
        """The handler's result and content type to reply bytes; raises RpcError."""


@dataclass(frozen=True, slots=True)
class MissingMethod:
    """Why a method was not found."""

    errno: int
    text: str
    service_known: bool = False


# -- requests and their replies -------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Out:
    """What a connection sends for an answer.

    Attributes:
        data: the bytes, possibly none.
        close: close the connection behind them. What arrives later is ignored.
        reset: reset the connection at once, so that the peer's next read fails; see `EndByReset`.
    """

    data: bytes
    close: bool = False
    reset: bool = False


class AdapterRequest(Request):
    """A whole request of another protocol than PRPC.

    It is answered exactly once, or never if its connection ends before. None is one-way.

    Attributes:
        writer: makes bytes of the answer.
        token: the caller's token, for servers that require one; empty: none. It counts for this
            request alone.
        auth_error: why the server refuses the token; empty: it does not.
        token_name: set by the server, if the token has one.
        extra: what the adapter needs for the reply: a sequence number, headers.
        grpc_path: as it was sent; empty in other protocols.
        reply_unread: the caller has made a one-way call, and discards the answer.
    """

    __slots__ = (
        "auth_error",
        "extra",
        "grpc_path",
        "reply_unread",
        "token",
        "token_name",
        "writer",
    )

    def __init__(
        self,
        writer: ReplyWriter,
        service: str,
        method: str,
        payload: bytes,
        *,
        content_type: int = 0,
        timeout_ms: int = 0,
        user_fields: dict[str, str] | None = None,
        token: bytes = b"",
        extra: Any = None,
    ) -> None:
        """Arguments: see `Request` for those that the class does not explain."""
        super().__init__(
            0, service, method, timeout_ms, 0, payload, b"", 0, content_type, user_fields
        )
        self.writer = writer
        self.token = token
        self.auth_error = self.token_name = self.grpc_path = ""
        self.reply_unread = False
        self.extra = extra


class ReplyWriter(Protocol):
    """Reads the arguments of requests and makes bytes of their answers.

    `decode` and `encode` run beside the handler: on any thread, several at once. `reply` and
    `error` run on the connection's loop thread, in the order in which their bytes are sent, so
    they may keep state that depends on what was sent before.
    """

    def decode(self, entry: Callee, request: AdapterRequest) -> Any:
        """Return the handler's arguments, as `Callee.decode` makes them.

        Raises:
            RpcError: sent to the caller. Any other exception is sent as 2001.
        """

    def encode(
        self, entry: Callee, request: AdapterRequest, result: Any, controller: Any
    ) -> object:
        """Return what `reply` needs of a handler's result; bytes must be within the body limit.

        Args:
            entry: the method.
            request: as it was read.
            result: what the handler returned.
            controller: the handler's `ServerController`, which may hold metadata for the reply;
                None if the handler took none.

        Raises:
            RpcError: sent to the caller. Any other exception is sent as 2002.
        """

    def reply(self, request: AdapterRequest, encoded: object) -> Out:
        """Return the bytes of an answer. Must not raise."""

    def error(self, request: AdapterRequest, error: RpcError) -> Out:
        """Return the bytes of an error, or an end where the protocol has none. Must not raise."""


class BodyWriter:
    """The half of a `ReplyWriter` that is the same where bodies have a content type."""

    def decode(self, entry: Callee, request: AdapterRequest) -> Any:
        """Read the request's payload."""
        return entry.decode(request.payload, request.content_type)

    def encode(
        self, entry: Callee, request: AdapterRequest, result: Any, controller: Any
    ) -> object:
        """Write the result.

        Raises:
            RpcError: 2002, the reply has an attachment.
        """
        if controller is not None and controller.response_attachment:
            raise attachment_error()
        return entry.encode(result, request.content_type)


def attachment_error() -> RpcError:
    """Return the error for a reply with an attachment in another protocol than PRPC."""
    text = "the reply has an attachment, which only PRPC can carry"
    return RpcError.from_errno(Errno.BAD_RESPONSE, text)


# -- reading --------------------------------------------------------------------------------


class Probe(Enum):
    """Whether the first bytes of a message are a protocol's."""

    YES = auto()
    NO = auto()
    MORE = auto()


class RequestReader(Protocol):
    """Reads one protocol on one connection; opened when its first message there begins.

    Two methods are optional, each returning bytes to send, or none:
    `goaway_message()` asks the peer to close the connection (a stop, its age or idleness);
    `timeout_reply()` answers a request that took too long to arrive, before the connection closes.
    """

    @property
    def partial(self) -> bool:
        """True in the middle of a message."""

    @property
    def buffered_bytes(self) -> int:
        """Bytes kept of the message that is not whole yet."""

    def receive(self, data: bytes) -> tuple[list[Event], bytes | None]:
        """Read at least one byte, and all further ones of its own messages.

        Returns:
            The events, the last one `Broken` (or a `SendNow` that closes) if the stream cannot
            be read any further; and what follows the last message, possibly nothing, if the next
            message may be another protocol's. None instead: in the middle of a message, while it
            holds back what follows, and always from a sticky protocol.
        """


@runtime_checkable
class InOrderReader(RequestReader, Protocol):
    """A reader for a protocol whose replies have the order of the requests.

    It returns one request at a time, and holds back what follows until `answered` is called;
    `partial` is False meanwhile. The connection pauses reading beyond `HELD_BYTES_MAX`.
    """

    @property
    def held_bytes(self) -> int:
        """Bytes held back until the last request is answered; 0 if it is."""

    def answered(self) -> tuple[list[Event], bytes | None]:
        """Go on: the last request has been answered. Returns what `receive` would."""


@dataclass(frozen=True, slots=True)
class ProtocolAdapter:
    """One protocol that shares the port.

    Attributes:
        name: for messages; unique on a port.
        sticky: it can only begin a connection, and then keeps it to the end. The reader of
            one that is not must be an `InOrderReader` if it makes requests.
        probe: returns whether 4..PROBE_BYTES_MAX bytes at a message boundary are its own.
        open: makes the reader of one connection.
        resets: to its peers, the end of the connection may be an answer, even before anything
            was read; see `EndByReset`.
    """

    name: str
    sticky: bool
    probe: Callable[[bytes], Probe]
    open: Callable[[], RequestReader]
    resets: bool = False


class ProtocolSwitch(PrpcDecoder):
    """Decodes all protocols of one connection, message by message.

    It is always in one of these states:

    * PRPC (`_reader` is None, `_head` is empty): bytes are PRPC frames. Where they begin none, the
      adapters are asked.
    * undecided (`_head`): no adapter has recognized the message yet, and one needs more bytes.
    * reading (`_reader`): all bytes go to an adapter's reader, until it returns what follows its
      message: that is read as in the first state.
    * broken (`_broken`): bytes are ignored.

    `PrpcDecoder` calls `_resume` for the bytes of all states but the first, see `mid_message`.

    Args:
        limits: of PRPC.
        adapters: asked in this order; the first one that recognizes a message reads it.
    """

    __slots__ = ("_adapters", "_head", "_in_order", "_is_first", "_reader", "_readers")

    def __init__(self, limits: MessageLimits, adapters: Sequence[ProtocolAdapter] = ()) -> None:
        super().__init__("server", limits)
        self._adapters = adapters
        self._readers: dict[str, tuple[RequestReader, InOrderReader | None]] = {}
        self._reader: RequestReader | None = None
        self._in_order: InOrderReader | None = None  # `_reader`, if it waits for answers
        self._head = b""
        self._is_first = True  # no message has begun yet
        self.mid_message = True

    @property
    def partial(self) -> bool:
        """True in the middle of a message of any protocol."""
        if self._reader is not None:
            return self._reader.partial
        return bool(self._head) or super().partial

    @property
    def buffered_bytes(self) -> int:
        """Bytes kept of the message that is not whole yet."""
        if self._reader is not None:
            return self._reader.buffered_bytes
        return len(self._head) or super().buffered_bytes

    @property
    def held_bytes(self) -> int:
        """Bytes that a reader holds back until its last request is answered."""
        return 0 if self._in_order is None else self._in_order.held_bytes

    @property
    def protocols(self) -> tuple[str, ...]:
        """Names of the adapters that were used, else PRPC's. Thread-safe."""
        return tuple(self._readers) or (() if self._is_first else ("prpc",))

    @property
    def end_may_be_answer(self) -> bool:
        """True while the peer may be one that takes the end of the connection for an answer."""
        return self._is_first and any(adapter.resets for adapter in self._adapters)

    def answered(self) -> list[Event]:
        """Go on after an answer; returns what is whole now. Call it once for each request."""
        events: list[Event] = []
        reader = self._in_order
        if reader is None or self._broken:
            return events
        try:
            data = self._after_read(reader, *reader.answered(), events)
            while data:
                data = self._cut(data, events)
        except ProtocolError as exc:
            self._broken = self.mid_message = True
            events.append(Broken(exc))
        return events

    def goaway_message(self) -> bytes:
        """Return what asks the peer to close the connection; empty if its protocol has nothing."""
        readers = self._readers.values()  # between two requests of HTTP there is no `_reader`
        return b"".join(getattr(reader, "goaway_message", bytes)() for reader, _ in readers)

    def timeout_reply(self) -> bytes:
        """Return the answer to a request that takes too long to arrive; empty if there is none."""
        reply: bytes = getattr(self._reader, "timeout_reply", bytes)()
        return reply

    # -- inside -------------------------------------------------------------------------

    def _resume(self, data: bytes, events: list[Event]) -> bytes:
        """Take bytes where no PRPC frame begins; returns what follows the message."""
        if self._broken or not data:
            return b""
        if self._reader is not None:
            return self._read(self._reader, data, events)
        if not self._is_first and not self._head:
            return super()._resume(data, events)
        data = self._head + data
        if len(data) < MAGIC_BYTES:
            self._head = data
            return b""
        self._head = b""
        self.mid_message = False
        if data.startswith(MAGICS):
            self._begin_plainly(events)
        return data

    def _begin_plainly(self, events: list[Event]) -> None:
        """Note that a message begins whose protocol has answers of its own, not an end."""
        if self.end_may_be_answer:
            events.append(EndPlainly())
        self._is_first = False

    def _read_other(self, rest: bytes, events: list[Event]) -> bytes:
        """Find the protocol whose message begins with `rest`, at least four bytes."""
        undecided = False
        for adapter in self._adapters:
            if adapter.sticky and not self._is_first:
                continue
            found = adapter.probe(rest[:PROBE_BYTES_MAX])
            if found is Probe.YES:
                if not adapter.resets:
                    self._begin_plainly(events)
                return self._read(self._open(adapter), rest, events)
            undecided = undecided or found is Probe.MORE
        if undecided and len(rest) < PROBE_BYTES_MAX:
            self._head = rest
            self.mid_message = True
            return b""
        if rest.startswith(b"\x16\x03"):  # RFC 8446, 5.1
            raise ProtocolError("the client begins TLS, and this server has no tls_cert_file")
        if not self._adapters:
            return super()._read_other(rest, events)
        names = ["PRPC", *(adapter.name for adapter in self._adapters)]
        text = f"message begins with {rest[:MAGIC_BYTES]!r}, as none of {', '.join(names)} does"
        if "http" not in names and rest[:MAGIC_BYTES] in _HTTP_STARTS:
            missing = find_spec("h11") is None
            needed = "h11: pip install 'libevrpc[http]'" if missing else "http in the setting wires"
            text += f"; HTTP needs {needed}"
        if "grpc" not in names and rest.startswith(b"PRI "):
            text += "; gRPC needs pip install 'libevrpc[grpc]', and grpc in the setting wires"
        raise ProtocolError(text)

    def _open(self, adapter: ProtocolAdapter) -> RequestReader:
        """Return the connection's reader of a protocol, and make it `_in_order` if it is."""
        self._is_first = False
        opened = self._readers.get(adapter.name)
        if opened is None:
            reader = adapter.open()
            opened = reader, reader if isinstance(reader, InOrderReader) else None
            self._readers[adapter.name] = opened
        reader, self._in_order = opened
        return reader

    def _read(self, reader: RequestReader, data: bytes, events: list[Event]) -> bytes:
        """Pass bytes to a reader; returns what follows its message."""
        found, rest = reader.receive(data)
        assert rest is None or len(rest) < len(data), "a reader took nothing of its own message"
        return self._after_read(reader, found, rest, events)

    def _after_read(
        self, reader: RequestReader, found: list[Event], rest: bytes | None, events: list[Event]
    ) -> bytes:
        """Choose the next state by what a reader has returned; returns what follows its message."""
        events += found
        if found and type(found[-1]) is Broken:
            self._broken = self.mid_message = True
            self._reader = self._in_order = None
            self._readers.clear()
            return b""
        if rest is not None:
            self._reader = self._in_order = None
            self.mid_message = False
            return rest
        self._reader = reader
        self.mid_message = True
        if self.held_bytes > HELD_BYTES_MAX:
            events.append(PauseReading())
        return b""
