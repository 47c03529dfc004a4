"""`GuessedCall`: checks a reply where `CheckPoints` says, and searches its result for changes."""

from __future__ import annotations

from libevrpc.errors import RpcError
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.intercepted import SCALARS, Extras, InterceptedCall
from libevrpc.server.guesses.check_points import CheckPoints
from libevrpc.server.guesses.snapshot import OPAQUE, Snapshot, snapshot_of


class GuessedCall(InterceptedCall):
    """A call whose interceptors may convert or change its result without saying so."""

    __slots__ = ("_points", "_snapshot")

    def __init__(self, call: ServerCall, arguments: object, points: CheckPoints) -> None:
        InterceptedCall.__init__(self, call, arguments, points)
        self._points = points
        self._snapshot: Snapshot | None = None  # of the response that `outcome` was made of

    def follow_changes(self, extras: Extras) -> None:
        """Encode the response again if it has changed, or may have."""
        snapshot = self._snapshot
        if snapshot is None or (self.was_set and not self.was_read):
            if self.was_set:
                self.encode(extras)
        # A commit may change the result without `call.response`, so the last check always looks.
        elif self.was_read or not (self._entered_ or isinstance(self.outcome, RpcError)):
            self._compare(snapshot, extras)

    def _compare(self, snapshot: Snapshot, extras: Extras) -> None:
        if snapshot is OPAQUE:  # the same as below, without the steps that find nothing in it
            self.encode(extras, may_be_closed=not (self.was_set or self.was_read))
            return
        has_changed = self.was_set or snapshot.has_changed()
        if snapshot.has_iterator:
            if has_changed:
                self.fail_as_exhausted()
        elif has_changed:
            self.encode(extras)
        elif snapshot.has_hidden_state or snapshot.has_reloadable_row():
            self.encode(extras, may_be_closed=snapshot.has_rows() or not self.was_read)

    def encode(self, extras: Extras, *, may_be_closed: bool = False) -> None:
        """See `InterceptedCall`. It also takes a snapshot of a response that may still change."""
        earlier = self.outcome
        InterceptedCall.encode(self, extras, may_be_closed=may_be_closed)
        if may_be_closed and self.outcome is earlier:
            return
        self._snapshot = None
        may_be_changed = len(self._entered_) > self._points.observers
        if may_be_changed and type(self._stored_response_) not in SCALARS:
            self._snapshot = snapshot_of(self._stored_response_)
