"""Claims the services with a declared key of one server in its reports."""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from libevrpc.balancing.tags import state_tag
from libevrpc.clock import boottime_s, monotonic_s
from libevrpc.cluster.ownership import Claim
from libevrpc.cluster.pauses import Pauses
from libevrpc.cluster.reporting import Reporter
from libevrpc.registry.announcement import Announcement
from libevrpc.registry.backends.center.owner_maps import Followed, OwnerMaps

if TYPE_CHECKING:
    from libevrpc.config.server_settings import ServerSettings

CLAIM_PAUSE_S = 0.01
"""The least time between two reports for changed claims."""


class Owners:
    """Adds the services' tags to the reports, on their thread. It never waits for a service.

    Args:
        post: runs a job on that thread.
        report: sends a further report.
    """

    def __init__(
        self,
        address: str,
        settings: ServerSettings,
        reporter: Reporter,
        post: Callable[[Callable[[], object]], object],
        report: Callable[[], object],
    ) -> None:
        self.pauses = Pauses(settings.report_s, boottime_s)
        self._reporter = reporter
        self._post = post
        self._report = report
        self._reported: dict[str, Claim] = {}
        self._ever_claimed: set[str] = set()
        self._report_s = math.inf
        self._reported_s = -math.inf
        self._maps = OwnerMaps(address, settings, reporter)
        self._maps.begin()

    def close(self) -> None:
        """End the requests for maps, after the thread of the reports has ended. Any thread."""
        self.pauses.end()
        self._maps.end()

    def follow(self, announcement: Announcement) -> None:
        """Let the services of an announcement ask for slots, or give them up."""
        known, followed = self._maps.followed, {}
        for owner in announcement.owners:
            followed[owner] = each = known.get(owner) or Followed(owner)
            want = partial(owner.want, announcement.ready and owner.name in announcement.services)
            if owner in known:
                self._maps.post(want)
            else:  # It has no keys yet, so it answers at once, and the next report has its claim.
                owner.on_change = partial(self._post, self._note_change)
                owner.may_save = partial(self._may_save, each)
                want()
        self._maps.followed = followed
        self._maps.post(self._maps.tick)

    def _may_save(self, followed: Followed) -> bool:
        return self.pauses.is_checked(followed.tags)

    def announced(
        self, services: Sequence[str], room: int
    ) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the services of a report, and their tags within `room` bytes.

        A service stays in the reports until its slots are released, so that the map has its holds.
        Its state stays even longer, so that no other database takes over while it is not ready.
        """
        self._reported = claims = self._claims()
        self._report_s = math.inf
        self._ever_claimed.update(claims)
        unclaimed = {each.name for each in self._maps.followed}.difference(claims)
        names = tuple(sorted({*services, *claims} - unclaimed))
        with_state = (e for e in self._maps.followed if e.state_id and e.name in self._ever_claimed)
        tags = [*self.pauses.tags, *(state_tag(each.name, each.state_id) for each in with_state)]
        # A claim without its busy slots releases nothing. They fit once other services are done.
        short = {name: replace(each, hold=0, busy=0).tag(name) for name, each in claims.items()}
        room -= len("".join((*names, *tags, *short.values())).encode())
        for name, claim in claims.items():
            extra = len(claim.tag(name)) - len(short[name])
            tags.append(claim.tag(name) if extra <= room else short[name])
            room -= extra * (extra <= room)
        return names, tuple(tags)

    def _claims(self) -> dict[str, Claim]:
        return {each.name: it for each in self._maps.followed if (it := each.claim()) is not None}

    def _note_change(self) -> None:
        if self._report_s == math.inf and self._claims() != self._reported:
            self._report_s = self._reported_s + CLAIM_PAUSE_S
        self.tick()

    def deadline_s(self) -> float:
        """Return when to call `tick` next. Call it after each answer to a report, too."""
        return min(self._report_s, monotonic_s() + self.pauses.wait_s())

    def tick(self) -> None:
        """Send a report if one is due, and let the requests for maps follow the reports."""
        now_s = monotonic_s()
        if self.pauses.beat() or now_s >= self._report_s:
            self._report_s = math.inf
            self._reported_s = now_s
            self._report()
        if self._maps.center != (center := self._reporter.centers.current):
            self._maps.center = center
            self._maps.post(self._maps.tick)
