"""The servers that have left their services, and whether they stopped or crashed."""

import math
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from center.monitoring.pacing import paced
from center.monitoring.recent import RECENT_S, Recent
from center.monitoring.rows import LEFT, LOST, STOPPED, SUSPECT, RowChange, services_of, state_of

DEPARTED_S = 900.0
"""How long a server that has left is shown, if its service has other servers."""
ORPHANED_S = 86_400.0
"""How long it is shown if it has none."""
DEPARTED_MAX = 10_000
"""Most departures that a sweep keeps; those of services with other servers are dropped first."""
SWEEP_S, SURPLUS_MAX = 60.0, 1000
"""A sweep looks at all departures, so it waits for this long, or for so many beyond the limit."""

Key = tuple[str, str]
"""A service and an address."""


class Departed(NamedTuple):
    """How and when a server left a service."""

    state: str
    at_s: float


class Departure(NamedTuple):
    """A server that has STOPPED or was LOST, and may have returned since."""

    service: str
    address: str
    state: str
    age_s: float
    has_returned: bool = False


@dataclass(slots=True)
class End:
    """How a server has left. LEFT becomes STOPPED if it deregistered after `since_s`, or LOST."""

    key: Key
    state: str
    at_s: float
    since_s: float


class Departures:
    """The servers that have left their services. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._departed: dict[Key, Departed] = {}
        self._unexplained: set[Key] = set()  # their goodbyes may still arrive
        self._noted: Recent[Key] = Recent()
        self._goodbyes: Recent[str] = Recent()
        self._returns: Recent[str] = Recent()  # what a center knows from before is void
        self._latest_s = self._swept_s = -math.inf
        self._absences: deque[End] = deque(maxlen=DEPARTED_MAX)  # of servers that have returned
        self._ends: deque[End] = deque(maxlen=DEPARTED_MAX)  # which `note` has returned
        self._suspects: dict[Key, float] = {}

    def copy(self) -> dict[Key, Departed]:
        """Return the departures by service and address."""
        with self._lock:
            return self._departed.copy()

    def history(self, now_s: float) -> list[Departure]:
        """Return the departures whose reason is known, with the suspects as lost servers."""
        with self._lock:
            gone = [(key, *each, False) for key, each in self._departed.items()]
            gone += [(key, LOST, at_s, False) for key, at_s in self._suspects.items()]
            gone += [(each.key, each.state, each.at_s, True) for each in self._absences]
        return [
            Departure(*key, state, now_s - at_s, has_returned)
            for key, state, at_s, has_returned in paced(gone)
            if state != LEFT and now_s - at_s < DEPARTED_S
        ]

    def within(self, span_s: float, now_s: float) -> dict[Key, Departed]:
        """Return the departures of the last `span_s`."""
        oldest_s = now_s - span_s
        keys: Iterable[Key] = self._noted.since(oldest_s) if span_s < RECENT_S else self.copy()
        found = ((key, self._departed.get(key)) for key in paced(keys))
        return {key: each for key, each in found if each is not None and each.at_s > oldest_s}

    def note(self, changes: Iterable[RowChange], now_s: float) -> dict[str, End]:
        """Note who has left a service or has returned; return the ends of the removed servers."""
        ends = {}
        for address, was, now in paced(changes):
            offered = set(services_of(now) if now else ())
            with self._lock:
                for service in services_of(was) if was else ():
                    if service not in offered:
                        self._suspects.pop((service, address), None)
                        self._put((service, address), Departed(STOPPED if now else LEFT, now_s))
                since_s = self._returns.time_of(address)
                if now is None:
                    ends[address] = End(("", address), LEFT, now_s, since_s)
                    self._ends.append(ends[address])
                for key in [(service, address) for service in offered]:
                    if (departed := self._departed.pop(key, None)) and was is None:
                        self._absences.append(End(key, *departed, since_s))
                        self._returns.note(address, now_s)
                    if now is not None and state_of(now) == SUSPECT:
                        self._suspects.setdefault(key, now_s)
                    elif key in self._suspects:
                        self._absences.append(End(key, LOST, self._suspects.pop(key), now_s))
        return ends

    def add(self, service: str, address: str, departed: Departed) -> None:
        """Take a departure that another center has seen, unless this one knows better."""
        with self._lock:
            own = self._departed.get((service, address))
            current = departed.at_s > self._returns.time_of(address)
            if current and own is None:
                self._put((service, address), departed)
            elif current and departed.state == STOPPED:
                self._departed[service, address] = departed

    def _put(self, key: Key, departed: Departed) -> None:
        self._departed[key] = departed
        self._unexplained.add(key)
        self._latest_s = max(self._latest_s, departed.at_s)  # keeps `_noted` in order
        self._noted.note(key, self._latest_s)

    def settle(self, goodbyes: Mapping[str, float], asked_s: float) -> None:
        """Decide who has stopped, given the new goodbyes that all centers had at `asked_s`."""
        for address, at_s in paced(goodbyes.items()):
            self._goodbyes.note(address, at_s)
        with self._lock:
            unexplained, self._unexplained = self._unexplained, set()
            for absence in (each for each in (*self._absences, *self._ends) if each.state == LEFT):
                since_s = max(absence.since_s, absence.at_s - RECENT_S)
                if self._goodbyes.time_of(absence.key[1]) > since_s:
                    absence.state = STOPPED
                elif absence.at_s <= asked_s:
                    absence.state = LOST
            while self._ends and self._ends[0].state != LEFT:
                self._ends.popleft()
            while self._absences and asked_s - self._absences[0].at_s >= DEPARTED_S:
                self._absences.popleft()
        for key in paced(unexplained):
            with self._lock:
                self._settle(key, asked_s)

    def _settle(self, key: Key, asked_s: float) -> None:
        departed = self._departed.get(key)
        if departed is None or departed.state == STOPPED:
            return
        address, at_s = key[1], departed.at_s
        since_s = max(at_s - RECENT_S, self._returns.time_of(address))
        if since_s < self._goodbyes.time_of(address) <= at_s:
            self._departed[key] = Departed(STOPPED, at_s)
            return
        if departed.state == LEFT and at_s <= asked_s:
            self._departed[key] = Departed(LOST, at_s)
        if asked_s - at_s < RECENT_S:
            self._unexplained.add(key)

    def expire(self, offered: Callable[[str], bool], now_s: float) -> None:
        """Forget old departures; `offered` returns whether a service still has a server."""
        for recent in (self._noted, self._goodbyes, self._returns):
            recent.expire(now_s)
        if now_s - self._swept_s >= SWEEP_S or len(self._departed) > DEPARTED_MAX + SURPLUS_MAX:
            self._swept_s = now_s
            self._sweep(offered, now_s)

    def _sweep(self, offered: Callable[[str], bool], now_s: float) -> None:
        held = self.copy()
        ends_s = {
            key: each.at_s + (DEPARTED_S if offered(key[0]) else ORPHANED_S)
            for key, each in paced(held.items())
        }
        surplus = len(ends_s) - DEPARTED_MAX
        for rank, key in enumerate(paced(sorted(ends_s, key=ends_s.__getitem__))):
            if rank >= surplus and ends_s[key] > now_s:
                break
            with self._lock:
                if self._departed.get(key) is held[key]:
                    del self._departed[key]
