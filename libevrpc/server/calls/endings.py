"""How a call has ended: whether that counts against the server, and why it has failed."""

from libevrpc.balancing.faults import is_fault
from libevrpc.balancing.hangs import NEARLY_ALL
from libevrpc.call.nested import refuses_identity
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.net.addresses import host_of
from libevrpc.observe.call_log import ServerCallLog
from libevrpc.observe.failure_counts import Cause, Failure, cause_of_answer
from libevrpc.observe.failures import get_logger
from libevrpc.protocols.engine import Outcome
from libevrpc.protocols.events import Request
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.history import CallHistory, Ending, Stages
from libevrpc.server.services.methods import MethodEntry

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
    may_last = any(entry.streams) or call.is_waiter
    now_s = monotonic_s()
    started_s = call.started_s or now_s
    returned_s = call.returned_s or now_s
    stages_s = Stages(started_s - call.arrived_s, returned_s - started_s, now_s - returned_s)
    if isinstance(outcome, RpcError):
        call.missed_deadline = call.expired_at_caller or _is_overdue(call, outcome, now_s)
    if isinstance(outcome, Moved):
        history.count("moved")
        call.failed = True  # so that a limiter does not take its time for that of a run
    elif isinstance(outcome, Refusal):
        call.failed = True
        count_refusal(history, entry, peer, call.owner.identities(call), outcome)
    elif isinstance(outcome, Interruption):
        outcome.on_ended()
        reason = call.cancel_error()
        expired = reason.code is StatusCode.DEADLINE_EXCEEDED
        ending: Ending = "expired" if expired else "cancelled"
        if call.missed_deadline:  # the call that it has waited for may have just expired too
            call.hop = call.scope.awaited_hop() or call.hop
            reason.origin = outcome.origin = call.origin
        fault = _ends_in_fault(call, outcome, now_s)
        history.add_error(ending, entry, peer, reason, stages_s, fault=fault)
        _count_failure(history, call, reason, stages_s, fault)
        call.cancel(reason)
        if expired and call.request.oneway and (count := entry.warnings.due(now_s)):
            text = "one-way calls were given up at their deadline method=%s count=%d"
            log.warning(text, entry.label, count)
    elif isinstance(outcome, RpcError):
        call.failed = True
        fault = _ends_in_fault(call, outcome, now_s)
        past = history.add_error("failed", entry, peer, outcome, stages_s, fault=fault)
        if call.exception.stack:
            history.add_exception(past, call.exception.stack)
        _count_failure(history, call, outcome, stages_s, fault)
    elif now_s - call.arrived_s > call.owner.settings.slow_call_s and not may_last:
        history.add_slow(entry, peer, stages_s)


def log_outcome(call_log: ServerCallLog, request: Request, outcome: Outcome) -> None:
    """Write the end of a call to the log of calls."""
    if isinstance(outcome, Interruption) and not outcome.answered:
        call_log.on_no_reply(outcome.text)
    elif isinstance(outcome, RpcError):
        call_log.on_reply(outcome)
    elif request.engine.features.attachments:  # the length includes an attachment
        call_log.on_reply(len(outcome))
    else:
        call_log.on_reply(None)


def _is_overdue(call: ServerCall, error: RpcError, now_s: float) -> bool:
    """Return True if a call ends with this error because it has used up its time here."""
    # A caller's deadline is a little earlier than the server's, so it often arrives as a cancel.
    is_late = now_s - call.arrived_s >= NEARLY_ALL * (call.deadline_s - call.arrived_s)
    return is_late and (
        isinstance(error, Interruption) or error.code is StatusCode.DEADLINE_EXCEEDED
    )


def count_refusal(
    history: CallHistory, entry: object, peer: str, names: tuple[str, ...], error: RpcError
) -> None:
    """Add a request whose method is not called to the history. Its caller has these `names`."""
    method = entry if isinstance(entry, MethodEntry) else None
    is_call = not (method and method.internal) and error.errno != Errno.STOPPING
    fault = is_call and is_fault(error)
    history.add_error("refused", entry, peer, error, fault=fault)
    if error.errno == Errno.UNAUTHENTICATED or refuses_identity(error):
        cause: Cause | None = Cause.REFUSED
    elif method is None:
        return
    elif error.errno == Errno.LIMIT:
        cause = Cause.WAITING
    else:
        cause = Cause.ERROR if fault else cause_of_answer(error)
    if is_call and cause:
        name = (method.service, method.method) if method else ("", "")
        caller = next(iter(names), host_of(peer))
        history.failures.add(Failure(*name, cause, error.code.name, fault, "", caller))


def _count_failure(
    history: CallHistory, call: ServerCall, error: RpcError, stages_s: Stages, fault: bool
) -> None:
    """Count a call that has failed by its cause, unless that is an ordinary end."""
    entry, status, timeout_s = call.entry, error.code.name, 0.0
    if fault:
        cause: Cause | None = _cause_of_fault(call, error, stages_s)
    elif call.is_forwarded or call.was_postponed or any(entry.streams) or is_fault(error):
        return
    else:
        cause = cause_of_answer(error)
    # Each restart of a dependency ends some streams.
    if cause is None or (cause is Cause.NESTED and any(entry.streams)):
        return
    if call.missed_deadline:
        status, timeout_s = StatusCode.DEADLINE_EXCEEDED.name, call.deadline_s - call.arrived_s
    caller = next(iter(call.owner.identities(call)), host_of(call.owner.peer))
    deeper = call.origin * (cause is Cause.NESTED)
    kind = entry.service, entry.method, cause, status, fault
    name, place, _ = call.exception
    history.failures.add(Failure(*kind, name, caller, deeper, timeout_s, place))


def _cause_of_fault(call: ServerCall, error: RpcError, stages_s: Stages) -> Cause:
    """Return why a call has failed whose error counts against the server."""
    if not call.started_s or (call.missed_deadline and stages_s.queue_s > stages_s.run_s):
        return Cause.WAITING
    hop = call.hop if call.hop is not None and call.hop.is_trouble else None
    if call.missed_deadline:
        is_nested = hop is not None and hop.had_time(call.arrived_s, call.deadline_s)
        return Cause.NESTED if is_nested else Cause.DEADLINE
    return Cause.NESTED if hop is not None and error.origin else Cause.ERROR


def _ends_in_fault(call: ServerCall, error: RpcError, now_s: float) -> bool:
    """Return True if the error with which a call ends counts against the server."""
    if error.errno == Errno.STOPPING or call.is_forwarded:
        return False
    if call.was_postponed and (isinstance(error, Interruption) or not call.started_s):
        return False
    if _is_overdue(call, error, now_s):
        return not (call.started_s and any(call.entry.streams))  # a stream may be meant to last
    return not isinstance(error, Interruption) and is_fault(error)
