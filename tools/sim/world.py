"""The surroundings of simulated processes: time, the network between centers, the trace."""

import heapq
from collections.abc import Callable, Iterable
from dataclasses import fields, is_dataclass, replace
from enum import Enum
from random import Random
from typing import Any

from center.centers_list import CenterLine, CentersList
from center.core.events import Planner, PlanRequest, Timing
from center.core.map_patch import MapPatch
from center.core.map_state import MapState
from center.core.messages import Body
from center.core.planning import SlotPlanner
from center.core.record import Voters
from center.core.weights import WeightPolicy
from sim.checker import Checkers, MapHistory, Plan, PlanInput, Violation
from sim.scenario import GOOD_LINKS, LinkQuality, Scenario

__all__ = [
    "SECOND_SERVICE",
    "SERVICE",
    "Network",
    "Scheduler",
    "Trace",
    "World",
    "brief",
    "client_address_of",
    "client_addresses_of",
    "list_text",
    "voters_of",
]

JOBS_MAX = 400_000
"""Most jobs of a scenario: one that needs more repeats itself without an end."""
LINES_MAX = 200_000
"""Longest trace; when it is full the oldest tenth is dropped."""

SERVICE = "echo.EchoService"
"""The service of all servers."""
SECOND_SERVICE = "sum.SumService"
"""Offered by every other server, and called by every other client."""
PEER_PORT = 8898
CLIENT_PORT = 8899
USUAL_TIMING = Timing(loads_s=0.5)
"""Scenarios last seconds, and are to have maps in which only loads change."""
KEYED_TIMING = replace(USUAL_TIMING, suspect_s=2.0)
KEYED_WEIGHTS = WeightPolicy(slow_start_s=2.0, together_s=1.0)
"""In a keyed scenario, suspects and slow starts end within seconds, so that slots come to rest."""
UNIX_S = 1.8e9
"""The wall clock of a center is its own clock plus this."""


# Time ---------------------------------------------------------------------------------------------


class Scheduler:
    """Runs jobs in the order of their virtual time; jobs of the same time in the order of entry.

    Attributes:
        now_s: the virtual time.
        halted: a job sets it to end the present `run`.
    """

    __slots__ = ("_count", "_heap", "halted", "now_s")

    def __init__(self) -> None:
        self.now_s = 0.0
        self.halted = False
        self._heap: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._count = 0

    def at(self, at_s: float, job: Callable[..., object], *given: Any) -> None:
        """Run a job at `at_s`, or now if that is past."""
        self._count += 1
        heapq.heappush(self._heap, (max(at_s, self.now_s), self._count, job, given))

    def after(self, span_s: float, job: Callable[..., object], *given: Any) -> None:
        """Run a job `span_s` from now."""
        self._count += 1
        heapq.heappush(self._heap, (self.now_s + span_s, self._count, job, given))

    def run(self, until_s: float) -> bool:
        """Run jobs until `until_s`, or until one sets `halted`; return whether one did.

        Raises:
            Violation: there are too many jobs.
        """
        heap = self._heap
        self.halted = False
        while heap and heap[0][0] <= until_s:
            self.now_s, _, job, given = heapq.heappop(heap)
            job(*given)
            if self.halted:
                return True
        if self._count > JOBS_MAX:
            raise Violation("L0", f"over {JOBS_MAX} jobs: the processes repeat themselves")
        self.now_s = until_s
        return False


# Trace --------------------------------------------------------------------------------------------


def brief(value: Any) -> str:
    """Return a value as one short line."""
    match value:
        case Enum():
            return value.name
        case float():
            return f"{value:.3f}"
        case bytes():
            return f"<{len(value)} B>"
        case tuple():
            return f"({','.join(brief(each) for each in value)})"
        case _ if is_dataclass(value):
            shown = (f"{field.name}={brief(getattr(value, field.name))}" for field in fields(value))
            return f"{type(value).__name__}({' '.join(shown)})"
        case _:
            return str(value)


class Trace:
    """What happened in a scenario, one line per event."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def add(self, now_s: float, source: str, text: str) -> None:
        """Add a line."""
        if len(self.lines) >= LINES_MAX:
            del self.lines[: LINES_MAX // 10]
        self.lines.append(f"{now_s:9.4f}  {source:<12} {text}")


# The network between centers ----------------------------------------------------------------------


class Link:
    """One direction between two centers.

    Attributes:
        quality: how it treats messages.
        cuts: number of faults that cut it now.
    """

    __slots__ = ("_last_arrival_s", "_random", "cuts", "quality")

    def __init__(self, quality: LinkQuality, random: Callable[[], float]) -> None:
        self.quality = quality
        self.cuts = 0
        self._random = random
        self._last_arrival_s = 0.0

    def arrivals_s(self, now_s: float) -> tuple[float, ...]:
        """Return when a message that is sent now arrives: never, once or twice."""
        quality, random = self.quality, self._random
        if self.cuts or (quality.loss and random() < quality.loss):
            return ()
        at_s = self._arrival_s(now_s)
        if quality.duplicate and random() < quality.duplicate:
            return (at_s, self._arrival_s(now_s))
        return (at_s,)

    def _arrival_s(self, now_s: float) -> float:
        quality = self.quality
        at_s = now_s + quality.delay_s + quality.jitter_s * self._random()
        if quality.tail and self._random() < quality.tail:
            at_s += quality.tail_s * self._random()
        if quality.fifo:
            at_s = self._last_arrival_s = max(at_s, self._last_arrival_s)
        return at_s


class Network:
    """The links between all centers. Messages under way when a link is cut still arrive.

    Args:
        scheduler: the time.
        centers: their ids.
        quality: of the links.
        rng: random numbers.
        deliver: called with receiver, sender, the sender's incarnation, and message.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        centers: Iterable[int],
        quality: LinkQuality,
        rng: Random,
        deliver: Callable[[int, int, int, Body], object],
    ) -> None:
        ids = tuple(centers)
        self._scheduler = scheduler
        self._deliver = deliver
        self.links = {
            (one, other): Link(quality, rng.random) for one in ids for other in ids if one != other
        }

    def send(self, sender: int, to: int, incarnation: int, message: Body) -> bool:
        """Send a message; return whether it will arrive."""
        scheduler = self._scheduler
        arrivals_s = self.links[sender, to].arrivals_s(scheduler.now_s)
        for at_s in arrivals_s:
            scheduler.at(at_s, self._deliver, to, sender, incarnation, message)
        return bool(arrivals_s)

    def is_open(self, one: int, other: int) -> bool:
        """Return whether neither direction between two centers is cut."""
        return not self.links[one, other].cuts and not self.links[other, one].cuts

    def repair(self) -> None:
        """End all cuts, and treat all messages well from now on."""
        for link in self.links.values():
            link.quality = GOOD_LINKS
            link.cuts = 0


# Planners -----------------------------------------------------------------------------------------


class PlainPlanner:
    """Plans no slot tables: fast, for scenarios about centers only."""

    in_round = False

    def plan(self, previous: MapState, request: PlanRequest) -> MapPatch:
        """Return the servers as they are given, unless only their ages have changed."""
        rows, removed = [], []
        for address, entry in request.changes.items():
            old = previous.rows.get(address)
            if entry is None:
                removed += [address] if old else []
            elif old is None or replace(entry, age_s=old.age_s) != old:
                rows.append(entry)
        return MapPatch(replace(previous.head, servers=tuple(rows)), tuple(removed))


def new_planner() -> SlotPlanner:
    """Return the production planner, for which no servers start together.

    In a scenario of seconds all would, and their slots would move without the limit to check.
    """
    return SlotPlanner(weights=WeightPolicy(together_s=0.0))


class CheckedPlanner:
    """Calls the production planner, and `on_plan` with what was given and returned."""

    def __init__(self, on_plan: Callable[[PlanInput, Plan], object]) -> None:
        self._planner = new_planner()
        self._on_plan = on_plan

    @property
    def in_round(self) -> bool:
        """See `Planner`."""
        return self._planner.in_round

    def plan(self, previous: MapState, request: PlanRequest) -> MapPatch:
        """Return the plan of the production planner."""
        plan = self._planner.plan(previous, request)
        self._on_plan((previous, request), plan)
        return plan


# All together -------------------------------------------------------------------------------------


def client_address_of(center: int) -> str:
    """Return the address of a center for servers and clients."""
    return f"10.1.0.{center}:{CLIENT_PORT}"


def client_addresses_of(voters: Voters) -> dict[int, str]:
    """Return the addresses of all centers of a list for servers and clients."""
    return {each: client_address_of(each) for each in voters.ids}


def voters_of(centers: Iterable[int], generation: int = 1) -> Voters:
    """Return the list of `centers`, with the same digest as in production."""
    lines = tuple(
        CenterLine(each, f"10.1.0.{each}", PEER_PORT, CLIENT_PORT, line)
        for line, each in enumerate(sorted(centers), start=1)
    )
    digest = CentersList("centers_list", lines).digest(generation)
    return Voters(tuple((each.id, each.peer_address) for each in lines), digest, generation)


def list_text(voters: Voters) -> str:
    """Return a centers list as text for the trace."""
    return f"{' '.join(map(str, voters.ids))}, generation {voters.generation}"


class World:
    """What all parts of one simulation share.

    Attributes:
        scenario: what is played.
        scheduler: the time.
        rng: random numbers for all parts without their own.
        timing: of the centers; if their leases differ, that of the longest lease.
        voters: the centers list, replaced when a change is complete.
        ids: the centers of all lists of the scenario.
        history: the maps made so far.
        checkers: watch the events; the cluster sets them.
        trace: None: none is kept.
        leaders: the centers in the state LEADING, with a function that tells whether each of them
            holds its lease.
        on_change: called when a center's role or map, or a client's map, has changed.
    """

    def __init__(self, scenario: Scenario, trace: Trace | None = None) -> None:
        self.scenario = scenario
        self.scheduler = Scheduler()
        self.rng = Random(f"{scenario.seed} stage")
        self.timing = _timing_of(max(scenario.leases_s, default=USUAL_TIMING.lease_s))
        if scenario.keyed:
            self.timing = KEYED_TIMING
        self.voters = voters_of(range(1, scenario.centers + 1))
        self.ids = scenario.ids
        self.history = MapHistory()
        self.checkers = Checkers(())
        self.trace = trace
        self.leaders: dict[int, Callable[[], bool]] = {}
        self.on_change: Callable[[], object] = lambda: None
        self._leaderships = 0

    @property
    def now_s(self) -> float:
        """The virtual time."""
        return self.scheduler.now_s

    def timing_of(self, center: int) -> Timing:
        """Return the timing of one center."""
        leases_s = self.scenario.leases_s
        return _timing_of(leases_s[(center - 1) % len(leases_s)]) if leases_s else self.timing

    def log(self, source: str, text: str) -> None:
        """Add a line to the trace."""
        if self.trace is not None:
            self.trace.add(self.scheduler.now_s, source, text)

    def new_planner(self, clock: Callable[[], float]) -> Planner:
        """Return the planner of one leadership, at the center with this clock."""
        if self.scenario.keyed:
            return SlotPlanner(weights=KEYED_WEIGHTS, unix_us=lambda: int((UNIX_S + clock()) * 1e6))
        if not self.scenario.slots:
            return PlainPlanner()
        self._leaderships += 1
        leadership = self._leaderships

        def on_plan(given: PlanInput, plan: Plan) -> None:
            for check in self.checkers.slots_planned:
                check(leadership, given, plan)

        return CheckedPlanner(on_plan)


def _timing_of(lease_s: float) -> Timing:
    """Return the usual timing with another lease, and the patience in proportion to it."""
    patience_s = USUAL_TIMING.patience_s * (lease_s / USUAL_TIMING.lease_s)
    return replace(USUAL_TIMING, lease_s=lease_s, patience_s=patience_s)
