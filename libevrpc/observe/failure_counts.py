"""Count failed calls by their kinds, for the digests that servers and clients send to centers."""

import threading
from collections import Counter
from enum import StrEnum
from typing import NamedTuple

from libevrpc.errors import DECLARED_FIELD, RpcError, StatusCode

KINDS_MAX = 256
"""Between two digests. Further kinds are counted without their peers, timeouts and details."""
INHERITED = "inherited deadline"
"""The `detail` of a caller's expiry if the caller has not chosen that timeout."""


class Cause(StrEnum):
    """What is wrong with a call, as far as the process that counts it has measured that."""

    ERROR = "error"
    DEADLINE = "deadline"
    """It has used up its time; at a server, in its handler."""
    WAITING = "waiting"
    """A limit has refused it, or it has spent most of its time in a queue."""
    NESTED = "nested"
    """The handler's own call has failed, or has used up the time."""
    REFUSED = "refused"
    """A server has refused its caller, or a handler has not expected the refusal of its call."""
    MISFIT = "misfit"
    """Its arguments or its method do not fit the server."""
    MISTAKE = "mistake"
    """It has another error that a caller can expect, such as NOT_FOUND, or it was cancelled."""
    SLOW = "slow"
    """It takes far longer than the calls before."""


class Failure(NamedTuple):
    """A kind of failed calls.

    Attributes:
        is_fault: they count as faults or errors on a center's pages.
        detail: the class of the handler's exception, why TLS has failed, or `INHERITED`.
        peer: for a server, the caller's identity or host; for a caller, the server's address.
        deeper: the origin that the error names.
        timeout_s: of calls that have used it up; 0 for the others.
        place: the frame in which the handler has raised its exception.
    """

    service: str
    method: str
    cause: Cause
    status: str
    is_fault: bool = False
    detail: str = ""
    peer: str = ""
    deeper: str = ""
    timeout_s: float = 0.0
    place: str = ""


def cause_of_answer(error: RpcError) -> Cause | None:
    """Return the cause of an error that is no fault of a server; None for a declared exception."""
    if DECLARED_FIELD in error.details:
        return None
    if error.code is StatusCode.ABORTED:  # Unlike the others, it is no mistake of the caller.
        return Cause.NESTED if error.origin else Cause.ERROR
    if error.origin:  # The handler that has made the mistake counts it.
        return None
    is_misfit = error.code in (StatusCode.INVALID_ARGUMENT, StatusCode.UNIMPLEMENTED)
    return Cause.MISFIT if is_misfit else Cause.MISTAKE


class FailureCounts:
    """The failures since the last digest. Thread-safe."""

    def __init__(self) -> None:
        self._counts: Counter[Failure] = Counter()
        self._lock = threading.Lock()

    def add(self, failure: Failure) -> None:
        """Count a failed call."""
        if failure.timeout_s:  # Inherited deadlines all differ a little.
            failure = failure._replace(timeout_s=float(f"{failure.timeout_s:.2g}"))
        with self._lock:
            if len(self._counts) >= KINDS_MAX and failure not in self._counts:
                failure = failure._replace(detail="", peer="", deeper="", timeout_s=0.0, place="")
            self._counts[failure] += 1

    def take(self) -> Counter[Failure]:
        """Return the counts, and begin anew."""
        with self._lock:
            counts, self._counts = self._counts, Counter()
        return counts

    def after_fork(self) -> None:
        """Replace the lock in a forked child: its holder may be in the parent."""
        self._lock = threading.Lock()
