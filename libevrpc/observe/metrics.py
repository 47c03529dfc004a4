"""Metrics that are read from existing counters when Prometheus asks for them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate
from typing import Any, Literal, NamedTuple

BUCKETS_S = (*(step / 10**power for power in (4, 3, 2, 1, 0) for step in (1, 2.5, 5)), 10.0, 60.0)


class Histogram:
    """Counts durations. Any thread; without the GIL a count may be lost.

    Attributes:
        bounds: of the buckets.
        counts: of each bucket, and of the durations above the last one.
        sum_s: of all durations.
    """

    __slots__ = ("bounds", "counts", "sum_s")

    def __init__(self) -> None:
        self.bounds = BUCKETS_S
        self.counts = [0] * (len(BUCKETS_S) + 1)
        self.sum_s = 0.0

    def add(self, seconds: float) -> None:
        """Count a duration."""
        self.counts[bisect_left(self.bounds, seconds)] += 1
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


def exposition(metrics: Iterable[Metric]) -> bytes:
    """Return these metrics and those of prometheus_client's default registry as its text.

    Raises:
        ImportError: the extra `metrics` is missing.
    """
    from prometheus_client import REGISTRY, core, generate_latest

    classes: dict[str, Any] = {
        "counter": core.CounterMetricFamily,
        "gauge": core.GaugeMetricFamily,
        "histogram": core.HistogramMetricFamily,
    }
    bounds = [*map(str, BUCKETS_S), "+Inf"]

    class Collector:
        def collect(self) -> Iterator[Any]:
            for each in metrics:
                family = classes[each.kind](f"libevrpc_{each.name}", each.help, labels=each.labels)
                for labels, value in each.values.items():
                    if isinstance(value, Histogram):
                        counts, sum_s = value.read()
                        family.add_metric(labels, list(zip(bounds, counts, strict=True)), sum_s)
                    else:
                        family.add_metric(labels, value)
                yield family
            yield from REGISTRY.collect()

    return generate_latest(Collector())
