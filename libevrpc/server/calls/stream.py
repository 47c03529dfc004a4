"""The server's end of a stream."""

from __future__ import annotations

from collections.abc import Callable

from libevrpc.call.binding import Binding
from libevrpc.call.stream import Stream
from libevrpc.errors import RpcError, StatusCode
from libevrpc.protocols.engine import ServerEngine
from libevrpc.protocols.events import UNARY, Request


class ServerStream(Stream):
    """The stream that a request has offered.

    Attributes:
        next_uncompressed: `compress_type` does not apply to the next message.
        has_sent: the handler has sent a message.
    """

    _binding: Binding[ServerEngine]
    next_uncompressed = has_sent = False

    def __init__(self, binding: Binding[ServerEngine], request: Request) -> None:
        assert request.streams is not None
        engine = binding.engine
        room_bytes = engine.features.message_room_bytes
        super().__init__(request.streams, engine.limits.body_bytes_max - room_bytes)
        self._request = request
        self._sent_all = not engine.accepts_messages(request)
        self._join(binding, request.stream_id)

    def accept(self) -> None:
        """Let the client send: the handler begins."""
        with self._lock:
            if not self._ended:
                self._binding.act(self._binding.engine.accept_stream, self._request)

    def on_caller_left(self, hook: Callable[[RpcError, bool], object]) -> None:
        """Call `hook` when the client or its connection ends a raw stream; with True if it failed.

        The orderly end of an upload does not count: the handler may still be working on it.
        """

        def on_end(error: RpcError | None) -> None:
            with self._lock:
                if error is None:
                    left = self._ended_by_peer and not (self._first_read_s or self._inbox)
                else:  # ABORTED without a frame from the peer is the handler's own exception
                    left = self._ended_by_peer or error.code is not StatusCode.ABORTED
            if left:
                reason = RpcError(StatusCode.CANCELLED, "the caller has left its stream")
                hook(reason, error is not None)

        self.on_end.append(on_end)

    def on_handler_error(self) -> None:
        """Reset a raw stream: the reply, which would carry the error, may have been sent."""
        if self.streams == UNARY:
            self._reset()

    def _put(self, data: bytes) -> None:
        self.has_sent = True
        if not self.next_uncompressed:
            super()._put(data)
            return
        compress_type, self.compress_type, self.next_uncompressed = self.compress_type, 0, False
        try:
            # The headers go first, or this message would decide for the later ones.
            self._binding.act(self._binding.engine.send_headers, self._request, {}, compress_type)
            super()._put(data)
        finally:
            self.compress_type = compress_type
