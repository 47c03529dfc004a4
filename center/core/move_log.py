"""Keep the recent moves of slots of the services with a declared key, for their pages."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

KEPT_MAX, KEPT_PER_SERVICE_MAX = 512, 32
NAMED_MAX = 4
"""Most givers, and takers, that an entry names."""
SAME_S = 3.0
"""Moves with the same reason make one entry if they are this close, as in a slow start."""


class LoggedMove(NamedTuple):
    """The slots that have moved for one reason. One server beyond NAMED_MAX stands for the rest."""

    service: str
    reason: str
    at_s: float
    slots: int = 0
    givers: tuple[str, ...] = ()
    takers: tuple[str, ...] = ()


class MoveLog:
    """The moves of one leader.

    Attributes:
        entries: the newest first. The tuple is replaced, so any thread may read it.
    """

    def __init__(self) -> None:
        self.entries: tuple[LoggedMove, ...] = ()

    def add(
        self,
        service: str,
        moves: Mapping[tuple[str, str], int],
        reason_of: Callable[[str, str], str],
        now_s: float,
    ) -> None:
        """Note the moves of one map: sets of slots, by their former owner and the next one."""
        own = [each for each in self.entries if each.service == service]
        recent = {each.reason: each for each in own if now_s < each.at_s + SAME_S}
        for (giver, taker), slots in moves.items():
            reason = reason_of(giver, taker)
            entry = recent.get(reason) or LoggedMove(service, reason, now_s)
            recent[reason] = entry._replace(
                at_s=now_s,
                slots=entry.slots + slots.bit_count(),
                givers=tuple(sorted({giver, *entry.givers})[: NAMED_MAX + 1]),
                takers=tuple(sorted({taker, *entry.takers})[: NAMED_MAX + 1]),
            )
        own = [*recent.values(), *(each for each in own if now_s >= each.at_s + SAME_S)]
        own.sort(key=lambda each: (-each.at_s, -each.slots))
        others = (each for each in self.entries if each.service != service)
        self.entries = (*own[:KEPT_PER_SERVICE_MAX], *others)[:KEPT_MAX]
