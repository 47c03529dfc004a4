"""Count the running servers that a system has removed or suspected."""

from __future__ import annotations

import math

from libevrpc.clock import monotonic_s

EVERYWHERE = "fleet.Everywhere"
"""The service that every server offers beside its own, as with health checks or reflection."""
LATE_S = 2.0
"""The removal of a stopped server may be seen this long after its next start."""


class Roster:
    """The servers that a system lists, as one more client of each service sees them."""

    def __init__(self) -> None:
        self._suspected: dict[str, bool] = {}  # of each listed server
        self._excused_until_s: dict[str, float] = {}
        self._removals = self._suspicions = 0

    def note_change(self, address: str, running: bool) -> None:
        """Note that a server starts or stops on purpose."""
        self._excused_until_s[address] = monotonic_s() + LATE_S if running else math.inf

    def note_listed(self, address: str, suspected: bool = False) -> None:
        """Note that the system lists a server."""
        if suspected and not self._suspected.get(address):
            self._suspicions += self._runs(address)
        self._suspected[address] = suspected

    def note_removed(self, address: str) -> None:
        """Note that the system no longer lists a server."""
        if self._suspected.pop(address, None) is not None:
            self._removals += self._runs(address)

    def counts(self) -> dict[str, int]:
        """Return how many servers are listed now, and the mistakes so far."""
        return {
            "listed": len(self._suspected),
            "false_removals": self._removals,
            "false_suspicions": self._suspicions,
        }

    def _runs(self, address: str) -> bool:
        return monotonic_s() > self._excused_until_s.get(address, -math.inf)
