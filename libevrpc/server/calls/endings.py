"""How a call has ended: whether that counts against the server, and why it has failed."""

from __future__ import annotations

from libevrpc.balancing.faults import is_fault
from libevrpc.balancing.hangs import NEARLY_ALL
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.observe.failures import get_logger
from libevrpc.protocols.engine import Outcome
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.history import CallHistory, Cause, Ending, Stages

log = get_logger("libevrpc.server.calls.table")  # Programs may configure the logger by this name.


class Interruption(RpcError):  # noqa: N818 - it is never raised
    """Ends a call whose handler has not: its deadline, its caller, its token or a stop.

    Attributes:
        answered: it is sent to the caller; otherwise it is only the reason in the log of calls.
    """

    answered = True

    def on_ended(self) -> None:
        """Decide what is sent, now that no thread can start the call any more."""

    @classmethod
    def silent(cls, reason: str) -> Interruption:
        """Return the end of a call whose caller reads no answer."""
        made = cls(StatusCode.CANCELLED, reason)
        made.answered = False
        return made


class Moved(Interruption):
    """Ends a call that its client repeats at another process. It is no error."""


class Refusal(RpcError):  # noqa: N818 - it is never raised
    """Ends a call that has met a limit at the owner of its key, before its interceptors."""


def count_end(history: CallHistory, call: ServerCall, outcome: Outcome) -> None:
    """Add a call that has ended to the history, and cancel it if it was interrupted."""
    peer = call.owner.peer
    entry = call.entry
    now_s = monotonic_s()
    started_s = call.started_s or now_s
    returned_s = call.returned_s or now_s
    stages_s = Stages(started_s - call.arrived_s, returned_s - started_s, now_s - returned_s)
    if isinstance(outcome, RpcError):
        call.missed_deadline = call.expired_at_caller or _is_overdue(call, outcome, now_s)
    if isinstance(outcome, Moved):
        history.add_move()
        call.failed = True  # so that a limiter does not take its time for that of a run
    elif isinstance(outcome, Refusal):
        call.failed = True
        history.add_error("refused", entry, peer, outcome, fault=True, cause=Cause.OVERLOAD)
    elif isinstance(outcome, Interruption):
        outcome.on_ended()
        reason = call.cancel_error()
        expired = reason.code is StatusCode.DEADLINE_EXCEEDED
        ending: Ending = "expired" if expired else "cancelled"
        if call.missed_deadline:  # the call that it has waited for may have just expired too
            call.hop = call.scope.awaited_hop() or call.hop
            reason.origin = outcome.origin = call.origin
        fault = _ends_in_fault(call, outcome, now_s)
        cause = _cause_of(call, outcome, stages_s)
        history.add_error(ending, entry, peer, reason, stages_s, fault=fault, cause=cause)
        call.cancel(reason)
        if expired and call.request.oneway and (count := entry.warnings.due(now_s)):
            text = "one-way calls were given up at their deadline method=%s count=%d"
            log.warning(text, entry.label, count)
    elif isinstance(outcome, RpcError):
        call.failed = True
        fault = _ends_in_fault(call, outcome, now_s)
        cause = _cause_of(call, outcome, stages_s)
        history.add_error("failed", entry, peer, outcome, stages_s, fault=fault, cause=cause)
    elif now_s - call.arrived_s > call.owner.settings.slow_call_s and not any(entry.streams):
        history.add_slow(entry, peer, stages_s)


def _is_overdue(call: ServerCall, error: RpcError, now_s: float) -> bool:
    """Return True if a call ends with this error because it has used up its time here."""
    # A caller's deadline is a little earlier than the server's, so it often arrives as a cancel.
    is_late = now_s - call.arrived_s >= NEARLY_ALL * (call.deadline_s - call.arrived_s)
    return is_late and (
        isinstance(error, Interruption) or error.code is StatusCode.DEADLINE_EXCEEDED
    )


def _cause_of(call: ServerCall, error: RpcError, stages_s: Stages) -> Cause | None:
    """Return why a call has failed, unless its own handler is why."""
    if not call.started_s or (call.missed_deadline and stages_s.queue_s > stages_s.run_s):
        return Cause.OVERLOAD
    if (hop := call.hop) is None or not hop.is_trouble:
        return None
    if call.missed_deadline:
        return Cause.NESTED if hop.had_time(call.arrived_s, call.deadline_s) else None
    return Cause.NESTED if error.origin else None


def _ends_in_fault(call: ServerCall, error: RpcError, now_s: float) -> bool:
    """Return True if the error with which a call ends counts against the server."""
    if error.errno == Errno.STOPPING or call.is_forwarded:
        return False
    if call.was_postponed and (isinstance(error, Interruption) or not call.started_s):
        return False
    if _is_overdue(call, error, now_s):
        return not (call.started_s and any(call.entry.streams))  # a stream may be meant to last
    return not isinstance(error, Interruption) and is_fault(error)
