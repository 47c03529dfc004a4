"""The client's end of mprpc: a connection for each call.

An mprpc reply has no length: it ends where the server closes the connection. Everything happens
on the background loop; a caller that waits sleeps on the call's `wakeup` lock.
"""

from __future__ import annotations

import itertools
import os
import socket
import threading
import time
from collections.abc import Callable
from typing import Any

from libevrpc.balancing.endpoints import Endpoint
from libevrpc.errors import Errno
from libevrpc.net.dialer import DialTimes, LoopDialer, Outcome
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.timers import Timer
from libevrpc.net.transport import Transport
from libevrpc.protocols.client_connection import (
    CallFailure,
    ClientCall,
    ConnectionOptions,
    OnewayCall,
    dial_failure,
    send_failure,
)
from libevrpc.protocols.events import Reply
from libevrpc.protocols.prpc.closing import wait_while_sending

__all__ = ["PrefixedConnections", "ShortConnections"]

_HINT = " (our mprpc servers report an error in this way: the reason is in their log)"
_PREFIX_BYTES = 4
"""The big-endian length in front of a reply of `PrefixedConnections`."""


class ShortConnections:
    """The connections to one server, one for each call; see `ClientConnection`.

    At most `calls_max` are open at once; one more call fails with 2004. A connection of a one-way
    call counts until the server has closed it. One that we are closing does not count.
    """

    needs_hello = False
    open = False
    prefixed = False
    """Replies begin with their length."""

    def __init__(
        self,
        endpoint: Endpoint,
        loop: EventLoop,
        options: ConnectionOptions,
        on_down: Callable[[Any], object],
    ) -> None:
        self.peer = endpoint.address
        self.down: CallFailure | None = None
        self.going_away = False
        self.options = options
        self.loop = loop
        self._endpoint = endpoint
        self._on_down = on_down
        self._ids = itertools.count(1)
        self._pending: dict[int, _Exchange] = {}  # the thread that removes a call ends it
        self._exchanges: dict[_Exchange, None] = {}
        self._counted: dict[_Exchange, None] = {}  # against `calls_max`
        self._state_lock = threading.Lock()
        self._dialer: LoopDialer | None = None
        self._before_dial: list[Callable[[Outcome], object]] = []

    # -- any thread ---------------------------------------------------------------------

    def next_id(self) -> int:
        """Return a number that no other call has."""
        return next(self._ids)

    def dial(self, times: DialTimes) -> None:
        """Let calls connect from now on; those that were made earlier connect now."""
        dialer = LoopDialer(self._endpoint, times, self.loop)
        self.loop.post(lambda: self._use_dialer(dialer))

    def run(self, call: ClientCall, frame: bytes) -> None:
        """Send `frame` and wait until `call` is done, at the latest at its deadline."""
        call.wakeup = wakeup = threading.Lock()
        wakeup.acquire()
        exchange = self._launch(call, frame)
        if exchange is None:
            return
        try:
            if not wakeup.acquire(timeout=max(0.0, call.deadline_s - time.monotonic())):
                if self.take(call):
                    call.failure = self._expired(exchange)
                    call.done = True
                    self.loop.post(exchange.end)
                else:
                    wakeup.acquire()  # the thread that took the call is about to release it
        except BaseException:  # Ctrl-C, or another exception of a signal handler
            if self.take(call):
                self.loop.post(exchange.end)
            raise

    @property
    def in_flight(self) -> int:
        """Number of connections."""
        return len(self._exchanges)

    def start(self, call: ClientCall, frame: bytes) -> None:
        """Send `frame`; `call.on_done` is called on the loop thread."""
        if self._launch(call, frame) is None:
            self._post_done(call)

    def start_oneway(self, call: ClientCall, frame: bytes) -> None:
        """Send `frame`; see `ClientConnection`. The connection stays until the server closes it."""
        self.start(call, frame)

    def send_oneway(self, frame: bytes) -> CallFailure | None:
        """Refuse: nothing can be sent without a dial."""
        return self._send_failure()

    def probe(self, call: ClientCall) -> None:
        """Check that the server accepts a connection: mprpc has no request that is harmless."""
        self.start(call, b"")

    def cancel(self, call: ClientCall) -> bool:
        """Fail `call` and close its connection, which cancels it at the server; False if done."""
        exchange = self._pending.get(call.correlation_id)
        if exchange is None or not self.take(call):
            return False
        call.failure = CallFailure(Errno.CANCELLED, "cancelled by the caller", sent=True)
        self.loop.post(exchange.end)
        self.complete(call)
        return True

    def drain_oneway(self, timeout_s: float) -> None:
        """Wait until the server has closed the connections of all one-way requests.

        If we closed them first, our servers would cancel the calls.
        """
        wait_while_sending(
            lambda: len(self._oneway_transports()), self._oneway_transports, timeout_s
        )

    def close(self, text: str) -> None:
        """End; calls in flight fail with `text`. Any number of times."""
        self.end(CallFailure(Errno.CLOSED, text, sent=True))

    def end(self, failure: CallFailure) -> None:
        """End, and fail the calls in flight. Any number of times; the first reason counts."""
        with self._state_lock:
            if self.down is not None:
                return
            self.down = failure
        for exchange in list(self._pending.values()):
            if self.take(exchange.call):
                sent = failure.sent and exchange.transport is not None
                exchange.call.failure = CallFailure(failure.errno, failure.text, sent)
                self.complete(exchange.call)
        self.loop.post(self._close_all)
        self._on_down(self)

    def retire(self) -> None:
        """Take no further calls, and end with the last one in flight."""
        self.going_away = True
        self._end_if_drained()

    def take(self, call: ClientCall) -> bool:
        """Remove `call` from the pending ones; return False if another thread already did.

        The thread that removed it ends it.
        """
        return self._pending.pop(call.correlation_id, None) is not None

    def complete(self, call: ClientCall) -> None:
        """Mark a call that was taken as done; wake its thread or call `on_done` on the loop."""
        call.done = True
        if call.on_done is not None:
            if self.loop.on_loop():
                call.on_done(call)
            else:
                self._post_done(call)
        elif call.wakeup is not None:
            call.wakeup.release()

    # -- for exchanges: loop thread -----------------------------------------------------

    def connect(self, on_done: Callable[[Outcome], object]) -> None:
        """Open a socket for one call."""
        if self._dialer is None:
            self._before_dial.append(on_done)
        else:
            self._dialer.connect(on_done)

    def is_pending(self, exchange: _Exchange) -> bool:
        """Return True if the call of `exchange` is not done."""
        return exchange.call.correlation_id in self._pending

    def expire(self, exchange: _Exchange) -> None:
        """Fail a call whose deadline has come."""
        if self.take(exchange.call):
            exchange.call.failure = self._expired(exchange)
            self.complete(exchange.call)

    def uncount(self, exchange: _Exchange) -> None:
        """Let another call have the place of one whose socket is about to be closed."""
        self._counted.pop(exchange, None)

    def forget(self, exchange: _Exchange) -> None:
        """Remove an exchange whose socket is closed, or that never had one."""
        self.uncount(exchange)
        self._exchanges.pop(exchange, None)
        self._end_if_drained()

    # -- inside -------------------------------------------------------------------------

    def _use_dialer(self, dialer: LoopDialer) -> None:
        self._dialer = dialer
        waiting, self._before_dial = self._before_dial, []
        for on_done in waiting:
            dialer.connect(on_done)

    def _launch(self, call: ClientCall, frame: bytes) -> _Exchange | None:
        """Register the call and begin to connect; return None if it failed, and is done."""
        exchange = _Exchange(self, call, frame)
        if len(self._counted) >= self.options.calls_max:
            text = f"{self.options.calls_max} calls are in flight to {self.peer} already"
            call.failure = CallFailure(Errno.LIMIT, text, sent=False)
            call.done = True
            return None
        if self._endpoint.path and not self.prefixed:
            # Servers report an error by a reset, which unix sockets do not have.
            text = f"{self.peer}: an error there would look like an empty reply; use wire=prpc"
            call.failure = CallFailure(Errno.FAILED_SOCKET, text, sent=False)
            call.done = True
            return None
        # Registered first, checked then; see `Connection._launch`.
        self._exchanges[exchange] = self._counted[exchange] = None
        self._pending[call.correlation_id] = exchange
        if self.down is None and not self.going_away and self.loop.post(exchange.begin):
            return exchange
        self.uncount(exchange)
        self._exchanges.pop(exchange, None)
        if not self.take(call):
            return exchange  # all ended meanwhile: the thread that ended it fails the call
        call.failure = self._send_failure()
        call.done = True
        self._end_if_drained()
        return None

    def _oneway_transports(self) -> list[Transport | None]:
        return [each.transport for each in list(self._exchanges) if type(each.call) is OnewayCall]

    def _send_failure(self) -> CallFailure:
        return send_failure(self.peer, self.down, going_away=self.going_away, broken=False)

    def _expired(self, exchange: _Exchange) -> CallFailure:
        """Return the failure of a call at its deadline. It has been taken already."""
        if exchange.connected:
            text = f"deadline reached, no reply from {self.peer}"
            return CallFailure(Errno.TIMED_OUT, text, sent=True)
        cause = self._dialer.last_errno if self._dialer is not None else 0
        text = f"{self.peer}: cannot connect: deadline reached while connecting"
        text += f" ({os.strerror(cause)})" if cause else ""
        return CallFailure(Errno.TIMED_OUT, text, sent=False)

    def _post_done(self, call: ClientCall) -> None:
        on_done = call.on_done
        assert on_done is not None
        if not self.loop.post(lambda: on_done(call)):
            on_done(call)  # the loop has ended, so this thread has to do it

    def _end_if_drained(self) -> None:
        if self.going_away and not self._exchanges:
            text = f"{self.peer} is not used any more"
            self.end(CallFailure(Errno.STOPPING, text, sent=False))

    def _close_all(self) -> None:
        self._before_dial.clear()
        if self._dialer is not None:
            self._dialer.close()
        for exchange in list(self._exchanges):
            exchange.connecting = False  # a closed dialer does not call back
            exchange.end()


class PrefixedConnections(ShortConnections):
    """The same for the variant of mprpc whose replies begin with their length."""

    prefixed = True


class _Exchange:
    """One call on its own connection. Loop thread only, but for the constructor.

    Attributes:
        connecting: a socket is being opened; the exchange counts until then, even if its call is
            done.
        connected: the request may have been sent. Set before the call is checked: a thread that
            takes the call at its deadline reads this.
    """

    __slots__ = (
        "_chunks",
        "_connections",
        "_frame",
        "_received",
        "_timer",
        "call",
        "connected",
        "connecting",
        "transport",
    )

    def __init__(self, connections: ShortConnections, call: ClientCall, frame: bytes) -> None:
        self.call = call
        self.transport: Transport | None = None
        self.connecting = False
        self.connected = False
        self._connections = connections
        self._frame = frame
        self._chunks: list[bytes] = []
        self._received = 0
        self._timer: Timer | None = None

    def begin(self) -> None:
        """Connect, unless the call is done already."""
        connections = self._connections
        if not connections.is_pending(self):
            connections.forget(self)
            return
        self._timer = connections.loop.call_at(self.call.deadline_s, self._time_out)
        self.connecting = True
        connections.connect(self._dialled)

    def end(self) -> None:
        """Close the connection, if that has not happened."""
        if self._timer is not None:
            self._connections.loop.cancel(self._timer)
        if self.transport is not None:
            self.transport.close("no longer needed")
        elif not self.connecting:
            self._connections.forget(self)

    def _dialled(self, outcome: Outcome) -> None:
        connections = self._connections
        self.connecting = False
        if isinstance(outcome, OSError):
            self._fail(dial_failure(connections.peer, outcome))
            return
        self.connected = True
        if not connections.is_pending(self):
            outcome.close()
            self.end()
            return
        sent = self._send(outcome)
        if not self._frame:  # a probe: the connection is all it asks for
            self._succeed(b"")
        elif sent and type(self.call) is OnewayCall and connections.take(self.call):
            connections.complete(self.call)

    def _send(self, sock: socket.socket) -> bool:
        """Send the request; return False if it was refused: then `on_shut` fails the call."""
        connections = self._connections
        unsent_bytes_max = connections.options.unsent_bytes_max
        self.transport = transport = Transport(
            sock,
            connections.loop,
            peer=connections.peer,
            unsent_bytes_max=unsent_bytes_max,
            unsent_pause_bytes=unsent_bytes_max,
        )
        transport.start(self)
        return not self._frame or transport.send(self._frame)

    def on_bytes(self, data: bytes) -> None:
        """Keep a part of the reply. See `TransportOwner`."""
        connections = self._connections
        if not connections.is_pending(self):  # the reply to a one-way call
            if connections.prefixed:
                self.end()  # the server does not close the connection by itself
            return
        self._received += len(data)
        longest = connections.options.limits.body_bytes_max
        if self._received > longest + (_PREFIX_BYTES if connections.prefixed else 0):
            text = f"{connections.peer}: reply of over {longest} bytes, limit {longest}"
            self._fail(CallFailure(Errno.BAD_RESPONSE, text, sent=True))
            return
        self._chunks.append(data)
        if connections.prefixed:
            self._check_length(longest)

    def _check_length(self, longest: int) -> None:
        """End the call if the reply is as long as its prefix says, or longer."""
        received = self._received
        if received < _PREFIX_BYTES:
            return
        data = self._chunks[0]
        if len(data) < _PREFIX_BYTES:
            self._chunks = [data := b"".join(self._chunks)]
        length = int.from_bytes(data[:_PREFIX_BYTES], "big")
        if length > longest or received > _PREFIX_BYTES + length:
            peer = self._connections.peer
            text = f"{peer}: reply of {length} bytes, limit {longest}"
            if received > _PREFIX_BYTES + length:
                text = f"{peer}: {received} bytes came for a reply of {length}"
            self._fail(CallFailure(Errno.BAD_RESPONSE, text, sent=True))
        elif received == _PREFIX_BYTES + length:
            self._succeed(b"".join(self._chunks)[_PREFIX_BYTES:])

    def on_eof(self) -> None:
        """Take what arrived as the reply: it ends here. See `TransportOwner`."""
        transport = self.transport
        assert transport is not None
        if transport.closed:
            return  # it broke: `on_shut` gets the reason
        peer = self._connections.peer
        if transport.unsent_bytes:
            text = f"{peer} closed the connection before it had the whole request"
            self._fail(CallFailure(Errno.EOF, text, sent=True))
        elif self._connections.prefixed:
            text = f"{peer} closed the connection before the end of its reply"
            self._fail(CallFailure(Errno.EOF, text, sent=True))
        else:
            self._succeed(b"".join(self._chunks))

    def on_shut(self, reason: str) -> None:
        """Close the descriptor. See `TransportOwner`."""
        transport = self.transport
        assert transport is not None
        text = f"{self._connections.peer}: {reason}{_HINT if transport.bytes_out else ''}"
        self._fail_call(CallFailure(Errno.FAILED_SOCKET, text, sent=transport.bytes_out > 0))
        transport.release()
        if self._timer is not None:
            self._connections.loop.cancel(self._timer)
        self._connections.forget(self)

    def _succeed(self, payload: bytes) -> None:
        connections = self._connections
        connections.uncount(self)  # before its caller goes on, perhaps with another call
        if connections.take(self.call):
            self.call.reply = Reply(self.call.correlation_id, 0, "", payload)
            connections.complete(self.call)
        self.end()

    def _fail(self, failure: CallFailure) -> None:
        self._fail_call(failure)
        self.end()

    def _fail_call(self, failure: CallFailure) -> None:
        self._connections.uncount(self)
        if self._connections.take(self.call):
            self.call.failure = failure
            self._connections.complete(self.call)

    def _time_out(self) -> None:
        """Expire the call; also close a one-way connection that the server leaves open."""
        self._timer = None
        if not self.connecting:
            self._connections.uncount(self)
        self._connections.expire(self)
        self.end()
