"""Metrics that are read from existing counters when Prometheus asks for them."""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Literal, NamedTuple

__all__ = ["BUCKETS_S", "QUICK_S", "Histogram", "Metric", "exposition", "single"]

BUCKETS_S = (*(step / 10**power for power in (4, 3, 2, 1, 0) for step in (1, 2.5, 5)), 10.0, 60.0)
QUICK_S = BUCKETS_S[0]
_BATCH = 256


class Histogram:
    """Counts durations in batches, which costs less than a search for each. Thread-safe.

    Attributes:
        pending: append seconds here, and call `fold` now and then.
        quick, quick_s: cheaper for durations up to `QUICK_S`: add to their number and their sum.
        plane: the same for the data plane, as two doubles.
    """

    __slots__ = ("_counts", "_lock", "_sum_s", "pending", "plane", "quick", "quick_s")

    def __init__(self) -> None:
        self.pending: list[float] = []
        self._counts = [0] * (len(BUCKETS_S) + 1)
        self._sum_s = self.quick = self.quick_s = 0.0
        self.plane = bytearray(16)
        self._lock = threading.Lock()

    def fold(self) -> None:
        """Count the pending durations if there are many. Never waits."""
        if len(self.pending) >= _BATCH and self._lock.acquire(False):
            try:
                self._count()
            finally:
                self._lock.release()

    def _count(self) -> None:
        batch = sorted(self.pending)
        del self.pending[: len(batch)]
        self._sum_s += sum(batch)
        for index, bound in enumerate(BUCKETS_S):
            self._counts[index] += bisect_right(batch, bound)
        self._counts[-1] += len(batch)

    def read(self) -> tuple[list[int], float]:
        """Return how many are within each of `BUCKETS_S`, then of any length; and their sum."""
        with self._lock:
            self._count()
            number, sum_s = memoryview(self.plane).cast("d")
            quick = int(number + self.quick)
            return [each + quick for each in self._counts], self._sum_s + self.quick_s + sum_s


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
