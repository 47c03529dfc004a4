"""Decide from the servers' reports when the slots of a service with a declared key should move.

A move saves and loads state. So a server must be busy, and above its share of the load for a while
and beyond chance. `key_moves.py` then chooses the slots.

An estimate near a threshold would cross it at some random later time. So an excess is judged
strictly only while it is new; one that has been tolerated for minutes has to be far larger.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from center.core.costs import DEVIATIONS, FULL_LOAD
from center.core.evidence import Evidence
from center.core.key_moves import SLACK, TOLERANCE, Move, Share, evening_moves
from center.core.weights import ServerWeight
from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.cluster.slot_loads import PERIOD_S, SlotLoads

__all__ = ["LoadWatch"]

LOOK_S = 3.0
"""How often the reports are read. It is less than PERIOD_S, so that no period is missed."""
TRANSIT_S = 2.0
"""A period may have ended this long before the leader can read it."""
PERIODS_MIN, PERIODS_MAX = 5, 24
"""An estimate covers so many periods. Their scatter counts as chance, so an excess in all but one
of PERIODS_MIN is still within DEVIATIONS."""
BUSY, BUSY_FOR_LONG = 0.5, 0.7
"""The utilisation from which a new excess moves slots, and that for an old excess."""
CALM = 0.4
"""A server with less gives no slots away, even while others do."""
WIDE_TOLERANCE = 1.25
"""Replaces TOLERANCE for an old excess, and where no slot is hot, so that many would have to move.
A few thousand evenly used keys differ by more than TOLERANCE through their hashes alone."""
HOT = 0.05
"""A slot with this part of its server's load is hot."""
FAILED_MAX = 0.5
"""A full server's failed calls count as load up to this share, since they may have other causes."""
CALLS_MIN = 8
"""A slot with fewer calls may be listed by chance, so it counts like the unlisted ones."""
MOVES_MAX, MOVES_S = KEY_SLOTS // 3, 60.0
"""Most moves within this time. They suffice to give a slot one of three servers to itself."""
STAY_S = 120.0
"""A slot that has moved stays for this long."""
RETRY_S = 15.0
"""The pause after a search that has found no useful move."""


class _Period(NamedTuple):
    """A report, and what the leader knew of its server at the time.

    Attributes:
        demand: the multiple of the reported work that was asked of the server.
        load, noise: that work in a second, and its standard deviation.
    """

    loads: SlotLoads
    utilisation: float
    demand: float
    load: float
    noise: float

    @classmethod
    def of(cls, loads: SlotLoads, evidence: Evidence) -> _Period:
        """Add the calls that a full server has failed. It cannot tell their slots."""
        failed = min(FAILED_MAX, evidence.fault_share) if evidence.load >= FULL_LOAD else 0.0
        demand = 1.0 / (1.0 - failed)
        noise = loads.noise_us / loads.span_us
        return cls(loads, evidence.load, demand, demand * loads.load, demand * noise)


class _Estimate(NamedTuple):
    """The load of a server over some periods, with its standard deviation."""

    periods: Sequence[_Period]
    load: float
    deviation: float
    utilisation: float

    @classmethod
    def of(cls, periods: Sequence[_Period]) -> _Estimate:
        """Sum up at least two periods."""
        count, loads = len(periods), [each.load for each in periods]
        mean = sum(loads) / count
        scatter = math.sqrt(sum((each - mean) ** 2 for each in loads) / (count - 1) / count)
        utilisation = sum(each.utilisation for each in periods) / count
        return cls(periods, mean, max(scatter, _noise_of(periods)), utilisation)

    def slots(self, owned: Sequence[int]) -> dict[int, float]:
        """Return the load of each slot. Those without enough calls share the rest evenly."""
        calls, loads = Counter[int](), Counter[int]()
        for period in self.periods:
            for slot, slot_calls, work_us in period.loads.busiest():
                calls[slot] += slot_calls
                loads[slot] += round(work_us * period.demand)
        span_us = sum(each.loads.span_us for each in self.periods)
        known = {slot: loads[slot] / span_us for slot in owned if calls[slot] >= CALLS_MIN}
        rest = max(0.0, self.load - sum(known.values())) / (len(owned) - len(known) or 1)
        return dict.fromkeys(owned, rest) | known


def _noise_of(periods: Sequence[_Period]) -> float:
    """Return the standard deviation of the mean load that independent calls would have."""
    return math.hypot(*[each.noise for each in periods]) / len(periods)


def _present(periods: Sequence[_Period]) -> _Estimate:
    """Return the estimate over many periods, or over the last ones if the load has changed."""
    long, short = _Estimate.of(periods[-PERIODS_MAX:]), _Estimate.of(periods[-PERIODS_MIN:])
    # The noise is that of the long time: a few periods with few calls by chance would seem exact.
    noise = _noise_of(long.periods) * math.sqrt(len(long.periods) / PERIODS_MIN)
    return long if abs(long.load - short.load) <= DEVIATIONS * noise else short


class LoadWatch:
    """The recent loads of the servers of one service, and the limits of its moves.

    Attributes:
        look_s: when to call `look` next.
        over: the servers for which to call `moves`.
    """

    def __init__(self) -> None:
        self.look_s = -math.inf
        self.over: list[str] = []
        self._periods: dict[str, deque[_Period]] = {}
        self._servers: Mapping[str, ServerWeight] = {}
        self._present: dict[str, _Estimate] = {}
        self._scales: dict[str, float] = {}
        self._planned: dict[str, float] = {}  # the loads that the last moves were to leave
        self._expected: dict[str, float] = {}  # the same, of each server since its last move
        self._search_s = -math.inf
        self._moved_s: dict[int, float] = {}  # by slot

    def restart(self, servers: Iterable[str], now_s: float) -> None:
        """Forget the loads of the servers whose slots have changed."""
        self._expected = {a: each for a, each in self._expected.items() if a in self._periods}
        for address in servers:
            self._periods.pop(address, None)
            self._expected[address] = self._planned.get(address, 0.0)
        self._planned, self.over = {}, []
        self.look_s = now_s + PERIOD_S + TRANSIT_S

    def look(
        self,
        servers: Mapping[str, ServerWeight],
        alone: Collection[str],
        loads_of: Callable[[str], SlotLoads | None],
        now_s: float,
    ) -> None:
        """Read the reports of the servers with slots, of which those that are `alone` have one."""
        self.look_s, self._servers, self.over = now_s + LOOK_S, servers, []
        earlier, self._periods = self._periods, {}
        for address, known in servers.items():
            if known.adapts and (loads := loads_of(address)) and loads.span_us:
                periods = earlier.get(address) or deque(maxlen=2 * PERIODS_MAX)
                if not periods or periods[-1].loads.number != loads.number:
                    periods.append(_Period.of(loads, known.rating.evidence))
                self._periods[address] = periods
        is_busy = any(each[-1].utilisation >= BUSY for each in self._periods.values())
        is_known = all(len(each) >= PERIODS_MIN for each in self._periods.values())
        if not (is_busy and is_known and now_s >= self._search_s):
            return
        self._present = present = {a: _present(list(each)) for a, each in self._periods.items()}
        weights = {address: servers[address].rating.configured for address in present}
        self._scales = scales = _scales(present, weights)
        scaled = {address: each.load * scales[address] for address, each in present.items()}
        level = _level(scaled, weights, [each for each in alone if each in present])
        self.over = [
            address
            for address, each in present.items()
            if address not in alone
            and self._is_over(address, each, level * weights[address] / scales[address])
        ]

    def moves(
        self, owned: Mapping[str, list[int]], now_s: float
    ) -> tuple[list[Move], dict[str, float]]:
        """Return the moves to make now, and each server's load as a multiple of its share.

        Args:
            owned: the slots of each server.
            now_s: the time.
        """
        over, self.over, self._search_s = self.over, [], now_s + RETRY_S
        shares = {a: self._share_of(a, owned[a]) for a in self._present if owned.get(a)}
        loads = {address: each.load for address, each in shares.items()}
        if not any(map(loads.get, over)):
            return [], {}
        level = sum(loads.values()) / sum(each.weight for each in shares.values())
        for address, each in shares.items():
            # A server that fails its calls at once, or whose handlers hang, reports little work.
            is_full = self._present[address].utilisation >= FULL_LOAD
            is_failing = self._servers[address].rating.health.value < 1.0
            each.takes = each.load > level * each.weight or not (is_full or is_failing)
        self._moved_s = {
            slot: at_s for slot, at_s in self._moved_s.items() if now_s < at_s + STAY_S
        }
        moves = evening_moves(list(shares.values()), self._moved_s)
        relieved = (shares[each] for each in over if each in shares)
        if not any(
            len(e.slots) == 1 or e.load < (1.0 - SLACK) * loads[e.address] for e in relieved
        ):
            return [], {}
        del moves[MOVES_MAX - sum(now_s < at_s + MOVES_S for at_s in self._moved_s.values()) :]
        self._planned = {
            address: each.load / self._scales[address]
            for address, each in shares.items()
            if moves and self._moved_s.keys().isdisjoint(each.slots)  # else more may follow
        }
        self._moved_s |= {move.slot: now_s for move in moves}
        return moves, {address: loads[address] / e.weight / level for address, e in shares.items()}

    def _share_of(self, address: str, owned: list[int]) -> Share:
        estimate, scale = self._present[address], self._scales[address]
        return Share(
            address,
            self._servers[address].rating.configured,
            {slot: load * scale for slot, load in estimate.slots(owned).items()},
            margin=DEVIATIONS / 2.0 * estimate.deviation * scale,
            gives=estimate.utilisation >= CALM,
        )

    def _is_over(self, address: str, now: _Estimate, share: float) -> bool:
        """Return whether a server's load exceeds its share by enough to move slots."""
        certain = now.load - DEVIATIONS * now.deviation
        if certain <= TOLERANCE * share or now.utilisation < BUSY:
            return False
        is_new = certain > self._expected.get(address, 0.0)
        if len(earlier := list(self._periods[address])[:-PERIODS_MAX]) >= PERIODS_MIN:
            was = _Estimate.of(earlier)
            chance = DEVIATIONS * math.hypot(now.deviation, was.deviation)
            is_new = now.load - chance > (1.0 + SLACK) * was.load
        last = now.periods[-1].loads
        has_hot_slot = any(work_us >= HOT * last.work_us for _, _, work_us in last.busiest())
        if certain > WIDE_TOLERANCE * share:
            return is_new or now.utilisation >= BUSY_FOR_LONG
        return is_new and has_hot_slot


def _level(loads: Mapping[str, float], weights: Mapping[str, float], alone: list[str]) -> float:
    """Return the even load of a weight of 1, without the servers that one slot keeps above it."""
    load, weight = sum(loads.values()), sum(weights.values())
    for address in sorted(alone, key=lambda each: -loads[each] / weights[each]):
        if loads[address] * weight > load * weights[address] * (1.0 + SLACK):
            load -= loads[address]
            weight -= weights[address]
    return load / weight


def _scales(present: Mapping[str, _Estimate], weights: Mapping[str, float]) -> dict[str, float]:
    """Return for each server the factor that makes its handlers' time comparable.

    A server may have a higher weight because it is faster. Its shorter calls must not count twice,
    so they are scaled up to those of the lowest weight, but by no more than the weights differ.
    """
    calls, work_us = Counter[float](), Counter[float]()
    for address, estimate in present.items():
        calls[weights[address]] += sum(each.loads.calls for each in estimate.periods)
        work_us[weights[address]] += sum(each.loads.work_us for each in estimate.periods)
    call_us = {weight: (work_us[weight] or 1) / (calls[weight] or 1) for weight in calls}
    low = min(call_us, default=1.0)
    return {a: min(w / low, max(1.0, call_us[low] / call_us[w])) for a, w in weights.items()}
