"""`InterceptedCall`: encodes a server's reply while its interceptors can still see it fail."""

from __future__ import annotations

from copy import copy
from types import SimpleNamespace
from typing import Any

from libevrpc.call.interception import Call
from libevrpc.errors import Errno, RpcError
from libevrpc.protocols.engine import Outcome
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.methods import END_OF_STREAM, MethodEntry
from libevrpc.server.calls.response_changes import Snapshot

_IMMUTABLE = frozenset({type(None), bool, int, float, str, bytes})
_EXHAUSTED = (
    "an interceptor has changed a response whose iterator was already consumed; return a list"
)


class InterceptedCall(Call):
    """A call as the interceptors of a server see it.

    Args:
        observers: how many of the outermost interceptors do not assign to the response. It is first
            encoded when only these are left.
    """

    __slots__ = (
        "_call", "_callee", "_changed", "_extras", "_observers", "_outcome", "_replaced",
        "_snapshot",
    )  # fmt: skip

    def __init__(self, call: ServerCall, arguments: Any, observers: int) -> None:
        request = call.request
        # The interceptors may change the metadata, and the handler gets what they leave.
        metadata = request.user_fields = request.user_fields or {}
        holder = SimpleNamespace(controller=call.new_controller())  # the call drops it when it ends
        Call.__init__(self, "server", call.entry, arguments, metadata, call.deadline_s, holder)
        self._call, self._observers = call, observers
        self._changed = True  # since `_outcome` was made
        self._outcome: Outcome | None = None
        self._callee: Any = None  # has the body of `_outcome`, unless that is only the body
        self._extras: object = None  # what the controller has added to `_outcome`
        self._snapshot: Snapshot | None = None  # of the response when an interceptor took it
        self._replaced: RpcError | None = None  # the controller's failure when a response was set

    @property
    def response(self) -> Any:
        """See `Call`. The interceptor that reads it may change it in place."""
        if not (self._changed or self._snapshot or type(self._response) in _IMMUTABLE):
            if (shape := self._call.entry.shape) and shape.checked:
                self._snapshot = Snapshot(self._response)
            else:  # only typed codecs consume iterators and read rows; the others can run again
                self._changed = True
        return self._response

    @response.setter
    def response(self, value: Any) -> None:
        self._response, self.answered, self._changed = value, True, True
        self._replaced = self._holder.controller.failure

    def check(self) -> None:
        """Raise the error that the caller would get if the remaining interceptors did nothing."""
        call, extras = self._call, None
        if call.cancelled:
            raise call.cancel_error()
        controller: Any = call.controller
        if controller.__dict__:
            if (failure := controller.failure) is not None:
                # It is replaced if an interceptor has caught it, and then set a response.
                if failure.__traceback__ is None or failure is not self._replaced:
                    raise failure
                call.failure_replaced = True
            elif controller.deferred:
                return
            fields = copy(controller.response_fields)
            extras = fields, copy(controller.response_attachment), controller.compress_type
        if self._snapshot is not None:
            self._compare(self._snapshot)
        if self._changed or extras != self._extras:
            # The caller of a one-way call gets no result, so that must not undo its work.
            if len(self._entered) > self._observers or call.request.oneway:
                return
            self._encode(extras)
        if isinstance(self._outcome, RpcError):
            raise copy(self._outcome)  # a traceback on the original would make a cycle

    def conclude(self) -> Any:
        """Return the result after the last interceptor, and leave its reply with the controller."""
        self.check()
        call: Any = self._call
        if call.stream is not None and any(call.entry.streams):
            call.stream.accept()  # if an interceptor has answered
        call.controller.encoded_reply = self._outcome
        return END_OF_STREAM if self.streams_responses else self._response

    def _compare(self, snapshot: Snapshot) -> None:
        self._snapshot = None
        self._changed = self._changed or not snapshot.matches(self._response)
        if self._changed and snapshot.has_iterator:
            error = RpcError.from_errno(Errno.BAD_RESPONSE, _EXHAUSTED)
            self._outcome, self._changed = self._call.error_of(error, None, True), False

    def _encode(self, extras: object) -> None:
        """Make the outcome. A response that has not changed keeps its body, or its error."""
        call, before = self._call, None if self._changed else self._outcome
        self._changed, self._extras = False, extras
        controller: Any = call.controller
        if before is None:
            is_only_body = call.request.plain and extras is None
            self._callee = None if is_only_body else _EncodingOnce(call.entry, None)
        elif isinstance(before, RpcError) or not (
            call.request.engine.features.metadata or controller.response_attachment
        ):
            return
        elif isinstance(before, bytes):
            self._callee = _EncodingOnce(call.entry, before)
        result = END_OF_STREAM if self.streams_responses else self._response
        self._outcome = call.outcome_of(result, controller if extras else None, self._callee)


class _EncodingOnce:
    """A method's `Callee` that keeps its first body, so that an engine can add other metadata."""

    __slots__ = ("_body", "_entry")

    def __init__(self, entry: MethodEntry, body: bytes | None) -> None:
        self._entry, self._body = entry, body

    def __getattr__(self, name: str) -> Any:
        return getattr(self._entry, name)

    def encode(self, result: Any, content_type: int) -> bytes:
        """See `Callee`."""
        if self._body is None:
            self._body = self._entry.encode(result, content_type)
        return self._body
