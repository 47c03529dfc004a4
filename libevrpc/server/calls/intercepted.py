"""`InterceptedCall`: encodes a server's reply while its interceptors can still see it fail."""

from __future__ import annotations

from copy import copy
from types import SimpleNamespace
from typing import Any

from libevrpc.call.interception import Call
from libevrpc.errors import Errno, RpcError
from libevrpc.protocols.engine import Outcome
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.check_points import CheckPoints
from libevrpc.server.calls.controller import ServerController
from libevrpc.server.calls.snapshot import OPAQUE, Snapshot, snapshot_of
from libevrpc.server.services.methods import END_OF_STREAM, MethodEntry

_Extras = tuple[dict[str, str], bytes, int] | None
_SCALARS = frozenset({type(None), bool, int, float, str, bytes})
_EXHAUSTED = "the response has changed after its iterator was already consumed; return a list"


class InterceptedCall(Call):
    """A call as the interceptors of a server see it."""

    __slots__ = (
        "_call",
        "_callee",
        "_controller",
        "_extras",
        "_outcome",
        "_points",
        "_replaced",
        "_snapshot",
        "_was_read",
        "_was_set",
    )

    def __init__(self, call: ServerCall, arguments: object, points: CheckPoints) -> None:
        request = call.request
        # The interceptors may change the metadata, and the handler gets what they leave.
        metadata = request.user_fields = request.user_fields or {}
        self._controller = call.new_controller()  # the call drops its reference when it ends
        holder = SimpleNamespace(controller=self._controller)
        Call.__init__(self, "server", call.entry, arguments, metadata, call.deadline_s, holder)
        self._call = call
        self._points = points
        self._outcome: Outcome | None = None
        self._callee: Any = None  # has the body of `_outcome`, unless that is only the body
        self._extras: _Extras = None  # what the controller has added to `_outcome`
        self._snapshot: Snapshot | None = None  # of the response that `_outcome` was made of
        self._was_read = False  # an interceptor has read the response since the last check
        self._was_set = True
        self._replaced: RpcError | None = None  # the controller's failure when a response was set

    @property
    def response(self) -> Any:
        """See `Call`. The interceptor that reads it may change it in place."""
        self._was_read = True
        return self.stored_response

    @response.setter
    def response(self, value: Any) -> None:
        self.stored_response = value
        self.answered = True
        self._was_set = True
        controller = self._controller
        self._replaced = controller.failure if controller.__dict__ else None

    def check(self) -> None:
        """Raise the error that the caller would get if the remaining interceptors did nothing."""
        call = self._call
        if call.cancelled:
            raise call.cancel_error()
        controller = self._controller
        if controller.__dict__ and self._is_left_to(controller):
            return
        if call.request.oneway:  # its caller gets no result, so that must not undo its work
            return
        entered = self.entered
        if entered and (entered[-1] is None or len(entered) - 1 not in self._points.indexes):
            return
        extras = _extras_of(controller) if controller.__dict__ else None
        snapshot = self._snapshot
        if snapshot is None or (self._was_set and not self._was_read):
            if self._was_set:
                self._encode(extras)
        # A commit may change the result without `call.response`, so the last check always looks.
        elif self._was_read or not (entered or isinstance(self._outcome, RpcError)):
            self._follow_changes(snapshot, extras)
        self._was_read = False
        self._was_set = False
        if extras != self._extras and not isinstance(self._outcome, RpcError):
            self._replace_extras(controller, extras)
        if isinstance(self._outcome, RpcError):
            raise copy(self._outcome)  # a traceback on the original would make a cycle

    def _is_left_to(self, controller: ServerController) -> bool:
        """Raise the controller's failure unless it is replaced; return True if it has deferred."""
        failure = controller.failure
        if failure is None:
            return controller.deferred
        # It is replaced if an interceptor has caught it, and then set a response.
        if failure.__traceback__ is None or failure is not self._replaced:
            raise failure
        self._call.failure_replaced = True
        return False

    def conclude(self) -> object:
        """Return the result after the last interceptor, and leave its reply with the call."""
        self.check()
        call = self._call
        if call.stream is not None and any(call.entry.streams):
            call.stream.accept()  # if an interceptor has answered
        call.encoded_reply = self._outcome
        return self._result()

    def _result(self) -> object:
        return END_OF_STREAM if self.streams_responses else self.stored_response

    def _follow_changes(self, snapshot: Snapshot, extras: _Extras) -> None:
        """Encode the response again if it has changed, or may have."""
        if snapshot is OPAQUE:  # the same as below, without the steps that find nothing in it
            self._encode(extras, may_be_closed=not (self._was_set or self._was_read))
            return
        has_changed = self._was_set or snapshot.has_changed()
        if snapshot.has_iterator:
            if has_changed:
                error = RpcError.from_errno(Errno.BAD_RESPONSE, _EXHAUSTED)
                self._outcome = self._call.error_of(error, None, in_reply=True)
        elif has_changed:
            self._encode(extras)
        elif snapshot.has_hidden_state or snapshot.has_reloadable_row():
            self._encode(extras, may_be_closed=snapshot.has_rows() or not self._was_read)

    def _encode(self, extras: _Extras, *, may_be_closed: bool = False) -> None:
        """Make the outcome of the response.

        Args:
            may_be_closed: its source may have ended with a transaction. If it cannot be read any
                more, the outcome that the transaction has seen stands.
        """
        call = self._call
        callee: Any = None
        result = END_OF_STREAM if self.streams_responses else self.stored_response
        try:
            if extras is None and call.request.allows_shortcuts:
                self._outcome = call.encode_body(result)
            else:
                callee = _EncodingOnce(call.entry, None)
                self._outcome = call.encode_reply(result, extras and call.controller, callee)
        except BaseException as exc:  # noqa: BLE001 - it is logged
            if may_be_closed:
                return
            self._outcome = call.error_of(exc, extras and call.controller, in_reply=True)
        self._callee = callee
        self._extras = extras
        self._snapshot = None
        may_be_changed = len(self.entered) > self._points.observers
        if may_be_changed and type(self.stored_response) not in _SCALARS:
            self._snapshot = snapshot_of(self.stored_response)

    def _replace_extras(self, controller: ServerController, extras: _Extras) -> None:
        """Make the outcome of the body that is encoded already, with other metadata."""
        call = self._call
        self._extras = extras
        if call.request.engine.features.metadata or controller.response_attachment:
            if isinstance(self._outcome, bytes):
                self._callee = _EncodingOnce(call.entry, self._outcome)
            self._outcome = call.outcome_of(self._result(), controller, self._callee)


def _extras_of(controller: ServerController) -> _Extras:
    """Return a copy of what a controller adds to the reply."""
    fields = copy(controller.response_fields)
    return fields, copy(controller.response_attachment), controller.compress_type


class _EncodingOnce:
    """A method's `Callee` that keeps its first body, so that an engine can add other metadata."""

    __slots__ = ("_body", "_entry")

    def __init__(self, entry: MethodEntry, body: bytes | None) -> None:
        self._entry = entry
        self._body = body

    def __getattr__(self, name: str) -> Any:
        return getattr(self._entry, name)

    def encode(self, result: object, content_type: int) -> bytes:
        """See `Callee`."""
        if self._body is None:
            self._body = self._entry.encode(result, content_type)
        return self._body
