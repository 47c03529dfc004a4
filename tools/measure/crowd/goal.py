"""Find the moment at which the last of many clients has learnt something."""

import math
import threading
from collections.abc import Iterable

from libevrpc.clock import monotonic_s

GOAL_S = 150.0
"""The longest wait is the first: 10,000 clients of etcd take over a minute to connect."""


class Goal:
    """The clients that still lack a piece of news. Thread-safe."""

    def __init__(self, clients: Iterable[object] = ()) -> None:
        self.lacking = set(clients)
        self._reached = threading.Event()
        self._reached_s = 0.0
        if not self.lacking:
            self._reached.set()

    def reach(self, client: object) -> None:
        """Note that a client has the news."""
        self.lacking.discard(client)
        if not self.lacking and not self._reached.is_set():
            self._reached_s = monotonic_s()
            self._reached.set()

    def wait(self) -> float:
        """Return when the last client had it; infinity if that takes longer than GOAL_S."""
        return self._reached_s if self._reached.wait(GOAL_S) else math.inf
