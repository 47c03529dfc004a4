"""Turn changes of the servers into a patch of the map: first the weights, then the tables."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice

from center.core.admission import Admission
from center.core.assignment import USUAL_POLICY, AssignmentPolicy
from center.core.events import PlanRequest
from center.core.keyed_tables import KeyedTables
from center.core.map_patch import MapPatch, Table
from center.core.map_state import MapState
from center.core.members import LOAD_BAND, WEIGHT_MIN
from center.core.move_log import LoggedMove
from center.core.tables import TablePlanner
from center.core.weights import USUAL_WEIGHTS, ServerWeight, WeightPolicy, Weights
from libevrpc.balancing.tags import has_ownership, without_ownership
from libevrpc.cluster.clustermap import ServerEntry, ServerState
from libevrpc.cluster.ownership import Grant, grants_in
from libevrpc.cluster.slot_loads import SlotLoads
from libevrpc.cluster.usage import Usage

STEP_WORK = 400.0
"""The work of one step of a round, where reading a server's report is 1. A step takes a few
milliseconds, for which a change of the servers may have to wait."""
TABLE_WORK = 60.0
"""The work of moving the slots of one table."""
TABLES_PER_ROUND = 48
"""Further tables whose slots are still moving wait for the next round, which must begin on time to
notice failing servers."""


class SlotPlanner:
    """The `Planner` of a leader.

    A table is planned at once if its servers or their states change. If only weights change, it is
    planned once in each round until no more slots move.

    Args:
        usage_of: returns the newest report of the server at an address, or None.
        unix_us: returns the wall clock in microseconds, for the fences of keys.
        loads_of: returns the newest loads of the slots of a service at an address, or None.
    """

    def __init__(
        self,
        policy: AssignmentPolicy = USUAL_POLICY,
        weights: WeightPolicy = USUAL_WEIGHTS,
        usage_of: Callable[[str], Usage | None] = lambda address: None,
        unix_us: Callable[[], int] = int,
        loads_of: Callable[[str, str], SlotLoads | None] = lambda service, address: None,
    ) -> None:
        self._weights = Weights(weights, usage_of)
        self._admission = Admission()
        self._keyed = KeyedTables(self._weights, unix_us, loads_of)
        self._tables = TablePlanner(self._weights, policy, self._keyed.claims)
        self._round: Iterator[float] | None = None
        self._in_turn: set[str] = set()  # the services that the round has chosen for this step
        self._due: set[str] = set()  # the services planned since the last published map
        self._had_turn: set[str] = set()  # in the present round
        self._patched: MapState | None = None  # the map that the last plan was meant to replace
        self._is_first = True

    @property
    def in_round(self) -> bool:
        """See `Planner`."""
        return self._round is not None

    @property
    def reasons(self) -> Mapping[str, str]:
        """By address, why a weight is not the configured one. Any thread may read it."""
        return self._weights.reasons

    @property
    def moves(self) -> Sequence[LoggedMove]:
        """The recent moves of the slots of declared keys. Any thread may read them."""
        return self._keyed.log.entries

    def plan(self, previous: MapState, request: PlanRequest) -> MapPatch:
        """Return the changes to `previous` (see `Planner`)."""
        if previous is self._patched:
            self._tables.forget_edits()
        else:
            self._weights.touched = {}
            self._due = set()
        self._patched = previous
        if self._is_first:
            self._is_first = False
            self._tables.unsettled.update(previous.tables)
        admitted = self._admission.apply(previous, request)
        self._weights.update(previous, self._keyed.take_claims(previous, admitted))
        if request.weigh:
            self._step()
        self._weights.approximate_shares()
        patch = self._patch(previous, request.weigh)
        if patch.is_empty:
            self._patched = None
        return patch

    def _step(self) -> None:
        if self._round is None:
            self._had_turn.clear()
            self._round = _round(
                self._weights, self._tables, self._keyed, self._had_turn, self._in_turn
            )
        done = 0.0
        for work in self._round:
            done += work
            if done >= STEP_WORK:
                return
        self._round = None

    def _patch(self, previous: MapState, weighs: bool) -> MapPatch:
        """Compare the touched servers with their rows, and plan the tables that follow from it."""
        rows: dict[str, ServerEntry] = {}
        removed = []
        touched: dict[str, list[str]] = {}
        regrouped: set[str] = set()  # their servers differ, or the states of those
        for address, entry in self._weights.touched.items():
            old = previous.rows.get(address)
            if entry and old and has_ownership(old.tags):
                entry = self._with_grants(entry, grants_in(old.tags))
            new = entry and _row_of(entry, self._weights.known.get(address), old)
            before = set(old.services if old else ())
            after = set(new.services if new else ())
            for service in before | after:
                touched.setdefault(service, []).append(address)
            if new is old:
                continue
            if new is None:
                removed.append(address)
            else:
                rows[address] = new
            if old and new and old.state is new.state:
                regrouped |= before ^ after
            else:
                regrouped |= before | after
        reweighted = self._weights.take_reweighted()
        self._tables.unsettled |= reweighted
        due = regrouped.union(service for service in touched if service not in previous.tables)
        if weighs:
            due |= (self._in_turn | reweighted) - self._had_turn
            self._had_turn.update(*(table.services for table in previous.tables_of(due)))
            self._in_turn.clear()
        if self._keyed.claims:
            due |= self._keyed.claims.keys() & touched.keys()
        self._due |= due
        tables, edits = self._tables.plan(previous, touched, self._due)
        self._tables.unsettled |= self._keyed.forget_unclaimed()
        for service in sorted(self._due.intersection(self._keyed.claims)):
            tables += self._plan_keyed(previous, service, rows)
        head = replace(previous.head, servers=tuple(rows.values()))
        return MapPatch(head, tuple(removed), tuple(tables), tuple(edits))

    def _plan_keyed(
        self, previous: MapState, service: str, rows: dict[str, ServerEntry]
    ) -> list[Table]:
        """Add the changed grants of a service to `rows`; return its table if that has changed."""
        table, grants, is_settled = self._keyed.plan(previous, service)
        if is_settled:
            self._tables.unsettled.discard(service)
        else:
            self._tables.unsettled.add(service)
        for address, grant in grants.items():
            row = rows.get(address) or previous.rows[address]
            if grant.tag(service) not in row.tags:
                rows[address] = self._with_grants(row, grants_in(row.tags) | {service: grant})
        return [] if table == previous.tables.get(service) else [table]

    def _with_grants(self, row: ServerEntry, grants: Mapping[str, Grant]) -> ServerEntry:
        """Return a row with those of the grants whose services its server still claims."""
        claimed = (name for name in grants if row.address in self._keyed.claims.get(name, ()))
        tags = [grants[name].tag(name) for name in sorted(claimed)]
        return replace(row, tags=(*without_ownership(row.tags), *tags))


def _round(
    weights: Weights,
    tables: TablePlanner,
    keyed: KeyedTables,
    had_turn: set[str],
    in_turn: set[str],
) -> Iterator[float]:
    """Adjust the weights, then add the unsettled services to `in_turn`; yield the work.

    As a method it would form a cycle with its planner, and centers rarely collect garbage.
    """
    groups = yield from weights.rate()
    flagged = yield from weights.explain()
    tables.unsettled |= flagged
    yield from keyed.watch(tables.unsettled)
    for group in groups:
        weights.publish(group)
        yield TABLE_WORK
    for service in islice(tables.unsettled_in_turn(had_turn), TABLES_PER_ROUND):
        in_turn.add(service)
        yield TABLE_WORK


def _row_of(entry: ServerEntry, known: ServerWeight | None, old: ServerEntry | None) -> ServerEntry:
    """Return the row to publish; `old` if only its age and a little of its load differ.

    A server that is not up has the weight 0, for clients that balance by weight.
    """
    weight = known.used if known is not None and entry.state is ServerState.UP else 0.0
    if (
        old is not None
        and abs(old.weight - weight) <= WEIGHT_MIN / 2
        and abs(old.load - entry.load) < LOAD_BAND
        and (old.state, old.services, old.tags) == (entry.state, entry.services, entry.tags)
    ):
        return old
    if weight == entry.weight:
        return entry
    return ServerEntry(  # `dataclasses.replace` takes twice as long
        entry.address, entry.services, weight, entry.state, entry.age_s, entry.load, entry.tags
    )
