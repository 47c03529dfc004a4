"""Nested calls: what a handler's own calls leave behind, for errors and for the map of services."""

from __future__ import annotations

import re
import threading
from typing import NamedTuple

from libevrpc.errors import DECLARED_FIELD, RpcError, StatusCode
from libevrpc.observe.metrics import Histogram

TARGETS_MAX = 64
"""The services that one service's calls are counted for. Further ones share the name `OTHERS`."""
OTHERS = "(others)"
_FAILURES_MAX = 64
"""Kinds of failures of one dependency. A further kind replaces the one that is longest past."""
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
    return error.code in _REFUSAL_CODES or _refuses_identity(error)


def is_unexpected_refusal(error: RpcError) -> bool:
    """Return True if an error with a `_hop_` refuses the caller's identity, or finds no service.

    A handler may well catch any other refusal in its normal work.
    """
    is_missing = error.code is StatusCode.UNIMPLEMENTED and not error._hop_.address
    return is_missing or _refuses_identity(error)


def _refuses_identity(error: RpcError) -> bool:
    pattern = _IDENTITY_REFUSALS.get(error.code)
    return pattern is not None and pattern.search(str(error.text)) is not None


class Failure(NamedTuple):
    """A kind of failure of nested calls; `deeper` is as in `Hop`."""

    address: str
    code: StatusCode
    is_refusal: bool
    deeper: str


class Dependency:
    """Counts the calls of one service's handlers to another service. Thread-safe.

    Attributes:
        latency: of the calls that have ended, whatever their outcome.
        untimed: the one-way calls and streams that have ended. Their durations would mislead.
        errors: the calls that `add_failure` was called for.
    """

    __slots__ = ("_failures", "_lock", "errors", "latency", "untimed")

    def __init__(self) -> None:
        self.latency = Histogram()
        self.untimed = 0
        self.errors = 0
        self._failures: dict[Failure, int] = {}
        self._lock = threading.Lock()

    def add_untimed(self) -> None:
        """Count a one-way call or a stream that has ended."""
        with self._lock:
            self.untimed += 1

    def add_failure(self, hop: Hop, code: StatusCode, is_refused: bool) -> None:
        """Count a call that has failed."""
        kind = Failure(hop.address, code, is_refused and bool(hop.address), hop.deeper)
        with self._lock:
            self.errors += 1
            self._failures[kind] = self._failures.pop(kind, 0) + 1
            if len(self._failures) > _FAILURES_MAX:
                del self._failures[next(iter(self._failures))]

    def failures(self) -> dict[Failure, int]:
        """Return how often each kind of failure has occurred."""
        with self._lock:
            return self._failures.copy()


class Dependencies(dict[str, Dependency]):
    """The dependencies of one service, by the called service. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def __missing__(self, target: str) -> Dependency:
        with self._lock:
            if target in self:  # Another thread has added it, perhaps as the last one that fits.
                return self[target]
            return self.setdefault(target if len(self) < TARGETS_MAX else OTHERS, Dependency())
