"""Decide from the servers' reports when the slots of a service with a declared key should move.

A move saves and loads state. So the servers must be busy, and one must be far from its share of the
load for a while and beyond chance. `key_moves.py` then chooses the slots.

An estimate near a threshold would cross it at some random later time. So an excess is judged
strictly only while it is new; one that has been tolerated for minutes has to be far larger.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from statistics import median_high
from typing import NamedTuple

from center.core.costs import DEVIATIONS, FULL_LOAD
from center.core.evidence import Evidence
from center.core.key_moves import SLACK, TOLERANCE, Move, ServerLoad, balancing_moves
from center.core.weights import ServerWeight
from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.cluster.slot_loads import PERIOD_S, SlotLoads

__all__ = ["LoadWatch"]

LOOK_S = 3.0
"""How often the reports are read. It is less than PERIOD_S, so that no period is missed."""
PAUSE_S = PERIOD_S + 2.0
"""After a move, no report is read for this long. The next period then lies mostly after it."""
PERIODS_MIN, PERIODS_MAX = 5, 24
"""An estimate covers so many periods. Their scatter counts as chance, so a burst that is shorter
than PERIODS_MIN periods moves nothing."""
BUSY, BUSY_FOR_LONG = 0.5, 0.7
"""The utilisation from which a new excess moves slots, and that for an old excess."""
CALM = 0.4
"""A server with less gives no slots away, even while others do."""
WIDE_TOLERANCE = 1.25
"""Replaces TOLERANCE for an old excess, and where no slot is hot, so that many would have to move.
A few thousand evenly used keys differ by more than TOLERANCE through their hashes alone."""
UNDER = 0.6
"""A server with less of its share gets slots, even if each other one has only a little too much."""
HOT = 0.05
"""A slot with this part of its server's load is hot."""
FAILED_MAX = 0.5
"""A full server's failed calls count as load up to this share, since they may have other causes."""
CALLS_MIN = 8
"""A slot with fewer calls may be listed by chance, so it counts like the unlisted ones."""
MOVES_MAX, MOVES_S = KEY_SLOTS // 3, 60.0
"""Most moves within this time. They suffice to give a slot one of three servers to itself."""
STAY_S = 120.0
"""A slot that has moved stays for this long, unless a further hot slot needs its server."""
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
        """Add the calls that a full server has failed, of which it cannot tell the slots."""
        failed = min(FAILED_MAX, evidence.fault_share) if evidence.load >= FULL_LOAD else 0.0
        demand = 1.0 / (1.0 - failed)
        noise = loads.noise_us / loads.span_us
        # A server whose hot key waits for workers has no room for it, however many are idle.
        utilisation = evidence.load * (
            1.0 + loads.held_back_us / max(1, loads.work_us - loads.held_back_us)
        )
        return cls(loads, min(1.0, utilisation), demand, demand * loads.load, demand * noise)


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


def _estimate_of_now(periods: Sequence[_Period]) -> _Estimate:
    """Return the estimate over many periods, or over the last ones if the load has changed."""
    long, short = _Estimate.of(periods[-PERIODS_MAX:]), _Estimate.of(periods[-PERIODS_MIN:])
    # The noise is that of the long time: a few periods with few calls by chance would seem exact.
    noise = _noise_of(long.periods) * math.sqrt(len(long.periods) / PERIODS_MIN)
    return long if abs(long.load - short.load) <= DEVIATIONS * noise else short


class LoadWatch:
    """The recent loads of the servers of one service, and the limits of its moves.

    Attributes:
        look_s: when to call `look` next.
        uneven: the servers that are far from their share. If there are any, call `moves`.
    """

    def __init__(self) -> None:
        self.look_s = -math.inf
        self.uneven: list[str] = []
        self._periods: dict[str, deque[_Period]] = {}
        self._servers: Mapping[str, ServerWeight] = {}
        self._estimates: dict[str, _Estimate] = {}
        self._scales: dict[str, float] = {}
        self._search_s = -math.inf
        self._moved_s: dict[int, float] = {}  # by slot

    def restart(self, servers: Iterable[str], now_s: float) -> None:
        """Forget the loads of the servers whose slots have changed."""
        for address in servers:
            self._periods.pop(address, None)
        self.uneven = []
        self.look_s = now_s + PAUSE_S

    def look(
        self,
        servers: Mapping[str, ServerWeight],
        alone: Collection[str],
        loads_of: Callable[[str], SlotLoads | None],
        now_s: float,
    ) -> None:
        """Read the reports of the servers with slots, of which those that are `alone` have one."""
        self.look_s, self._servers, self.uneven = now_s + LOOK_S, servers, []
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
        estimates = {a: _estimate_of_now(list(each)) for a, each in self._periods.items()}
        weights = {address: servers[address].rating.configured for address in estimates}
        self._estimates, self._scales = estimates, _scales(estimates, weights)
        scaled = {address: each.load * self._scales[address] for address, each in estimates.items()}
        level = _level(scaled, weights, [each for each in alone if each in estimates])
        usual = median_high(each.utilisation for each in estimates.values())
        for address in estimates:
            share = level * weights[address] / self._scales[address]
            is_over = address not in alone and self._is_over(address, share)
            if is_over or self._is_under(address, share, usual):
                self.uneven.append(address)

    def _is_over(self, address: str, share: float) -> bool:
        """Return whether a server's load exceeds its share by enough to move slots."""
        now = self._estimates[address]
        certain = now.load - DEVIATIONS * now.deviation
        if certain <= TOLERANCE * share or now.utilisation < BUSY:
            return False
        if certain > WIDE_TOLERANCE * share:
            return now.utilisation >= BUSY_FOR_LONG or self._has_changed(address)
        last = now.periods[-1].loads
        has_hot_slot = any(work_us >= HOT * last.work_us for _, _, work_us in last.busiest())
        return has_hot_slot and self._has_changed(address)

    def _is_under(self, address: str, share: float, usual_utilisation: float) -> bool:
        """Return whether a server has far too little, as when its hot key has cooled."""
        now = self._estimates[address]
        if now.load + DEVIATIONS * now.deviation >= UNDER * share or usual_utilisation < BUSY:
            return False
        is_empty = now.load < UNDER / 2.0 * share
        return (is_empty and usual_utilisation >= BUSY_FOR_LONG) or self._has_changed(address)

    def _has_changed(self, address: str) -> bool:
        """Return whether a server's load differs from that of the minutes before, or may."""
        earlier = list(self._periods[address])[:-PERIODS_MAX]
        if len(earlier) < PERIODS_MIN:
            return True
        now, was = self._estimates[address], _Estimate.of(earlier)
        chance = DEVIATIONS * math.hypot(now.deviation, was.deviation)
        return abs(now.load - was.load) > chance + SLACK * was.load

    def moves(
        self, owned: Mapping[str, list[int]], now_s: float
    ) -> tuple[list[Move], dict[str, float]]:
        """Return the moves to make now, and each server's load as a multiple of its share.

        Args:
            owned: the slots of each server.
            now_s: the time.
        """
        servers = {a: self._load_of(a, owned[a]) for a in self._estimates if owned.get(a)}
        uneven = [servers[each] for each in self.uneven if each in servers]
        self.uneven, self._search_s = [], now_s + RETRY_S
        total = sum(each.load for each in servers.values())
        if not total:
            return [], {}
        level = total / sum(each.weight for each in servers.values())
        ratios = {address: each.load / each.weight / level for address, each in servers.items()}
        only_fills = all(ratios[each.address] < UNDER for each in uneven)
        for address, each in servers.items():
            # A server that fails its calls at once, or whose handlers hang, reports little work.
            is_full = self._estimates[address].utilisation >= FULL_LOAD
            is_failing = self._servers[address].rating.health.value < 1.0
            each.takes = ratios[address] > 1.0 or not (is_full or is_failing)
            if only_fills:  # All others give a little, however uncertain their own excess is.
                each.takes &= each in uneven
                each.margin = 0.0
        self._moved_s = {
            slot: at_s for slot, at_s in self._moved_s.items() if now_s < at_s + STAY_S
        }
        moves = balancing_moves(list(servers.values()), self._moved_s)
        changes = (abs(e.load / e.weight / level - ratios[e.address]) for e in uneven)
        has_isolated = any(len(e.slots) == 1 < len(owned[e.address]) for e in uneven)
        if not has_isolated and max(changes, default=0.0) < SLACK:
            return [], {}
        del moves[MOVES_MAX - sum(now_s < at_s + MOVES_S for at_s in self._moved_s.values()) :]
        self._moved_s |= {move.slot: now_s for move in moves}
        return moves, ratios

    def _load_of(self, address: str, owned: list[int]) -> ServerLoad:
        estimate, scale = self._estimates[address], self._scales[address]
        return ServerLoad(
            address,
            self._servers[address].rating.configured,
            {slot: load * scale for slot, load in estimate.slots(owned).items()},
            margin=DEVIATIONS / 2.0 * estimate.deviation * scale,
            gives=estimate.utilisation >= CALM,
        )


def _level(loads: Mapping[str, float], weights: Mapping[str, float], alone: list[str]) -> float:
    """Return the even load of a weight of 1, without the servers that one slot keeps above it."""
    load, weight = sum(loads.values()), sum(weights.values())
    for address in sorted(alone, key=lambda each: -loads[each] / weights[each]):
        if loads[address] * weight > load * weights[address] * (1.0 + SLACK):
            load -= loads[address]
            weight -= weights[address]
    return load / weight


def _scales(estimates: Mapping[str, _Estimate], weights: Mapping[str, float]) -> dict[str, float]:
    """Return for each server the factor that makes its handlers' time comparable.

    A server may have a higher weight because it is faster. Its shorter calls must not count twice,
    so they are scaled up to those of the lowest weight, but by no more than the weights differ.
    """
    calls, work_us = Counter[float](), Counter[float]()
    for address, estimate in estimates.items():
        calls[weights[address]] += sum(each.loads.calls for each in estimate.periods)
        work_us[weights[address]] += sum(each.loads.work_us for each in estimate.periods)
    call_us = {weight: (work_us[weight] or 1) / (calls[weight] or 1) for weight in calls}
    low = min(call_us, default=1.0)
    return {a: min(w / low, max(1.0, call_us[low] / call_us[w])) for a, w in weights.items()}
