"""How the calls of a pool thread have ended: counters, and the last slow and failed calls."""

import threading
from collections import Counter, deque
from typing import Literal, NamedTuple

from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError
from libevrpc.observe.failure_counts import FailureCounts
from libevrpc.server.services.methods import MethodEntry

KEPT = 50
TEXT_CHARS_MAX = 300

Ending = Literal["failed", "refused", "expired", "cancelled"]
Counted = Literal[Ending, "moved"]
"""The fields of `ServerStatistics` that histories count."""


class Stages(NamedTuple):
    """How long a call took before its run, in it, and from then to its end."""

    queue_s: float
    run_s: float
    reply_s: float


_NO_STAGES = Stages(0.0, 0.0, 0.0)


class PastCall(NamedTuple):
    """A call that has ended; `stages_s` are its times in the queue, the handler and the reply."""

    ended_s: float
    method: str
    peer: str
    stages_s: Stages
    code: str
    text: str
    origin: str = ""


class CallHistory:
    """See the module. Thread-safe.

    Attributes:
        exceptions: the latest call of each method that has failed with each stack.
        counts: of each ending, and of each other event.
        errors: the calls with an `Ending`, by service, method and status.
        faults: how many of the errors count against the server.
        failures: those that can be symptoms of trouble.
    """

    def __init__(self) -> None:
        self.slow: deque[PastCall] = deque(maxlen=KEPT)
        self.failed: deque[PastCall] = deque(maxlen=KEPT)
        self.exceptions: dict[tuple[str, tuple[str, ...]], PastCall] = {}
        self.counts: Counter[Counted] = Counter()
        self.errors: Counter[tuple[str, str, str]] = Counter()
        self.faults = 0
        self.failures = FailureCounts()
        self._lock = threading.Lock()

    def add_slow(self, entry: MethodEntry, peer: str, stages_s: Stages) -> None:
        """Keep a call that has succeeded after a long time."""
        name = f"{entry.service}/{entry.method}"
        self.slow.append(PastCall(monotonic_s(), name, peer, stages_s, "OK", ""))

    def add_error(
        self,
        ending: Ending,
        entry: object,
        peer: str,
        error: RpcError,
        stages_s: Stages = _NO_STAGES,
        *,
        fault: bool = False,
    ) -> PastCall:
        """Count and keep a call. Unknown methods have no name, or callers could add metrics."""
        service = ""
        method = ""
        if isinstance(entry, MethodEntry):
            service = entry.service
            method = entry.method
            with entry.calls_lock:
                entry.errors += 1
                entry.refusals += ending == "refused"
        code = error.code.name
        text = (error._reason_ or error.text)[:TEXT_CHARS_MAX]
        name = f"{service}/{method}".strip("/")
        call = PastCall(monotonic_s(), name, peer, stages_s, code, text, error.origin)
        with self._lock:
            self.failed.append(call)
            self.counts[ending] += 1
            self.errors[service, method, code] += 1
            self.faults += fault
        return call

    def add_exception(self, call: PastCall, stack: tuple[str, ...]) -> None:
        """Keep a failed call's stack. Other errors, however many, do not push it out."""
        with self._lock:
            self.exceptions.pop((call.method, stack), None)
            self.exceptions[call.method, stack] = call
            if len(self.exceptions) > KEPT:
                del self.exceptions[next(iter(self.exceptions))]

    def count(self, event: Counted) -> None:
        """Count an event that is no error."""
        with self._lock:
            self.counts[event] += 1

    def after_fork(self) -> None:
        """Replace the lock in a forked child: its holder may be in the parent."""
        self.failures.after_fork()
        self._lock = threading.Lock()
