"""A server's part of its digest: its counts, its stuck handlers, and where handlers wait."""

import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from heapq import nsmallest
from typing import TYPE_CHECKING

from libevrpc.call.nested import Dependencies
from libevrpc.clock import monotonic_s
from libevrpc.cluster.findings import DIGEST_BYTES_MAX, LATE_KINDS, SLOW_S, Kind
from libevrpc.cluster.usage import LastMinute
from libevrpc.gen.center_pb2 import Digest, Finding
from libevrpc.observe.failure_counts import Cause
from libevrpc.registry.backends.center.digest import Counts, Digester, encode
from libevrpc.registry.backends.center.symptoms import Reading, wire_text
from libevrpc.server.calls.authentication import admin_among
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.monitoring.running import stacks_of
from libevrpc.server.monitoring.stacks import Stack, thread_stacks
from libevrpc.server.monitoring.watch import Stuck

if TYPE_CHECKING:
    import asyncio

    from libevrpc.server.membership.registration import Standing
    from libevrpc.server.services.methods import MethodEntry
    from libevrpc.server.threads import ServerThreads

_SAMPLED_MAX = 8
"""The oldest calls of a symptom, whose stacks each digest reads."""
_ADMINS_MAX = 24
"""So many fit into a digest. Further ones find the stacks on /rpcz."""


def read_failures(threads: ServerThreads, now_s: float) -> Counts:
    """Return the failures of a running server since the last time. Thread-safe."""
    counts = Counts(now_s)
    for thread in threads.pool:
        counts.add_failures("", thread.calls.history.failures.take())
    if threads.tls is not None:
        counts.add_failures("", threads.tls.failures.take())
    return counts


class ServerDigests:
    """Makes the digests of a server that has had no calls yet. Thread-safe.

    Args:
        dependencies: count the calls of its handlers, by their service.
        standing: returns how it offers its services.
        admins: the setting, which changes in place. Only these may see its stacks.
    """

    def __init__(
        self,
        threads: ServerThreads,
        dependencies: Mapping[str, Dependencies],
        standing: Callable[[], Standing],
        admins: Sequence[str],
    ) -> None:
        self._admins = admins
        self._threads = threads
        self._dependencies = dependencies
        self._standing = standing
        self._digester = Digester(monotonic_s())
        self._lock = threading.Lock()
        # By method, its durations until a call was seen in `until=`. Later ones include waits.
        self._frozen: dict[str, tuple[int, float, list[int]]] = {}
        self._offer: list[str] = []
        self._change = "", 0.0
        # By kind of finding, how often handlers were seen in each place and nested call.
        self._places: dict[tuple[str, str, bool], Counter[tuple[str, str]]] = {}

    def make(self) -> LastMinute:
        """Return the digest and the calls of the last minute."""
        with self._lock:
            digest = self._make(monotonic_s())
            return LastMinute(digest, self._digester.served_calls())

    def _make(self, now_s: float) -> bytes:
        calls = [call for each in self._threads.pool for call in each.calls.unfinished.copy()]
        calls = [call for call in calls if not any(call.entry.streams) and not call.replied_early]
        digest = self._digester.digest(self._read(calls, now_s), self._loop_of)
        if (stuck := self._threads.watch.look()).total:
            digest.findings.insert(0, _stuck_finding(stuck, self._running_on_loop()))
        earlier, self._places = self._places, {}
        for finding in (*digest.findings, *digest.minor):
            if finding.kind in LATE_KINDS and not finding.target:
                key = finding.service, finding.cause, bool(finding.blocked_s)
                places = self._places[key] = earlier.get(key, Counter())
                places.update(self._sample(finding, calls, stuck, now_s))
                finding.place, finding.deeper = max(
                    places, key=places.__getitem__, default=("", "")
                )
        placed = [each for each in (*digest.findings, *digest.minor) if each.place]
        if placed and not admin_among((), self._admins):
            digest.hides_stacks = True
            digest.admins.extend(map(wire_text, " ".join(self._admins).split()[:_ADMINS_MAX]))
            for finding in (
                () if digest.admins else placed
            ):  # No reader may see it, so it stays here.
                finding.place = "hidden"
        self._add_change(digest, now_s)
        return encode(digest, DIGEST_BYTES_MAX)

    def _loop_of(self, finding: Finding) -> asyncio.AbstractEventLoop | None:
        """Return the asyncio loop if the handlers of a finding use it."""
        if (runner := self._threads.runner) is None:
            return None
        methods = () if finding.target else finding.methods[:1]
        entries = self._threads.pool[0].calls.methods.by_name.values()
        own = (each for each in entries if each.is_async and each.service == finding.service)
        return runner.loop if any(e.method in methods or not methods for e in own) else None

    def _running_on_loop(self) -> MethodEntry | None:
        """Return the method whose handler has the asyncio loop at this moment."""
        runner = self._threads.runner
        for call, task in runner.tasks.copy().items() if runner else ():
            if getattr(task.get_coro(), "cr_running", False):
                return call.entry
        return None

    def _read(self, calls: Sequence[ServerCall], now_s: float) -> Counts:
        pool, counts = self._threads.pool, read_failures(self._threads, now_s)
        polled = {call.entry.label for call in calls if call.is_waiter}
        for entry in pool[0].calls.methods.by_name.values() if pool else ():
            if (entry.calls or entry.refusals) and not entry.internal:
                durations = list(entry.latency.counts)
                reading = Reading(entry.calls + entry.refusals, sum(durations) + entry.refusals)
                if not any(entry.streams):
                    timed = sum(durations), entry.latency.sum_s, durations
                    if entry.label in polled:
                        self._frozen.setdefault(entry.label, timed)
                    timed = self._frozen.get(entry.label, timed)
                    reading = Reading(reading.begun, reading.ended, *timed)
                counts["", entry.service].readings[entry.method] = reading
                counts["", entry.service].errors += entry.errors
        for call in calls:
            if (age_s := now_s - call.arrived_s) > SLOW_S and not (call.ended or call.is_waiter):
                running = counts["", call.entry.service].running
                running.setdefault(call.entry.method, []).append(age_s)
        for service, dependencies in dict(self._dependencies).items():
            counts.add_calls(service, dependencies)
        return counts

    def _sample(
        self, finding: Finding, calls: Sequence[ServerCall], stuck: Stuck, now_s: float
    ) -> list[tuple[str, str]]:
        """Return where the late handlers of a finding are now, and which calls they wait for."""
        runner = self._threads.runner
        if finding.blocked_s and runner is not None:
            stalls, entry = self._digester.stalls, self._running_on_loop()
            other = wire_text(entry.label) if entry and entry.service != finding.service else ""
            threads = [runner.thread] if stuck.blocked_s or (stalls and stalls.is_blocked) else []
            return [(_place_in(each), other) for each in thread_stacks(threads).values()]
        arrived_s = now_s - (finding.over_s or finding.timeout_s / 2)
        late = [
            call
            for call in calls
            if call.started_s and not call.returned_s and call.arrived_s <= arrived_s
            if finding.kind != Kind.STUCK or call.due_s < now_s
        ]
        methods = {(finding.service, each) for each in finding.methods}
        own = [call for call in late if (call.entry.service, call.entry.method) in methods]
        if not own and finding.cause == Cause.WAITING:  # Other methods may hold the workers.
            own = [call for call in late if not call.entry.is_async]
        stacks = stacks_of(nsmallest(_SAMPLED_MAX, own, key=lambda call: call.arrived_s), runner)
        return [
            (_place_in(stack), wire_text(hop.label) if (hop := call.scope.awaited_hop()) else "")
            for call, stack in stacks.items()
            if stack and not call.returned_s
        ]

    def _add_change(self, digest: Digest, now_s: float) -> None:
        """Add the latest change that an operator or the program has made."""
        standing = self._standing()
        offer = [
            "was drained" if standing.drained else "was resumed",
            "became ready" if standing.ready else "became not ready",
            f"got the weight {standing.settings.weight:g}",
            f"got a share of {standing.settings.share_percent:g} %",
        ]
        if changed := [new for old, new in zip(self._offer, offer, strict=False) if new != old]:
            self._change = changed[0], now_s
        self._offer = offer
        if self._change[0]:
            digest.change, digest.change_age_s = self._change[0], now_s - self._change[1]


def _place_in(stack: Stack) -> str:
    """Return the two innermost frames, which name the wait, and the handler's two outermost."""
    frames = (*stack[:2], "...", *stack[-2:]) if len(stack) > 4 else stack
    return " < ".join(map(wire_text, frames))


def _stuck_finding(stuck: Stuck, on_loop: MethodEntry | None) -> Finding:
    """Return the finding of the service that blocks the loop or has the oldest stuck handler."""
    method = wire_text(f"{stuck.service}.{stuck.method}")
    text = f"A handler of {method} still runs {stuck.late_s:.0f} s after its deadline"
    return Finding(
        kind=Kind.STUCK,
        service=on_loop.service if on_loop and stuck.blocked_s else stuck.service,
        text=f"{text}; {stuck.calls} in all." * bool(stuck.calls),
        blocked_s=stuck.blocked_s,
        share=1.0,
        methods=[stuck.method] if stuck.calls else [],
        since_s=max(stuck.blocked_s, stuck.late_s),
    )
