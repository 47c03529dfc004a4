"""What a leader does, from the promises of a quorum until it stops leading.

It pings the other centers to keep its lease, keeps the registered servers, and publishes maps.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

from center.core.election import Candidacy
from center.core.events import (
    FULL_PLAN,
    Action,
    Log,
    LogLevel,
    LogLimiter,
    Occasion,
    Plan,
    PlannedMap,
    Planner,
    Send,
    SupersededError,
    Timing,
)
from center.core.lease import Lease
from center.core.members import Members, error_in
from center.core.messages import Departure, Forward, Ping, Pong, Report
from center.core.patience import Grace, Patience
from center.core.persistent_state import PersistentState
from center.core.publication import Publication
from center.core.record import NO_STAMP, MapRecord, Stamp
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry
from libevrpc.errors import UsageError

__all__ = ["LeaderState", "MapJob"]

LOAD_BAND = 0.1
"""A new map is made for a load only if it differs this much from the published one."""
DROPPED_LOG_S = 1.0
"""Invalid reports are logged this often, with their number."""
LIVE_PATIENCES = 2
"""The map lists a center as live until it was silent for this many times `patience_s`."""


class LeaderState:
    """The leader of one epoch.

    Attributes:
        epoch: its epoch.
        publication: its maps.
        lease: how long it may claim to lead.
        members: the registered servers.
        ended: it leads no more; a write that completes later commits nothing.
    """

    def __init__(
        self,
        me: int,
        others: tuple[int, ...],
        candidacy: Candidacy,
        adopted: ClusterMap,
        ages_s: dict[str, float],
        *,
        cluster_id: str,
        version_min: int,
        persistent: PersistentState,
        planner: Planner,
        timing: Timing,
        patience: Patience,
        grace: Grace,
        on_commit: Callable[[MapRecord, float], list[Action]],
        now_s: float,
    ) -> None:
        """Continue from the map `adopted`, which is `candidacy.newest`.

        `ages_s` and `version_min`: see `Members.take_over` and `Publication`.
        """
        voters = len(others) + 1
        self._me = me
        self._others = others
        self._timing = timing
        self._patience = patience
        self._grace = grace
        self._answering: set[int] = set()
        self._stored: dict[int, Stamp] = {}
        self._persistent = persistent
        self._planner = planner
        self._on_commit = on_commit
        self._map = adopted
        self._change_due_s: float | None = None
        self._planned_s = self._loads_s = -math.inf
        self._plans = 0
        self._planning: tuple[int, int] | None = None
        self._plan_error = ""
        self._round_s = self._sweep_s = -math.inf
        self._weigh = self._renews_loads = self._superseded = False
        self._dropped = LogLimiter(DROPPED_LOG_S)
        self.epoch = candidacy.epoch
        self.publication = Publication(
            me,
            candidacy.epoch,
            voters,
            candidacy.newest,
            cluster_id=cluster_id,
            version_min=version_min,
        )
        self.lease = Lease(me, voters, timing, now_s)
        self.members = Members(timing)
        self.members.take_over(adopted, ages_s, now_s)
        self.ended = False
        self._followers = candidacy.accepted - {me}
        for peer in self._followers:
            self.lease.add_contact(peer, candidacy.asked_s[peer])

    # Servers --------------------------------------------------------------------------------

    def report(self, report: Report, now_s: float) -> list[Action]:
        """Take a server's report; drop and log an invalid one."""
        error = error_in(report)
        if not error:
            self._note_change(self.members.report(report, now_s), now_s)
            return []
        count = self._dropped.count("", now_s)
        text = f"report dropped (count {count}): {error}"
        return [Log(LogLevel.WARNING, text)] if count else []

    def depart(self, departure: Departure, now_s: float) -> None:
        """Remove a server that has ended; the next map is made at once."""
        if self.members.depart(departure, now_s):
            self._change_due_s = now_s

    def take_forward(self, forward: Forward, now_s: float) -> list[Action]:
        """Take the reports and departures that a follower received."""
        for departure in forward.departures:
            self.depart(departure, now_s)
        actions: list[Action] = []
        for report in forward.reports:
            actions += self.report(report, now_s)
        return actions

    def _note_change(self, changed: bool, now_s: float) -> None:
        """Make a map soon: at once, but no earlier than `batch_s` after the last plan."""
        if changed and self._change_due_s is None:
            self._change_due_s = max(now_s, self._planned_s + self._timing.batch_s)

    # Followers ------------------------------------------------------------------------------

    def add_follower(self, peer: int, stamp: Stamp, now_s: float) -> list[Action]:
        """Add a center that has promised this epoch and has the map of `stamp`."""
        self._followers.add(peer)
        return self._send_map(peer, stamp, now_s)

    def take_pong(self, peer: int, pong: Pong, now_s: float) -> list[Action]:
        """Extend the lease by an answer, and count the map on the follower's disk.

        A follower without the newest map is sent it. So after a lost `Put` or `Stored`, the next
        ping repairs the loss.
        """
        self._followers.add(peer)
        self.lease.add_answer(peer, pong.sequence, now_s)
        actions = self._send_map(peer, pong.stamp, now_s)
        return actions + self.add_copy(peer, pong.stamp, now_s)

    def _send_map(self, peer: int, held: Stamp, now_s: float) -> list[Action]:
        put = self.publication.put_for(peer, held, now_s, self._timing.heartbeat_s)
        return [] if put is None else [Send(peer, put)]

    def add_copy(self, holder: int, stamp: Stamp, now_s: float) -> list[Action]:
        """Count a durable copy of a map; once it is committed, announce that by a ping."""
        self._stored[holder] = stamp
        committed = None if self.ended else self.publication.add_copy(holder, stamp)
        if committed is None:
            return []
        return [*self._on_commit(committed, now_s), *self._ping(now_s)]

    def centers_ahead(self) -> set[int]:
        """Return the centers that have stored a newer map than this one has."""
        own = self._persistent.durable.stamp
        return {holder for holder, stamp in self._stored.items() if stamp > own}

    # Time -----------------------------------------------------------------------------------

    def tick(self, now_s: float) -> list[Action]:
        """Ping the centers, remove silent servers and plan the next map, as far as due."""
        actions: list[Action] = []
        if now_s >= self.lease.ping_due_s:
            actions += self._ping(now_s)
            actions += self._store_own()
        if now_s >= self._round_s:
            self._round_s = now_s + self._timing.round_s
            self._weigh = True
        if now_s >= self._sweep_s and now_s < self.lease.until_s(now_s):
            self._sweep_s = now_s + self._timing.heartbeat_s
            changed, dials = self.members.sweep(now_s - self._grace_s(now_s))
            self._note_change(changed, now_s)
            actions += dials
        if self._is_plan_due(now_s):
            actions.append(self._plan(now_s))
        actions += self.members.log
        self.members.log.clear()
        return actions

    def _grace_s(self, now_s: float) -> float:
        """Return how much later servers expire now, because centers are or were away."""
        self._grace.note_leader(now_s)
        answering = set(self.lease.live_centers(now_s, self._timing.patience_s))
        if self._answering - answering:
            # A follower that is cut off accepts reports until its patience ends. At frozen ones,
            # a report times out once for each.
            silent = len(self._others) + 1 - len(answering)
            timeouts_s = silent * self._timing.round_s
            self._grace.allow(max(self._patience.span_s(now_s), timeouts_s), now_s)
        self._answering = answering
        return self._grace.span_s(now_s)

    def postpone(self, lag_s: float, now_s: float) -> None:
        """Exclude the time that this process ran late from the silence of servers and centers."""
        self.lease.postpone(lag_s, now_s)
        self.members.postpone(lag_s)

    def deadline_s(self) -> float:
        """Return when the next step is due."""
        due_s = min(self.lease.ping_due_s, self._round_s)
        idle = self._planning is None and not self.publication.is_pending
        if self._change_due_s is not None and idle:
            due_s = min(due_s, self._change_due_s)
        return due_s

    def _ping(self, now_s: float) -> list[Action]:
        sequence = self.lease.next_ping(now_s)
        committed = self.publication.committed
        ping = Ping(self.epoch, sequence, committed, self.members.silent(now_s))
        return [Send(peer, ping) for peer in self._others]

    # Maps -----------------------------------------------------------------------------------

    def _is_plan_due(self, now_s: float) -> bool:
        if self._planning is not None or self.publication.is_pending:
            return False
        changed = self._change_due_s is not None and now_s >= self._change_due_s
        return changed or self._weigh or (not self.publication.is_own and not self._plans)

    def _plan(self, now_s: float) -> Plan:
        """Request the next map; later changes go into the one after it."""
        self._plans += 1
        self._planned_s = now_s
        self._planning = (self.epoch, self._plans)
        changed, self._change_due_s = self._change_due_s is not None, None
        weigh, self._weigh = self._weigh, False
        live = self.lease.live_centers(now_s, LIVE_PATIENCES * self._timing.patience_s)
        publication = self.publication
        head = ClusterMap(
            publication.cluster_id, self.epoch, publication.next_version, centers=live
        )
        self._renews_loads = weigh and now_s - self._loads_s >= self._timing.loads_s
        # Not twice in a row, or weights would never move while servers come and go.
        may_end = weigh and publication.is_own and not (changed or self._superseded)
        self._superseded &= not weigh
        occasion = Occasion(
            self._renews_loads,
            self.members.unreported(),
            (lambda: self._change_due_s is not None) if may_end else bool,
        )
        servers = self.members.entries(now_s, self._renews_loads)
        first = not publication.is_own
        job = MapJob(self._planner, self._map, head, servers, now_s, weigh, first, occasion)
        return Plan(self._planning, job)

    def planned(self, token: tuple[int, int], made: PlannedMap, now_s: float) -> list[Action]:
        """Publish the planned map, unless an earlier leader had requested it."""
        if token != self._planning:
            return []
        self._planning = None
        actions: list[Action] = []
        if made.error not in ("", self._plan_error):
            actions.append(Log(LogLevel.ERROR, made.error))
        self._plan_error = made.error
        self._superseded |= made.superseded
        if made.map is None:
            return actions
        self._map = made.map
        if self._renews_loads:
            self._loads_s = now_s
        self.publication.publish(made.payload)
        actions += self._store_own()
        for peer in self._others:
            if peer in self._followers:
                actions += self._send_map(peer, NO_STAMP, now_s)
        return actions

    def _store_own(self) -> list[Action]:
        """Write the newest map to this center's disk, unless that is done or requested."""
        newest = self.publication.newest
        if newest is None or self._persistent.newest.stamp >= newest.stamp:
            return []
        stamp = newest.stamp
        return self._persistent.store_map(
            self.publication.cluster_id,
            newest,
            False,
            lambda done_s: self.add_copy(self._me, stamp, done_s),
        )


@dataclass(frozen=True, slots=True)
class MapJob:
    """Plan and encode the next map (see `PlanJob`).

    Attributes:
        planner: of this leader.
        previous: the newest map.
        head: the next one, without servers and tables.
        servers: lists the registered servers.
        now_s: when the map was requested.
        weigh: whether weights may change.
        first: make a map even if nothing has changed.
        occasion: for the planner.
    """

    planner: Planner
    previous: ClusterMap
    head: ClusterMap
    servers: Callable[[], tuple[ServerEntry, ...]]
    now_s: float
    weigh: bool
    first: bool
    occasion: Occasion = FULL_PLAN

    def run(self) -> PlannedMap:
        """Return the map; if it would be too long, the one without the new servers.

        So servers that have ended leave even a full map.
        """
        servers = self.servers()
        try:
            return self._make(servers)
        except SupersededError:
            return PlannedMap(None, superseded=True)
        except UsageError as exc:
            known = {entry.address for entry in self.previous.servers}
            kept = tuple(entry for entry in servers if entry.address in known)
            error = f"map without {len(servers) - len(kept)} new servers: {exc}"
        try:
            job = replace(self, occasion=replace(self.occasion, superseded=bool))
            return replace(job._make(kept), error=error)
        except UsageError as exc:
            return PlannedMap(None, error=f"map not published: {exc}")

    def _make(self, servers: tuple[ServerEntry, ...]) -> PlannedMap:
        entries, tables = self.planner.plan(
            self.previous, servers, self.now_s, weigh=self.weigh, occasion=self.occasion
        )
        planned = replace(self.head, servers=entries, tables=tables)
        if not self.first and not _differ(self.previous, planned, self.occasion.renews_loads):
            return PlannedMap(None)
        return PlannedMap(planned, planned.encode())


def _registration(entry: ServerEntry) -> tuple[object, ...]:
    return (entry.address, entry.services, entry.weight, entry.state, entry.tags)


def _differ(published: ClusterMap, planned: ClusterMap, loads: bool) -> bool:
    """Return whether `planned` is worth publishing: ages and small changes of load are not."""
    if (published.tables, published.centers) != (planned.tables, planned.centers):
        return True
    if len(published.servers) != len(planned.servers):
        return True
    return any(
        _registration(old) != _registration(new)
        or (loads and abs(old.load - new.load) >= LOAD_BAND)
        for old, new in zip(published.servers, planned.servers, strict=True)
        if old is not new
    )
