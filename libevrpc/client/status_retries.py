"""Retries that a program asks for by status, as in the `retryPolicy` of gRPC's service config."""

from __future__ import annotations

from dataclasses import dataclass

from libevrpc.errors import RpcError, StatusCode

_PUSHBACK = "grpc-retry-pushback-ms"
_JITTER = 0.2
"""The share by which a delay may be longer or shorter, so that clients do not return together."""


@dataclass(frozen=True, slots=True)
class StatusRetries:
    """Repeats a call after some statuses, even if the method has run. Immutable, any thread.

    Attributes:
        retries_max: tries after the first one.
        first_s, factor, max_s: the first delay, its growth with each retry, and its limit.
    """

    codes: frozenset[StatusCode]
    retries_max: int
    first_s: float
    factor: float
    max_s: float

    def delay_s(self, error: RpcError, retries: int, random: float) -> float | None:
        """Return the pause before the next try after so many `retries`; None: there is no try.

        A server may name the pause in a trailer, or forbid the retry by one that is no number.
        """
        if (error.grpc_code or error.code) not in self.codes or retries >= self.retries_max:
            return None
        if (pushback := error.details.get(_PUSHBACK)) is not None:
            return float(pushback) / 1000.0 if pushback.isdecimal() else None
        delay_s = min(self.first_s * self.factor**retries, self.max_s)
        return delay_s * (1.0 + _JITTER * (2.0 * random - 1.0))
