"""What /status and /metrics show of one process, and its sum over several."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import astuple, dataclass, field, replace
from typing import Any, NamedTuple

from libevrpc.observe.metrics import Family, Histogram
from libevrpc.server.monitoring.statistics import ServerStatistics, summed, totals_of
from libevrpc.server.services.handler_times import MethodStatistics

STATES = ("SERVING", "DRAINING", "REGISTERING", "NOT_READY", "STOPPING", "STARTING", "UNREACHABLE")
"""Of a process. Several together have the first one that any of them has."""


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
        """Return them in the types of msgpack, except for `counts.unfinished` and `stuck`.

        A parent spawns children of a newer release after an upgrade, and the parents of 0.3.0 read
        exactly these values. So a further counter travels in a message of its own.
        """
        tables = list(self.methods.items()), list(self.errors.items())
        return astuple(self.counts)[:-1], self.state, *tables, self.families, self.processes

    @classmethod
    def unpacked(cls, values: tuple[Any, ...], unfinished: int, stuck: int = 0) -> Figures:
        """Return the figures that `packed` has returned, after msgpack has read them as tuples."""
        (*counters, times, moved), state, methods, errors, families, processes = values
        counters += tuple(MethodStatistics(*each) for each in times), moved
        counts = ServerStatistics(*counters)
        return cls(
            replace(counts, unfinished=max(unfinished, counts.in_flight)),
            state,
            {name: MethodFigures(*each) for name, each in methods},
            dict(errors),
            [Family(*each) for each in families],
            [ProcessRow(*each) for each in processes],
            stuck,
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
