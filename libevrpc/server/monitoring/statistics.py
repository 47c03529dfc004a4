"""The counters of a server, and the load that it reports to registries.

CPU quotas come from the control groups of this process, as a container has one. Version 2 has one
file `cpu.max` with quota and period ("CPU Interface Files" in
https://docs.kernel.org/admin-guide/cgroup-v2.html), version 1 a file for each
(https://docs.kernel.org/scheduler/sched-bwc.html). Both count in `cpu.stat` the periods in which
a group was stopped because its own quota was used up; quotas of the groups above apply as well.
"""

import contextlib
import math
import os
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, replace
from itertools import zip_longest
from pathlib import Path, PurePosixPath
from typing import Any

from libevrpc import gil
from libevrpc.clock import monotonic_s
from libevrpc.cluster.usage import LastMinute, Usage, UsageMeter
from libevrpc.registry.announcement import LoadSample
from libevrpc.server.monitoring.totals import Totals
from libevrpc.server.services.handler_times import MethodStatistics, advised_workers, merged

SPAN_MIN_S = 0.1
"""Shortest time that a load is measured over: processor times come in steps of 10 ms."""
CGROUPS = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")
REREAD_S = 30.0
"""How often the quotas are read again: an operator may resize a running container."""


@dataclass(frozen=True, slots=True)
class ServerStatistics:
    """Holds a server's counters since its start, summed over its threads and processes.

    The counters are read one by one while calls continue, so they may not add up exactly.

    Attributes:
        connections: connections that are open now.
        accepted: connections accepted in total.
        overflowed: connections refused because too many were open.
        timed_out: connections closed by a timeout.
        in_flight: calls that have not been answered yet.
        waiting: calls in flight that are waiting for a worker.
        calls: all calls except the refused ones.
        failed: calls whose handler failed, or whose request or reply could not be converted.
        refused: requests for which no handler was called (unknown method, limits, stopping).
        expired: calls whose deadline passed before the handler finished.
        cancelled: calls cancelled by the caller, or by the end of the connection.
        connections_per_loop: the open connections of each loop thread.
        worker_threads: worker threads started so far.
        worker_busy_s: seconds that all workers together have spent on calls.
        methods: the statistics of each method that has been called.
        moved: calls that left the queue of one process for an idle one, or went back to the next
            owner of their key. They count there again.
        unfinished: all work, which a stop waits for. Beside the calls in flight, these are one-way
            calls whose connection has closed, and handlers that go on after their call has ended.
    """

    connections: int
    accepted: int
    overflowed: int
    timed_out: int
    in_flight: int
    waiting: int
    calls: int
    failed: int
    refused: int
    expired: int
    cancelled: int
    connections_per_loop: tuple[int, ...]
    worker_threads: int
    worker_busy_s: float
    methods: tuple[MethodStatistics, ...] = ()
    moved: int = 0
    unfinished: int = 0

    @property
    def advised_workers(self) -> int | None:
        """The `workers` setting that would fill each process's core, or None until measured."""
        return advised_workers(self.methods)

    @property
    def succeeded(self) -> int:
        """Calls answered with a result."""
        without_result = self.failed + self.expired + self.cancelled + self.moved
        return max(0, self.calls - self.in_flight - without_result)


METRICS = {
    "accepted": ("server_connections_accepted_total", "Connections"),
    "overflowed": ("server_connections_overflowed_total", "Connections"),
    "timed_out": ("server_connections_timed_out_total", "Connections"),
    "waiting": ("server_calls_waiting", "Calls that wait for a worker"),
    "worker_threads": ("server_worker_threads", "Workers started"),
    "worker_busy_s": ("server_worker_busy_seconds_total", "Time in calls"),
    "moved": ("server_calls_moved_total", "Calls sent to an idle process"),
    "unfinished": ("server_calls_unfinished", "Calls that a stop waits for"),
}
"""The name and the help text on /metrics of each field that needs no labels.

A name that ends in `_total` is a counter. The others are gauges, which end with their process.
"""


def summed(parts: Sequence[ServerStatistics]) -> ServerStatistics:
    """Return the statistics of several processes together."""
    values: dict[str, Any] = {
        "connections_per_loop": tuple(n for part in parts for n in part.connections_per_loop),
        "methods": merged(each for part in parts for each in part.methods),
    }
    for name in {each.name for each in fields(ServerStatistics)} - set(values):
        values[name] = sum(getattr(part, name) for part in parts)
    return ServerStatistics(**values)


def totals_of(last: ServerStatistics) -> ServerStatistics:
    """Return what still counts of a process that has ended: its calls in flight are cancelled."""
    gauges = [name for name, (metric, _) in METRICS.items() if not metric.endswith("_total")]
    zeros: dict[str, Any] = dict.fromkeys(("connections", "in_flight", *gauges), 0)
    cancelled = last.cancelled + last.in_flight
    return replace(last, connections_per_loop=(), cancelled=cancelled, **zeros)


class LoadSampler:
    """Computes the load of a server from its counters and processor times. One thread at a time."""

    def __init__(
        self,
        statistics: Callable[[], ServerStatistics],
        workers: int,
        totals: Callable[[], Totals] = Totals,
        digest: Callable[[], LastMinute] = LastMinute,
        processes: int = 1,
    ) -> None:
        """Begin to measure one of the `processes` of a server, which has had no calls yet."""
        self._statistics, self._totals = statistics, totals
        self._make_digest = digest
        self._minute = LastMinute()
        self._processes = processes
        self._quota = CpuQuota()
        self._then_s = monotonic_s()
        self._meter = UsageMeter(workers, self._then_s)
        self._rates: dict[str, tuple[float, float]] = {}
        self._calls = 0
        self._last = Totals()
        self._loop_cpu_s: dict[int, float] = {}
        self._cpu_s = _cpu_seconds()
        self._host = _host_seconds()
        self._usage: Usage | None = None
        self._cpu = self._host_load = self._qps = 0.0

    def sample(self) -> LoadSample:
        """Return the load since the previous sample, or the same again within `SPAN_MIN_S`."""
        import psutil

        statistics, now_s = self._statistics(), monotonic_s()
        if now_s - self._then_s >= SPAN_MIN_S:
            self._measure(statistics, self._totals(), now_s)
        return LoadSample(
            utilisation=self._usage.load if self._usage else 0.0,
            cpu=self._cpu,
            memory_bytes=psutil.Process().memory_info().rss,
            in_flight=statistics.in_flight,
            qps=self._qps,
            connections=statistics.connections,
            host_load=self._host_load,
            service_rates=self._rates,
            usage=self._usage,
            waiting=statistics.waiting,
            recent_calls=self._minute.calls,
            unfinished=statistics.unfinished,
            digest=self._minute.digest,
        )

    def _measure(self, statistics: ServerStatistics, totals: Totals, now_s: float) -> None:
        span_s = now_s - self._then_s
        self._cpu, throttled, self._host_load = self._processor_shares(span_s)
        # The busiest loop counts, because no other one can serve its connections.
        loops = zip_longest(self._last.inline_s, totals.inline_s, fillvalue=0.0)
        blocked = max((after - before for before, after in loops), default=0.0) / span_s
        self._usage = self._meter.measure(
            now_s,
            statistics.worker_busy_s,
            statistics.succeeded,
            statistics.failed + statistics.refused + statistics.expired + statistics.cancelled,
            totals.faults,
            max(self._cpu, throttled, blocked, self._busiest_loop_s(totals) / span_s),
            self._host_load,
        )
        calls, errors = totals.calls - self._last.calls, totals.errors - self._last.errors
        self._rates = {name: (calls[name] / span_s, errors[name] / span_s) for name in totals.calls}
        self._minute = self._make_digest()
        self._qps = max(0, statistics.calls - self._calls) / span_s
        self._then_s, self._calls, self._last = now_s, statistics.calls, totals

    def _busiest_loop_s(self, totals: Totals) -> float:
        """Return the CPU time of the busiest thread that has run a loop since the last sample.

        A loop can use only one processor, so it may be saturated in a process that has idle ones.
        """
        before = self._loop_cpu_s
        now = _thread_cpu_seconds(totals.loop_threads) if gil.usable_cores() > 1 else {}
        self._loop_cpu_s = now
        return max((now[each] - before[each] for each in now if each in before), default=0.0)

    def _processor_shares(self, span_s: float) -> tuple[float, float, float]:
        """Return the CPU use, the share of periods that used up a quota, and the host's load.

        Used-up periods are a load also of a server that did little: the kernel stops all processes
        of a control group whose quota is used up.
        """
        cpu_s, (idle_s, all_s) = _cpu_seconds(), _host_seconds()
        allowed, throttled = self._quota.measure(span_s)
        usable = min(gil.usable_cores(), allowed)  # An import may turn the GIL on at any time.
        # The processes of a server share these processors, but each can fill at least one.
        processors_s = span_s * max(usable / self._processes, min(usable, 1.0))
        own = (cpu_s - self._cpu_s) / processors_s
        # Some sandboxes report no processor times of the host at all, not even idle ones.
        free = (idle_s - self._host[0]) / processors_s if all_s > self._host[1] else 1.0
        host_load = min(1.0, max(0.0, 1.0 - own - min(free, 1.0 - throttled)))
        self._cpu_s, self._host = cpu_s, (idle_s, all_s)
        return min(1.0, own), throttled, host_load


def _cpu_seconds() -> float:
    times = os.times()
    return times.user + times.system


def _thread_cpu_seconds(threads: Sequence[int]) -> dict[int, float]:
    """Return the processor times of the threads with these Python ids, by the system's ids."""
    import psutil

    wanted = {each.native_id for each in threading.enumerate() if each.ident in threads}
    with contextlib.suppress(psutil.Error):
        listed = psutil.Process().threads()
        return {each.id: each.user_time + each.system_time for each in listed if each.id in wanted}
    return {}


def _host_seconds() -> tuple[float, float]:
    """Return the processor time of the host since its start: idle, and all."""
    import psutil

    times = psutil.cpu_times()
    return times.idle + getattr(times, "iowait", 0.0), sum(times)


@dataclass
class _Limit:
    """The quota of one group.

    Attributes:
        stat: the group's statistics file.
        processors: how many processors the group may keep busy on average.
        period_s: how often the quota is granted.
        throttled: periods in which the quota was used up, when last read.
    """

    stat: Path
    processors: float
    period_s: float
    throttled: int


class CpuQuota:
    """Measures the use of the CPU quotas that apply to this process. One thread at a time.

    Args:
        cgroups: where the control groups are mounted.
        own: the file that names the groups of this process.
    """

    def __init__(self, cgroups: Path = CGROUPS, own: Path = OWN_CGROUPS) -> None:
        self._folders = _folders(cgroups, own)
        self._limits = _limits(self._folders)
        self._age_s = 0.0

    def measure(self, span_s: float) -> tuple[float, float]:
        """Return how many processors may be used, and the share of periods that used up a quota.

        Args:
            span_s: the time since the previous call, or since this object was made.
        """
        throttled_s = 0.0
        for limit in self._limits:
            throttled = _throttled(limit.stat)
            throttled_s = max(throttled_s, (throttled - limit.throttled) * limit.period_s)
            limit.throttled = throttled
        self._age_s += span_s
        if self._age_s >= REREAD_S:
            self._limits, self._age_s = _limits(self._folders), 0.0
        processors = min((each.processors for each in self._limits), default=math.inf)
        return processors, min(1.0, throttled_s / span_s)


def _folders(cgroups: Path, own: Path) -> list[Path]:
    """Return the folders of this process's groups, and of those above them, that may have a quota.

    A container often sees its own group as the root of the mount but the host's path in `own`:
    the part of that path that does not exist there is left out.
    """
    folders: list[Path] = []
    with contextlib.suppress(OSError, ValueError):
        for line in own.read_text().splitlines():  # hierarchy-ID:controllers:path
            _, controllers, path = line.split(":", 2)
            if controllers and "cpu" not in controllers.split(","):
                continue
            mount = cgroups / "cpu" if controllers else cgroups
            # A path with ".." leads out of what the mount shows: see cgroup_namespaces(7).
            group = PurePosixPath("" if ".." in path else path.lstrip("/"))
            folders += [mount / each for each in (group, *group.parents)]
    return [each for each in folders if _quota(each) is not None]


def _limits(folders: list[Path]) -> list[_Limit]:
    """Return the quotas that are set at present."""
    found = []
    for folder in folders:
        quota_us, period_us = _quota(folder) or (math.inf, 1.0)
        if 0.0 < quota_us < math.inf:
            stat = folder / "cpu.stat"
            found.append(_Limit(stat, quota_us / period_us, period_us / 1e6, _throttled(stat)))
    return found


def _quota(folder: Path) -> tuple[float, float] | None:
    """Return quota and period of a group in microseconds; None: it has no such files.

    No quota is "max" in version 2, which becomes infinite, and -1 in version 1.
    """
    for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
        with contextlib.suppress(OSError, ValueError):
            quota, period = " ".join((folder / each).read_text() for each in names).split()
            return float(quota.replace("max", "inf")), float(period)
    return None


def _throttled(stat: Path) -> int:
    """Return in how many periods the quota was used up; 0 where that is not counted."""
    with contextlib.suppress(OSError, ValueError):
        for line in stat.read_text().splitlines():
            name, _, value = line.partition(" ")
            if name == "nr_throttled":
                return int(value)
    return 0
