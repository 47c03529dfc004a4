"""The cluster by service: its servers' states and rates, their recent course, and who has left.

A server reports to one center. So that each center can show all, and the leader can weigh them, the
thread `center-overview` asks the others for their figures. Nothing here is stored or committed.
"""

import math
import random
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import chain, cycle
from typing import Any, NamedTuple

from center.core.map_state import MapState
from center.core.messages import State
from center.core.planning import SlotPlanner
from center.monitoring.charts import Charts
from center.monitoring.departures import Departed, Departures, End
from center.monitoring.exchange import ASK_S, Exchange
from center.monitoring.figures import (
    EXCHANGE_S,
    SPAN_MIN_S,
    Figures,
    decode_digest,
    digest_in,
    rates_in,
    recent_calls_in,
    without_hidden_places,
)
from center.monitoring.keys import Holds
from center.monitoring.pacing import paced
from center.monitoring.rows import (
    LEFT,
    LOST,
    SILENT,
    STATES,
    STOPPED,
    SUSPECT,
    UP,
    RowChange,
    services_of,
    state_of,
)
from center.monitoring.service_map import Digested, Traffic
from center.monitoring.trouble import Fault, Trouble, find_trouble
from center.monitoring.weight_log import WeightLog
from center.monitoring.witnesses import Witnesses
from center.serving.served_snapshot import ServedSnapshot
from libevrpc import RpcError, ServerController, StatusCode
from libevrpc.clock import boottime_s, monotonic_s
from libevrpc.cluster.clustermap import ServerEntry
from libevrpc.cluster.findings import DIGEST_BYTES_MAX, Kind
from libevrpc.gen import center_pb2
from libevrpc.net.addresses import certifies_any, host_of
from libevrpc.net.serial_thread import SerialThread
from libevrpc.observe.failure_counts import Cause
from libevrpc.observe.failures import get_logger
from libevrpc.registry.backends.center.digest import Counts, Digester, encode

log = get_logger(__name__)

ANSWERS_WAITING_MAX = 32
ANSWERED_ROWS_MAX = 50
"""Of the trouble in a status. The page has all rows."""
TROUBLE = center_pb2.DESCRIPTOR.services_by_name["CenterTrouble"]


class Reasons(NamedTuple):
    """Why the leader has changed weights, by address; or why that is `unknown`."""

    by_address: Mapping[str, str]
    unknown: str = ""


_NOT_FETCHED = Reasons({}, "no answer from a leader")


def _reasons_in(answer: center_pb2.FiguresResponse) -> Reasons:
    return Reasons(dict(zip(answer.reasons.addresses, answer.reasons.texts, strict=False)))


@dataclass(slots=True)
class ServiceSummary:
    """One service at one moment.

    Attributes:
        servers: how many have each of the STATES.
        calls, errors: a second, of the servers whose figures are known.
        faults: those of the errors that count against the servers.
        recent: its calls of the last minute, at the servers that send a digest.
    """

    servers: Counter[str] = field(default_factory=Counter)
    calls: float = 0.0
    errors: float = 0.0
    faults: float = 0.0
    recent: Traffic = field(default_factory=Traffic)

    @property
    def state(self) -> str:
        """See STATES."""
        return next(filter(self.servers.get, STATES))


@dataclass
class Survey:
    """All services at one moment, the servers that send a digest, and the slots without one.

    Attributes:
        collect: returns all that was reported, which only pages and the status need.
        silent: the trouble of the SILENT servers, by their addresses.
        without_digest: the number of servers that report, and send none.
    """

    collect: Callable[[Survey], Witnesses]
    unserved: Callable[[], Iterable[Fault]]
    services: dict[str, ServiceSummary] = field(default_factory=dict)
    digests: list[Digested] = field(default_factory=list)
    silent: dict[str, list[Fault]] = field(default_factory=dict)
    without_digest: int = 0

    @cached_property
    def witnesses(self) -> Witnesses:
        """See `collect`."""
        return self.collect(self)

    def trouble(self, reader: Collection[str] = ()) -> list[Trouble]:
        """Return what is wrong, for a reader with these identities."""
        down = [name for name, each in self.services.items() if each.state in (SUSPECT, LOST)]
        return find_trouble(
            self.witnesses, down, chain(*self.silent.values(), self.unserved()), reader
        )

    def state_of(self, entry: ServerEntry) -> str:
        """Return one of the STATES for a server of the map."""
        return SILENT if entry.address in self.silent else state_of(entry)

    def add_server(self, entry: ServerEntry, figures: Figures) -> None:
        """Add a server of the map, with its newest figures."""
        address, report = entry.address, figures.of(entry.address)
        if report is None and state_of(entry) == UP and (silence_s := figures.silence_s(address)):
            text = [f"It has not reported for {silence_s:.0f} s."]
            self.silent[address] = [Fault(e, address, Kind.SILENT, text) for e in entry.services]
        state = self.state_of(entry)
        summaries = []
        for name in services_of(entry):
            summary = self.services.get(name) or self.services.setdefault(name, ServiceSummary())
            summary.servers[state] += 1
            summaries.append(summary)
        rates = rates_in(report, len(entry.services))
        digest = digest_in(report)
        if report and report.memory_bytes and not (digest or report.span_s):  # It has just started.
            digest = center_pb2.Digest(span_s=SPAN_MIN_S, uptime_s=SPAN_MIN_S)
        for summary, calls, errors in zip(summaries, rates[0::2], rates[1::2], strict=False):
            summary.calls += calls
            summary.errors += errors
        if digest is None:
            self.without_digest += report is not None
            return
        self.digests.append(Digested(entry, digest))
        span_s, faults = digest.span_s, digest.faults
        recent = recent_calls_in(report, len(entry.services))
        for name, summary, each in zip(entry.services, summaries, recent, strict=False):
            failed = faults.get(name, 0) if faults else 0
            timed = each.calls if each.mean_us else 0
            summary.faults += failed / span_s
            summary.recent.add(span_s, each.calls, failed, timed, timed * each.mean_us / 1e6)


class Overview:
    """See the module. `start` and `stop` from one thread; other methods are thread-safe.

    Args:
        snapshot: returns the current snapshot.
        figures: of the servers.
        others, credentials, tls_optional: see `Exchange`.
        planner: returns that of this center while it leads.

    Attributes:
        link: returns the link to show for a direct one; see `relayed_link`.
        failures: returns those of this center's own server since the last time, given the time.
    """

    def __init__(
        self,
        snapshot: Callable[[], ServedSnapshot],
        figures: Figures,
        others: Mapping[int, str],
        credentials: Mapping[str, Any],
        tls_optional: bool = False,
        planner: Callable[[], SlotPlanner | None] = lambda: None,
    ) -> None:
        self.figures = figures
        self.departures = Departures()
        self.charts = Charts()
        self.link: Callable[[str], str] = str
        self.failures: Callable[[float], Counts] = Counts
        self._digester = Digester(monotonic_s())
        self._refusals = b""
        self._snapshot = snapshot
        self._exchange = Exchange(others, credentials, tls_optional)
        self._hosts = [host_of(each) for each in others.values()]
        self._planner = planner
        self._holds = Holds()
        self._weight_log = WeightLog()
        self._of_leader = 0, center_pb2.FiguresResponse()  # its id and its last answer
        self._asked_s = -math.inf
        self._answers = SerialThread("center-figures")
        self._trouble_answers = SerialThread("center-trouble")  # the weights wait for the others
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
        center, answer = self._of_leader
        is_current = center == snapshot.leader and center not in self.missing
        return _reasons_in(answer) if is_current else _NOT_FETCHED

    def moves(self) -> Sequence[center_pb2.SlotMove]:
        """Return the recent moves of slots by the current leader, as far as they are known here."""
        center, answer = self._of_leader
        return answer.moves if center and center == self._snapshot().leader else self._own_moves()

    def _own_reasons(self) -> Mapping[str, str]:
        planner = self._planner()
        return {} if planner is None else planner.reasons

    def _own_moves(self) -> list[center_pb2.SlotMove]:
        planner, now_s = self._planner(), boottime_s()  # the clock of the node
        return [
            center_pb2.SlotMove(
                service=service, reason=why, age_s=now_s - at_s, slots=n, givers=old, takers=new
            )
            for service, why, at_s, n, old, new in (() if planner is None else planner.moves)
        ]

    def note_changes(self, changes: Sequence[RowChange]) -> Mapping[str, End]:
        """Take the changes between two maps that have followed each other; see `Departures`."""
        self._holds.note(changes, monotonic_s())
        return self.departures.note(changes, monotonic_s())

    def survey(self, served: MapState | None) -> Survey:
        """Return the services of a map, and those that have lost their servers."""
        of_keys = partial(self._holds.trouble, served or MapState(), self.figures, monotonic_s())
        found = Survey(self._witness, of_keys)
        for entry in paced(served.rows.copy().values()) if served is not None else ():
            found.add_server(entry, self.figures)
        for (service, _), departed in paced(self.departures.copy().items()):
            found.services.setdefault(service, ServiceSummary()).servers[departed.state] += 1
        return found

    def _witness(self, survey: Survey) -> Witnesses:
        encoded = {f"center {at}": each for at, each in self.figures.refusals_of_others().items()}
        encoded["this center"] = self._refusals
        refusals = {name: found for name, each in encoded.items() if (found := decode_digest(each))}
        up = {name: each.servers[UP] for name, each in survey.services.items()}
        claims, dropped = self.figures.claims()
        departures = self.departures.history(monotonic_s())
        return Witnesses(survey.digests, up, claims, departures, refusals, dropped)

    def rates_of(self, entry: ServerEntry) -> Mapping[str, tuple[float, float]]:
        """Return a server's calls and errors a second, by service."""
        if not (rates := rates_in(self.figures.of(entry.address), len(entry.services))):
            return {}
        return {name: (rates[2 * at], rates[2 * at + 1]) for at, name in enumerate(entry.services)}

    def answer_trouble(self, request: object, controller: ServerController) -> None:
        """Handle `Trouble`, on another thread."""

        def reply() -> None:
            deferred.reply(self.answer_of_trouble(reader))

        reader, deferred = controller.identities, controller.defer()
        if not self._trouble_answers.run(reply, ANSWERS_WAITING_MAX):
            raise RpcError(StatusCode.RESOURCE_EXHAUSTED, "too many requests for the trouble")

    def answer_of_trouble(self, reader: Collection[str]) -> center_pb2.TroubleResponse:
        """Return the trouble for a status, whose reader has these identities."""
        survey = self.survey(self._snapshot().map)
        rows = survey.trouble(reader)
        response = center_pb2.TroubleResponse(count=len(rows))
        if len(rows) > ANSWERED_ROWS_MAX:
            text = f"{len(rows) - ANSWERED_ROWS_MAX + 1} more rows are left out."
            rows = [*rows[: ANSWERED_ROWS_MAX - 1], Trouble("", "", "", text, "cluster")]
        for each in rows:
            response.rows.add(**each._replace(page=self.link(each.page))._asdict())
        for entry, digest in survey.digests:
            if any(each.kind == Kind.STUCK for each in digest.findings):
                response.stuck.append(entry.address)
        for service, _, losses in survey.witnesses.losses():
            for loss in (each for each in losses if not survey.witnesses.is_up(each.who)):
                response.lost.add(address=loss.who, service=service, age_s=loss.age_s)
        return response

    # -- for the other centers ------------------------------------------------------------

    def answer(self, request: center_pb2.FiguresRequest, controller: ServerController) -> None:
        """Handle `Figures`: send those of this center, on another thread."""

        def reply() -> None:
            figures = self._own_figures(request.departed_within_s)
            if certificate.get("x509_pem_cert") and not certifies_any(certificate, self._hosts):
                figures.reports[:] = list(map(without_hidden_places, paced(figures.reports)))
            if request.with_clients:
                figures.clients.CopyFrom(self.figures.clients.columns(monotonic_s()))
            deferred.reply(figures)

        certificate, deferred = controller.auth_context(), controller.defer()
        if not self._answers.run(reply, ANSWERS_WAITING_MAX):
            raise RpcError(StatusCode.RESOURCE_EXHAUSTED, "too many requests for the figures")

    def _own_figures(self, within_s: float) -> center_pb2.FiguresResponse:
        answer = self.figures.own()
        answer.refusals = self._refusals
        reasons = self._own_reasons() if self._snapshot().state is State.LEADING else {}
        answer.reasons.addresses.extend(reasons.keys())
        answer.reasons.texts.extend(reasons.values())
        answer.moves.extend(self._own_moves())
        now_s = monotonic_s()
        for address, at_s in paced(self.figures.goodbyes(now_s - within_s).items()):
            answer.departed.add(address=address, stopped=True, age_s=now_s - at_s)
        departures = self.departures.within(within_s, now_s)
        for (service, address), (state, at_s) in paced(departures.items()):
            if state != LEFT:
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
                        self._collect(with_clients=regular)
                    if regular:
                        self._extend_charts()
                        self._digest_refusals()
                    self._log_weights()
                except Exception:
                    log.exception("collecting the figures of the cluster failed")

    def _digest_refusals(self) -> None:
        """Find the callers that this center refuses, which therefore cannot report that."""
        counts = Counts(monotonic_s())
        for step in self.failures(counts.at_s).values():
            refused = {e: n for e, n in step.failures.items() if e.cause is Cause.REFUSED}
            counts.add_failures("", refused)
        self._refusals = encode(self._digester.digest(counts), DIGEST_BYTES_MAX)

    def _collect(self, with_clients: bool = False) -> None:
        asked_s, served, answers = monotonic_s(), self._snapshot().map, []
        live = served.centers if served else ()
        for center, answer in self._exchange.ask(asked_s, live, with_clients):
            self.figures.take(center, answer)
            answers.append(answer)
            if center == self._snapshot().leader:
                self._of_leader = center, answer
        self.figures.expire()
        snapshot, goodbyes = self._snapshot(), self.figures.goodbyes(self._asked_s - EXCHANGE_S)
        self._asked_s = asked_s
        for each in paced(each for answer in answers for each in answer.departed):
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
        served = self._snapshot().map or MapState()
        self.charts.extend(served, self.figures.sum_up(served))
