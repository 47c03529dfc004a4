"""Decide from the servers' reports when the slots of a service with a declared key should move.

A move saves and loads state. So the servers must be busy, and one must be far from its share of the
load for a while and beyond chance. `key_moves.py` then chooses the slots.

An estimate near a threshold would cross it at some random later time. So slots move only for
some minutes after a change: a jump in the load of any server, or a drift from where it was left.
"""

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

LOOK_S = 3.0
"""How often the reports are read. It is less than PERIOD_S, so that no period is missed."""
PAUSE_S = PERIOD_S + 2.0
"""After a move, no report is read for this long. The next period then lies mostly after it."""
PERIODS_MIN, PERIODS_MAX = 5, 24
"""An estimate covers so many periods. Their scatter counts as chance, so a burst that is shorter
than PERIODS_MIN periods moves nothing."""
AWAKE_S = 210.0
"""Slots may move for this long after a change. It covers PERIODS_MAX, and STAY_S after a move."""
CHANGE_DEVIATIONS = 5.0
"""A change needs more than DEVIATIONS, since all servers are tested for it for ever."""
DRIFT = 0.2
"""A slow change of a server's load by this share counts like a sudden one."""
BUSY = 0.5
"""The utilisation from which an uneven load moves slots."""
CALM = 0.4
"""A server with less gives no slots away, even while others do."""
WIDE_TOLERANCE = 1.25
"""Replaces TOLERANCE where no slot is hot, so that many would have to move.
A few thousand evenly used keys differ by more than TOLERANCE through their hashes alone."""
OVER = 1.5
"""A server with this multiple of its share in each recent period gives slots away, however much
its load scatters. It scatters most where calls fail."""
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
        done: the work in a second that has really run. Only this shows a change, since calls also
            wait or fail for minutes in a steady load.
    """

    loads: SlotLoads
    utilisation: float
    demand: float
    load: float
    noise: float
    done: float

    @classmethod
    def of(cls, loads: SlotLoads, evidence: Evidence) -> _Period:
        """Add the calls that a full server has failed, of which it cannot tell the slots."""
        failed = min(FAILED_MAX, evidence.fault_share) if evidence.load >= FULL_LOAD else 0.0
        demand, done_us = 1.0 / (1.0 - failed), max(1, loads.work_us - loads.held_back_us)
        # A server whose hot key waits for workers has no room for it, however many are idle.
        utilisation = min(1.0, evidence.load * (1.0 + loads.held_back_us / done_us))
        noise, done = loads.noise_us / loads.span_us, done_us / loads.span_us
        return cls(loads, utilisation, demand, demand * loads.load, demand * noise, done)


class _Estimate(NamedTuple):
    """The load of a server over some periods, with its standard deviation."""

    periods: Sequence[_Period]
    load: float
    deviation: float
    utilisation: float

    @classmethod
    def of(cls, periods: Sequence[_Period], *, done: bool = False) -> _Estimate:
        """Sum up the load of at least two periods, or only their work that is `done`."""
        count, loads = len(periods), [each.done if done else each.load for each in periods]
        mean = sum(loads) / count
        scatter = math.dist(loads, [mean] * count) / math.sqrt(count * (count - 1))
        noise = math.hypot(*[each.noise for each in periods]) / count
        utilisation = sum([each.utilisation for each in periods]) / count
        return cls(periods, mean, max(scatter, noise), utilisation)

    def differs(self, earlier: _Estimate, share: float) -> bool:
        """Return whether the load has changed by this share, and beyond chance."""
        chance = CHANGE_DEVIATIONS * math.hypot(self.deviation, earlier.deviation)
        return abs(self.load - earlier.load) > chance + share * earlier.load

    def has_jumped(self) -> bool:
        """Return whether the work done in the last periods differs from that in the others."""
        periods = self.periods
        return any(
            self.of(periods[-last:], done=True).differs(self.of(periods[:-last], done=True), SLACK)
            for last in (PERIODS_MIN, PERIODS_MAX // 2)
            if len(periods) >= last + 2
        )

    def is_over(self, share: float) -> bool:
        """Return whether the server is busy, and exceeds its share by enough to move slots."""
        if self.utilisation < BUSY:
            return False
        if min(each.load for each in self.periods[-PERIODS_MIN:]) > OVER * share:
            return True
        last = self.periods[-1].loads
        *_, hottest_us = next(last.busiest(), (0,))
        tolerance = TOLERANCE if hottest_us >= HOT * last.work_us else WIDE_TOLERANCE
        return self.load - DEVIATIONS * self.deviation > tolerance * share

    def is_under(self, share: float) -> bool:
        """Return whether the server has far too little, as when its hot key has cooled."""
        highest = max(each.load for each in self.periods[-PERIODS_MIN:])
        return max(highest, self.load + DEVIATIONS * self.deviation) < UNDER * share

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


class LoadWatch:
    """The recent loads of the servers of one service, and the limits of its moves.

    Attributes:
        look_s: when to call `look` next.
        uneven: the servers that are far from their share. If there are any, call `moves`.
        cooled: the servers with one slot that is no longer hot, however quiet the others are.
    """

    def __init__(self, now_s: float) -> None:
        self.look_s = -math.inf
        self.uneven: list[str] = []
        self.cooled: list[str] = []
        self._periods: dict[str, deque[_Period]] = {}
        self._servers: Mapping[str, ServerWeight] = {}
        self._estimates: dict[str, _Estimate] = {}
        self._scales: dict[str, float] = {}
        self._at_rest: dict[str, _Estimate] = {}  # the first whole ones after `_awake_until_s`
        self._awake_until_s = now_s + AWAKE_S
        self._search_s = -math.inf
        self._moved_s: dict[int, float] = {}  # by slot

    def restart(self, servers: Iterable[str], is_for_load: bool, now_s: float) -> None:
        """Forget the loads of the servers whose slots have changed."""
        if not is_for_load:
            self._wake(now_s)
        for address in servers:
            self._periods.pop(address, None)
        self.uneven, self.cooled = [], []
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
                periods = earlier.get(address) or deque(maxlen=PERIODS_MAX)
                if not periods or periods[-1].loads.number != loads.number:
                    periods.append(_Period.of(loads, known.rating.evidence))
                self._periods[address] = periods
        if not self._periods or min(map(len, self._periods.values())) < PERIODS_MIN:
            return
        self._estimates = {  # The first period may hold the change, and would add much scatter.
            address: _Estimate.of(list(each)[len(each) > PERIODS_MIN :])
            for address, each in self._periods.items()
        }
        self.cooled = _cooled(self._estimates, alone)
        if any(each.has_jumped() for each in self._estimates.values()):
            self._wake(now_s)
            for periods in self._periods.values():  # The older ones are from before the change.
                while len(periods) >= PERIODS_MIN:
                    periods.popleft()
        elif now_s >= self._awake_until_s:
            self._notice_drift(now_s)
        elif now_s >= self._search_s:
            self.uneven = self._find_uneven(alone)

    def _notice_drift(self, now_s: float) -> None:
        """Let slots move again if a load has slowly come far from where it was left."""
        for address, periods in self._periods.items():
            now, is_whole = _Estimate.of(list(periods), done=True), len(periods) == PERIODS_MAX
            if is_whole and now.differs(self._at_rest.setdefault(address, now), DRIFT):
                self._wake(now_s)
                return

    def _wake(self, now_s: float) -> None:
        self._awake_until_s, self._at_rest = now_s + AWAKE_S, {}

    def _find_uneven(self, alone: Collection[str]) -> list[str]:
        estimates = self._estimates
        weights = {address: self._servers[address].rating.configured for address in estimates}
        self._scales = scales = _scales(estimates, weights)
        scaled = {address: each.load * scales[address] for address, each in estimates.items()}
        level = _level(scaled, weights, [each for each in alone if each in estimates])
        are_busy = median_high(each.utilisation for each in estimates.values()) >= BUSY
        return [
            address
            for address, each in estimates.items()
            if (share := level * weights[address] / scales[address])
            and (
                (address not in alone and each.is_over(share))
                or (are_busy and each.is_under(share))
            )
        ]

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


def _cooled(estimates: Mapping[str, _Estimate], alone: Collection[str]) -> list[str]:
    """Return those of the servers with one slot that have lately had far less than the mean."""
    peaks = {a: max(e.load for e in each.periods[-PERIODS_MIN:]) for a, each in estimates.items()}
    cool = UNDER * sum(peaks.values()) / len(peaks)
    return [each for each in alone if peaks.get(each, math.inf) <= cool]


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
    low = min(call_us)
    return {a: min(w / low, max(1.0, call_us[low] / call_us[w])) for a, w in weights.items()}
