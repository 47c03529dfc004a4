"""Metrics that are read from existing counters when Prometheus asks for them."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from types import SimpleNamespace
from typing import Any, Literal, NamedTuple

from libevrpc.native import Lock

BUCKETS_S = (*(step / 10**power for power in (4, 3, 2, 1, 0) for step in (1, 2.5, 5)), 10.0, 60.0)


class Histogram:
    """Counts durations. Thread-safe.

    Attributes:
        bounds: of the buckets.
        counts: of each bucket, and of the durations above the last one.
        sum_s: of all durations.
    """

    __slots__ = ("_lock", "bounds", "counts", "sum_s")

    def __init__(self) -> None:
        self.bounds = BUCKETS_S
        self.counts = [0] * (len(BUCKETS_S) + 1)
        self.sum_s = 0.0
        self._lock = Lock()

    def add(self, seconds: float) -> None:
        """Count a duration."""
        index = bisect_left(self.bounds, seconds)
        with self._lock:  # C counts without this lock, since it does so only under the GIL.
            self.counts[index] += 1
            self.sum_s += seconds

    def read(self) -> tuple[list[int], float]:
        """Return how many are within each of `BUCKETS_S`, then of any length; and their sum."""
        return list(accumulate(self.counts)), self.sum_s


class Metric(NamedTuple):
    """One family; `values` are numbers or `Histogram`s, by the values of `labels`."""

    kind: Literal["counter", "gauge", "histogram"]
    name: str
    help: str
    labels: tuple[str, ...]
    values: Mapping[Any, Any]


def single(name: str, text: str, value: float) -> Metric:
    """Return a metric without labels; by Prometheus's convention, counters end with _total."""
    return Metric("counter" if name.endswith("_total") else "gauge", name, text, (), {(): value})


class Family(NamedTuple):
    """Any family of prometheus_client in plain values; a sample is its name, labels and value."""

    name: str
    help: str
    kind: str
    samples: Sequence[tuple[str, Mapping[str, str], float]]


def exposition(metrics: Iterable[Metric], families: Iterable[Family] | None = None) -> bytes:
    """Return metrics as Prometheus's text, then `families` or else prometheus_client's own.

    Raises:
        ImportError: the extra `metrics` is missing.
    """
    from prometheus_client import REGISTRY, core, generate_latest

    found = [*_collected(metrics), *(REGISTRY.collect() if families is None else ())]
    for each in families or ():
        found.append(core.Metric(each.name, each.help, each.kind))
        for name, labels, value in each.samples:
            found[-1].add_sample(name, dict(labels), value)
    return generate_latest(SimpleNamespace(collect=found.copy))


def families_of(metrics: Iterable[Metric]) -> list[Family]:
    """Return these metrics and those of the default registry. Raises as `exposition`."""
    from prometheus_client import REGISTRY

    return [
        Family(
            each.name,
            each.documentation,
            each.type,
            [(one.name, one.labels, float(one.value)) for one in each.samples],
        )
        for each in (*_collected(metrics), *REGISTRY.collect())
    ]


def joined_families(by_process: Mapping[int, Iterable[Family]]) -> list[Family]:
    """Return each family once, with the label `process`: not every metric can be added up."""
    joined: dict[str, Family] = {}
    for number, families in by_process.items():
        for each in families:
            found = joined.get(each.name, each._replace(samples=()))
            samples = (
                (name, {**labels, _free_label(labels): str(number)}, value)
                for name, labels, value in each.samples
            )
            joined[each.name] = found._replace(samples=[*found.samples, *samples])
    return list(joined.values())


def _free_label(labels: Mapping[str, str]) -> str:
    return "libevrpc_process" if "process" in labels else "process"


def _collected(metrics: Iterable[Metric]) -> Iterator[Any]:
    from prometheus_client import core

    classes: dict[str, Any] = {
        "counter": core.CounterMetricFamily,
        "gauge": core.GaugeMetricFamily,
        "histogram": core.HistogramMetricFamily,
    }
    bounds = [*map(str, BUCKETS_S), "+Inf"]
    for each in metrics:
        family = classes[each.kind](f"libevrpc_{each.name}", each.help, labels=each.labels)
        for labels, value in each.values.items():
            if isinstance(value, Histogram):
                counts, sum_s = value.read()
                family.add_metric(labels, list(zip(bounds, counts, strict=True)), sum_s)
            else:
                family.add_metric(labels, value)
        yield family
