"""What checkers have in common: the events that they watch, and the maps made so far."""

from collections.abc import Callable, Iterable, Set
from copy import deepcopy
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, ClassVar

from center.core.events import PlanRequest
from center.core.map_patch import MapPatch
from center.core.map_state import MapState
from center.core.messages import Body
from center.core.record import NO_STAMP, MapRecord, Record, Stamp, Voters
from libevrpc.cluster.clustermap import ClusterMap

__all__ = [
    "Checker",
    "Checkers",
    "MapHistory",
    "Plan",
    "PlanInput",
    "PlannedMap",
    "Violation",
    "decoded_map",
]

DECODED_MAX = 64
"""Decoded maps that are kept."""

PlanInput = tuple[MapState, PlanRequest]
"""What a planner is called with."""
Plan = MapPatch
"""What a planner returns."""


class Violation(Exception):  # noqa: N818  it is a finding, not an error of the simulator
    """An invariant does not hold.

    Attributes:
        invariant: "I1" .. "I14", see `invariants`; "I15", see `disk`;
            "L1" .. "L3", see `play`; "L4" .. "L6", see `stalls`; "K1" .. "K5", see
            `key_invariants`; "L0" for a scenario without an end; "I0" for an exception in
            production code.
        text: what was seen.
    """

    def __init__(self, invariant: str, text: str) -> None:
        super().__init__(f"{invariant}: {text}")
        self.invariant = invariant
        self.text = text

    def __reduce__(self) -> tuple[type[Violation], tuple[str, str]]:
        """Keep both attributes when a process sends it to another."""
        return (Violation, (self.invariant, self.text))


@dataclass(frozen=True, slots=True)
class PlannedMap:
    """A leader's next map at the moment of planning, before later events change it.

    Attributes:
        previous: the map that it is made from.
        map: the planned map.
        has_lease: its leader holds its lease.
    """

    previous: ClusterMap
    map: ClusterMap
    has_lease: bool

    @property
    def dropped(self) -> list[str]:
        """Addresses of the servers that it no longer has."""
        kept = {entry.address for entry in self.map.servers}
        return [entry.address for entry in self.previous.servers if entry.address not in kept]


class Checker:
    """Watches the events of a simulation; a method raises `Violation` if its invariant is broken.

    `now_s` is the virtual time, `local_s` the clock of the center concerned.

    Attributes:
        of_disks: names of attributes that are restored together with the centers' disks: for the
            centers, later events have never happened.
    """

    of_disks: ClassVar[tuple[str, ...]] = ()

    # Centers

    def center_started(self, center: int, served: Stamp) -> None:
        """A center started; it serves the map of `served` from its disk, (0, 0) for none."""

    def record_written(self, center: int, record: Record) -> None:
        """A record is durable on a center's disk."""

    def disk_wiped(self, center: int) -> None:
        """A center's disk was emptied."""

    def reach_changed(
        self, center: int, voters: Voters, sends: Set[int], receives: Set[int], now_s: float
    ) -> None:
        """From now on a center's messages reach `sends`, and it gets those of `receives`.

        Both are centers of its list `voters`. A process that is down or suspended sends nothing,
        and messages of a process with another list do not count.
        """

    def message_sent(self, center: int, voters: Voters, body: Body) -> None:
        """A center with the list `voters` sends a message to another center."""

    def message_addressed(self, center: int, to: int, body: Body) -> None:
        """A center sends a message to the center `to`."""

    def message_received(self, center: int, sender: int, incarnation: int) -> None:
        """A center handles a message of `sender`."""

    # Leaders

    def promise_requested(
        self, center: int, epoch: int, to: int, local_s: float, now_s: float
    ) -> None:
        """A candidate asked the center `to` for a promise."""

    def promise_received(self, center: int, sender: int, epoch: int) -> None:
        """The promise of `sender` arrived at a candidate."""

    def leadership_began(
        self, center: int, incarnation: int, epoch: int, voters: Voters, now_s: float
    ) -> None:
        """A process with the list `voters` became leader."""

    def ping_sent(self, center: int, epoch: int, sequence: int, local_s: float) -> None:
        """A leader sent ping `sequence` to all."""

    def leader_answered(self, center: int, epoch: int) -> None:
        """A center answers the leader of `epoch`: it follows, or it has stored a map."""

    def pong_received(self, center: int, sender: int, epoch: int, sequence: int) -> None:
        """The answer of `sender` to ping `sequence` arrived at a leader."""

    def lease_used(self, center: int, epoch: int, local_s: float, now_s: float) -> None:
        """A center holds its lease: it would answer as leader now."""

    def leases_overlap(self, leaders: tuple[int, ...], now_s: float) -> None:
        """Several centers would answer as leader now."""

    # Maps

    def map_planned(self, center: int, planned: PlannedMap, now_s: float) -> None:
        """A leader planned its next map; it may have lost its leadership before it is published."""

    def slots_planned(self, leadership: int, given: PlanInput, plan: Plan) -> None:
        """The planner of a leadership was called; `leadership` is a running number."""

    def map_created(self, center: int, record: MapRecord, now_s: float) -> None:
        """A map was written or sent for the first time."""

    def map_served(self, center: int, record: MapRecord, now_s: float) -> None:
        """A center serves a map as committed from now on."""

    # Servers and clients

    def server_reported(self, address: str, session: str, epoch: int, now_s: float) -> None:
        """A server's report reached the leader of `epoch`."""

    def server_alive(self, address: str, epoch: int, now_s: float) -> None:
        """The short form of a server's report, which registers nothing, reached the leader."""

    def server_ended(self, address: str, session: str, goodbye: bool) -> None:
        """A session of a server said goodbye, or its port refused a connection."""

    def client_started(self, client: str, held: ClusterMap | None) -> None:
        """A client started with its stored map."""

    def client_map_changed(
        self, client: str, held: ClusterMap | None, usable: ClusterMap | None
    ) -> None:
        """A client holds another map than before, or balances over another one."""

    def client_waits(self, center: int, service: str, held: Stamp, served: ClusterMap) -> None:
        """A center that serves `served` leaves a client that holds the map of `held` waiting."""

    # The end

    def recovered(self, running: frozenset[str], newest: MapRecord) -> None:
        """All is as it should be after the faults: `newest` is the map, `running` the servers."""

    def scenario_ended(self) -> None:
        """The scenario is over."""


class Checkers:
    """Several checkers. Each event is an attribute: the methods of those that watch it.

    `for check in checkers.map_served: check(...)` is fast where few checkers watch an event.
    """

    def __init__(self, checkers: Iterable[Checker]) -> None:
        self._checkers = tuple(checkers)
        self._saved: list[tuple[Checker, str, Any]] = []

    def __getattr__(self, event: str) -> tuple[Callable[..., None], ...]:
        ignored = getattr(Checker, event)
        methods = tuple(
            getattr(each, event)
            for each in self._checkers
            if getattr(type(each), event) is not ignored
        )
        setattr(self, event, methods)
        return methods

    def save(self) -> None:
        """Copy the attributes that belong to the centers' disks."""
        self._saved = [
            (each, name, deepcopy(getattr(each, name)))
            for each in self._checkers
            for name in each.of_disks
        ]

    def restore(self) -> None:
        """Restore the copies."""
        for checker, name, value in self._saved:
            setattr(checker, name, deepcopy(value))


@lru_cache(maxsize=DECODED_MAX)
def decoded_map(payload: bytes) -> ClusterMap:
    """Return the decoded map."""
    return ClusterMap.decode(payload)


class MapHistory(Checker):
    """I3: no two maps have the same (epoch, version).

    Keeps every map, the disks that ever had it, and which maps are committed. Other checkers use
    this, so it must be the first; but a commit is added only after all have checked it.

    Attributes:
        maps: by stamp.
        holders: by stamp, the centers that ever had the map on disk.
        commits: the committed maps by stamp.
        newest: the committed map with the largest stamp.
    """

    of_disks = ("maps", "holders", "commits", "newest")

    def __init__(self) -> None:
        self.maps: dict[Stamp, MapRecord] = {}
        self.holders: dict[Stamp, set[int]] = {}
        self.commits: dict[Stamp, MapRecord] = {}
        self.newest: MapRecord | None = None

    def add(self, record: MapRecord) -> bool:
        """Add a map; return False if it was there.

        Raises:
            Violation: another map has its stamp.
        """
        known = self.maps.get(record.stamp)
        if known is None:
            self.maps[record.stamp] = record
            return True
        if known is not record and known != record:
            raise Violation("I3", f"two maps have the stamp {record.stamp}")
        return False

    def record_written(self, center: int, record: Record) -> None:
        """Note the disk that has the map."""
        if record.map is not None:
            self.holders.setdefault(record.map.stamp, set()).add(center)

    def add_commit(self, record: MapRecord) -> None:
        """Note that a map is committed."""
        self.commits.setdefault(record.stamp, record)
        if self.newest is None or record.stamp > self.newest.stamp:
            self.newest = record

    def parent_of(self, record: MapRecord) -> ClusterMap | None:
        """Return the map that `record` was made from; None for the first one."""
        if record.parent == NO_STAMP or record.parent not in self.maps:
            return None
        return decoded_map(self.maps[record.parent].payload)
