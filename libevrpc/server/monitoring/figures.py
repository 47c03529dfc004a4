"""What /status and /metrics show of one process, and its sum over several."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass, field, fields, replace
from typing import Any, NamedTuple

from libevrpc.observe.metrics import Family, Histogram
from libevrpc.server.monitoring.statistics import ServerStatistics, summed, totals_of
from libevrpc.server.services.handler_times import MethodStatistics

STATES = ("SERVING", "DRAINING", "REGISTERING", "NOT_READY", "STOPPING", "STARTING", "UNREACHABLE")
"""Of a process. Several together have the first one that any of them has."""
_BY_POSITION = 16
"""So many fields of `ServerStatistics` travel by position, and the others by name."""
_BY_NAME = [each.name for each in fields(ServerStatistics)[_BY_POSITION:]]


class MethodFigures(NamedTuple):
    """One method; `limit` is of its calls at once, and the last two are those of a `Histogram`."""

    runs: str
    calls: int
    in_flight: int
    limit: int | None
    counts: Sequence[int]
    sum_s: float

    def latency(self) -> Histogram:
        """Return the durations of its calls."""
        made = Histogram()
        made.counts, made.sum_s = list(self.counts), self.sum_s
        return made

    def plus(self, other: MethodFigures) -> MethodFigures:
        """Return the figures of two processes together."""
        limits = [each for each in (self.limit, other.limit) if each is not None]
        return MethodFigures(
            self.runs,
            self.calls + other.calls,
            self.in_flight + other.in_flight,
            sum(limits) if limits else None,
            [one + two for one, two in zip(self.counts, other.counts, strict=True)],
            self.sum_s + other.sum_s,
        )


class ProcessRow(NamedTuple):
    """A child in the table of processes; the fields are the columns."""

    process: int
    pid: int
    address: str
    state: str
    connections: int
    in_flight: int
    calls: int


@dataclass(frozen=True, slots=True)
class Figures:
    """The counters of one process, or of several.

    Attributes:
        methods, errors: by service and method; errors also by status.
        families: the metrics that the program has added, if they were asked for.
        processes: those that it is the sum of; empty for one process.
        stuck: `Stuck.total`.
    """

    counts: ServerStatistics = field(default_factory=lambda: summed([]))
    state: str = "STARTING"
    methods: dict[tuple[str, str], MethodFigures] = field(default_factory=dict)
    errors: dict[tuple[str, str, str], int] = field(default_factory=dict)
    families: Sequence[Family] = ()
    processes: Sequence[ProcessRow] = ()
    stuck: int = 0

    def packed(self) -> tuple[Any, ...]:
        """Return the part that travels by position, in the types of msgpack.

        It must never change: after an upgrade or a rollback, a parent spawns children of another
        release, and each reads exactly these values.
        """
        tables = list(self.methods.items()), list(self.errors.items())
        counts = astuple(self.counts)[:_BY_POSITION]
        return counts, self.state, *tables, self.families, self.processes

    def messages_ahead(self) -> Sequence[tuple[str, Any]]:
        """Return the messages with all further counters."""
        counters = {name: getattr(self.counts, name) for name in _BY_NAME}
        return ("stuck", self.stuck), ("counters", counters)

    @classmethod
    def unpacked(cls, values: tuple[Any, ...], by_name: Mapping[str, Any]) -> Figures:
        """Return the figures of `packed`, which msgpack has read as tuples, and of their messages.

        A counter that only one of the two releases has is zero, or is left out.
        """
        (*counters, times, moved), state, methods, errors, families, processes = values
        counters += tuple(MethodStatistics(*each) for each in times), moved
        counts = ServerStatistics(*counters, **{name: by_name.get(name, 0) for name in _BY_NAME})
        return cls(
            counts,
            state,
            {name: MethodFigures(*each) for name, each in methods},
            dict(errors),
            [Family(*each) for each in families],
            [ProcessRow(*each) for each in processes],
            by_name.get("stuck", 0),
        )

    def ended(self) -> Figures:
        """Return what still counts of a process that has ended, so that no counter goes back."""
        methods = {
            key: each._replace(in_flight=0, limit=None) for key, each in self.methods.items()
        }
        counts = totals_of(self.counts)
        return replace(self, counts=counts, state=STATES[-1], methods=methods, stuck=0)


def added(parts: Iterable[Figures]) -> Figures:
    """Return the figures of several processes together, without their `families`."""
    parts = list(parts)
    methods: dict[tuple[str, str], MethodFigures] = {}
    errors: Counter[tuple[str, str, str]] = Counter()
    for part in parts:
        errors.update(part.errors)
        for name, each in part.methods.items():
            methods[name] = methods[name].plus(each) if name in methods else each
    state = min((part.state for part in parts), key=STATES.index, default=STATES[-1])
    counts = summed([part.counts for part in parts])
    return Figures(counts, state, methods, dict(errors), stuck=sum(part.stuck for part in parts))
