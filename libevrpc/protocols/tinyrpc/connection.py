"""The client's end of a TinyRPC or gee-rpc connection, shared by any number of caller threads."""

from __future__ import annotations

import contextlib
import errno
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from libevrpc.balancing.endpoints import Endpoint
from libevrpc.errors import Errno, ProtocolError, StatusCode
from libevrpc.net.dialer import Outcome
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.transport import HasOffset, Transport
from libevrpc.protocols.client_connection import (
    CallFailure,
    ClientCall,
    ConnectionOptions,
    OnewayCall,
)
from libevrpc.protocols.events import Broken, Event, Reply
from libevrpc.protocols.prpc.closing import wait_while_sending
from libevrpc.protocols.prpc.connection import Connection
from libevrpc.protocols.prpc.extensions import GOAWAY_FIELD, IDLE
from libevrpc.protocols.tinyrpc.codec import (
    DIALECTS,
    STOPPING,
    ClientStream,
    Dialect,
    Message,
    Option,
    go_duration,
)

__all__ = ["StreamConnection", "StreamConnectionFactory", "StreamRequest"]

_NO_LIMIT = 1 << 62
_HEAD_BYTES_MAX = 8192
"""Longest answer to an HTTP CONNECT."""
_READ_BYTES = 4096
_UNKNOWN = {"grpc-status": str(int(StatusCode.UNKNOWN))}
_HANDLE_TIMEOUT = "rpc server: request handle timeout"
_OPTION_BEGINS = b'{"MagicNumber"'
"""No message of gee-rpc begins so, in any codec."""
_OTHER_DIALECT = (
    "reply cannot be read: the server answers the option, as in TinyRPC's dialect; wire = tinyrpc"
    " is for it here, or wires = geerpc for our servers there"
)
_UNREAD = ("rpc server: can't find ", "rpc server: service/method request ill-formed")
"""How errors begin after which gee-rpc's server closes the connection: it has not read the
argument, and takes it for the next header. Whatever it is sent from then on is lost."""
_GOING_AWAY = Reply(0, 0, "", b"", user_fields={GOAWAY_FIELD: "stopping"})
"""A notice that takes the connection out of use; no call has the number 0."""
_STALE = Reply(0, 0, "", b"", user_fields={GOAWAY_FIELD: IDLE})
"""The same where the server takes calls on a new connection."""


class StreamRequest(NamedTuple):
    """A request before it is encoded.

    Attributes:
        label: ``Service.Method``.
        seq: the call's number.
        body: what `UnitWriter.body` made of the argument.
    """

    label: str
    seq: int
    body: Any


@dataclass(frozen=True, slots=True)
class StreamConnectionFactory:
    """Makes `StreamConnection`s; see `ConnectionFactory`.

    Attributes:
        dialect: TinyRPC's or gee-rpc's.
        http: begin with CONNECT, where the endpoint does not say how.
        option: what each connection asks for.
    """

    dialect: Dialect
    http: bool
    option: Option

    def __call__(
        self,
        endpoint: Endpoint,
        loop: EventLoop,
        options: ConnectionOptions,
        on_down: Callable[[Connection], object],
    ) -> StreamConnection:
        """Return a connection that has not dialled yet."""
        http = endpoint.transport == "http" or (self.http and not endpoint.transport)
        handshake = _Handshake(self.dialect, http, self.option.connect_timeout_ns / 1e9)
        stream = ClientStream(self.dialect, self.option, options.limits.body_bytes_max)
        return StreamConnection(endpoint, loop, options, on_down, handshake, stream)


class StreamConnection(Connection):
    """A `Connection` with another handshake and codec, and without heartbeats and cancels."""

    def __init__(
        self,
        endpoint: Endpoint,
        loop: EventLoop,
        options: ConnectionOptions,
        on_down: Callable[[Connection], object],
        handshake: _Handshake,
        stream: ClientStream,
    ) -> None:
        super().__init__(endpoint, loop, replace(options, token=b""), on_down)
        self.needs_hello = False
        self._handshake = handshake
        self._stream = stream
        replies = _Replies if handshake.dialect == "tinyrpc" else _GeeReplies
        self._replies = replies(stream)
        self._decoder = self._replies  # type: ignore[assignment]
        self._shaking_hands: socket.socket | None = None
        self._read_before_s = 0.0

    def probe(self, call: ClientCall) -> None:
        """Wait until there is a socket: the protocol has no request that is always harmless.

        A server of TinyRPC ends as a whole when it is asked for a service that it does not have.
        """

        def connected(done: ClientCall) -> None:
            call.failure = done.failure
            call.done = True
            assert call.on_done is not None
            call.on_done(call)

        self.start_oneway(OnewayCall(call.correlation_id, call.deadline_s, connected), None)

    # -- what differs from PRPC ---------------------------------------------------------

    def _oneway_left(self) -> int:
        """Count the missing replies for which no caller waits."""
        transport = self._transport
        sent = transport.requests if isinstance(transport, _StreamTransport) else 0
        return max(0, sent - self._replies.count - len(self._pending)) if self.down is None else 0

    def _close_if_drained(self) -> None:
        if not (self._sent_oneway and self._oneway_left()):  # else the next read checks again
            super()._close_if_drained()

    def drain_oneway(self, timeout_s: float) -> None:
        """Wait for the replies: at the end of the connection our servers cancel queued calls."""

        def left() -> int:
            dialling = any(type(call) is OnewayCall for call in list(self._pending.values()))
            return dialling + self._oneway_left()

        if self._sent_oneway:
            wait_while_sending(left, lambda: [self._transport], timeout_s)

    def _dialled(self, outcome: Outcome) -> None:
        if isinstance(outcome, socket.socket):
            self._shaking_hands = outcome
            try:
                if self.down is None:  # `end` sets it first and closes the socket then
                    self._handshake.run(outcome, self._stream)
            except OSError as exc:
                outcome.close()
                outcome = exc.with_traceback(None)
            self._shaking_hands = None
        elif outcome.errno == errno.ETIMEDOUT:
            outcome = self._handshake.timed_out()
        super()._dialled(outcome)

    def _new_transport(self, sock: socket.socket) -> Transport:
        return _StreamTransport(
            sock, self._loop, self.peer, self._stream, self._options.unsent_bytes_max
        )

    def _hello_not_sent(self) -> None:
        """Do nothing: there is no hello."""

    def _expire(self, call: ClientCall) -> None:
        super()._expire(call)
        text = f"rpc client: call failed: deadline reached, no reply from {self.peer}"
        call.failure = CallFailure(Errno.TIMED_OUT, text, sent=True)

    def _check_silent_server(self) -> None:
        """Call `on_down` after two unanswered calls without a byte between: there is no ping."""
        self._checks_server = False
        silent = self._last_read_s == self._read_before_s
        self._read_before_s = self._last_read_s
        if silent and self.down is None and not self.going_away:
            self._on_down(self)

    def _check_retired_server(self) -> None:
        """Leave all calls there: without a ping, a frozen server looks like a busy one."""

    def end(self, failure: CallFailure) -> None:
        """End the connection, also during its handshake."""
        super().end(failure)
        sock = self._shaking_hands
        if sock is not None:
            with contextlib.suppress(OSError):  # it is closed already
                sock.shutdown(socket.SHUT_RDWR)


class _StreamTransport(Transport):
    """Encodes requests as it sends them.

    gob defines a type in front of the first value that has it, so requests must be sent in the
    order in which they are encoded. And one that is encoded must be sent, or the server would miss
    the types that it defines: so this class checks the limit of unsent bytes before, not
    `Transport`.
    """

    __slots__ = ("_order_lock", "_stream", "_stream_bytes_max", "requests")

    def __init__(
        self,
        sock: socket.socket,
        loop: EventLoop,
        peer: str,
        stream: ClientStream,
        unsent_bytes_max: int,
    ) -> None:
        super().__init__(
            sock, loop, peer=peer, unsent_bytes_max=_NO_LIMIT, unsent_pause_bytes=_NO_LIMIT
        )
        self._stream = stream
        self._stream_bytes_max = unsent_bytes_max
        self._order_lock = threading.Lock()
        self.requests = 0

    def send(  # type: ignore[override]
        self,
        data: StreamRequest | None,
        sender: HasOffset | None = None,
        spare_bytes: int = 0,
    ) -> bool:
        """Encode and send a request; None, a probe, sends nothing. Any thread."""
        if data is None:
            return not self.closed
        with self._order_lock:
            unsent = self.unsent_bytes
            if unsent and unsent + len(data.body) > self._stream_bytes_max:
                return False
            self.requests += 1
            return super().send(self._stream.request(*data), sender)


@dataclass(frozen=True, slots=True)
class _Handshake:
    """What the client sends before its first request: CONNECT, then the option. Immutable.

    gee-rpc does not answer the option, and its reader of the option discards what has arrived
    behind it, mostly the first request. No pause on our side can tell whether the server has read
    the option. But Go's JSON decoder asks for 512 bytes first, so an option that is padded to
    exactly that length leaves it nothing more to take, however the bytes arrive.

    Attributes:
        dialect: whose server is expected.
        http: begin with CONNECT.
        timeout_s: limit for all of it.
    """

    dialect: Dialect
    http: bool
    timeout_s: float

    def timed_out(self) -> OSError:
        """Return the error of a dial, or of a handshake, that took too long."""
        limit = go_duration(round(self.timeout_s * 1e9))
        text = f"rpc client: connect timeout: expect within {limit}"
        return OSError(errno.ETIMEDOUT, text)

    def run(self, sock: socket.socket, stream: ClientStream) -> None:
        """Make `stream` ready for requests over `sock`. Blocks for at most `timeout_s`.

        Raises:
            OSError: the handshake failed; the socket cannot be used.
        """
        until_s = time.monotonic() + self.timeout_s
        try:
            if self.http:
                self._connect(sock, stream, until_s)
            _send(sock, stream.hello(), until_s)
            while not stream.ready:
                data = _receive(sock, until_s)
                if not data:
                    raise ProtocolError(
                        "closed the connection instead of answering the option: no TinyRPC server"
                        " (gee-rpc servers need wire = geerpc), or one without that codec"
                    )
                stream.feed(data)
            sock.setblocking(False)
        except TimeoutError:
            raise self.timed_out() from None
        except ProtocolError as exc:
            raise OSError(Errno.FAILED_SOCKET, str(exc)) from None
        except OSError as exc:
            text = f"handshake failed: {exc.strerror or exc}"
            raise OSError(exc.errno or Errno.FAILED_SOCKET, text) from None

    def _connect(self, sock: socket.socket, stream: ClientStream, until_s: float) -> None:
        """Ask an HTTP server for the connection.

        Raises:
            ProtocolError: it refused.
        """
        dialect = DIALECTS[self.dialect]
        _send(sock, f"CONNECT {dialect.connect_path} HTTP/1.0\n\n".encode(), until_s)
        head = b""
        while (end := _head_end(head)) is None:
            if len(head) > _HEAD_BYTES_MAX:
                raise ProtocolError(f"answered CONNECT with over {_HEAD_BYTES_MAX} bytes")
            data = _receive(sock, until_s)
            if not data:
                raise ProtocolError("closed the connection instead of answering CONNECT")
            head += data
        line = head.split(b"\n", 1)[0].strip()
        version, _, status = line.partition(b" ")
        if not version.startswith(b"HTTP/1.") or status.split(b" ")[0] != b"200":
            answer = line.decode("latin-1")[:100]
            raise ProtocolError(f"answered CONNECT {dialect.connect_path} with {answer!r}")
        if head[end:]:
            stream.feed(head[end:])


def _head_end(head: bytes) -> int | None:
    """Return where the head of an HTTP answer ends; None if it is not whole yet."""
    ends = [at + len(mark) for mark in (b"\r\n\r\n", b"\n\n") if (at := head.find(mark)) >= 0]
    return min(ends, default=None)


def _send(sock: socket.socket, data: bytes, until_s: float) -> None:
    sock.settimeout(_left(until_s))
    sock.sendall(data)


def _receive(sock: socket.socket, until_s: float) -> bytes:
    sock.settimeout(_left(until_s))
    return sock.recv(_READ_BYTES)


def _left(until_s: float) -> float:
    left_s = until_s - time.monotonic()
    if left_s <= 0.0:
        raise TimeoutError
    return left_s


class _Replies:
    """Turns what a stream reads into the events that a `Connection` takes. Reader only."""

    __slots__ = ("_broken", "_stream", "count")

    mid_message = False
    """The connection never sizes its reads by a message of this protocol."""

    def __init__(self, stream: ClientStream) -> None:
        self._stream = stream
        self._broken = False
        self.count = 0  # replies to calls so far

    def receive_data(self, data: bytes) -> list[Event]:
        """Return the replies that are complete now; `Broken` last if the rest is unreadable."""
        if self._broken:
            return []
        stream = self._stream
        events: list[Event] = []
        try:
            stream.feed(data)
            while (message := stream.next_message()) is not None:
                notice = self._notice(message.header.Error)
                if notice is not None:  # first: the caller that gets the reply may call again
                    events.append(_STALE if message.header.ServiceMethod == IDLE else notice)
                events.append(_reply_of(message))
                self.count += bool(message.header.Seq)
        except ProtocolError as exc:
            self._broken = True
            events.append(Broken(exc))
        return events

    def _notice(self, error: str) -> Reply | None:
        """Return a notice if `error` means that the connection takes no more calls."""
        return _GOING_AWAY if error == STOPPING else None


class _GeeReplies(_Replies):
    """Replies of gee-rpc's servers, which do not answer the option: TinyRPC's do."""

    __slots__ = ("_first",)

    def __init__(self, stream: ClientStream) -> None:
        super().__init__(stream)
        self._first = b""

    def receive_data(self, data: bytes) -> list[Event]:
        """See `_Replies`."""
        missing = len(_OPTION_BEGINS) - len(self._first)
        if missing:
            self._first += data[:missing]
            if self._first == _OPTION_BEGINS:
                self._broken = True
                return [Broken(ProtocolError(_OTHER_DIALECT))]
        return super().receive_data(data)

    def _notice(self, error: str) -> Reply | None:
        return _STALE if error.startswith(_UNREAD) else super()._notice(error)


def _reply_of(message: Message) -> Reply:
    header = message.header
    if not header.Error:
        body: Any = message.body
        return Reply(header.Seq, 0, "", body)
    if header.Error == STOPPING:
        return Reply(header.Seq, Errno.STOPPING, header.Error, b"")
    if header.Error.startswith(_HANDLE_TIMEOUT):
        return Reply(header.Seq, Errno.TIMED_OUT, header.Error, b"")
    return Reply(header.Seq, Errno.INTERNAL, header.Error, b"", user_fields=_UNKNOWN)
