"""The server's end of the `center://` registry: it reports to the centers."""

import random
import secrets
import threading
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Any, assert_never

from libevrpc.balancing.tags import NOT_READY
from libevrpc.clock import monotonic_s
from libevrpc.cluster.centers import CenterList, Failed, Note, PersistRecord
from libevrpc.cluster.clustermap import NAMES_BYTES_MAX, tags_with_limit
from libevrpc.cluster.reporting import (
    SERIAL,
    AskPlaces,
    GoodbyeDone,
    Registered,
    ReportAction,
    ReportAnswer,
    Reporter,
    ReportPolicy,
    SendGoodbye,
    SendReport,
    Unregistered,
    report_answer,
)
from libevrpc.cluster.usage import RecentCalls
from libevrpc.gen import center_pb2
from libevrpc.observe.oneline import one_line
from libevrpc.registry.backends.center.link import AuthErrorText
from libevrpc.registry.backends.center.thread import FLUSH_S, CenterThread, addresses_of, log
from libevrpc.registry.state_file import StateFile, fixed_address, state_folder
from libevrpc.registry.targets import Target

if TYPE_CHECKING:
    from libevrpc.config.server_settings import ServerSettings
    from libevrpc.registry.announcement import Announcement, LoadSample
    from libevrpc.registry.backends.center.owners import Owners


class CenterRegistrar(CenterThread):
    """Reports one server to its centers. See `Registrar`.

    Args:
        target: the centers.
        settings: report period, state folder, token.
    """

    def __init__(self, target: Target, settings: ServerSettings) -> None:
        super().__init__("libevrpc-report", settings)
        self._centers = addresses_of(target)
        self.center = self._centers[0]  # the one that has got the latest report
        self._settings = settings
        self._session = secrets.token_hex(8)
        self._announcement: Announcement | None = None
        self._sample: Callable[[], LoadSample] | None = None
        self._reporter: Reporter | None = None
        self._owners: Owners | None = None
        self._file: StateFile | None = None
        self._left = threading.Event()
        self._has_left = False
        self._goodbye_accepted = False
        self.was_accepted = self.was_listed = False

    def start(self, announcement: Announcement, sample: Callable[[], LoadSample]) -> None:
        """See `Registrar.start`."""
        self._announcement = announcement
        self._sample = sample
        if fixed_address(self._settings):  # else no later start would find the file
            self._file = StateFile(
                state_folder(self._settings.state_dir),
                "places",
                f"{announcement.address} {' '.join(self._centers)}",
            )
        self._reporter = Reporter(
            self._centers,
            random.Random(),
            ReportPolicy(period_s=self._settings.report_s, timeout_s=self.timeouts.answer_s),
            None if self._file is None else self._file.read(),
        )
        self.begin()

    def update(self, announcement: Announcement) -> None:
        """See `Registrar.update`: an additional report is sent at once."""

        def change() -> None:
            self._announcement = announcement
            self._follow_owners()
            self._report_now()

        self.post(change)

    def withdraw(self, timeout_s: float) -> bool:
        """See `Registrar.withdraw`; a raised `report_timeout_s` lengthens the wait alike."""

        def leave() -> None:
            assert self._reporter is not None
            self._has_left = True
            self._do(self._reporter.goodbye(monotonic_s()))

        if self.post(leave):
            slowness = max(1.0, self.timeouts.answer_s / ReportPolicy().timeout_s)
            self._left.wait(timeout_s * slowness)
        return self._goodbye_accepted

    def close(self) -> None:
        """See `Registrar.close`."""
        self.end()
        if self._owners is not None:
            self._owners.close()
        if self._file is not None:
            self._file.flush(FLUSH_S)

    # -- on the thread ------------------------------------------------------------------

    def start_machine(self) -> None:
        """See `CenterThread`."""
        assert self._reporter is not None
        self._follow_owners()
        self._do(self._reporter.start(monotonic_s()))

    def _follow_owners(self) -> None:
        announced, reporter = self._announcement, self._reporter
        assert announced is not None
        if announced.owners and self._owners is None and self.open_link and reporter:
            from libevrpc.registry.backends.center.owners import Owners

            self._owners = Owners(
                announced.address, self._settings, reporter, self.post, self._report_claims
            )
        if self._owners is not None:
            self._owners.follow(announced)

    def _report_claims(self) -> None:
        if not self._has_left:
            self._report_now()

    def _report_now(self) -> None:
        assert self._reporter is not None
        self._send_report(self._reporter.centers.current, lambda response, error: None)

    def deadline_s(self) -> float:
        """See `CenterThread`."""
        assert self._reporter is not None
        due_s = self._reporter.next_deadline_s()
        return due_s if self._owners is None else min(due_s, self._owners.deadline_s())

    def tick(self) -> None:
        """See `CenterThread`."""
        assert self._reporter is not None
        self._do(self._reporter.tick(monotonic_s()))

    def cluster(self) -> tuple[str, CenterList]:
        """See `CenterThread`."""
        assert self._reporter is not None
        return self._reporter.cluster_id, self._reporter.centers

    def on_lost(self, center: str) -> None:
        """See `CenterThread`."""
        assert self._reporter is not None
        self._do(self._reporter.lost(center, monotonic_s()))

    def _do(self, actions: Sequence[ReportAction]) -> None:
        assert self._announcement is not None
        address = self._announcement.address
        for action in actions:
            match action:
                case AskPlaces(number, center):
                    request = center_pb2.PlacesRequest(address=address)
                    self._ask(number, center, "Places", request, center_pb2.PlacesResponse)
                case SendReport(number, center):
                    self.center = center
                    self._send_report(center, self._taker(number))
                case SendGoodbye(number, center):
                    goodbye = center_pb2.GoodbyeRequest(address=address, session=self._session)
                    self._ask(
                        number,
                        center,
                        "Goodbye",
                        goodbye,
                        center_pb2.GoodbyeResponse,
                        self.timeouts.answer_s / 2,
                    )
                case GoodbyeDone(accepted):
                    self._goodbye_accepted = accepted
                    self._left.set()
                case Registered(center, epoch):
                    log.info("registered address=%s center=%s epoch=%d", address, center, epoch)
                case Unregistered(lost, centers, reason):
                    log.warning(
                        "%s address=%s centers=%s: %s; retrying",
                        "no longer registered" if lost else "not registered",
                        address,
                        ",".join(centers),
                        one_line(reason),
                    )
                case PersistRecord(record):
                    if self._file is not None:
                        self._file.write_soon(record)
                case Note(text):
                    log.info("%s", one_line(text))
                case _:
                    assert_never(action)
        if self._owners is not None:  # The reports may go to another center now.
            self._owners.tick()

    def _ask(
        self,
        number: int,
        center: str,
        method: str,
        request: Any,
        response_class: Any,
        timeout_s: float | None = None,
    ) -> None:
        timeout_s = timeout_s or self.timeouts.answer_s
        assert self.link is not None
        self.link.ask(center, method, request, response_class, timeout_s, self._taker(number))

    def _taker(self, number: int) -> Callable[[Any, str], None]:
        """Return a callback that passes the answer to request `number` to the reporter."""

        def take(response: Any, error: str) -> None:
            assert self._reporter is not None
            answer: ReportAnswer
            if response is None:
                log.debug("report failed: %s", one_line(error))
                answer = Failed(error, isinstance(error, AuthErrorText))
            else:
                answer = report_answer(response)
            self._do(self._reporter.answered(number, answer, monotonic_s()))

        return take

    def _send_report(self, center: str, take: Callable[[Any, str], object]) -> None:
        """Send the announcement with the present load."""
        assert self.link is not None
        assert self._announcement is not None
        assert self._sample is not None
        assert self._reporter is not None
        announced, load = self._announcement, self._sample()
        services = announced.services if announced.ready else ()
        tags = tags_with_limit(announced.tags, announced.limit) + announced.key_tags
        if self._owners is not None:
            services, claims = self._owners.announced(services, self._room_beside(tags))
            tags += claims
        # No client finds these, and operators still do. A claim may come a moment after readiness.
        if withheld := [each for each in announced.services if each not in services]:
            tags += _withheld(withheld, self._room_beside((*services, *tags)))
        rates = (load.service_rates.get(each, (0.0, 0.0)) for each in services)
        request = center_pb2.ReportRequest(
            address=announced.address,
            services=services,
            load=load.utilisation,
            weight=announced.weight,
            tags=tags,
            draining=announced.drained,
            session=self._session,
            cpu=load.cpu,
            memory_bytes=load.memory_bytes,
            in_flight=load.in_flight,
            qps=load.qps,
            connections=load.connections,
            cluster_id=self._reporter.cluster_id,
            epoch=self._reporter.stamp[0],
            version=self._reporter.stamp[1],
            host_load=load.host_load,
            service_rates=[rate for pair in rates for rate in pair],
            waiting=load.waiting,
            unfinished=load.unfinished,
            digest=load.digest,
        )
        self._reporter.add_serial(request)
        for owner in announced.owners:
            request.slot_loads[owner.name] = (loads := owner.loads()).encode(len(announced.owners))
            request.key_figures[owner.name].CopyFrom(loads.figures)
        if (usage := load.usage) is not None:
            request.span_s = usage.span_s
            request.successes = round(usage.successes)
            request.errors = round(usage.errors)
            request.faults = round(usage.faults)
            for service in services:
                request.recent_calls.extend(load.recent_calls.get(service, RecentCalls()))

        def confirm(response: Any, error: str) -> None:
            if announced.ready and not withheld and response is not None and not response.not_ready:
                self.was_accepted = not response.outdated  # The leader may have refused it.
                self.was_listed |= response.in_map and not response.outdated
            if self._owners is not None and response is not None and response.expiry_s:
                self._owners.pauses.set_expiry(response.expiry_s)
            take(response, error)

        answer_s = self.timeouts.answer_s
        self.link.ask(center, "Report", request, center_pb2.ReportResponse, answer_s, confirm)

    def _room_beside(self, names: Sequence[str]) -> int:
        """Return how many bytes of further names a report can have, beside its serial."""
        return NAMES_BYTES_MAX - len("".join((self._session, f"{SERIAL}{2**32}", *names)).encode())


def _withheld(services: Sequence[str], room: int) -> tuple[str, ...]:
    """Return the tags for the services of a server that is not ready, as many as centers take."""
    tags = [NOT_READY + each for each in services]
    ends = accumulate(len(each.encode()) for each in tags)
    return tuple(tag for tag, end in zip(tags, ends, strict=True) if end <= room)


registrar = CenterRegistrar
"""What `open_registrar` calls."""
