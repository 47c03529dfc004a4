"""Keeps the services with a declared key of one server up to date with the map."""

import math
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from libevrpc.clock import monotonic_s
from libevrpc.cluster.centers import CenterList
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.cluster.mapcache import MapAnswer, Pull, pull_answer
from libevrpc.gen import center_pb2
from libevrpc.registry.announcement import SlotOwner
from libevrpc.registry.backends.center.thread import CenterThread

if TYPE_CHECKING:
    from libevrpc.cluster.reporting import Reporter
    from libevrpc.config.server_settings import ServerSettings

POLL_S = 20.0
"""How long a center may hold a request for the next map."""

POLL_AGAIN_S = 0.2
"""The pause after a request that has brought no map. Calls may be waiting for that map."""


@dataclass(slots=True)
class Followed:
    """One service: its newest map, and the request that is open for it, if any.

    Attributes:
        tags: of this server in the last map that the service has finished taking.
    """

    owner: SlotOwner
    part: ClusterMap | None = None
    tags: tuple[str, ...] = ()
    pull: Pull | None = None
    due_s: float = 0.0


class OwnerMaps(CenterThread):
    """Has a long-poll for each service, at the center that gets the reports.

    It has its own thread and connection. A hand-over brings a map for each released slot, and a
    service may take long over each, so reports that waited behind them would come too late.

    Unlike a client, a server never uses a stored map, and takes that of another cluster as soon as
    that cluster accepts its reports. An outdated map is harmless: the next one names the server as
    the holder of any slot that it has lost.

    Attributes:
        followed, center: the thread of the reports replaces them, and then posts a `tick`.
    """

    def __init__(self, address: str, settings: ServerSettings, reporter: Reporter) -> None:
        super().__init__("libevrpc-maps", settings)
        self.followed: dict[SlotOwner, Followed] = {}
        self.center = reporter.centers.current
        self._address = address
        self._reporter = reporter

    def start_machine(self) -> None:
        """See `CenterThread`. The first requests are due at once."""

    def cluster(self) -> tuple[str, CenterList]:
        """See `CenterThread`. The thread of the reports compares the clusters."""
        return "", self._reporter.centers

    def deadline_s(self) -> float:
        """See `CenterThread`."""
        idle = (each.due_s for each in self.followed.values() if each.pull is None)
        return min(idle, default=math.inf)

    def tick(self) -> None:
        """Send the requests that are due."""
        center, now_s = self.center, monotonic_s()
        for each in self.followed.values():
            # A frozen center would keep the request, whereas the reports soon go elsewhere.
            if each.pull.center != center if each.pull else now_s >= each.due_s:
                self._ask(each, center)

    def _ask(self, followed: Followed, center: str) -> None:
        assert self.link is not None
        held = followed.part or ClusterMap("", 0, 0)
        followed.pull = pull = Pull(0, center, held.cluster_id, held.stamp, POLL_S, held=held)
        request = pull.request("", followed.owner.name)
        request.is_owner = True
        take = partial(self._take, followed, pull)
        timeout_s = POLL_S + self.timeouts.answer_s
        self.link.ask(center, "Pull", request, center_pb2.PullResponse, timeout_s, take)

    def _take(
        self, followed: Followed, pull: Pull, response: center_pb2.PullResponse | None, error: str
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
            followed.tags = next((e.tags for e in found.servers if e.address == self._address), ())
        self.tick()
