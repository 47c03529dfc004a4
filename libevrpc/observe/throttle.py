"""Limit how often a line is logged: once, then after a pause with the number of its causes."""

from collections.abc import Hashable
from math import inf

from libevrpc.native import Lock


class Throttle:
    """Limits how often one kind of fault is logged. Thread-safe.

    Attributes:
        count: the faults since the last line.
        next_s: when the pause after the last line ends.
    """

    __slots__ = ("_every_s", "_lock", "count", "next_s")

    def __init__(self, every_s: float = 10.0) -> None:
        self._every_s = every_s
        self.count = 0
        self.next_s = -inf
        self._lock = Lock()

    def after_fork(self) -> None:
        """Replace the lock in a forked child: its holder may be in the parent."""
        self._lock = Lock()

    def due(self, now_s: float) -> int:
        """Count a fault; return how many there were since the last line, or 0 if none is due."""
        with self._lock:
            self.count += 1
            if now_s < self.next_s:
                return 0
            self.next_s = now_s + self._every_s
            count = self.count
            self.count = 0
            return count


class KeyedThrottle:
    """Keeps a `Throttle` for each key, such as a peer. One thread.

    Args:
        every_s: the pause between two lines for one key.
        keys_max: most keys within a pause; faults of further keys are not logged.
    """

    def __init__(self, every_s: float, keys_max: int = 32) -> None:
        self._every_s = every_s
        self._keys_max = keys_max
        self._throttles: dict[Hashable, Throttle] = {}

    def due(self, key: Hashable, now_s: float) -> int:
        """Count a fault of `key`. See `Throttle.due`."""
        if key not in self._throttles:
            if not self._make_room(now_s):
                return 0
            self._throttles[key] = Throttle(self._every_s)
        return self._throttles[key].due(now_s)

    def _make_room(self, now_s: float) -> bool:
        """Return whether one more key fits, if necessary without those whose pause has ended."""
        if len(self._throttles) >= self._keys_max:
            self._throttles = {
                key: each for key, each in self._throttles.items() if now_s < each.next_s
            }
        return len(self._throttles) < self._keys_max
