"""What a center shows at /cluster and /metrics."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from typing import Any

from center.core.events import NodeStatus
from center.core.messages import State
from center.history import History
from center.served_snapshot import ServedSnapshot
from center.service import LongPoll
from libevrpc.clock import monotonic_s
from libevrpc.cluster.clustermap import ServerState, tags_and_limit
from libevrpc.observe.metrics import Metric, single
from libevrpc.protocols.http.report import Report, Table

__all__ = ["ClusterView"]

_ESTIMATED = "Loads are those of the last map, and ages are upper bounds; see the leader's page."


class ClusterView:
    """The cluster as one center sees it at one moment."""

    def __init__(
        self, status: NodeStatus, snapshot: ServedSnapshot, clients: Sequence[LongPoll]
    ) -> None:
        self._status, self._map, self._clients = status, snapshot.map, clients
        # Followers hear little of each other, so the leader's list counts.
        self._live = snapshot.map.centers if snapshot.map and status.leader else ()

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

    def report(self, history: History, key: str) -> Report:
        """Return the page, with the owners of `key` unless it is empty."""
        status = self._status
        facts = {
            "state": status.state.name,
            "leader": status.leader,
            "epoch": status.epoch,
            "map_version": status.version,
            "uptime_s": round(status.uptime_s),
        }
        servers = [
            (e.address, e.state.name, e.load, e.weight, limit or None, e.age_s, e.services, tags)
            for e in status.servers
            for tags, limit in [tags_and_limit(e.tags)]
        ]
        links = {e[0]: f"//{e[0]}/status" for e in servers if "/" not in e[0]}
        clients = sorted((each.peer, each.service, *each.stamp) for each in self._clients)
        here = "Those that get their maps from this center."
        tables = (
            self._centers(),
            Table(
                "servers",
                "address state load weight limit report_age_s services tags",
                servers,
                "" if status.state is State.LEADING else _ESTIMATED,
                links,
            ),
            Table(
                "key_owners",
                "service slot owner state",
                self._owners(key),
                "Which server owns this key?",
                links,
                "key",
            ),
            Table("map_history", "age_s epoch version servers keys_moved why", _aged(history.maps)),
            Table("elections", "age_s epoch leader this_center", _aged(history.elections)),
            Table("clients", "address service epoch map_version", clients, here),
            Table("log", "age_s level text", _aged(history.messages)),
        )
        return Report(f"Cluster, seen by center {status.id}", facts, tables)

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

    def _owners(self, key: str) -> list[tuple[Any, ...]]:
        if not key or self._map is None:
            return []
        rows: list[tuple[Any, ...]] = []
        states = {each.address: each.state.name for each in self._map.servers}
        for table in self._map.tables:
            if slots := self._map.endpoints_of(table.services[0]).slots:
                slot = slots.slot_of(key)
                owner = slots.owner(slot).address
                rows += [(service, slot, owner, states.get(owner)) for service in table.services]
        return sorted(rows)


def _aged(entries: deque[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
    return [(round(monotonic_s() - at_s), *rest) for at_s, *rest in entries.copy()]
