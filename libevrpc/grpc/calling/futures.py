"""`Call`: what a thread holds of a call of a channel."""

import contextvars
import threading
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

import grpc

from libevrpc.client.streaming import StreamHandle
from libevrpc.clock import monotonic_s
from libevrpc.grpc import private
from libevrpc.grpc.calling.calls import END, CallState
from libevrpc.grpc.calling.metadata import received_pairs
from libevrpc.net.serial_thread import SerialThread

if TYPE_CHECKING:

    class _Bases(grpc.RpcError, grpc.Call, grpc.Future[Any]): ...  # type: ignore[misc]

else:
    # The subclasses inherit the other two through classes of grpcio, which differ in their order.
    _Bases = grpc.RpcError

_FAILURE_HIDDEN_S = 0.1
"""For so long after its start, a call that has failed takes callbacks as if it were running.

grpcio learns of such a failure on another thread. Google's `ResumableBidiRpc` relies on that: it
adds a callback that opens a new stream, and stores its call only afterwards.
"""
_CALLBACKS_FIRST_S = 0.1
"""How long the reader of a stream that has ended waits for the callbacks, which may be blocked.

With grpcio they usually come first. Pub/Sub's client loses the error if its reader comes first.
"""


class Call(_Bases):
    """A call, its future and its error in one object, as grpcio's programs expect. Thread-safe.

    The methods are those of `grpc.Call` and `grpc.Future`. Those for status and metadata wait.

    Args:
        callbacks: runs the program's callbacks.
    """

    def __init__(self, state: CallState, callbacks: SerialThread) -> None:
        BaseException.__init__(self)  # grpcio's constructors need grpcio's own state
        self._call_state = state
        self._callbacks = callbacks
        # From callbacks only, and no longer once the program has seen the end.
        self._hides_failure_until_s = monotonic_s() + _FAILURE_HIDDEN_S

    def as_blocking(self) -> BlockingCall:
        """Return a failed call as the error that a blocking call raises."""
        return BlockingCall(self._call_state, self._callbacks)

    @property
    def _hop_(self) -> object:
        """See `RpcError._hop_`."""
        error = self._call_state.error if self._call_state.outcome.done() else None
        return None if error is None else error._hop_

    def is_active(self) -> bool:
        """Return True until the call is done."""
        return not self.done()

    running = is_active

    def done(self) -> bool:
        """Return True once the call has its status."""
        if is_done := self._call_state.outcome.done():
            self._hides_failure_until_s = 0.0
        return is_done

    def cancel(self) -> bool:
        """Cancel the call, at the server too; return False if it is done already."""
        self._hides_failure_until_s = 0.0
        return self._call_state.cancel()

    def cancelled(self) -> bool:
        """Return True if the call ended by `cancel`."""
        return self._call_state.outcome.cancelled()

    def time_remaining(self) -> Any:
        """Return the seconds until the deadline; None: there is none."""
        return self._call_state.time_remaining()

    def add_callback(self, callback: Callable[[], object]) -> bool:
        """Run `callback` at the end of the call; return False, and do not, if that is over."""
        if self._is_over_for_callbacks():
            return False
        self._run_at_end(callback)
        return True

    def add_done_callback(self, fn: Callable[[Any], object]) -> None:
        """Call `fn` with this object at the end of the call; at once if that is over."""
        if self._is_over_for_callbacks():
            fn(self)
        else:
            self._run_at_end(partial(fn, self))

    def _is_over_for_callbacks(self) -> bool:
        state = self._call_state
        if not state.outcome.done():
            return False
        return state.error is None or monotonic_s() >= self._hides_failure_until_s

    def _run_at_end(self, callback: Callable[[], object]) -> None:
        callbacks = self._callbacks
        job = partial(contextvars.Context().run, callback)
        self._call_state.outcome.add_done_callback(lambda _: callbacks.run(job))

    def initial_metadata(self) -> Any:
        """Return what the server has sent before its first response."""
        if (exchange := self._call_state.exchange) is not None:
            return received_pairs(exchange.stream.initial_metadata(None))
        return received_pairs(self._call_state.headers.result())

    def trailing_metadata(self) -> Any:
        """Return what the server has sent with the status."""
        return self._ended().trailers()

    def code(self) -> grpc.StatusCode:
        """Return the status."""
        return self._ended().code()

    def details(self) -> str:
        """Return the text of the status."""
        return self._ended().details()

    def debug_error_string(self) -> str:
        """Return the error with its number, and the server that was called last."""
        return self._ended().debug_text()

    def result(self, timeout: float | None = None) -> Any:
        """Return the response. Raises this object if the call has failed; else as `exception`."""
        if self.exception(timeout) is not None:
            raise self
        return self._call_state.outcome.result()

    def exception(self, timeout: float | None = None) -> Self | None:
        """Return this object if the call has failed.

        Raises:
            grpc.FutureTimeoutError: it is not done within `timeout` seconds; it goes on.
            grpc.FutureCancelledError: it was cancelled.
        """
        state = self._ended(timeout)
        if self.cancelled():
            raise grpc.FutureCancelledError
        return None if state.error is None else self

    def traceback(self, timeout: float | None = None) -> TracebackType | None:
        """Return a traceback if the call has failed. Raises as `exception`."""
        try:
            self.result(timeout)
        except Call:
            return self.__traceback__
        return None

    def _ended(self, timeout_s: float | None = None) -> CallState:
        state = self._call_state
        if not state.outcome.done():
            state.expect_no_reader()
            try:
                state.outcome.exception(timeout_s)
            except TimeoutError:
                raise grpc.FutureTimeoutError from None
        self._hides_failure_until_s = 0.0
        return state

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._call_state!r}>"

    __str__ = __repr__


class BlockingCall(Call, private.BlockingCallError):
    """The error of a call that its caller has waited for."""

    def _is_over_for_callbacks(self) -> bool:
        return True

    def __copy__(self) -> BlockingCall:
        return self.as_blocking()


class FutureCall(Call, private.RunningCallError):
    """A call with one response."""


class StreamCall(Call, private.StreamingCallError):
    """A call with a stream of responses, and their iterator. Dropping it cancels the call."""

    def __init__(self, state: CallState, callbacks: SerialThread) -> None:
        super().__init__(state, callbacks)
        assert state.exchange is not None
        self._handle = StreamHandle(state.exchange, ())
        self._callbacks_ran: threading.Event | None = None

    def _run_at_end(self, callback: Callable[[], object]) -> None:
        ran = threading.Event()
        self._callbacks_ran = ran
        super()._run_at_end(callback)
        super()._run_at_end(ran.set)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        if (response := self._call_state.read()) is not END:
            return response
        self._hides_failure_until_s = 0.0
        if (ran := self._callbacks_ran) is not None and not self._callbacks.is_current():
            ran.wait(_CALLBACKS_FIRST_S)
            self._callbacks_ran = None
        if self._call_state.error is not None:
            raise self
        raise StopIteration

    next = __next__
