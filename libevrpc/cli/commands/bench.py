"""`libevrpc bench`: repeat one call and print its rate and latencies.

Each caller starts its next call when the previous one has ended (a closed loop). With --rate,
calls start by a plan, whether or not earlier ones have ended (an open loop).
"""

import argparse
import math
import sys
import threading
from collections import Counter
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from libevrpc import CallFuture
from libevrpc.cli.arguments import add_method_arguments, positive_count, seconds
from libevrpc.cli.charts import duration, histogram_lines, histogram_svg
from libevrpc.cli.clients import open_client
from libevrpc.cli.commands.call import BoundCall, prepare
from libevrpc.cli.lookup import find_service
from libevrpc.cli.output import ExitStatus, print_json, print_line
from libevrpc.cli.progress import progress
from libevrpc.clock import monotonic_s
from libevrpc.errors import EvrpcError, RpcError, UsageError
from libevrpc.observe.oneline import counted

SPAN_S = 5.0
"""Duration of the measurement if neither -n nor -z is given."""
CALLERS_MAX = 10_000
IN_FLIGHT_MAX = 1000
"""Bounds the memory of an open loop; below the 1024 calls that a connection takes by default."""
GRACE_S = 1.0
"""Time after -z in which an open loop still starts calls that are late."""
REACHED = 0.95
"""Share of --rate that counts as reaching it."""
BINS_MAX = 12
QUANTILES = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p999": 0.999}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_method_arguments(parser)
    parser.add_argument(
        "-c",
        "--callers",
        type=positive_count,
        default=1,
        metavar="N",
        help="callers, each with one call at a time (default: %(default)s)",
    )
    parser.add_argument(
        "--connections",
        type=positive_count,
        metavar="N",
        help="connections, which the callers share (default: one for each caller)",
    )
    parser.add_argument(
        "-r",
        "--rate",
        type=positive_count,
        metavar="N",
        help="start N calls a second without waiting for replies, and count each latency from the"
        " planned start; -c then only sets the connections",
    )
    parser.add_argument("--svg", type=Path, metavar="FILE", help="plot the latencies in this file")
    span = parser.add_mutually_exclusive_group()
    span.add_argument(
        "-n", "--calls", type=positive_count, metavar="N", help="total number of calls"
    )
    span.add_argument(
        "-z",
        "--duration",
        type=seconds,
        metavar="S",
        help=f"seconds to measure for (default, without -n: {SPAN_S:g})",
    )


def run(given: argparse.Namespace) -> ExitStatus:
    """Measure and print the figures; return FAILED if a call failed.

    Raises:
        EvrpcError: the first call, which is not measured, failed.
    """
    connections = given.callers if given.connections is None else given.connections
    most = CALLERS_MAX if given.rate else given.callers
    if given.callers > CALLERS_MAX or connections > most:
        raise UsageError(
            f"-c {given.callers} --connections {connections}: at most {CALLERS_MAX} callers, and"
            " no more connections than callers"
        )
    found = find_service(given)
    with ExitStack() as stack:
        clients = [
            stack.enter_context(open_client(found.target, given)) for _ in range(connections)
        ]
        prepared = prepare(clients[0], found, given)
        if prepared.streams:
            raise UsageError(f"{given.method} streams; bench measures only single calls")
        bound = [prepared.bind(client) for client in clients]
        connected = 0
        with progress("connecting", lambda: connected / connections):
            for each in bound:  # the first call of each client connects it, so it is not measured
                each.wait()
                connected += 1
        if given.svg:
            _write(given.svg, "", "a")  # a wrong path must not cost a measurement
        callers = _callers(bound, given)
        interrupted, span_s = _measure(callers, given)
    figures = _figures(callers, span_s, connections)
    if isinstance(callers[0], Pacer):
        figures |= callers[0].figures(span_s)
    if given.json:
        print_json(figures)
    else:
        _show(figures)
    if given.svg:
        marks = ", ".join(f"{name} {duration(us)}" for name, us in figures["latency_us"].items())
        notes = [_headline(figures), marks, *_verdict(figures)]
        _write(given.svg, histogram_svg(given.method, notes, figures["histogram"]), "w")
    if interrupted:
        return ExitStatus.INTERRUPTED
    return ExitStatus.FAILED if figures["failed"] else ExitStatus.OK


class Latencies:
    """A histogram of latencies, exact to 1 %, of bounded size. One thread at a time."""

    _GROWTH = math.log(1.01)
    _FLOOR_S = 1e-6

    def __init__(self) -> None:
        self._buckets: Counter[int] = Counter()
        self.count = 0
        self.sum_s = 0.0
        self.max_s = 0.0

    def add(self, latency_s: float) -> None:
        """Count one latency."""
        self.count += 1
        self.sum_s += latency_s
        self.max_s = max(self.max_s, latency_s)
        ratio = max(latency_s, self._FLOOR_S) / self._FLOOR_S
        self._buckets[int(math.log(ratio) / self._GROWTH)] += 1

    def merge(self, other: Latencies) -> None:
        """Count all latencies of another histogram."""
        self._buckets.update(other._buckets)
        self.count += other.count
        self.sum_s += other.sum_s
        self.max_s = max(self.max_s, other.max_s)

    def quantile_s(self, share: float) -> float:
        """Return the latency that `share` of the calls did not exceed; 0 without calls."""
        wanted = share * self.count
        seen = 0
        for bucket in sorted(self._buckets):
            seen += self._buckets[bucket]
            if seen >= wanted:
                return self._upper_s(bucket)
        return self.max_s

    def bins(self) -> list[dict[str, int]]:
        """Return the counts in at most BINS_MAX bins, equally wide on a logarithmic scale."""
        if not self._buckets:
            return []
        first, last = min(self._buckets), max(self._buckets)
        step = (last - first) // BINS_MAX + 1
        return [
            {
                "up_to_us": _us(self._upper_s(low + step - 1)),
                "calls": sum(self._buckets[each] for each in range(low, low + step)),
            }
            for low in range(first, last + 1, step)
        ]

    def _upper_s(self, bucket: int) -> float:
        return min(self._FLOOR_S * math.exp((bucket + 1) * self._GROWTH), self.max_s)


class Caller:
    """Makes one call after the other, until `calls_max` calls or the time `until_s`.

    Only one call is running at a time, and the thread that ends it updates the counters.
    """

    def __init__(self, bound: BoundCall, calls_max: float, until_s: float) -> None:
        self._bound = bound
        self._calls_max = calls_max
        self._until_s = until_s
        self._before_s = 0.0
        self._calls = 0
        self.latencies = Latencies()
        self.errors: Counter[str] = Counter()
        self.stopping = False
        self.done = threading.Event()

    @property
    def started(self) -> float:
        """Return the number of calls so far. Any thread."""
        return min(self._calls, self._calls_max)

    def run(self) -> None:
        """Make all calls in this thread."""
        while self._more():
            error = None
            try:
                self._bound.wait()
            except RpcError as exc:
                error = exc
            self._count(error)
        self.done.set()

    def begin(self) -> None:
        """Start the first call and return; the end of each call starts the next one."""
        while self._more():
            future = self._bound.start()
            if not future.done():
                future.add_done_callback(self._ended)
                return
            self._count(future.exception())
        self.done.set()

    def _ended(self, future: CallFuture) -> None:
        self._count(future.exception())
        self.begin()

    def _more(self) -> bool:
        self._before_s = monotonic_s()
        self._calls += 1
        return (
            not self.stopping and self._calls <= self._calls_max and self._before_s < self._until_s
        )

    def _count(self, error: EvrpcError | None) -> None:
        if error is None:
            self.latencies.add(monotonic_s() - self._before_s)
        elif not self.stopping:  # a call that an interrupt cancels has not failed
            self.errors[str(error)] += 1


class Pacer(Caller):
    """Starts calls at a fixed rate. The plan never shifts, so a late start counts as latency."""

    def __init__(self, bound: list[BoundCall], rate: int, calls: int, until_s: float) -> None:
        super().__init__(bound[0], calls, until_s)
        self._all = bound
        self._rate = rate
        self._free = threading.Semaphore(IN_FLIGHT_MAX)
        self._counting = threading.Lock()
        self._plan_ends_s = self._fastest_s = math.inf
        self._in_time = 0

    def run(self) -> None:
        """Start all calls from this thread, and wait for their ends."""
        planned_s = began_s = monotonic_s()
        self._plan_ends_s = began_s + self._calls_max / self._rate
        while self._calls < self._calls_max and monotonic_s() < self._until_s:
            self._free.acquire()
            future = self._all[self._calls % len(self._all)].start()
            future.add_done_callback(partial(self._answered, planned_s))
            self._calls += 1
            planned_s = began_s + self._calls / self._rate
            if (early_s := planned_s - monotonic_s()) > 0:
                self.done.wait(early_s)
        for _ in range(IN_FLIGHT_MAX):
            self._free.acquire()
        self.done.set()

    def _answered(self, planned_s: float, future: CallFuture) -> None:
        with self._counting:
            self._before_s = planned_s
            self._count(future.exception())
            if future.exception() is None:
                now_s = monotonic_s()
                self._fastest_s = min(self._fastest_s, now_s - planned_s)
                self._in_time += now_s <= self._plan_ends_s + self._fastest_s
        self._free.release()

    def figures(self, span_s: float) -> dict[str, Any]:
        """Return how well the plan was kept."""
        unsent = 0 if self.stopping else self._calls_max - self._calls
        # Even a server that keeps up gives its last reply one latency after the plan's end.
        due = int(self._rate * (span_s - self.latencies.quantile_s(0.0)))
        reached = not unsent and self._in_time >= REACHED * min(due, self._calls_max)
        return {"rate": self._rate, "rate_reached": reached, "not_started": unsent}


def _callers(bound: list[BoundCall], given: argparse.Namespace) -> list[Caller]:
    """Return the callers; -n is divided among them."""
    until_s = math.inf
    if given.calls is None:
        until_s = monotonic_s() + (given.duration or SPAN_S)
    if given.rate:
        calls = given.calls or max(1, round(given.rate * (given.duration or SPAN_S)))
        return [Pacer(bound, given.rate, calls, until_s + GRACE_S)]
    callers = []
    for number in range(given.callers):
        share = math.inf
        if given.calls is not None:
            share = given.calls // given.callers + (number < given.calls % given.callers)
        callers.append(Caller(bound[number % len(bound)], share, until_s))
    return callers


def _measure(callers: list[Caller], given: argparse.Namespace) -> tuple[bool, float]:
    """Run all callers; return whether they were interrupted, and the duration."""
    began_s = monotonic_s()

    def share() -> float:
        if given.calls:
            return float(sum(each.started for each in callers) / given.calls)
        return (monotonic_s() - began_s) / (given.duration or SPAN_S)

    try:
        with progress("measuring", share):
            if len(callers) == 1:
                callers[0].run()
            else:
                for caller in callers:
                    caller.begin()
            for caller in callers:
                caller.done.wait()
    except KeyboardInterrupt:
        for caller in callers:
            caller.stopping = True
        print("interrupted", file=sys.stderr)
        return True, monotonic_s() - began_s
    return False, monotonic_s() - began_s


def _figures(callers: list[Caller], span_s: float, connections: int) -> dict[str, Any]:
    total = Latencies()
    errors: Counter[str] = Counter()
    for caller in callers:
        total.merge(caller.latencies)
        errors.update(caller.errors)
    latencies = {name: _us(total.quantile_s(share)) for name, share in QUANTILES.items()}
    return {
        "calls": total.count + errors.total(),
        "failed": errors.total(),
        "seconds": round(span_s, 3),
        "calls_per_s": round(total.count / span_s, 1),
        "callers": len(callers),
        "connections": connections,
        "latency_us": {
            "mean": _us(total.sum_s / total.count) if total.count else 0,
            **latencies,
            "max": _us(total.max_s),
        },
        "errors": dict(errors.most_common(10)),
        "histogram": total.bins(),
    }


def _us(span_s: float) -> int:
    return round(span_s * 1e6)


def _write(path: Path, text: str, mode: str) -> None:
    try:
        with path.open(mode, encoding="utf-8") as file:
            file.write(text)
    except OSError as exc:
        raise UsageError(f"--svg {path}: {exc.strerror}") from None


def _headline(figures: dict[str, Any]) -> str:
    """Return the first line."""
    return (
        f"{counted(figures['calls'], 'call')}, {figures['failed']} failed,"
        f" in {figures['seconds']:.2f} s: {figures['calls_per_s']:.0f} a second"
        f" ({counted(figures['callers'], 'caller')},"
        f" {counted(figures['connections'], 'connection')})"
    )


def _verdict(figures: dict[str, Any]) -> list[str]:
    if "rate" not in figures:
        return []
    line = f"rate of {figures['rate']} a second {'NOT ' * (not figures['rate_reached'])}reached"
    if figures["not_started"]:
        calls = counted(figures["not_started"], "call")
        line += f": {calls} never started, so the latencies are too low"
    return [line]


def _show(figures: dict[str, Any]) -> None:
    print_line(_headline(figures))
    for name, value in figures["latency_us"].items():
        print_line(f"  {name:<5} {value:>9} us")
    for text, count in figures["errors"].items():
        print_line(f"  {count} x {text}")
    for line in ("", *histogram_lines(figures["histogram"]), *_verdict(figures)):
        print_line(line)
