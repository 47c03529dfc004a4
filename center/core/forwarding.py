"""Collect the reports of servers at a follower, and pack them for the leader."""

import math
import struct
from collections.abc import Callable, Iterator
from itertools import islice

from center.core.members import SERVERS_MAX, digest_of, is_other_session
from center.core.messages import Alive, Departure, Forward, Report, Unregistered

FIGURES = struct.Struct("<IH")
"""The `digest_of` a server's report, and its load in thousandths."""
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
PAUSE_S = 0.002
"""Shortest time between two messages. With one per server of a burst, the bus would drop some."""


class ReportBuffer:
    """Collect reports and departures of servers until they are sent to the leader.

    Attributes:
        due_s: when to send them; None: there are none.
    """

    def __init__(self) -> None:
        self._reports: dict[str, Report] = {}
        self._departures: dict[tuple[str, str], Departure] = {}
        self._forwarded: dict[str, int] = {}  # digests that the leader of `_epoch` has been sent
        self._epoch = 0
        self._soonest_s = -math.inf
        self.due_s: float | None = None

    def add_report(self, report: Report, now_s: float, repeated: bool = False) -> bool:
        """Keep the newest report of a server; return False if SERVERS_MAX servers wait.

        A registration is sent at once, a `repeated` report (see `ServerReport`) within FORWARD_S.
        """
        address = report.address
        if address not in self._reports and len(self._reports) >= SERVERS_MAX:
            return False
        self._reports[address] = report
        if not repeated:
            self._forwarded.pop(address, None)
        self._schedule(now_s + FORWARD_S if repeated else now_s)
        return True

    def note_unregistered(self, answer: Unregistered) -> None:
        """Send the next reports of these servers whole."""
        for address in _lines_of(answer.addresses):
            self._forwarded.pop(address, None)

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

    def hurry(self, now_s: float) -> None:
        """Send the waiting reports now, because they have been collected elsewhere already."""
        self._schedule(now_s)

    def pause(self, now_s: float) -> None:
        """Collect whatever arrives within PAUSE_S from now."""
        self._soonest_s = now_s + PAUSE_S

    def _schedule(self, at_s: float) -> None:
        at_s = max(at_s, self._soonest_s)
        self.due_s = at_s if self.due_s is None else min(self.due_s, at_s)

    def take(self) -> list[Forward]:
        """Remove everything and return it, in messages of limited size, departures first."""
        self.due_s = None
        forwards: list[Forward] = []
        while self._reports or self._departures:
            departures = _take_oldest(self._departures, _bytes_of_departure)
            forwards.append(Forward(_take_oldest(self._reports, _bytes_of_report), departures))
        return forwards

    def take_packed(self, epoch: int) -> list[Forward | Alive]:
        """Do what `take` does, but repeat no registration to the leader of `epoch`."""
        if epoch != self._epoch or len(self._forwarded) > 2 * SERVERS_MAX:
            self._forwarded = {}
            self._epoch = epoch
        figures = {}
        for address, report in self._reports.items():
            digest = digest_of(report)
            if self._forwarded.get(address) == digest:
                figures[address] = FIGURES.pack(digest, round(min(1.0, report.load) * 1000))
            self._forwarded[address] = digest
        for address in figures:
            del self._reports[address]
        messages: list[Forward | Alive] = [*self.take()]
        if figures:
            messages.append(Alive("\n".join(figures).encode(), b"".join(figures.values())))
        return messages


def servers_in(alive: Alive) -> Iterator[tuple[str, int, float]]:
    """Yield the address, digest and load of each server; none if the message is malformed."""
    addresses = _lines_of(alive.addresses)
    if len(alive.figures) == FIGURES.size * len(addresses):
        figures = FIGURES.iter_unpack(alive.figures)
        for address, (digest, load) in zip(addresses, figures, strict=True):
            yield address, digest, load / 1000


def _lines_of(addresses: bytes) -> list[str]:
    return addresses.decode(errors="replace").split("\n", SERVERS_MAX)


def _take_oldest[Key, Item](
    waiting: dict[Key, Item], bytes_of: Callable[[Item], int]
) -> tuple[Item, ...]:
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
