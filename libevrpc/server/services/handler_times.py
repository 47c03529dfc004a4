"""How long handlers compute and wait, and how many workers they need.

A thread that waits for W and computes for C keeps a core busy for C / (W + C) of its time, so
(W + C) / C threads fill one core. With the GIL, a process can use no more than that.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from time import process_time, thread_time
from typing import Any

from libevrpc import gil
from libevrpc.clock import monotonic_s
from libevrpc.config.server_settings import WORKERS_MAX

SAMPLE_EVERY_S = 0.01
"""Shortest time between two measured runs of a method: a measurement is four system calls."""
_SAMPLES_REMEMBERED = 256
"""Older samples fade, so that the means follow a handler whose work changes."""
_SATURATED = 0.8
"""In a process that computes for more than this share of the time, handlers wait for the
interpreter. Counting that as waiting would advise more workers the more there are."""
_BURST = 0.95
"""If other threads computed for this share of a wait, it was one for the interpreter."""


@dataclass(frozen=True, slots=True)
class MethodStatistics:
    """Holds the counters of one method in `ServerStatistics`.

    Attributes:
        name: the method's name, as `pkg.Service/Method`.
        inline: whether the handler runs without a worker thread.
        calls: the number of calls since the server started.
        cpu_s: the handler's mean CPU time, or None until its first run has ended.
        wait_s: the mean time that the handler spent waiting. It is None until a run has been
            measured while the process had CPU time to spare.
    """

    name: str
    inline: bool
    calls: int
    cpu_s: float | None
    wait_s: float | None

    @property
    def advised_workers(self) -> int | None:
        """How many workers would fill a core with this method, or None if inline or unknown."""
        return advised_workers([self])


def advised_workers(methods: Iterable[MethodStatistics]) -> int | None:
    """Return (wait + CPU) / CPU for this mix of calls; None if no worker's call was measured.

    On an overloaded host the result is too high, because waiting for a core counts as waiting. It
    is for one core, also without the GIL.
    """
    cpu_s = wait_s = 0.0
    for each in methods:
        if not each.inline and each.cpu_s is not None and each.wait_s is not None:
            cpu_s += each.calls * each.cpu_s
            wait_s += each.calls * each.wait_s
    return min(WORKERS_MAX, round((wait_s + cpu_s) / cpu_s)) if cpu_s else None


def merged(methods: Iterable[MethodStatistics]) -> tuple[MethodStatistics, ...]:
    """Return one entry for each name, from those of several processes."""
    by_name: dict[str, list[MethodStatistics]] = {}
    for each in methods:
        by_name.setdefault(each.name, []).append(each)
    return tuple(
        MethodStatistics(
            name,
            same[0].inline,
            sum(each.calls for each in same),
            _weighted((each.cpu_s, each.calls) for each in same),
            _weighted((each.wait_s, each.calls) for each in same),
        )
        for name, same in by_name.items()
    )


def _weighted(means: Iterable[tuple[float | None, int]]) -> float | None:
    known = [(mean, calls) for mean, calls in means if mean is not None]
    all_calls = sum(calls for _, calls in known)
    return sum(mean * calls for mean, calls in known) / all_calls if all_calls else None


class HandlerTimes:
    """Measures some runs of a handler. Any thread: without a lock, a sample may be lost.

    Attributes:
        due_s: from this instant on, the next call goes through `run`.
        cpu_s, wait_s: see `MethodStatistics`.
    """

    __slots__ = ("__dict__", "due_s")

    def __init__(self, handler: Callable[..., Any]) -> None:
        self.due_s = 0.0
        self.cpu_s: float | None = None
        self.wait_s: float | None = None
        self._handler = handler
        self._clocks = 0.0, 0.0  # monotonic and process time when the last sample began
        self._cpu_samples = self._wait_samples = 0

    def run(self, *arguments: Any) -> Any:
        """Call the handler and measure it."""
        process_s, thread_s, began_s = process_time(), thread_time(), monotonic_s()
        self.due_s = began_s + SAMPLE_EVERY_S
        (then_s, process_then_s), self._clocks = self._clocks, (began_s, process_s)
        load = (process_s - process_then_s) / max(began_s - then_s, SAMPLE_EVERY_S)
        try:
            return self._handler(*arguments)
        finally:
            took_s, cpu_s = monotonic_s() - began_s, thread_time() - thread_s
            cores = gil.usable_cores()
            self.add(took_s, cpu_s, (process_time() - process_s - cpu_s) / cores, load / cores)

    def add(self, took_s: float, cpu_s: float, others_cpu_s: float, load: float) -> None:
        """Add a run: its duration, its processor time, and that of other threads meanwhile.

        `load` is the process's share of processor time before the run. It decides whether the wait
        counts: a choice by the run itself would favour those that do not wait. The last two
        arguments are means over the cores that the process can use.
        """
        self._cpu_samples += 1
        self.cpu_s = _mean(self.cpu_s, cpu_s, self._cpu_samples)
        wait_s = max(0.0, took_s - cpu_s)
        # The first run of a burst: the process was idle before, and had no idle moment since.
        in_burst = cpu_s < wait_s and others_cpu_s > wait_s * _BURST
        if load <= _SATURATED and not in_burst:
            self._wait_samples += 1
            self.wait_s = _mean(self.wait_s, wait_s, self._wait_samples)


def _mean(before: float | None, sample: float, count: int) -> float:
    if before is None:
        return sample
    return before + (sample - before) / min(count, _SAMPLES_REMEMBERED)
