"""The client's calls in flight, and the interface that the connections of all protocols have."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Any, Protocol

from libevrpc.balancing.endpoints import Endpoint
from libevrpc.errors import Errno, RpcError
from libevrpc.net.dialer import DialTimes
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.transport import UNSENT
from libevrpc.protocols.events import MessageLimits, Reply

__all__ = [
    "CallFailure",
    "CallStage",
    "ClientCall",
    "ClientConnection",
    "ConnectionFactory",
    "ConnectionOptions",
    "OnewayCall",
    "RepeatableCall",
    "dial_failure",
    "send_failure",
]


@dataclass(frozen=True, slots=True)
class CallFailure:
    """Why a call got no reply.

    Attributes:
        errno: number of `libevrpc.errors.Errno`, or a system errno.
        text: one line for a person.
        sent: the request may have reached the server; False: it certainly has not.
        stale: the server only closes this idle connection; it takes calls on a new one.
    """

    errno: int
    text: str
    sent: bool
    stale: bool = False


def dial_failure(peer: str, error: OSError) -> CallFailure:
    """Return the failure of the calls that waited for a dial of `peer`."""
    errno = error.errno or Errno.FAILED_SOCKET
    return CallFailure(errno, f"{peer}: {error.strerror}", sent=False)


def send_failure(
    peer: str, down: CallFailure | None, *, going_away: bool, broken: bool, stale: bool = False
) -> CallFailure:
    """Return why a connection to `peer` refused a request, which was not sent."""
    if down is not None:
        return CallFailure(down.errno, down.text, sent=False, stale=stale)
    if going_away:
        text = f"{peer} takes no more calls"
        return CallFailure(Errno.STOPPING, text, sent=False, stale=stale)
    if broken:
        return CallFailure(Errno.FAILED_SOCKET, f"connection to {peer} is broken", sent=False)
    text = f"too much is waiting to be sent to {peer} (unsent_bytes_max)"
    return CallFailure(Errno.OVERCROWDED, text, sent=False)


class CallStage(Enum):
    """What the thread of a caller does: decides what to clean up if Ctrl-C interrupts it."""

    RUNNING = "changes the state of the connection"
    READING = "sleeps until data arrive, as the reader"
    WAITING = "sleeps until another thread wakes it"
    FINISHED = "is done with the connection"
    INTERRUPTED = "was interrupted while running"


_RUNNING = CallStage.RUNNING  # a global is read several times as fast as a member of an Enum


class ClientCall:
    """One request in flight. Its connection owns it until `done`.

    Attributes:
        correlation_id: unique on its connection.
        deadline_s: monotonic instant at which the caller gives up.
        reply: the server's answer, once `done` without `failure`.
        failure: why there is none.
        done: set last, after `reply` or `failure`.
        offset: where the request begins in the bytes of its connection; see `HasOffset`.
        on_done: of a future: called once with this call, on the loop thread.
        wakeup: of a caller that waits: locked until `done` or `made_reader`.
        made_reader: the waiting caller now has to read the connection.
        stage: what the caller's thread is doing.
    """

    __slots__ = (
        "correlation_id",
        "deadline_s",
        "done",
        "failure",
        "made_reader",
        "offset",
        "on_done",
        "reply",
        "stage",
        "wakeup",
    )

    def __init__(
        self,
        correlation_id: int,
        deadline_s: float,
        on_done: Callable[[ClientCall], object] | None = None,
    ) -> None:
        self.correlation_id = correlation_id
        self.deadline_s = deadline_s
        self.on_done = on_done
        self.offset = UNSENT
        self.reply: Reply | None = None
        self.failure: CallFailure | None = None
        self.done = False
        self.wakeup: threading.Lock | None = None
        self.made_reader = False
        self.stage = _RUNNING


class OnewayCall(ClientCall):
    """A request without a reply: `done` as soon as it is sent."""

    __slots__ = ()


class RepeatableCall(ClientCall):
    """An idempotent call with a retry left: it may leave a silent server for another one."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class ConnectionOptions:
    """Limits of one connection, and the token that it sends; see `ClientSettings`.

    Attributes:
        token: authenticates the client; empty: there is none.
        read_token: returns the token for a new connection, where it may change.
        on_stream_lost: gets the error of a raw stream that has failed after it was closed.
    """

    limits: MessageLimits
    calls_max: int
    unsent_bytes_max: int
    token: bytes = field(default=b"", repr=False)
    read_token: Callable[[], bytes] | None = field(default=None, repr=False)
    keep_freed_bytes: int = 0
    stream_buffer_bytes_max: int = 64 * 2**20
    on_stream_lost: Callable[[RpcError], object] | None = field(default=None, repr=False)

    def renewed(self) -> ConnectionOptions:
        """Return the options for a new connection. Any thread."""
        return self if self.read_token is None else replace(self, token=self.read_token())


class ClientConnection(Protocol):
    """Carries calls to one server; never reconnects. Thread-safe.

    Whether many calls share one socket or each has its own depends on the protocol. A *frame* is
    a request as `Invocation` encoded it for this protocol.
    """

    down: CallFailure | None
    """Why the connection ended; None while it lives."""
    going_away: bool
    """No further call may start; those in flight are still answered."""
    needs_hello: bool
    """The next request should carry our hello; always False where the protocol has none."""

    @property
    def open(self) -> bool:
        """True once there is a socket, so that a request leaves at once."""

    def next_id(self) -> int:
        """Return a number that no other call of this connection has."""

    def run(self, call: ClientCall, frame: Any) -> None:
        """Send `frame` and wait until `call` is done, at the latest at its deadline."""

    def start(self, call: ClientCall, frame: Any) -> None:
        """Send `frame`; `call.on_done` is called on the loop thread."""

    def start_oneway(self, call: ClientCall, frame: Any) -> None:
        """Send `frame`, which has no reply, as soon as there is a socket.

        `call.on_done` is called on the loop thread: without a failure once the request was sent;
        with one if it was not.
        """

    def send_oneway(self, frame: Any) -> CallFailure | None:
        """Send `frame` at once; return the failure if it was not sent. Only where `open`."""

    def probe(self, call: ClientCall) -> None:
        """Check whether the server is there: like `start`, with the protocol's cheapest request."""

    def cancel(self, call: ClientCall) -> bool:
        """Fail `call` as cancelled; return False if it is done already."""

    def drain_oneway(self, timeout_s: float) -> None:
        """Wait until the server has read all one-way requests. Blocks: no loop thread.

        The time in which bytes still travel to the server may be added to `timeout_s`. Raw streams
        end, and are waited for too. The connection may take no calls afterwards.
        """

    def end(self, failure: CallFailure) -> None:
        """End the connection; its calls fail. Any number of times; the first reason counts."""

    def close(self, text: str) -> None:
        """End the connection; calls in flight fail with `text`. Any number of times."""

    def retire(self) -> None:
        """Take no further calls, and end with the last one in flight."""

    def dial(self, times: DialTimes) -> None:
        """Begin to connect. Once; other threads may have made calls before."""


class ConnectionFactory(Protocol):
    """Makes the connections of one protocol. Immutable, thread-safe."""

    def __call__(
        self,
        endpoint: Endpoint,
        loop: EventLoop,
        options: ConnectionOptions,
        on_down: Callable[[Any], object],
    ) -> ClientConnection:
        """Return a connection that has not dialled yet.

        It calls `on_down(connection)`, on any thread, when the server takes no more calls, when
        the server is silent, and when the connection has ended.
        """
