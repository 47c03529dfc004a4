"""`OwnPages`: the pages that a server shows of itself. Their code is loaded at their first use."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from libevrpc.config.server_settings import ServerSettings
from libevrpc.observe.metrics import Family, families_of
from libevrpc.protocols.http.pages import MonitorPage, Pages
from libevrpc.server.membership.registration import Standing
from libevrpc.server.monitoring.figures import Figures
from libevrpc.server.monitoring.running import RunningCall
from libevrpc.server.monitoring.statistics import ServerStatistics
from libevrpc.server.monitoring.watch import StuckWatch
from libevrpc.server.services.offers import Offer
from libevrpc.server.thread_pool import PoolThread

if TYPE_CHECKING:
    from libevrpc.protocols.http.messages import HttpReply, HttpRequest
    from libevrpc.server.monitoring.monitor import Monitor


class ChildPlace(NamedTuple):
    """One of several processes: `address` and `ports` are its own; the rest is of its `Parent`."""

    number: int
    address: str
    ports: list[int | str]
    gather: Callable[[bool], Figures]
    gather_running: Callable[[str], list[RunningCall] | None]


class OwnPages:
    """See the module. Thread-safe.

    Args:
        read: returns the server's first address and its present state.
        offers: returns its services for a reader with these identities.

    Attributes:
        child: set in a child process before it serves.
    """

    def __init__(
        self,
        settings: ServerSettings,
        read: Callable[[], tuple[str, Sequence[PoolThread], ServerStatistics, Standing]],
        offers: Callable[[tuple[str, ...]], Mapping[str, Offer]],
        watch: StuckWatch,
    ) -> None:
        self._watch = watch
        self._read = read
        self._offers = offers
        self._needs_token = bool(settings.token_file)
        self.child: ChildPlace | None = None
        self.pages = pages = Pages()
        if settings.monitor_pages:
            pages._monitors_ = {f"/{name}": MonitorPage(self._page) for name in ("", *pages._menu_)}
            pages._monitors_["/docs"] = MonitorPage(self._docs)
            if "center://" in settings.registry:
                pages._monitors_["/cluster"] = MonitorPage(self._cluster)
                pages._menu_.insert(0, "cluster")
        pages._monitors_["/openapi.json"] = MonitorPage(self._openapi)

    def figures(self) -> Figures:
        """Return those of this child."""
        return Figures() if self.child is None else self._monitor()[1].figures()

    def families(self) -> list[Family]:
        """Return the metrics that the program has added."""
        return families_of(each for read in self.pages._metrics_ for each in read())

    def _monitor(self) -> tuple[str, Monitor]:
        """Return the common address, and a monitor of this process."""
        from libevrpc.server.monitoring.monitor import Monitor

        address, pool, counts, standing = self._read()
        child = self.child
        name = address if child is None else f"{child.address} (process {child.number})"
        return address, Monitor(name, pool, counts, standing, self._watch)

    def _page(self, request: HttpRequest) -> HttpReply:
        from libevrpc.server.monitoring.monitor import Whole

        address, monitor = self._monitor()
        child = self.child
        if child is None or request.port in child.ports:
            return monitor.page(request, self.pages)
        return monitor.page(request, self.pages, Whole(address, child.gather, child.gather_running))

    def _cluster(self, request: HttpRequest) -> HttpReply:
        from libevrpc.protocols.http.messages import HttpReply

        *_, standing = self._read()
        return HttpReply(307, b"", (("Location", f"//{standing.center}/cluster"),))

    def _docs(self, request: HttpRequest) -> HttpReply:
        from libevrpc.server.monitoring.docs import docs_page

        _, pool, _, _ = self._read()
        entries = pool[0].calls.methods.by_name
        offers = self._offers(request._names_).values()
        return docs_page(offers, entries, self.pages._menu_, self._needs_token)

    def _openapi(self, request: HttpRequest) -> HttpReply:
        from libevrpc.server.monitoring.openapi import openapi_page

        return openapi_page(self._offers(request._names_).values(), self._needs_token)
