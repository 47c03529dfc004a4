"""What a center keeps as a follower: the state of its leader, and the reports to pass on to it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import TypeVar

from center.core.events import RandomSource, Timing
from center.core.members import SERVERS_MAX, SILENT_AFTER_S, is_other_session
from center.core.messages import Departure, Forward, Report, SilentServer
from center.core.patience import Patience
from center.core.record import NO_STAMP, Stamp

__all__ = ["FollowerState", "ReportBuffer"]

PATIENCE_OVER_LEASE = 1.25
"""A follower waits for its leader at least this many times the leader's lease. Each center has its
own settings, and a leader with a longer lease must have stopped before it is replaced."""

FORWARD_ITEMS_MAX = 512
"""Most reports, and most departures, in one `Forward`."""
FORWARD_BYTES_MAX = 96 * 1024
"""Most bytes of its reports, and of its departures: both together stay below the length from which
the decoder expects a map."""
TEXT_HEAD_BYTES = 3
"""Bytes before each encoded text."""
ITEM_BYTES = 64
"""Bytes of a report or departure besides its texts."""
DEPARTURES_MAX = 1024
"""Most waiting departures. The oldest is dropped first; its server is removed when it expires."""
FORWARD_S = 0.1
"""How long a report may wait that changes nothing but the load."""

Key = TypeVar("Key")
Item = TypeVar("Item")


class FollowerState:
    """What a center knows about the leader that it follows or is about to follow.

    Attributes:
        patience: how long to wait for it.
        committed: stamp of the newest map that the leader has committed.
        silent: the silent servers of the leader's last ping.
        pinged: whether the leader has pinged since this center promised its epoch.
        lease_s: the lease of the leader; 0: unknown.
        timeout_s: when to start an election, if no ping arrives before.
        promised_to: (epoch, center, incarnation) of the last promise.
        promising: (epoch, center) of a promise that is being written.
    """

    def __init__(self, timing: Timing, rng: RandomSource, now_s: float) -> None:
        self._timing = timing
        self._rng = rng
        self.patience = Patience(timing)
        self.committed: Stamp = NO_STAMP
        self.silent: tuple[SilentServer, ...] = ()
        self.pinged = False
        self.lease_s = 0.0
        self.timeout_s = now_s
        self.promised_to: tuple[int, int, int] | None = None
        self.promising: tuple[int, int] | None = None

    @property
    def lease_is_longer(self) -> bool:
        """Whether the leader's lease is longer than that of this center.

        If the connection to it was cut, this center closes it by its own settings. The leader may
        still claim to lead then.
        """
        return self.lease_s > self._timing.lease_s

    def restart_timeout(self, now_s: float) -> None:
        """Wait again for the next ping, for longer than the leader's lease."""
        timing = self._timing
        jitter = 1 + timing.patience_jitter * self._rng.random()
        patience_s = self.patience.span_s(now_s)
        self.timeout_s = now_s + jitter * max(patience_s, PATIENCE_OVER_LEASE * self.lease_s)

    def note_ping(self, committed: Stamp, silent: tuple[SilentServer, ...]) -> None:
        """Keep what a ping says about the map and the servers."""
        self.committed = max(committed, self.committed)
        self.silent = silent
        self.pinged = True

    def ages_s(self, addresses: Iterable[str]) -> dict[str, float]:
        """Return how long each server has been silent, as the last ping shows.

        Servers that it does not list had reported within the last SILENT_AFTER_S.
        """
        listed = {each.address: each.age_s for each in self.silent}
        return {address: listed.get(address, SILENT_AFTER_S) for address in addresses}


class ReportBuffer:
    """Collect reports and departures of servers until they are sent to the leader.

    Attributes:
        due_s: when to send them; None: there are none.
    """

    def __init__(self) -> None:
        self._reports: dict[str, Report] = {}
        self._departures: dict[tuple[str, str], Departure] = {}
        self._forwarded: dict[str, tuple[object, ...]] = {}
        self.due_s: float | None = None

    def add_report(self, report: Report, now_s: float) -> bool:
        """Keep the newest report of a server; return False if SERVERS_MAX servers wait.

        A registration is sent at once, a report that changes only the load within FORWARD_S.
        """
        address = report.address
        if address not in self._reports and len(self._reports) >= SERVERS_MAX:
            return False
        self._reports[address] = report
        registration = (
            report.services,
            report.weight,
            report.draining,
            report.tags,
            report.session,
        )
        is_new = self._forwarded.get(address) != registration
        if is_new:
            self._forwarded.pop(address, None)
            self._forwarded[address] = registration
            if len(self._forwarded) > SERVERS_MAX:
                del self._forwarded[next(iter(self._forwarded))]
        self._schedule(now_s if is_new else now_s + FORWARD_S)
        return True

    def add_departure(self, departure: Departure, now_s: float) -> None:
        """Keep a departure, and drop a waiting report of the same session."""
        address, session = departure.address, departure.session
        waiting = self._reports.get(address)
        if waiting is None or not is_other_session(session, waiting.session):
            self._reports.pop(address, None)
            self._forwarded.pop(address, None)
        self._departures[address, session] = departure
        if len(self._departures) > DEPARTURES_MAX:
            del self._departures[next(iter(self._departures))]
        self._schedule(now_s)

    def _schedule(self, at_s: float) -> None:
        self.due_s = at_s if self.due_s is None else min(self.due_s, at_s)

    def take(self) -> list[Forward]:
        """Remove everything and return it, in messages of limited size, departures first."""
        self.due_s = None
        forwards: list[Forward] = []
        while self._reports or self._departures:
            departures = _take_oldest(self._departures, _bytes_of_departure)
            forwards.append(Forward(_take_oldest(self._reports, _bytes_of_report), departures))
        return forwards


def _take_oldest(waiting: dict[Key, Item], bytes_of: Callable[[Item], int]) -> tuple[Item, ...]:
    """Remove as many of the oldest items as fit into one message, at least one."""
    taken: list[Item] = []
    room = FORWARD_BYTES_MAX
    for item in islice(waiting.values(), FORWARD_ITEMS_MAX):
        room -= bytes_of(item)
        if taken and room < 0:
            break
        taken.append(item)
    for key in list(islice(waiting, len(taken))):
        del waiting[key]
    return tuple(taken)


def _bytes_of(*texts: str) -> int:
    return ITEM_BYTES + sum(TEXT_HEAD_BYTES + len(text.encode()) for text in texts)


def _bytes_of_departure(departure: Departure) -> int:
    return _bytes_of(departure.address, departure.session)


def _bytes_of_report(report: Report) -> int:
    return _bytes_of(report.address, report.session, *report.services, *report.tags)
