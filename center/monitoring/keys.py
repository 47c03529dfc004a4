"""What a center shows of services with a declared key: their figures, moves and trouble."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence

from center.core.assignment import Assigned
from center.core.map_state import MapState
from center.core.move_log import NAMED_MAX
from center.monitoring.figures import Figures
from center.monitoring.rows import RowChange
from center.monitoring.trouble import Fault
from libevrpc.balancing.tags import has_ownership, refused_services
from libevrpc.cluster.clustermap import ServerEntry, ServerState
from libevrpc.cluster.findings import Kind
from libevrpc.cluster.ownership import grants_in
from libevrpc.cluster.slot_loads import GAUGES, PERIOD_S, SlotLoads
from libevrpc.gen.center_pb2 import KeyFigures, SlotMove
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import counted, one_line
from libevrpc.protocols.http.report import Bar, Table

log = get_logger(__name__)

STALLED_S = 5.0
"""A hand-over without progress for this long is trouble. Its calls have begun to time out."""
BUSIEST_MAX = 10

_FIGURES = *GAUGES, "failed_saves"
_COLUMNS = " ".join(("address slots keys_in_memory load_percent", *_FIGURES))
_SERVERS = (
    f"The load is the handlers' time in {PERIOD_S:g} s, which the leader evens out over minutes."
    " Failed saves include commits, and count since the server's start."
    " A server's own page shows its hottest keys to an admin."
)
_SLOTS = "A slot's load is given as a share of the whole service's."
_MOVES = "The moves that the present leader has made."
_OTHER_DATABASE = "It gets no keys, since its database is not that of the service's other servers."
_NO_KEY = "It gets no calls, since it does not declare the key by which other servers keep state."


class Holds:
    """Since when each holder has had the same slots. One thread notes, and any may read."""

    def __init__(self) -> None:
        self._since_s: dict[str, dict[tuple[str, int], float]] = {}  # by address, service and slots

    def note(self, changes: Iterable[RowChange], now_s: float) -> None:
        """Take the changes between two maps, and log each new refusal of a server."""
        for address, was, row in changes:
            for service, why in _refusals(row).items() - _refusals(was).items():
                log.error(
                    "server refused address=%s service=%s: %s", address, one_line(service), why
                )
            earlier = self._since_s.pop(address, {})
            grants = grants_in(row.tags if row else ()).items()
            if holds := [(service, each.held) for service, each in grants if each.held]:
                self._since_s[address] = {each: earlier.get(each, now_s) for each in holds}

    def trouble(self, served: MapState, figures: Figures, now_s: float) -> Iterator[Fault]:
        """Yield a row for each server that is refused, blocks slots, or fails saves or timers."""
        found = {
            (service, address): f"It has not handed over {counted(slots.bit_count(), 'slot')} for"
            f" {now_s - since_s:.0f} s."
            for address, holds in self._since_s.copy().items()
            for (service, slots), since_s in holds.items()
            if now_s - since_s >= STALLED_S
        }
        for row in served.rows.copy().values():
            for service, grant in grants_in(row.tags).items() if has_ownership(row.tags) else ():
                is_silent = row.state is ServerState.SUSPECT
                if (is_silent or not grant.wanted) and (
                    count := _owned(served, service)[row.address]
                ):
                    why = "It no longer reports" if is_silent else "It stops or is not ready"
                    text = f"{why}, and no other server has its {counted(count, 'slot')}."
                    found[service, row.address] = text
                its = _key_figures(figures, service, row.address)
                if its and (its.save_trouble or its.timer_trouble):
                    held = found.pop((service, row.address), "")  # A hand-over waits for saves.
                    kind = Kind.UNSERVED if held else Kind.TIMERS
                    kind = Kind.SAVES if its.save_trouble else kind
                    sentences = filter(None, (its.save_trouble, held, its.timer_trouble))
                    yield Fault(service, row.address, kind, [*sentences])
            found |= {(service, row.address): why for service, why in _refusals(row).items()}
        for (service, address), text in found.items():
            yield Fault(service, address, Kind.UNSERVED, [text])


def _key_figures(figures: Figures, service: str, address: str) -> KeyFigures | None:
    return report.key_figures.get(service) if (report := figures.of(address)) else None


def _refusals(row: ServerEntry | None) -> dict[str, str]:
    """Return why the leader refuses a server, by service."""
    if row is None:
        return {}
    refused = refused_services(row.tags)
    return {each: _OTHER_DATABASE if each in row.services else _NO_KEY for each in refused}


def _owned(served: MapState, service: str) -> Counter[str]:
    table = served.tables.get(service)
    return Assigned(table.members, table.owners).count_by_owner() if table else Counter()


def key_tables(
    served: MapState,
    service: str,
    figures: Figures,
    moves: Iterable[SlotMove],
    links: Mapping[str, str],
) -> list[Table]:
    """Return the tables for the page of a service; none unless it declares a key."""
    table = served.tables.get(service)
    members = [
        e for e in (table.members if table else ()) if service in grants_in(served.rows[e].tags)
    ]
    if not members:
        return []
    loads = {each: it for each in members if (it := figures.slot_loads_of(service, each))}
    percent = 100.0 / (sum(each.load for each in loads.values()) or 1.0)
    largest = percent * max((each.load for each in loads.values()), default=0.0)
    owned = _owned(served, service)
    servers = []
    for each in members:
        it, its = loads.get(each), _key_figures(figures, service, each)
        load = (it.values, Bar(round(percent * it.load, 1), largest)) if it else (None, None)
        servers.append((each, owned[each], *load, *(getattr(its, e, None) for e in _FIGURES)))
    slots = [row for each in loads.items() for row in _slot_rows(*each, percent)]
    slots.sort(key=lambda row: -row[2])
    moved = [
        (round(each.age_s), each.slots, _names(each.givers), _names(each.takers), each.reason)
        for each in moves
        if each.service == service
    ]
    return [
        Table("keys", _COLUMNS, servers, _SERVERS, links),
        Table(
            "busiest_slots",
            "slot address load_percent calls_per_s mean_ms",
            slots[:BUSIEST_MAX],
            _SLOTS,
            links,
        ),
        Table("slot_moves", "age_s slots from to reason", moved, _MOVES),
    ]


def _slot_rows(
    address: str, loads: SlotLoads, percent: float
) -> Iterator[tuple[int, str, float, float, float]]:
    span_us = loads.span_us or 1
    for slot, calls, work_us in loads.busiest():
        share, rate = percent * work_us / span_us, 1e6 * calls / span_us
        yield slot, address, round(share, 2), round(rate, 1), work_us / 1000.0 / (calls or 1)


def _names(addresses: Sequence[str]) -> tuple[str, ...]:
    return (*addresses[:NAMED_MAX], *["and more"] * (len(addresses) > NAMED_MAX))
