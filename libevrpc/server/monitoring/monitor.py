"""What a server shows at /status, /connections, /rpcz (brpc's paths) and /metrics."""

from __future__ import annotations

import os
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence
from time import monotonic
from typing import Any

from libevrpc import native
from libevrpc.observe.metrics import BUCKETS_S, Metric, exposition, single
from libevrpc.protocols.http.messages import HttpReply, HttpRequest
from libevrpc.protocols.http.pages import Pages
from libevrpc.protocols.http.report import Report, Table, render
from libevrpc.server.calls.history import PastCall
from libevrpc.server.calls.methods import MethodEntry
from libevrpc.server.monitoring.statistics import ServerStatistics
from libevrpc.server.registration import Standing
from libevrpc.server.thread_pool import PoolThread


class Monitor:
    """Reads a running server for one page, without a lock."""

    def __init__(
        self, address: str, pool: Sequence[PoolThread], counts: ServerStatistics, standing: Standing
    ) -> None:
        self._address, self._pool, self._counts, self._standing = address, pool, counts, standing
        self._settings = pool[0].calls.settings
        self._entries = {
            k: each for k, each in pool[0].calls.methods.by_name.items() if not each.internal
        }
        self._sessions = [
            (n, each) for n, thread in enumerate(pool) for each in list(thread.sessions)
        ]
        self._running = Counter(
            c.entry for _, each in self._sessions for c in list(each.calls.in_flight.values())
        )
        self._errors: Counter[tuple[str, str, str]] = Counter()
        for thread in pool:
            self._errors.update(dict(thread.calls.history.errors))

    def page(self, request: HttpRequest, pages: Pages) -> HttpReply:
        """Return the page that the request names."""
        if request.head.path != "/metrics":
            reports = {"/connections": self._connections, "/rpcz": self._past_calls}
            return render(request, reports.get(request.head.path, self._status)(), pages.menu)
        try:
            text = exposition(each for read in (self._metrics, *pages.metrics) for each in read())
        except ImportError:
            return HttpReply.text(501, "/metrics needs: pip install 'libevrpc[metrics]'\n")
        return HttpReply(200, text, (("Content-Type", "text/plain; version=0.0.4; charset=utf-8"),))

    def _state(self) -> str:
        if self._pool[0].calls.stopping:
            return "STOPPING"
        if self._standing.drained:
            return "DRAINING"
        return "SERVING" if self._standing.ready else "NOT_READY"

    def _status(self) -> Report:
        counts, errors = self._counts, Counter[tuple[str, ...]]()
        for key, number in self._errors.items():
            errors[key[:2]] += number
        facts = {
            "state": self._state(),
            "connections": counts.connections,
            "in_flight": counts.in_flight,
            "waiting": counts.waiting,
            "worker_threads": counts.worker_threads,
            "data_plane": "C" if native.IN_USE else "Python",
            "process": os.getpid(),
            "weight": self._standing.settings.weight,
            "share_percent": self._standing.settings.share_percent or None,
        }
        rows = [
            (
                "/".join(name),
                "inline" if each.inline else "asyncio" if each.is_async else "workers",
                each.calls,
                errors[name],
                self._running[each],
                each.limiter and each.limiter.limit,
                *_latency_ms(each),
            )
            for name, each in sorted(self._entries.items())
        ]
        columns = "method runs calls errors in_flight limit mean_ms p50_below_ms p99_below_ms"
        table = Table("methods", columns, rows, "Since the start of this process.")
        return Report(f"Server {self._address}", facts, [table])

    def _connections(self) -> Report:
        names = "accepted", "overflowed", "timed_out"
        facts = {name: getattr(self._counts, name) for name in names}
        rows = [(*session.describe(), loop) for loop, session in self._sessions]
        columns = "peer protocols identities in_flight silent_s sent_bytes unsent_bytes loop"
        return Report(
            f"Connections of {self._address}", facts, [Table("connections", columns, rows)]
        )

    def _past_calls(self) -> Report:
        def row(call: PastCall) -> tuple[Any, ...]:
            stages_ms = (each * 1000.0 for each in call.stages_s)
            # The text of an error may hold what `allow` keeps from other callers.
            outcome = call.code, "" if self._settings.allow else call.text
            return (
                round(monotonic() - call.ended_s),
                call.method,
                call.peer,
                *stages_ms,
                *outcome,
            )

        failed = [call for each in self._pool for call in each.calls.history.failed.copy()]
        slow = [call for each in self._pool for call in each.calls.history.slow.copy()]
        columns = "age_s method peer queue_ms handler_ms reply_ms"
        note = f"Longer than {self._settings.slow_call_s * 1000:g} ms (slow_call_s)."
        tables = (
            Table("failed_calls", f"{columns} code text", [*map(row, sorted(failed)[::-1])]),
            Table("slow_calls", columns, [row(each)[:-2] for each in sorted(slow)[::-1]], note),
        )
        names = "failed", "refused", "expired", "cancelled"
        facts = {name: getattr(self._counts, name) for name in names}
        return Report(f"Recent calls of {self._address}", facts, tables)

    def _metrics(self) -> Iterator[Metric]:
        counts, entries, by = self._counts, self._entries.items(), ("service", "method")
        calls = {name: each.calls for name, each in entries}
        running = {name: self._running[each] for name, each in entries}
        times = {name: each.latency for name, each in entries if each.calls}
        limits = {name: each.limiter.limit for name, each in entries if each.limiter}
        loops = {(str(number),): each for number, each in enumerate(counts.connections_per_loop)}
        names = "workers", "queue_max", "connections_max", "calls_per_connection_max"
        settings = {(name,): getattr(self._settings, name) for name in names}
        yield Metric("counter", "server_calls_total", "Calls admitted", by, calls)
        yield Metric(
            "counter", "server_errors_total", "Failed or refused", (*by, "code"), self._errors
        )
        yield Metric("histogram", "server_call_seconds", "From request to result", by, times)
        yield Metric("gauge", "server_calls_in_flight", "Calls not answered yet", by, running)
        yield Metric("gauge", "server_concurrency_limit", "Calls allowed at once", by, limits)
        yield Metric("gauge", "server_connections", "Open connections", ("loop",), loops)
        yield Metric("gauge", "server_limit", "Values of settings", ("setting",), settings)
        for name in ("accepted", "overflowed", "timed_out"):
            yield single(f"server_connections_{name}_total", "Connections", getattr(counts, name))
        yield single(
            "server_ready", "0: drained, not ready or stopping", self._state() == "SERVING"
        )
        yield single("server_calls_waiting", "Calls that wait for a worker", counts.waiting)
        yield single("server_worker_threads", "Workers started", counts.worker_threads)
        yield single("server_worker_busy_seconds_total", "Time in calls", counts.worker_busy_s)


def _latency_ms(entry: MethodEntry) -> list[float | None]:
    """Return the mean, and the bounds of the buckets with the median and the 99th percentile."""
    counts, sum_s = entry.latency.read()
    if not counts[-1]:
        return [None] * 3
    bounds = [*(each * 1000.0 for each in BUCKETS_S), None]
    ranks = (bounds[bisect_left(counts, share * counts[-1])] for share in (0.5, 0.99))
    return [sum_s * 1000.0 / counts[-1], *ranks]
