"""Remember recent events, and find the newest ones without looking at the others."""

import math
import threading
from collections import OrderedDict
from itertools import takewhile

from center.core.members import SERVERS_MAX

RECENT_S = 60.0
"""How long a center remembers that a server has deregistered, so that the other centers can tell
an orderly stop from a crash."""


class Recent[Key]:
    """When something last happened to each key, for the latest SERVERS_MAX keys. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._times_s: OrderedDict[Key, float] = OrderedDict()

    def note(self, key: Key, at_s: float) -> None:
        """Note an event, unless a later one of this key is known."""
        with self._lock:
            if at_s > self.time_of(key):
                self._times_s[key] = at_s
                self._times_s.move_to_end(key)
            if len(self._times_s) > SERVERS_MAX:
                self._times_s.popitem(last=False)

    def time_of(self, key: Key) -> float:
        """Return the time of a key's event; minus infinity without one."""
        return self._times_s.get(key, -math.inf)

    def since(self, oldest_s: float) -> dict[Key, float]:
        """Return the events from that time on, provided that all were noted in order."""
        with self._lock:
            newest_first = reversed(self._times_s.items())
            return dict(takewhile(lambda event: event[1] >= oldest_s, newest_first))

    def expire(self, now_s: float) -> None:
        """Forget the first events, as long as they are older than RECENT_S."""
        with self._lock:
            while next(iter(self._times_s.values()), now_s) < now_s - RECENT_S:
                self._times_s.popitem(last=False)
