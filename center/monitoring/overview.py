"""The cluster by service: its servers' states and rates, their recent course, and who has left.

A server reports to one center. So that each center can show all, and the leader can weigh them, the
thread `center-overview` asks the others for their figures. Nothing here is stored or committed.
"""

from __future__ import annotations

import math
import random
import threading
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from itertools import cycle
from typing import Any, NamedTuple

from center.core.messages import State
from center.monitoring.exchange import ASK_S, Exchange
from center.monitoring.figures import EXCHANGE_S, Figures
from center.monitoring.weight_log import WeightLog
from center.serving.served_snapshot import ServedSnapshot
from libevrpc import RpcError, ServerController, StatusCode
from libevrpc.balancing.tags import withheld_services
from libevrpc.clock import monotonic_s
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServerState
from libevrpc.gen import center_pb2
from libevrpc.net.serial_thread import SerialThread
from libevrpc.observe.failures import get_logger

log = get_logger(__name__)

POINTS = 90
"""Of a chart, one for each exchange: three minutes."""
DEPARTED_S = 900.0
"""How long a server that has left is shown, if its service has other servers."""
ORPHANED_S = 86_400.0
"""How long it is shown if it has none."""
DEPARTED_MAX = 10_000
"""Most departures that are kept; those of services with other servers are dropped first."""
RECENT_S = 60.0
"""How long a center remembers that a server has deregistered, so that the other centers can tell
an orderly stop from a crash."""
ANSWERS_WAITING_MAX = 32

UP, DRAINING, NOT_READY, SUSPECT = "UP", "DRAINING", "NOT_READY", "SUSPECT"
LOST, LEFT, STOPPED = "LOST", "LEFT", "STOPPED"
"""A server that has LEFT is LOST unless the next exchange finds that it has deregistered."""
STATES = UP, SUSPECT, LOST, NOT_READY, DRAINING, LEFT, STOPPED
"""Of a server in a service. The service has the first state that one of its servers has."""

_NAMES = {each: each.name for each in ServerState}


class Reasons(NamedTuple):
    """Why the leader has changed weights, by address; or why that is `unknown`."""

    by_address: Mapping[str, str]
    unknown: str = ""


_NOT_FETCHED = Reasons({}, "no answer from a leader")


def _reasons_in(answer: center_pb2.FiguresResponse) -> Reasons:
    if not answer.HasField("reasons"):
        return Reasons({}, "the leader is of an earlier version")
    return Reasons(dict(zip(answer.reasons.addresses, answer.reasons.texts, strict=False)))


class Departed(NamedTuple):
    """How and when a server left a service."""

    state: str
    at_s: float


@dataclass(slots=True)
class ServiceSummary:
    """One service at one moment.

    Attributes:
        servers: how many have each of the STATES.
        calls, errors: a second, of the servers whose figures are known.
    """

    servers: Counter[str] = field(default_factory=Counter)
    calls: float = 0.0
    errors: float = 0.0

    @property
    def state(self) -> str:
        """See STATES."""
        return next(filter(self.servers.get, STATES))


def state_of(entry: ServerEntry) -> str:
    """Return one of the STATES for a server of the map."""
    if not entry.services and entry.state is not ServerState.SUSPECT and services_of(entry):
        return NOT_READY
    return _NAMES[entry.state]


def services_of(entry: ServerEntry) -> Iterable[str]:
    """Return the services that a server offers, or will offer once it is ready."""
    return entry.services or withheld_services(entry.tags)


class Departures:
    """The servers that have left their services. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._departed: dict[tuple[str, str], Departed] = {}
        self._returned_s: dict[str, float] = {}  # what a center knows from before is void

    def copy(self) -> dict[tuple[str, str], Departed]:
        """Return the departures by service and address."""
        with self._lock:
            return self._departed.copy()

    def compare(self, old: ClusterMap, new: ClusterMap, now_s: float) -> None:
        """Note the servers that have left a service, and forget those that have returned."""
        before = {each.address: each for each in old.servers}
        with self._lock:
            for entry in new.servers:
                was = before.pop(entry.address, None)
                if was is None or was.services != entry.services or was.tags != entry.tags:
                    self._compare_services(was, entry, now_s)
            for entry in before.values():
                for service in services_of(entry):
                    self._departed[service, entry.address] = Departed(LEFT, now_s)

    def _compare_services(self, was: ServerEntry | None, entry: ServerEntry, now_s: float) -> None:
        for service in services_of(was) if was else ():
            self._departed[service, entry.address] = Departed(STOPPED, now_s)
        had = sum(bool(self._departed.pop((each, entry.address), 0)) for each in services_of(entry))
        if was is None and had:
            self._returned_s[entry.address] = now_s

    def settle(self, goodbyes: Mapping[str, float], asked_s: float) -> None:
        """Decide who has stopped, by the goodbyes that all centers had at `asked_s`."""
        with self._lock:
            for (service, address), (state, at_s) in self._departed.items():
                since_s = max(at_s - RECENT_S, self._returned_s.get(address, -math.inf))
                if since_s < goodbyes.get(address, -math.inf) <= at_s:
                    self._departed[service, address] = Departed(STOPPED, at_s)
                elif state == LEFT and at_s <= asked_s:
                    self._departed[service, address] = Departed(LOST, at_s)

    def add(self, service: str, address: str, departed: Departed) -> None:
        """Take a departure that another center has seen, unless this one knows better."""
        with self._lock:
            own = self._departed.get((service, address))
            current = departed.at_s > self._returned_s.get(address, -math.inf)
            if current and (own is None or departed.state == STOPPED):
                self._departed[service, address] = departed

    def expire(self, offered: Callable[[str], bool], now_s: float) -> None:
        """Forget old departures; `offered` returns whether a service still has a server."""
        with self._lock:
            ends_s = {
                key: each.at_s + (DEPARTED_S if offered(key[0]) else ORPHANED_S)
                for key, each in self._departed.items()
            }
            surplus = len(ends_s) - DEPARTED_MAX
            for rank, key in enumerate(sorted(ends_s, key=ends_s.__getitem__)):
                if rank >= surplus and ends_s[key] > now_s:
                    break
                del self._departed[key]
            self._returned_s = {
                address: at_s
                for address, at_s in self._returned_s.items()
                if now_s - at_s < RECENT_S
            }


class Overview:
    """See the module. `start` and `stop` from one thread; other methods are thread-safe.

    Args:
        snapshot: returns the current snapshot.
        figures: of the servers.
        others, credentials, tls_optional: see `Exchange`.
        reasons: returns `SlotPlanner.reasons` while this center leads.

    Attributes:
        charts: by service, the last POINTS numbers of servers that are up, of calls and of errors a
            second. It is replaced, never changed.
    """

    def __init__(
        self,
        snapshot: Callable[[], ServedSnapshot],
        figures: Figures,
        others: Mapping[int, str],
        credentials: Mapping[str, Any],
        tls_optional: bool = False,
        reasons: Callable[[], Mapping[str, str]] = dict,
    ) -> None:
        self.figures = figures
        self.departures = Departures()
        self.charts: Mapping[str, tuple[array[float], ...]] = {}
        self._snapshot = snapshot
        self._exchange = Exchange(others, credentials, tls_optional)
        self._own_reasons = reasons
        self._weight_log = WeightLog()
        self._fetched_reasons: tuple[int, Reasons] = 0, _NOT_FETCHED  # with the leader's id
        self._answers = SerialThread("center-figures")
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="center-overview", daemon=True)

    def start(self) -> None:
        """Start the thread. Once."""
        self._thread.start()

    def stop(self) -> None:
        """End the thread and its connections. Once, after `start`."""
        self._stopping.set()
        self._thread.join(2 * ASK_S)

    @property
    def missing(self) -> Mapping[int, str]:
        """See `Exchange`."""
        return self._exchange.missing

    def reasons(self) -> Reasons:
        """Return the reasons of the current leader."""
        snapshot = self._snapshot()
        if snapshot.state is State.LEADING:
            return Reasons(self._own_reasons())
        center, fetched = self._fetched_reasons
        return fetched if center == snapshot.leader and center not in self.missing else _NOT_FETCHED

    def note_departures(self, old: ClusterMap, new: ClusterMap) -> None:
        """Compare two maps that have followed each other here."""
        self.departures.compare(old, new, monotonic_s())

    def services(self, served: ClusterMap | None) -> dict[str, ServiceSummary]:
        """Return the services of a map, and those that have lost their servers."""
        found: dict[str, ServiceSummary] = {}
        for entry in served.servers if served is not None else ():
            state, rates = state_of(entry), self.rates_of(entry)
            for service in services_of(entry):
                summary = found.get(service) or found.setdefault(service, ServiceSummary())
                calls, errors = rates.get(service, (0.0, 0.0))
                summary.servers[state] += 1
                summary.calls += calls
                summary.errors += errors
        for (service, _), departed in self.departures.copy().items():
            found.setdefault(service, ServiceSummary()).servers[departed.state] += 1
        return found

    def rates_of(self, entry: ServerEntry) -> Mapping[str, tuple[float, float]]:
        """Return a server's calls and errors a second, by service."""
        figures = self.figures.of(entry.address)
        if figures is None:
            return {}
        rates = figures.service_rates[:] or [figures.qps, 0.0]  # an earlier version has only that
        if len(rates) != 2 * len(entry.services):
            return {}
        return {name: (rates[2 * at], rates[2 * at + 1]) for at, name in enumerate(entry.services)}

    # -- for the other centers ------------------------------------------------------------

    def answer(self, request: center_pb2.FiguresRequest, controller: ServerController) -> None:
        """Handle `Figures`: send those of this center, on another thread."""
        if self._answers.waiting >= ANSWERS_WAITING_MAX:
            raise RpcError(StatusCode.RESOURCE_EXHAUSTED, "too many requests for the figures")
        deferred = controller.defer()
        self._answers.run(lambda: deferred.reply(self._own_figures(request.departed_within_s)))

    def _own_figures(self, within_s: float) -> center_pb2.FiguresResponse:
        answer = self.figures.own()
        reasons = self._own_reasons() if self._snapshot().state is State.LEADING else {}
        answer.reasons.SetInParent()
        answer.reasons.addresses.extend(reasons.keys())
        answer.reasons.texts.extend(reasons.values())
        now_s = monotonic_s()
        for address, at_s in self.figures.goodbyes(RECENT_S).items():
            answer.departed.add(address=address, stopped=True, age_s=now_s - at_s)
        for (service, address), (state, at_s) in self.departures.copy().items():
            if state != LEFT and now_s - at_s < within_s:
                stopped = state == STOPPED
                answer.departed.add(
                    address=address, service=service, stopped=stopped, age_s=now_s - at_s
                )
        return answer

    # -- the thread -----------------------------------------------------------------------

    def _run(self) -> None:
        with closing(self._exchange):
            due_s = monotonic_s() + EXCHANGE_S * random.uniform(0.5, 1.0)  # not all at once
            for regular in cycle((True, False)):
                if self._stopping.wait(max(0.0, due_s - monotonic_s())):
                    return
                due_s = monotonic_s() + EXCHANGE_S / 2
                try:
                    # The leader's weights need every report, and servers send one each second.
                    if regular or self._snapshot().state is State.LEADING:
                        self._collect()
                    if regular:
                        self._extend_charts()
                    self._log_weights()
                except Exception:
                    log.exception("collecting the figures of the cluster failed")

    def _collect(self) -> None:
        asked_s, served, answers = monotonic_s(), self._snapshot().map, []
        for center, answer in self._exchange.ask(asked_s, served.centers if served else ()):
            self.figures.take([answer])
            answers.append(answer)
            if center == self._snapshot().leader:
                self._fetched_reasons = center, _reasons_in(answer)
        self.figures.expire()
        snapshot, goodbyes = self._snapshot(), self.figures.goodbyes(RECENT_S)
        for each in (each for answer in answers for each in answer.departed):
            # Counted from the question, a departure never seems later than the server's return.
            address, at_s = each.address, asked_s - each.age_s
            if not each.service:
                goodbyes[address] = max(at_s, goodbyes.get(address, at_s))
            elif not snapshot.has_server(address):
                departed = Departed(STOPPED if each.stopped else LOST, at_s)
                self.departures.add(each.service, address, departed)
        self.departures.settle(goodbyes, asked_s)
        self.departures.expire(snapshot.offers, monotonic_s())

    def _log_weights(self) -> None:
        reasons, snapshot = self._own_reasons(), self._snapshot()
        if snapshot.state is State.LEADING:
            self._weight_log.update(reasons, snapshot.has_server, monotonic_s())
        else:
            self._weight_log.forget()

    def _extend_charts(self) -> None:
        charts, empty = {}, (array("f"),) * 3
        served = self._snapshot().map
        for service, summary in self.services(served.whole() if served else None).items():
            points = summary.servers[UP], summary.calls, summary.errors
            charts[service] = tuple(
                chart[1 - POINTS :] + array("f", [point])
                for chart, point in zip(self.charts.get(service, empty), points, strict=True)
            )
        self.charts = charts
