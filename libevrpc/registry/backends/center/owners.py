"""Keeps the services with a declared key of one server up to date with the map, and claims them."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from libevrpc.clock import monotonic_s
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.cluster.mapcache import MapAnswer, Pull, pull_answer
from libevrpc.cluster.ownership import Claim
from libevrpc.cluster.reporting import Reporter
from libevrpc.gen import center_pb2
from libevrpc.registry.announcement import Announcement, SlotOwner
from libevrpc.registry.backends.center.link import CenterLink

POLL_S = 20.0
"""How long a center may hold a request for the next map."""

POLL_AGAIN_S = 0.2
"""The pause after a request that has brought no map. Calls may be waiting for that map."""

CLAIM_PAUSE_S = 0.01
"""The least time between two reports for changed claims."""


@dataclass(slots=True)
class _Followed:
    """One service: its newest map, and the request that is open for it, if any."""

    owner: SlotOwner
    part: ClusterMap | None = None
    pull: Pull | None = None
    due_s: float = 0.0


class Owners:
    """Has a long-poll for each service, at the center that gets the reports. On their thread.

    Unlike a client, a server never uses a stored map, and takes that of another cluster as soon as
    that cluster accepts its reports. An outdated map is harmless: the next one names the server as
    the holder of any slot that it has lost.

    Args:
        report: sends a further report.
    """

    def __init__(
        self, link: CenterLink, reporter: Reporter, answer_s: float, report: Callable[[], object]
    ) -> None:
        self._link = link
        self._reporter = reporter
        self._answer_s = answer_s
        self._report = report
        self._followed: dict[SlotOwner, _Followed] = {}
        self._reported: dict[str, Claim] = {}
        self._report_s = math.inf
        self._reported_s = -math.inf

    def follow(self, announcement: Announcement) -> None:
        """Let the services of an announcement ask for slots, or give them up."""
        known = self._followed
        self._followed = {each: known.get(each) or _Followed(each) for each in announcement.owners}
        for owner in announcement.owners:
            owner.on_change = partial(self._link.events.put, self._note_change)
            owner.want(announcement.ready and owner.name in announcement.services)

    def announced(
        self, services: Sequence[str], room: int
    ) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the services of a report, and the tags of their claims within `room` bytes.

        A service stays in the reports until its slots are released, so that the map has its holds.
        """
        self._reported = claims = self._claims()
        self._report_s = math.inf
        unclaimed = {each.name for each in self._followed}.difference(claims)
        names = tuple(sorted({*services, *claims} - unclaimed))
        # A claim without its busy slots releases nothing. They fit once other services are done.
        short = {name: replace(each, hold=0, busy=0).tag(name) for name, each in claims.items()}
        room -= len("".join((*names, *short.values())).encode())
        tags = []
        for name, claim in claims.items():
            extra = len(claim.tag(name)) - len(short[name])
            tags.append(claim.tag(name) if extra <= room else short[name])
            room -= extra * (extra <= room)
        return names, tuple(tags)

    def _claims(self) -> dict[str, Claim]:
        return {each.name: claim for each in self._followed if (claim := each.claim()) is not None}

    def _note_change(self) -> None:
        if self._report_s == math.inf and self._claims() != self._reported:
            self._report_s = self._reported_s + CLAIM_PAUSE_S
        self.tick()

    def deadline_s(self) -> float:
        """Return when to call `tick` next. Call it after each answer to a report, too."""
        idle = (each.due_s for each in self._followed.values() if each.pull is None)
        return min(self._report_s, min(idle, default=math.inf))

    def tick(self) -> None:
        """Send the report and the requests that are due."""
        now_s = monotonic_s()
        if now_s >= self._report_s:
            self._report_s = math.inf
            self._reported_s = now_s
            self._report()
        center = self._reporter.centers.current
        for each in self._followed.values():
            # A frozen center would keep the request, whereas the reports soon go elsewhere.
            if each.pull.center != center if each.pull else now_s >= each.due_s:
                self._ask(each, center)

    def _ask(self, followed: _Followed, center: str) -> None:
        held = followed.part or ClusterMap("", 0, 0)
        followed.pull = pull = Pull(0, center, held.cluster_id, held.stamp, POLL_S, held=held)
        request = pull.request("", followed.owner.name)
        request.is_owner = True
        take = partial(self._take, followed, pull)
        timeout_s = POLL_S + self._answer_s
        self._link.ask(center, "Pull", request, center_pb2.PullResponse, timeout_s, take)

    def _take(
        self, followed: _Followed, pull: Pull, response: center_pb2.PullResponse | None, error: str
    ) -> None:
        answer = None if response is None else pull_answer(response, pull.held)
        found, held = answer.map if isinstance(answer, MapAnswer) else None, followed.part
        is_new = (
            found is not None
            and found.cluster_id == self._reporter.cluster_id
            and (held is None or held.cluster_id != found.cluster_id or held.stamp < found.stamp)
        )
        if followed.pull is pull:
            followed.pull = None
            followed.due_s = monotonic_s() + (0.0 if is_new else POLL_AGAIN_S)
        if found is not None and is_new:
            followed.part = found
            followed.owner.take(found)
