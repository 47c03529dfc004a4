"""Retries that a program asks for by status, as in the `retryPolicy` of gRPC's service config."""

import threading
from dataclasses import dataclass

from libevrpc.errors import RpcError, StatusCode
from libevrpc.net.background_loop import watch_forks

_PUSHBACK = "grpc-retry-pushback-ms"
_PARTS_PER_TOKEN = 1000
_JITTER = 0.2
"""The share by which a delay may be longer or shorter, so that clients do not return together."""


class RetryThrottle:
    """Stops the retries of a channel while many of its calls fail (gRPC's proposal A6).

    It counts thousandths of a token, as gRPC does. Thread-safe.

    Args:
        tokens_max: how many failures in a row empty it. Retries need more than half of these.
        ratio: the tokens that a success earns.
    """

    def __init__(self, tokens_max: int, ratio: float) -> None:
        self._max = tokens_max * _PARTS_PER_TOKEN
        self._earned = int(round(ratio * _PARTS_PER_TOKEN, 6))
        self._left = self._max
        self._after_fork_()
        watch_forks(self)

    def _after_fork_(self) -> None:
        """Make a new lock, since a thread of the parent may hold the old one."""
        self._lock = threading.RLock()  # reentrant for signal handlers that make calls

    def count_success(self) -> None:
        """Count a call that has succeeded."""
        with self._lock:
            self._left = min(self._left + self._earned, self._max)

    def count_failure(self) -> bool:
        """Count a try with a retryable status; return True if it may be retried."""
        with self._lock:
            self._left = max(self._left - _PARTS_PER_TOKEN, 0)
            return self._left > self._max // 2


@dataclass(frozen=True, slots=True)
class StatusRetries:
    """Repeats a call after some statuses, even if the method has run. Immutable, any thread.

    Attributes:
        retries_max: tries after the first one.
        first_s, factor, max_s: the first delay, its growth with each retry, and its limit.
        throttle: shared by the methods of a channel.
    """

    codes: frozenset[StatusCode]
    retries_max: int
    first_s: float
    factor: float
    max_s: float
    throttle: RetryThrottle | None = None

    def covers(self, error: RpcError) -> bool:
        """Return True if the status of a failed try allows a retry."""
        return (error._grpc_code_ or error.code) in self.codes

    def delay_s(self, error: RpcError, retries: int, random: float) -> float | None:
        """Return the pause before the next try after so many `retries`; None: there is no try.

        A server may name the pause in a trailer, or forbid the retry by one that is no number.
        """
        if retries >= self.retries_max:
            return None
        if (pushback := error.details.get(_PUSHBACK)) is not None:
            return float(pushback) / 1000.0 if pushback.isdecimal() else None
        delay_s = min(self.first_s * self.factor**retries, self.max_s)
        return delay_s * (1.0 + _JITTER * (2.0 * random - 1.0))
