"""Nested calls: what a handler's own calls leave behind, for errors and for the map of services."""

import re
import threading
from typing import NamedTuple

from libevrpc.errors import DECLARED_FIELD, RpcError, StatusCode
from libevrpc.observe.failure_counts import INHERITED, Cause, Failure, FailureCounts
from libevrpc.observe.metrics import Histogram

TARGETS_MAX = 512
"""The methods that one caller's calls are counted for. Further ones share the label `OTHERS`."""
OTHERS = "(others).(others)"
_REFUSAL_CODES = StatusCode.INVALID_ARGUMENT, StatusCode.UNAUTHENTICATED, StatusCode.UNIMPLEMENTED
_IDENTITY_REFUSALS = {
    StatusCode.PERMISSION_DENIED: re.compile(r" may not call \S+$"),
    StatusCode.UNAUTHENTICATED: re.compile("the token that was sent|no token was sent"),
}
"""Only the text tells a server's refusal from that of an application, as of a wrong password."""


class Hop(NamedTuple):
    """A call that has failed, or that a handler is waiting for.

    Attributes:
        address: of the server of its last try; empty if it had none.
        deeper: the origin that this server has named, if any.
        is_trouble: False if its error is an ordinary answer, such as a declared exception.
    """

    service: str
    method: str
    address: str
    started_s: float
    deeper: str = ""
    is_trouble: bool = True

    @property
    def label(self) -> str:
        """The name of the called method."""
        return f"{self.service}.{self.method}"

    @property
    def origin(self) -> str:
        """The `RpcError.origin` for the caller of the handler."""
        return self.deeper or self.label

    def had_time(self, arrived_s: float, deadline_s: float) -> bool:
        """Return True if it had most of the time of the served call, and so is why that is late."""
        return self.started_s - arrived_s <= deadline_s - self.started_s


def is_refusal(error: RpcError) -> bool:
    """Return True if a server has refused a call's arguments, token or method name."""
    if DECLARED_FIELD in error.details:
        return False
    return error.code in _REFUSAL_CODES or refuses_identity(error)


def is_unexpected_refusal(error: RpcError) -> bool:
    """Return True if an error with a `_hop_` refuses the caller's identity, or finds no service.

    A handler may well catch any other refusal in its normal work.
    """
    is_missing = error.code is StatusCode.UNIMPLEMENTED and not error._hop_.address
    return is_missing or refuses_identity(error)


def refuses_identity(error: RpcError) -> bool:
    """Return True if a server has refused a caller's token, or by its access rules."""
    pattern = _IDENTITY_REFUSALS.get(error.code)
    return pattern is not None and pattern.search(str(error.text)) is not None


class Dependency:
    """Counts the calls that one service's handlers, or a client, make of one method. Thread-safe.

    Attributes:
        latency: of the calls that have ended, whatever their outcome.
        untimed: the ended one-way calls, streams and waiters. Their durations would mislead.
        is_awaited: see `CallSettings`. A blocking call that stalls a loop has a slow callee.
    """

    __slots__ = ("_failures", "_lock", "is_awaited", "latency", "method", "service", "untimed")

    def __init__(self, label: str, failures: FailureCounts) -> None:
        self.service, _, self.method = label.rpartition(".")
        self.latency = Histogram()
        self.untimed = 0
        self.is_awaited = False
        self._failures = failures
        self._lock = threading.Lock()

    def add_untimed(self) -> None:
        """Count an ended call that is `untimed`."""
        with self._lock:
            self.untimed += 1

    def add_failure(self, hop: Hop, cause: Cause, code: StatusCode) -> None:
        """Count a call that has failed; see `Failure`."""
        is_error = cause not in (Cause.MISFIT, Cause.MISTAKE)
        kind = self.service, self.method, cause, code.name, is_error
        self._failures.add(Failure(*kind, "", hop.address, hop.deeper))

    def add_expiry(self, hop: Hop, timeout_s: float, is_inherited: bool) -> None:
        """Count a call that has run out of time."""
        kind = self.service, self.method, Cause.DEADLINE, StatusCode.DEADLINE_EXCEEDED.name, True
        detail = INHERITED * is_inherited
        self._failures.add(Failure(*kind, detail, hop.address, hop.deeper, max(0.001, timeout_s)))


class Dependencies(dict[str, Dependency]):
    """The dependencies of one service or client, by the label of the called method. Thread-safe."""

    def __init__(self) -> None:
        self.failures = FailureCounts()
        self._lock = threading.Lock()

    def __missing__(self, label: str) -> Dependency:
        with self._lock:
            if label in self:  # Another thread has added it, perhaps as the last one that fits.
                return self[label]
            label = label if len(self) < TARGETS_MAX else OTHERS
            return self.setdefault(label, Dependency(label, self.failures))
