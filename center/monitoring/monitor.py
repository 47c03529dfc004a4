"""What a center shows at /cluster, /service, /targets and /metrics."""

from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any
from urllib.parse import parse_qsl

from center.core.events import NodeStatus
from center.core.map_state import MapState
from center.core.messages import State
from center.monitoring.charts import POINTS
from center.monitoring.figures import digest_in, recent_calls_in
from center.monitoring.headline import row_html
from center.monitoring.history import KEPT, History, worded
from center.monitoring.keys import key_tables
from center.monitoring.overview import Overview, Reasons, ServiceSummary
from center.monitoring.rows import (
    DRAINING,
    LOST,
    NOT_READY,
    SILENT,
    STATES,
    STOPPED,
    SUSPECT,
    UP,
    services_of,
)
from center.monitoring.service_map import map_table, service_url
from center.monitoring.trouble import Trouble
from center.serving.long_polls import WaitingClients
from center.serving.served_snapshot import ServedSnapshot
from libevrpc.balancing.tags import FIXED_WEIGHT, own_tags, share_of
from libevrpc.clock import monotonic_s
from libevrpc.cluster.clustermap import ServerEntry, ServerState, tags_and_limit
from libevrpc.cluster.findings import Kind
from libevrpc.cluster.ownership import KeyOwner, owners_of
from libevrpc.cluster.usage import RecentCalls
from libevrpc.net.addresses import UNIX_PREFIX
from libevrpc.observe.metrics import Metric, single
from libevrpc.observe.oneline import counted
from libevrpc.protocols.http.messages import HttpReply, HttpRequest
from libevrpc.protocols.http.report import Bar, Chart, Lines, Link, Report, Table, filter_of, render

_ESTIMATED = "Ages are upper bounds; the leader's page has the exact ones."
_SERVICE_COLUMNS = (
    "service state up drained not_ready lost stopped calls_per_s errors_per_s faults_percent"
)
_CHARTS = (
    "The charts show the last three minutes. Errors include declared exceptions and callers'"
    " mistakes. Faults, of the last minute, do not."
)
_CLIENTS_HERE = '"Clients here" counts those that watch this service through this center.'
_DEPARTED = (
    "STOPPED: it has deregistered, as a graceful stop does. LOST: it crashed, or no longer reports."
)
_DECLARED = "Which server owns this key, in the services that declare one?"
_LATEST = f"The latest {KEPT} at most."
_RECENT_COLUMNS = (
    "address calls errors_percent mean_ms p99_below_ms waiting in_flight canary tags faults_percent"
)
_RECENT = (
    "This service's calls of the last minute. The mean is exact; p99 is a coarse upper bound."
    " Waiting and in flight are the server's calls now, of all its services."
)
_NO_CALLS = {
    DRAINING: "drained: gets no calls",
    NOT_READY: "not ready: gets no calls",
    SILENT: "silent: its reports have stopped, and it still gets calls",
    SUSPECT: "suspect: its reports have stopped",
}


class ClusterView:
    """The cluster as one center sees it at one moment.

    Args:
        xds_streams: how many are open here; None: the center answers no xDS.
    """

    def __init__(
        self,
        status: NodeStatus,
        snapshot: ServedSnapshot,
        clients: WaitingClients,
        overview: Overview,
        xds_streams: int | None = None,
    ) -> None:
        self._xds_streams = xds_streams
        self._reader: Collection[str] = ()
        self._status, self._map, self._overview = status, snapshot.map, overview
        self._clients, self._refused = clients.polls(), clients.refused
        self._survey = overview.survey(snapshot.map)
        self._services = self._survey.services
        # Followers hear little of each other, so the leader's list counts.
        self._live = snapshot.map.centers if snapshot.map and status.leader else ()

    def page(self, request: HttpRequest, history: History, menu: Sequence[str]) -> HttpReply:
        """Return the page that the request names."""
        query, self._reader = dict(parse_qsl(request.head.query)), request._names_
        if request.head.path == "/targets":
            return self._targets()
        if request.head.path != "/service":
            return render(
                request, self.report(history, query.get("key", ""), filter_of(request)), menu
            )
        if query.get("name") not in self._services:
            return HttpReply.text(404, "no such service; /cluster lists them: /service?name=NAME\n")
        return render(request, self._service_report(query["name"], query.get("key", "")), menu)

    # -- for Prometheus -------------------------------------------------------------------

    def metrics(self) -> Iterator[Metric]:
        """Yield the metrics. Servers are counted, since a series for each would be too many."""
        status = self._status
        states = {(each.name,): each is status.state for each in State}
        counts = Counter(each.state for each in status.servers)
        servers = {(each.name,): counts[each] for each in ServerState}
        oldest_s = max((each.age_s for each in status.servers), default=0.0)
        yield Metric("gauge", "center_state", "1 for the present state", ("state",), states)
        yield Metric("gauge", "center_servers", "Servers in the map", ("state",), servers)
        yield single("center_leader", "Id of the leader; 0: none", status.leader or 0)
        yield single("center_epoch", "Grows with each election", status.epoch)
        yield single("center_map_version", "Of the served map", status.version)
        yield single("center_members", "Centers in the list", len(status.centers))
        yield single("center_members_live", "Centers that answer the leader", len(self._live))
        yield single("center_report_age_max_seconds", "Exact only at the leader", oldest_s)
        yield single("center_clients", "Clients that wait for maps here", len(self._clients))
        yield single("center_clients_refused_total", "Long-polls over clients_max", self._refused)
        if self._xds_streams is not None:
            yield single("center_xds_streams", "Streams of xDS clients here", self._xds_streams)
        services, waiting = self._services.items(), Counter(each.service for each in self._clients)
        by_state = {
            (name, state): each.servers[state] for name, each in services for state in STATES
        }
        yield Metric("gauge", "center_service_servers", "Servers", ("service", "state"), by_state)
        for name, text, values in (
            ("calls_per_second", "Of all servers", {(n,): each.calls for n, each in services}),
            ("errors_per_second", "Of all servers", {(n,): each.errors for n, each in services}),
            ("faults_per_second", "Of all servers", {(n,): each.faults for n, each in services}),
            ("clients", "Clients that wait here", {(n,): waiting[n] for n in self._services}),
        ):
            yield Metric("gauge", f"center_service_{name}", text, ("service",), values)

    def _targets(self) -> HttpReply:
        """List all processes; see "Writing HTTP service discovery" in Prometheus's manual."""
        if self._map is None:  # after an error Prometheus keeps the targets that it has
            return HttpReply.text(503, "this center has no map yet\n")
        centers = [each.address for each in self._status.centers]
        groups = [{"targets": centers, "labels": {"role": "center"}}]
        for entry in self._map.servers():
            labels = {
                "role": "server",
                "__meta_libevrpc_services": f",{','.join(services_of(entry))},",
                "__meta_libevrpc_tags": f",{','.join(own_tags(entry.tags))},",
            }
            if not entry.address.startswith(UNIX_PREFIX):
                groups.append({"targets": [entry.address], "labels": labels})
        return HttpReply.json(200, groups, ("Cache-Control", "no-store"))

    # -- the page of the cluster ----------------------------------------------------------

    def report(self, history: History, key: str, wanted: str = "") -> Report:
        """Return the page of the cluster, with the owners of `key`, for the filter `wanted`."""
        status = self._status
        trouble = self._survey.trouble(self._reader)
        troubled = {each.service for each in trouble if each.service}
        traffic = {name: each.recent for name, each in self._services.items()}
        facts = {
            "state": status.state.name,
            "leader": status.leader,
            "epoch": status.epoch,
            "map_version": status.version,
            "uptime_s": round(status.uptime_s),
            "services_down": sum(each.state != UP for each in self._services.values()),
        }
        links = self._links(status.servers)
        clients = sorted((each.peer, each.service, *each.stamp) for each in self._clients)
        here = "Those that get their maps from this center."
        if self._refused:
            here += f" {counted(self._refused, 'request')} found no place to wait (clients_max)."
        if self._xds_streams is not None:
            here += f" It also has {counted(self._xds_streams, 'open stream')} of xDS clients."
        tables = (
            self._trouble_table(trouble),
            map_table(self._survey.witnesses.arrows, traffic, troubled, wanted),
            self._service_table("services", self._services, troubled),
            self._centers(),
            Table(
                "servers",
                "address state load weight limit report_age_s services tags share_percent docs",
                list(map(self._server_row, status.servers)),
                "" if status.state is State.LEADING else _ESTIMATED,
                links | {name: service_url(name) for name in self._services},
            ),
            self._departed(),
            self._key_owners(key, _DECLARED, links),
            Table(
                "map_history",
                "age_s epoch version servers keys_moved why",
                [(*each[:-1], worded(each[-1])) for each in _aged(history.maps)],
                _LATEST,
            ),
            Table("elections", "age_s epoch leader this_center", _aged(history.elections), _LATEST),
            Table("clients", "address service epoch map_version", clients, here),
            Table("log", "age_s level text", _aged(history.messages), _LATEST),
        )
        return Report(f"Cluster, seen by center {status.id}", facts, tables)

    def _trouble_table(self, trouble: Sequence[Trouble]) -> Table:
        note = "The causes come first." if trouble else "None at present."
        if count := self._survey.without_digest:
            note += (
                f" Servers that send no findings, as those of `libevrpc register`: {count}."
                " Only their callers can name them."
            )
        if left_out := self._survey.witnesses.left_out():
            note += f" Arrows and findings that had no room in the reports: {left_out}."
        if dropped := self._survey.witnesses.dropped:
            note += f" Clients whose reports had no room at the centers: {dropped}."
        pages = [self._overview.link(each.page) for each in trouble]
        rows = [
            (*each[:4], page.removeprefix("//"), Lines(each.facts))
            for each, page in zip(trouble, pages, strict=True)
        ]
        links = {page.removeprefix("//"): page for page in pages}
        links |= {e.service: service_url(e.service) for e in trouble if e.service in self._services}
        columns = "service server kind text page facts"
        return Table("trouble", columns, rows, note, item=partial(row_html, links))

    def _key_owners(self, key: str, note: str, links: Mapping[str, str], name: str = "") -> Table:
        rows = owners_of(self._map.whole(), key, [name] * bool(name)) if key and self._map else []
        return Table("key_owners", " ".join(KeyOwner._fields), rows, note, links, "key")

    def _service_table(
        self, title: str, names: Collection[str], troubled: Collection[str]
    ) -> Table:
        """Return a row for each service; those that are down or in trouble come first, in red."""
        down = {name for name in names if self._services[name].state != UP}
        ordered = sorted(names, key=lambda name: (name not in down, name not in troubled, name))
        rows = [self._service_row(name, self._services[name]) for name in ordered]
        links = {name: service_url(name) for name in ordered}
        missing = [
            f"The rates lack the servers that report to center {center}: {reason}."
            for center, reason in self._overview.missing.items()
            if center in self._live  # else they report to another one by now
        ]
        note = " ".join([_CHARTS, *missing])
        return Table(title, _SERVICE_COLUMNS, rows, note, links, alarms={*down, *troubled})

    def _service_row(self, name: str, summary: ServiceSummary) -> tuple[Any, ...]:
        up, calls, errors = self._overview.charts.of(name)
        servers = summary.servers
        return (
            name,
            summary.state,
            Chart(servers[UP], up, POINTS),
            servers[DRAINING],
            servers[NOT_READY],
            servers[LOST] + servers[SUSPECT] + servers[SILENT],
            servers[STOPPED],
            Chart(round(summary.calls, 1), calls, POINTS),
            Chart(round(summary.errors, 1), errors, POINTS),
            summary.recent.faults_percent,
        )

    def _server_row(self, entry: ServerEntry) -> tuple[Any, ...]:
        return (
            entry.address,
            self._survey.state_of(entry),
            self._load_and_weight(entry)[0],
            entry.weight,
            tags_and_limit(entry.tags)[1] or None,
            entry.age_s,
            tuple(services_of(entry)),
            own_tags(entry.tags),
            _share_percent(entry),
            self._docs_of(entry),
        )

    def _docs_of(self, entry: ServerEntry) -> Link | None:
        url = self._page_of(entry, "docs")
        return Link("docs", url) if url else None

    def _page_of(self, entry: ServerEntry, name: str) -> str:
        """Return the URL of a server's page; empty for a Unix socket, or if it would not answer."""
        state = self._survey.state_of(entry)
        is_mute = "/" in entry.address or state in (SILENT, SUSPECT)
        if state == NOT_READY and (digest := digest_in(self._overview.figures.of(entry.address))):
            is_mute |= any(each.kind == Kind.DOWN for each in digest.findings)  # It cannot start.
        return "" if is_mute else self._overview.link(f"//{entry.address}/{name}")

    def _load_and_weight(self, entry: ServerEntry) -> tuple[float, float | None]:
        """Return the newest load of a server, and the weight that it announces if that is known."""
        figures = self._overview.figures.of(entry.address)
        if figures is None:
            return entry.load, None
        return round(min(1.0, figures.load), 3), figures.weight or 1.0

    def _departed(self, wanted: str = "") -> Table:
        rows = sorted(
            (round(monotonic_s() - at_s), address, state, service)
            for (service, address), (state, at_s) in self._overview.departures.copy().items()
            if wanted in ("", service)
        )
        return Table("departed", "age_s address state service", rows, _DEPARTED)

    def _links(self, servers: Iterable[ServerEntry]) -> dict[str, str]:
        return {each.address: url for each in servers if (url := self._page_of(each, "status"))}

    def _centers(self) -> Table:
        status, rows = self._status, []
        for each in status.centers:
            state = "UNREACHABLE" if each.state is None else each.state.name
            if status.state is State.FOLLOWING and each.id not in (status.id, status.leader):
                state = "FOLLOWING" if each.id in self._live else "UNREACHABLE"
            elif state == "FOLLOWING" and status.state is State.LEADING and self._live:
                # A frozen center keeps its connection, and so its last state.
                state = state if each.id in self._live else "UNREACHABLE"
            rows.append((each.address, each.id, state, each.trouble))
        links = {each.address: f"//{each.address}/cluster" for each in status.centers}
        return Table("centers", "address id state trouble", rows, status.waiting, links)

    # -- the page of a service ------------------------------------------------------------

    def _service_report(self, name: str, key: str) -> Report:
        servers = [e for e in (self._map.servers() if self._map else ()) if name in services_of(e)]
        slots = self._map.part(name).endpoints_of(name).slots if self._map else None
        owned = Counter(slots.owner(each).address for each in range(len(slots))) if slots else {}
        percent = {address: 100.0 * count / len(slots or ()) for address, count in owned.items()}
        largest, rows = max(percent.values(), default=0.0), []
        reasons = self._overview.reasons()
        for entry in servers:
            load, announced = self._load_and_weight(entry)
            rates = self._overview.rates_of(entry).get(name)
            share = _share_percent(entry)
            rule = f"share {share:g} %" if share else "load"
            rows.append(
                (
                    entry.address,
                    self._survey.state_of(entry),
                    None if share else announced,  # that of a canary only stands for its share
                    entry.weight,
                    "announcement" if FIXED_WEIGHT in entry.tags and not share else rule,
                    Bar(round(percent.get(entry.address, 0.0), 1), largest),
                    load,
                    *((round(each, 1) for each in rates) if rates else (None, None)),
                    own_tags(entry.tags),
                    self._docs_of(entry),
                    self._explain_weight(entry, announced, reasons),
                )
            )
        columns = "address state announced_weight used_weight weight_follows virtual_nodes_percent"
        facts = {
            "state": self._services[name].state,
            "virtual_nodes": len(slots or ()),
            "clients_here": sum(each.service == name for each in self._clients),
        }
        trouble = [each for each in self._survey.trouble(self._reader) if each.service == name]
        summary = self._service_table("service", [name], [name] if trouble else [])
        tables = (
            *([self._trouble_table(trouble)] if trouble else []),
            replace(summary, note=f"{_CLIENTS_HERE} {summary.note}"),
            Table(
                "servers",
                f"{columns} load calls_per_s errors_per_s tags docs weight_reason",
                rows,
                "A call with a key goes to the server that owns the key's virtual node.",
                self._links(servers),
            ),
            Table(
                "recent_calls",
                _RECENT_COLUMNS,
                [self._recent_row(entry, name) for entry in servers],
                _RECENT,
                self._links(servers),
            ),
            self._departed(name),
            *self._key_tables(name, servers),
            self._key_owners(key, "Which server owns this key?", self._links(servers), name),
        )
        return Report(f"Service {name}", facts, tables, ("name", name))

    def _key_tables(self, name: str, servers: Iterable[ServerEntry]) -> list[Table]:
        served, overview = self._map or MapState(), self._overview
        return key_tables(served, name, overview.figures, overview.moves(), self._links(servers))

    def _explain_weight(self, entry: ServerEntry, announced: float | None, reasons: Reasons) -> str:
        """Return why a server has its weight."""
        state = self._survey.state_of(entry)
        if text := _NO_CALLS.get(state) or reasons.by_address.get(entry.address):
            return text
        if share := _share_percent(entry):
            return f"set for {share:g} % of the calls"
        if FIXED_WEIGHT in entry.tags:
            return "fixed: adapt_weight is off"
        if announced is None or self._overview.figures.usage_of(entry.address) is None:
            return "no figures from this server"
        if abs(entry.weight - announced) < 0.001:  # a map has three decimals
            return "as configured"
        if reasons.unknown:
            return f"unknown: {reasons.unknown}"
        return "adjusted relative to the other servers"

    def _recent_row(self, entry: ServerEntry, service: str) -> tuple[Any, ...]:
        figures = self._overview.figures.of(entry.address)
        recent = waiting = in_flight = None
        if figures is not None:
            by_service = recent_calls_in(figures, len(entry.services))
            recent = dict(zip(entry.services, by_service, strict=False)).get(service)
            waiting = figures.waiting if figures.HasField("waiting") else None
            in_flight = figures.in_flight if figures.memory_bytes else None
        calls, errors, *latencies_us = recent or RecentCalls()
        digest = digest_in(figures)
        faults = None if digest is None else min(calls, digest.faults.get(service, 0))
        share = _share_percent(entry)
        return (
            entry.address,
            None if recent is None else calls,
            round(100.0 * errors / calls, 2) if calls else None,
            *(float(f"{each / 1000.0:.3g}") or None for each in latencies_us),
            waiting,
            in_flight,
            f"share {share:g} %" if share else None,
            own_tags(entry.tags),
            round(100.0 * faults / calls, 2) if calls and faults is not None else None,
        )


def _share_percent(entry: ServerEntry) -> float | None:
    return round(100.0 * share_of(entry.tags), 3) or None


def _aged(entries: deque[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
    return [(round(monotonic_s() - at_s), *rest) for at_s, *rest in entries.copy()]
