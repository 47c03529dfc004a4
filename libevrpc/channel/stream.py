"""The client's end of a stream."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

from libevrpc.call.binding import Binding
from libevrpc.call.stream import Stream
from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError
from libevrpc.protocols.engine import ClientEngine
from libevrpc.protocols.events import Headers, Message, StreamEvent, StreamOpened, Streams

log = logging.getLogger(__name__)


class ClientStream(Stream):
    """A stream that exists before a server is chosen; senders wait until one accepts it.

    Attributes:
        connected: a server has accepted it, or a message has passed, so the call is not retried.
        takes_turns: the program sends each message itself. Then the time in which it waits for a
            response also counts for `waited_s`.
        aborted: it has ended because the handler that uses it was cancelled.
        on_headers: gets the server's initial metadata.
    """

    _binding: Binding[ClientEngine] | None

    def __init__(self, streams: Streams, message_bytes_max: int) -> None:
        super().__init__(streams, message_bytes_max)
        self.connected = self.takes_turns = self.aborted = False
        self.on_headers: Callable[[Mapping[str, str]], object] | None = None
        self._headers: Mapping[str, str] | None = None
        self._has_sent = False
        # Since when the sender has waited for room, or has sent its last message; 0 while the
        # program has yet to give the next one.
        self._servers_turn_s = 0.0

    @property
    def drained(self) -> bool:
        """True once it has ended, and the program has taken all messages."""
        if not self._ended:
            return False
        with self._lock:
            return not self._inbox

    @property
    def error(self) -> RpcError | None:
        """Why it has ended, unless that was in order."""
        with self._lock:
            return self._error

    def close(self) -> None:
        """See `Stream.close`."""
        super().close()
        if not self._error_known and self._has_sent and self._unconfirmed:
            self._raise_error()

    def half_close(self) -> None:
        """Send no more messages, and go on receiving."""
        with self._lock:
            if self._binding is not None and not (self._sent_all or self._ended):
                self._binding.act(self._binding.engine.end_stream, self._id)
            self._sent_all = True
            self._begin_servers_turn()
            self._notify()

    def initial_metadata(self, timeout_s: float | None) -> Mapping[str, str]:
        """Wait until the server has sent its initial metadata, a message or the end."""
        with self._lock:
            self._wait(self._has_begun, timeout_s)
            return self._headers or {}

    async def initial_metadata_async(self) -> Mapping[str, str]:
        """See `initial_metadata`."""
        return await self._when(self._has_begun, lambda: self._headers or {})

    async def opened_async(self) -> bool:
        """Wait until a connection carries the stream; return False if it has ended."""
        return await self._when(self._is_open, lambda: not self._ended)

    # -- for connections and calls ------------------------------------------------------

    def offer(self, binding: Binding[ClientEngine], call_id: int, send: Callable[[], bool]) -> bool:
        """Move to the connection of a new try, whose request `send` sends; return its result."""
        with self._lock:
            self._release()
            self._join(binding, call_id)
            sent = send()
            if self._ended or not sent:
                self._release()
            elif self._sent_all:
                binding.act(binding.engine.end_stream, call_id)
            return sent

    def on_event(self, event: StreamEvent) -> None:
        """See `Stream.on_event`."""
        if type(event) is Headers and self.on_headers is not None:
            self.on_headers(event.fields)
        if type(event) is not Message or self._headers is None or not self.connected:
            with self._lock:
                self.connected |= type(event) is Message or type(event) is StreamOpened
                self._sent_all |= type(event) is StreamOpened and not event.writable
                if self._headers is None and isinstance(event, Headers | Message):
                    self._headers = event.fields if isinstance(event, Headers) else {}
        super().on_event(event)

    def leave(self, error: RpcError) -> None:
        """Reset the stream, and wait for the server's confirmation as after `close`."""
        if self._has_sent and self._binding is not None:  # the program may take it for complete
            text = "stream reset peer=%s: close a stream before its client to mark it as complete"
            log.warning(text, self._binding.transport.peer)
        self._must_arrive = self._error_known = True
        self.end(error)

    def waited_s(self, started_s: float, now_s: float, succeeded: bool) -> float:
        """Return how long the server has left the call unanswered; 0: that is not known."""
        if self._first_read_s and not succeeded:
            return 0.0  # a stream that falls silent later may just have nothing to send
        # The time that an upload waits for its own source is not the server's.
        since_s = self._servers_turn_s if self.streams[0] else started_s
        return max(0.0, (self._first_read_s or now_s) - since_s) if since_s else 0.0

    # -- inside: under the lock ---------------------------------------------------------

    def _has_begun(self) -> bool:
        return self._headers is not None or self._ended

    def _is_open(self) -> bool:
        binding = self._binding
        has_room = binding is not None and binding.has_room(self._id)
        return has_room or self.connected or self._has_begun()

    def _begin_servers_turn(self) -> None:
        self._servers_turn_s = self._servers_turn_s or monotonic_s()

    def _writable(self) -> bool:
        if not (ready := super()._writable()):
            self._begin_servers_turn()
        return ready

    def _readable(self) -> bool:
        if not (ready := super()._readable()) and self.takes_turns:
            self._begin_servers_turn()
        return ready

    def _put(self, data: bytes) -> None:
        super()._put(data)
        self.connected = self._has_sent = True
        self._servers_turn_s = 0.0
