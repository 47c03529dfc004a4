"""Calls with streams, on the client."""

from __future__ import annotations

import contextlib
import contextvars
import threading
from collections.abc import Iterable
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Generic, Self

from libevrpc.call.stream import UNARY
from libevrpc.client.future import CallFuture, Request, Response
from libevrpc.client.invocation import Outcome
from libevrpc.client.layers import Encode, OuterFuture, Outgoing, cancel_error
from libevrpc.client.options import CallOptions
from libevrpc.errors import Errno, RpcError, StatusCode, UsageError
from libevrpc.protocols.client_connection import ClientCall, ClientConnection
from libevrpc.protocols.events import Reply
from libevrpc.protocols.prpc.connection import Connection
from libevrpc.protocols.prpc.streams import ClientStream

if TYPE_CHECKING:
    from libevrpc.protocols.grpc.connection import GrpcClientStream

__all__ = ["Exchange", "StreamCall", "StreamHandle", "StreamInvocation", "new_stream"]


def new_stream(options: CallOptions) -> ClientStream | GrpcClientStream:
    """Return the stream for a call.

    Raises:
        UsageError: the protocol has none.
    """
    if options.spec.make_frame is not None:
        raise UsageError(f"{options.spec.label}: only wire = prpc or grpc carries streams")
    if options.spec.make_grpc is not None:
        from libevrpc.protocols.grpc.connection import GrpcClientStream

        if options.spec.streams == UNARY:
            raise UsageError(f"{options.spec.label}: only wire = prpc carries raw streams")
        return GrpcClientStream(options.spec.streams, options.settings.frame_bytes_max)
    return ClientStream(options.spec.streams, options.settings.frame_bytes_max)


class StreamInvocation(CallFuture[Any]):
    """A call that offers a stream. It is tried again only until a server has accepted that."""

    def __init__(
        self, stream: ClientStream | GrpcClientStream, options: CallOptions, payload: bytes
    ) -> None:
        super().__init__(options, payload)
        self._stream, self._succeeded = stream, False
        self.add_done_callback(self._end_stream)
        if (scope := options.scope) is not None and not stream.closed:
            stream.on_end.append(lambda _: scope.forget(self._abort))
            scope.on_cancel(self._abort, sends=stream.streams != (False, True))

    def _abort(self, reason: RpcError) -> None:
        """End the stream of a handler whose own call was cancelled, so that it stops waiting."""
        text = f"inherited from the call that the handler serves: {reason.text}"
        self._stream.end(RpcError(reason.code, text))
        self.cancel()

    def _frame(
        self, connection: ClientConnection, call_id: int, fields: dict[str, str] | None = None
    ) -> Any:
        assert isinstance(connection, Connection)
        if isinstance(self._stream, ClientStream) and self._stream.streams == UNARY:
            self._stream.on_connect = partial(connection.keep_open_for, self._stream)
        return self._stream.offer(connection.streams, call_id, super()._frame(connection, call_id))

    def _evaluate(self, call: ClientCall) -> Outcome:
        # The duration of a stream is no latency of its server.
        self._try_s, self._waits_for_dial = monotonic(), True
        self._succeeded = call.reply is not None and not call.reply.error_code
        outcome = super()._evaluate(call)
        if isinstance(outcome, Reply) and not self._stream.connected:
            text = f"{self._options.spec.label} has answered without accepting the stream"
            return self._fail(RpcError(StatusCode.FAILED_PRECONDITION, text))
        if self._stream.connected and not isinstance(outcome, Reply | RpcError):
            return self._fail(RpcError.from_errno(Errno.BAD_RESPONSE, "refused after its start"))
        return outcome

    def _waited_s(self, now_s: float) -> float:
        first_s = self._stream.first_read_s
        if first_s and not self._succeeded:
            return 0.0  # a stream that falls silent later may just have nothing to send
        # The time that an upload waits for its own source is not the server's.
        since_s = self._stream.peers_turn_s if self._stream.streams[0] else self._started_s
        return max(0.0, (first_s or now_s) - since_s) if since_s else 0.0

    def _end_stream(self, _: object) -> None:
        error = self._error
        if error is not None or self._stream.streams != UNARY:
            self._stream.end(error if isinstance(error, RpcError) else None)


class Exchange:
    """A call of a streaming method, without the waiting, which threads and tasks do differently.

    Attributes:
        outgoing: passes `start` through the interceptors.
        ended: done once the program has had all responses, or an error.
    """

    def __init__(self, options: CallOptions, request: Any, encode: Encode) -> None:
        self.stream = new_stream(options)
        self.outgoing = Outgoing(options, request, encode)
        self.ended = OuterFuture()
        self.ended.on_cancel = self.cancel
        self.stream.on_end.append(self._on_stream_end)
        self._parse = options.spec.parse_message
        self._encode = encode
        self._invocation: StreamInvocation | None = None

    def start(self, options: CallOptions, payload: bytes) -> CallFuture[Any]:
        """Send the request that opens the stream; return `ended`."""
        invocation = self._invocation = StreamInvocation(self.stream, options, payload)
        if self.ended.done():
            invocation.cancel()
        invocation.start()
        return self.ended

    def encode(self, message: Any) -> bytes:
        """Return a request as it is sent."""
        call = self.outgoing.call
        if not call.streams_requests:
            raise UsageError(f"{call.service}.{call.method} takes one request, not a stream")
        data: bytes = self._encode(call.passed(call.on_request, message))
        return data

    def decode(self, data: bytes) -> Any:
        """Return a response."""
        call = self.outgoing.call
        return call.passed(call.on_response, self._parse(data))

    def send_all(self, requests: Iterable[Any]) -> None:
        """Send the requests until the call ends. What the iterator raises ends the call."""
        try:
            for message in requests:
                self.stream.send(self.encode(message))
            self.stream.half_close()
        except Exception as exc:  # noqa: BLE001 - the caller gets it
            self.sending_failed(exc)
        except BaseException as exc:
            self.finish(exc)
            if threading.current_thread() is threading.main_thread():  # Ctrl-C must not be lost
                raise

    def send_on_thread(self, requests: Iterable[Any]) -> None:
        """Start a thread for `send_all`, which sees the caller's context variables."""
        work = partial(contextvars.copy_context().run, self.send_all, requests)
        threading.Thread(target=work, name="libevrpc-requests", daemon=True).start()

    def sending_failed(self, error: BaseException) -> None:
        """End the call, unless the server has: then its responses and its status count."""
        if not self.stream.closed:
            self.finish(error)

    def finish(self, error: BaseException | None) -> None:
        """End the call, at the server too if it runs there. The first reason counts."""
        self.ended.settle(None, error)
        self.stream.end(cancel_error(), drop=True)

    def cancel(self, _: object = None) -> bool:
        """Cancel the call; return False if it has ended otherwise."""
        if not self.ended.orphaned():
            self.finish(cancel_error())
        return self.ended.cancelled()

    def _on_stream_end(self, error: RpcError | None) -> None:
        invocation = self._invocation
        if not self.stream.streams[1]:  # there is no invocation yet if it has failed at once
            self.ended.settle(invocation.result() if invocation and not error else None, error)
        if invocation is not None:
            invocation.cancel()


class StreamHandle:
    """What the program holds of a streaming call. Dropping it cancels the call."""

    def __init__(self, exchange: Exchange, requests: object) -> None:
        self._exchange, exchange.stream.takes_turns = exchange, requests is None

    def cancel(self) -> bool:
        """Cancel the call, at the server too; False: it has ended otherwise. Any thread."""
        return self._exchange.cancel()

    def __del__(self) -> None:
        if not (self._exchange.ended.done() or self._exchange.ended.orphaned()):
            # On a thread of its own: the last reference may be dropped under any lock.
            with contextlib.suppress(RuntimeError):
                threading.Thread(
                    target=self._exchange.cancel, name="libevrpc-drop", daemon=True
                ).start()


class StreamCall(StreamHandle, Generic[Request, Response]):
    """An iterator of a call's responses; it raises the call's `RpcError` after them.

    Leaving its `with` block cancels the call if that has not ended.
    """

    def __init__(self, exchange: Exchange, requests: Iterable[Request] | None = None) -> None:
        super().__init__(exchange, requests)
        self._outcome = exchange.outgoing.start(exchange.start)
        self._outcome.add_done_callback(exchange.cancel)
        if requests is not None:
            exchange.send_on_thread(iter(requests))

    def send(self, request: Request) -> None:
        """Send a request; wait while the server has not consumed enough of the earlier ones.

        Raises:
            RpcError: the call has ended.
        """
        try:
            self._exchange.stream.send(self._exchange.encode(request))
        except RpcError:
            if self._outcome.done():
                self._outcome.result()  # such as the refusal of an interceptor
            raise

    def done_sending(self) -> None:
        """End the stream of requests; the responses go on."""
        self._exchange.stream.half_close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Response:
        exchange = self._exchange
        try:
            if (data := exchange.stream.receive()) is not None:
                response: Response = exchange.decode(data)
                return response
            exchange.finish(None)
        except Exception as exc:  # noqa: BLE001 - raised below, through the interceptors
            exchange.finish(exc)
        self._outcome.result()
        raise StopIteration

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.cancel()
