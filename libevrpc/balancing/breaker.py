"""Circuit breaker of one endpoint: when it is set aside, and when it is tried again.

The breaker opens after a failed connection, several failures in a row or a high error rate. When
the isolation is over, the endpoint is probed: a success closes the breaker, a failure doubles the
isolation (100 ms up to 30 s, or to half of that after failed calls).

A ping proves that the server can be reached, not that its handlers answer. So after failed calls a
good ping closes the breaker on trial only: the next failure opens it again.
"""

from dataclasses import dataclass

NEVER_S = float("inf")


@dataclass(frozen=True, slots=True)
class BreakerPolicy:
    """When a breaker opens, and for how long. Immutable, any thread.

    Attributes:
        failures_max: failures in a row that open it.
        error_rate_max: 0..1; a higher smoothed error rate opens it.
        rate_calls_min: calls since it closed before the error rate counts.
        rate_weight: 0..1, weight of the newest call in the smoothed error rate.
        isolation_min_s, isolation_max_s: first and longest isolation.
        memory_s: a breaker that opens again within this time after it closed, or before a call
            has succeeded, doubles its last isolation instead of starting with the first.
        probe_patience_s: a probe without an answer for this long is followed by another.
    """

    failures_max: int = 5
    error_rate_max: float = 0.5
    rate_calls_min: int = 20
    rate_weight: float = 0.05
    isolation_min_s: float = 0.1
    isolation_max_s: float = 30.0
    memory_s: float = 30.0
    probe_patience_s: float = 1.0


class Breaker:
    """The breaker of one endpoint. One thread, or under one lock.

    Attributes:
        closed: True while calls may go to the endpoint.
        error_rate: the smoothed share of failed calls.
        probing: True while open and a probe is on its way.
        probe_due_s: when the next probe may start; infinity while closed.
    """

    __slots__ = (
        "_calls",
        "_closed_at_s",
        "_failures",
        "_isolation_s",
        "_on_trial",
        "_policy",
        "closed",
        "error_rate",
        "probe_due_s",
        "probing",
    )

    def __init__(self, policy: BreakerPolicy) -> None:
        self._policy = policy
        self._isolation_s = 0.0
        self._closed_at_s = -NEVER_S
        self._on_trial = False  # Failed calls opened the breaker, and no call has succeeded since.
        self.error_rate = 0.0
        self._close()

    def _close(self) -> None:
        self.closed = True
        self.probing = False
        self.probe_due_s = NEVER_S
        self._calls = 0
        if self._on_trial:
            self._failures = self._policy.failures_max - 1  # The next failure opens the breaker.
        else:
            self._failures = 0
            self.error_rate = 0.0

    def result(self, ok: bool, now_s: float, may_open: bool = True) -> bool:
        """Count the end of a call; return True if it opened or closed the breaker.

        While the breaker is open, only a call that is a probe counts, not the end of calls that
        began before it opened.

        Args:
            ok: False for a failure that is the endpoint's fault.
            now_s: the present.
            may_open: False keeps a closed breaker closed (too many others are open, or fail too).
        """
        if self.closed:
            self._calls += 1
            if ok:
                self._on_trial = False
                self._failures = 0
                if self.error_rate:
                    self.error_rate *= 1.0 - self._policy.rate_weight
                return False
            self._failures += 1
            self.error_rate += self._policy.rate_weight * (1.0 - self.error_rate)
            if not (may_open and self._is_failing()):
                return False
            self.trip(now_s)
            self._on_trial = True
            return True
        if not self.probing:
            return False
        if ok:
            self._on_trial = False
        return self.pinged(ok, now_s)

    def pinged(self, ok: bool, now_s: float) -> bool:
        """Count the end of a ping; return True if it closed the breaker."""
        if ok:
            self._closed_at_s = now_s
            self._close()
        else:
            self._isolate(now_s)
        return ok

    @property
    def failing(self) -> bool:
        """True from a failure to the next success."""
        return not self.closed or self._failures > 0

    def _is_failing(self) -> bool:
        if self._failures >= self._policy.failures_max:
            return True
        has_enough_calls = self._calls >= self._policy.rate_calls_min
        return has_enough_calls and self.error_rate > self._policy.error_rate_max

    def trip(self, now_s: float) -> bool:
        """Open the breaker because the connection failed; return False if it was open already.

        Every call of a broken connection may report it; the first report counts.
        """
        if not self.closed:
            if self.probing:
                self._isolate(now_s)
            return False
        self.closed = False
        was_closed_long = now_s - self._closed_at_s > self._policy.memory_s
        if was_closed_long and not self._on_trial:
            self._isolation_s = 0.0
        self._isolate(now_s)
        return True

    def _isolate(self, now_s: float) -> None:
        policy = self._policy
        doubled_s = max(policy.isolation_min_s, 2.0 * self._isolation_s)
        longest_s = policy.isolation_max_s
        if self._on_trial:  # A server whose calls failed needs further time to win back its weight.
            longest_s = min(longest_s, max(policy.isolation_min_s, longest_s / 2))
        self._isolation_s = min(longest_s, doubled_s)
        self.probing = False
        self.probe_due_s = now_s + self._isolation_s

    def start_probe(self, now_s: float) -> None:
        """Note that a call or ping is probing the endpoint; the breaker is open."""
        self.probing = True
        self.probe_due_s = now_s + max(self._isolation_s, self._policy.probe_patience_s)
