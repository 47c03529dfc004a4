"""The `center://` registry: a server reports to its centers, a client gets the map from them.

Each end has a thread (`libevrpc-report`, `libevrpc-pull`). It drives a pure state machine, a
`Reporter` or a `MapCache`, which decides what to send, and sends it through a `CenterLink`.
They do not use the engine of the other registries (`announcer.py`, `watcher.py`): the centers
themselves decide which of them a server or a client asks.
"""

from __future__ import annotations

import math
import queue
import random
import secrets
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate
from math import inf
from typing import Any, assert_never

from libevrpc.balancing.backoff import Backoff, BackoffPolicy
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.tags import NOT_READY
from libevrpc.clock import monotonic_s, unix_s
from libevrpc.cluster.centers import CenterList, Failed, Note, PersistRecord
from libevrpc.cluster.clustermap import (
    NAMES_BYTES_MAX,
    ClusterMap,
    KnownEndpoints,
    ServerState,
    tags_with_limit,
)
from libevrpc.cluster.mapcache import (
    Answer,
    CacheAction,
    DialServers,
    MapAdopted,
    MapAnswer,
    MapCache,
    Pull,
    PullPolicy,
    may_replace,
    pull_answer,
)
from libevrpc.cluster.reporting import (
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
from libevrpc.cluster.rounds import Rounds
from libevrpc.cluster.usage import RecentCalls
from libevrpc.config.credentials import ShownToken
from libevrpc.config.settings import ClientSettings, ServerSettings, registry_tls_mode
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.gen import center_pb2
from libevrpc.net.eventloop import on_any_loop
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import one_line
from libevrpc.registry.backends.center.link import AuthErrorText, CenterLink, timeouts_of
from libevrpc.registry.base import Announcement, LoadSample, list_services
from libevrpc.registry.state_file import StateFile, fixed_address, state_folder
from libevrpc.registry.targets import Target

log = get_logger(__name__)

CLIENT_VNODES = 8
"""Virtual nodes of one client: its calls without a key go to the servers that own them."""
_JOIN_S = 5.0
_FLUSH_S = 1.0
"""How long `close` waits for the state file to be written."""
_STORED_ONLY_S = 10.0
"""A client that has reached no center by then warns: its stored map would hide a wrong setting."""
_HURRY_S, _CHECK_S = 0.1, 0.4
"""A client that ends before its stored map is checked waits so long for the first center, and then
so long for all of them."""
STARTS_THREADS_AT_EXIT = not (3, 12) <= sys.version_info < (3, 12, 3)
"""Those versions start none once the main thread has ended (CPython's gh-113964)."""
_IDLE_MAX_S = 3600.0
_COMPARE_BACKOFF = BackoffPolicy(first_s=1.0, max_s=60.0)
"""Delays between the questions to a center of the target whose cluster is unknown."""
_CENTERS_NAMED_MAX = 5
"""Most centers that one error text names."""


class _CenterThread:
    """A thread that passes answers, posted jobs and the time to a state machine.

    Subclasses have the machine; they implement `_first`, `_deadline_s`, `_tick`, `_lost` and
    `_cluster`.
    """

    def __init__(self, name: str, settings: ServerSettings | ClientSettings) -> None:
        self._token = ShownToken(settings.token_file)
        self._timeouts = timeouts_of(settings)
        self._secure = None
        if registry_tls_mode(settings) == "required":
            from libevrpc.net.tls import ClientTls

            self._secure = ClientTls(settings)
        self._open_link: CenterLink | None = None
        """Other threads post through it; None before `begin` and after `end`."""
        self._link: CenterLink | None = None
        """The same link, for the thread, which may still be at work after `end`."""
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._ending = False
        self._end_claim = threading.Lock()  # the one thread that takes it closes the link
        self._compared: set[str] = set()
        self._compare_s = 0.0  # when to compare clusters again; 0: there is nothing to wait for
        self._compare_backoff = Backoff(_COMPARE_BACKOFF, random.Random())

    def begin(self) -> None:
        """Start the thread. Once."""
        self._open_link = self._link = CenterLink(
            self._lost, self._token, self._secure, self._timeouts
        )
        self._thread.start()

    def post(self, job: Callable[[], object]) -> bool:
        """Run `job` on the thread; return False before `begin` and after `end`. Any thread."""
        link = self._open_link
        if link is None:
            return False
        link.events.put(job)
        return True

    def end(self) -> None:
        """End the thread and its connections. Any thread, any number of times."""
        link = self._open_link
        if link is None or not self._end_claim.acquire(blocking=False):
            return
        self._open_link = None
        link.events.put(self._stop)
        if threading.current_thread() is not self._thread:
            self._thread.join(_JOIN_S)
        link.close()

    def _stop(self) -> None:
        self._ending = True

    def _run(self) -> None:
        link = self._link
        assert link is not None
        self._run_job(self._first)
        while not self._ending:
            due_s = min(self._deadline_s(), self._compare_s or math.inf)
            wait_s = min(_IDLE_MAX_S, max(0.0, due_s - monotonic_s()))
            try:
                job = link.events.get(timeout=wait_s)
            except queue.Empty:
                job = self._tick
            self._run_job(job)
            self._run_job(self._compare_clusters)

    def _run_job(self, job: Callable[[], object]) -> None:
        """Run a job; a failure is logged and the thread goes on."""
        try:
            job()
        except Exception:
            log.exception("job failed thread=%s", self._thread.name)

    def _compare_clusters(self) -> None:
        """Warn once if the target lists centers of two clusters. On the thread.

        Clients that reach one cluster find no server of the other, and nothing else shows why. So
        configured centers that the cluster does not name are asked for theirs, until they tell.
        """
        link, now_s = self._link, monotonic_s()
        cluster_id, centers = self._cluster()
        if link is None or not cluster_id or not centers.named:
            self._compare_s = 0.0  # at the next answer
            return
        if now_s < self._compare_s:
            return
        unknown = set(centers.configured).difference(centers.named, self._compared)
        self._compare_s = now_s + self._compare_backoff.failed() if unknown else 0.0

        def take(center: str, response: Any, error: str) -> None:
            other = getattr(response, "cluster_id", "")
            if other and other != cluster_id and center not in self._compared:
                self._compared.update(centers.configured)
                which = f"{center} belongs to cluster {other}, {centers.named[0]} to {cluster_id}"
                log.warning(
                    "the target names centers of two clusters: %s; name those of one",
                    one_line(which),
                )
            elif other:
                self._compared.add(center)

        request, answer = center_pb2.CentersRequest(), center_pb2.CentersResponse
        for center in unknown:
            link.ask(
                center, "Centers", request, answer, self._timeouts.answer_s, partial(take, center)
            )

    def _cluster(self) -> tuple[str, CenterList]:
        """Return the id of the cluster that has answered, empty before that, and the centers."""
        raise AssertionError("for subclasses")

    def _lost(self, center: str) -> None:
        """Handle the end of the connection to `center`. On the thread."""

    def _first(self) -> None:
        """Start the state machine. On the thread."""
        raise AssertionError("for subclasses")

    def _deadline_s(self) -> float:
        """Return when to call `_tick` next."""
        raise AssertionError("for subclasses")

    def _tick(self) -> None:
        """Pass the time to the state machine."""
        raise AssertionError("for subclasses")


class CenterRegistrar(_CenterThread):
    """Reports one server to its centers. See `Registrar`.

    Args:
        target: the centers.
        settings: report period, state folder, token.
    """

    def __init__(self, target: Target, settings: ServerSettings) -> None:
        super().__init__("libevrpc-report", settings)
        self._centers = _addresses(target)
        self._settings = settings
        self._session = secrets.token_hex(8)
        self._announcement: Announcement | None = None
        self._sample: Callable[[], LoadSample] | None = None
        self._reporter: Reporter | None = None
        self._file: StateFile | None = None
        self._left = threading.Event()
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
            ReportPolicy(period_s=self._settings.report_s, timeout_s=self._timeouts.answer_s),
            None if self._file is None else self._file.read(),
        )
        self.begin()

    def update(self, announcement: Announcement) -> None:
        """See `Registrar.update`: an additional report is sent at once."""

        def change() -> None:
            assert self._reporter is not None
            self._announcement = announcement
            self._send_report(self._reporter.centers.current, lambda response, error: None)

        self.post(change)

    def withdraw(self, timeout_s: float) -> bool:
        """See `Registrar.withdraw`; a raised `report_timeout_s` lengthens the wait alike."""

        def leave() -> None:
            assert self._reporter is not None
            self._do(self._reporter.goodbye(monotonic_s()))

        if self.post(leave):
            slowness = max(1.0, self._timeouts.answer_s / ReportPolicy().timeout_s)
            self._left.wait(timeout_s * slowness)
        return self._goodbye_accepted

    def close(self) -> None:
        """See `Registrar.close`."""
        self.end()
        if self._file is not None:
            self._file.flush(_FLUSH_S)

    # -- on the thread ------------------------------------------------------------------

    def _first(self) -> None:
        assert self._reporter is not None
        self._do(self._reporter.start(monotonic_s()))

    def _deadline_s(self) -> float:
        assert self._reporter is not None
        return self._reporter.next_deadline_s()

    def _tick(self) -> None:
        assert self._reporter is not None
        self._do(self._reporter.tick(monotonic_s()))

    def _cluster(self) -> tuple[str, CenterList]:
        assert self._reporter is not None
        return self._reporter.cluster_id, self._reporter.centers

    def _lost(self, center: str) -> None:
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
                    self._send_report(center, self._taker(number))
                case SendGoodbye(number, center):
                    goodbye = center_pb2.GoodbyeRequest(address=address, session=self._session)
                    self._ask(
                        number,
                        center,
                        "Goodbye",
                        goodbye,
                        center_pb2.GoodbyeResponse,
                        self._timeouts.answer_s / 2,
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

    def _ask(
        self,
        number: int,
        center: str,
        method: str,
        request: Any,
        response_class: Any,
        timeout_s: float | None = None,
    ) -> None:
        timeout_s = timeout_s or self._timeouts.answer_s
        assert self._link is not None
        self._link.ask(center, method, request, response_class, timeout_s, self._taker(number))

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
        assert self._link is not None
        assert self._announcement is not None
        assert self._sample is not None
        assert self._reporter is not None
        announced = self._announcement
        load = self._sample()
        services: tuple[str, ...] = announced.services
        tags = tags_with_limit(announced.tags, announced.limit)
        if not announced.ready:  # no client finds it, and operators still do
            tags += _withheld(
                services, NAMES_BYTES_MAX - len("".join((self._session, *tags)).encode())
            )
            services = ()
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
        if (usage := load.usage) is not None:
            request.span_s = usage.span_s
            request.successes = round(usage.successes)
            request.errors = round(usage.errors)
            request.faults = round(usage.faults or 0)
            for service in services:
                request.recent_calls.extend(load.recent_calls.get(service, RecentCalls()))

        def confirm(response: Any, error: str) -> None:
            if announced.ready and response is not None and not response.not_ready:
                self.was_accepted = True
                self.was_listed |= response.in_map and not response.outdated
            take(response, error)

        self._link.ask(
            center, "Report", request, center_pb2.ReportResponse, self._timeouts.answer_s, confirm
        )


class CenterResolver(_CenterThread):
    """Holds the map of one service and passes its servers on. See `Resolver`.

    Args:
        target: the centers.
        service: full name of the service.
        settings: pull times, state folder, token.
    """

    def __init__(self, target: Target, service: str, settings: ClientSettings) -> None:
        super().__init__("libevrpc-pull", settings)
        self._service = service
        self._client_id = secrets.token_hex(8)
        centers = _addresses(target)
        folder, identity = state_folder(settings.state_dir), _map_identity(target, service)
        self._file = StateFile(folder, "map", identity, may_replace)
        self._rounds_file = None if folder is None else StateFile(folder, "rounds", identity)
        self._cache = MapCache(
            centers,
            random.Random(),
            PullPolicy(
                pull_min_s=settings.pull_min_s,
                pull_max_s=settings.pull_max_s,
                pull_timeout_s=self._timeouts.answer_s,
                long_poll=settings.long_poll,
            ),
            self._file.read(),
        )
        self._on_update: Callable[[EndpointSet], object] | None = None
        stored = self._cache.map
        if stored is not None and self._rounds_file and (record := self._rounds_file.read()):
            self._cache.rounds = Rounds.decode(record, stored, monotonic_s(), unix_s())
        self._stored_rounds = self._cache.rounds
        self._checked = threading.Event()
        """Set once the centers were asked about the stored map; at once without such a map."""
        if stored is None:
            self._checked.set()
        self._guard = threading.Thread(target=self._delay_exit, name="libevrpc-exit", daemon=False)
        self._warn_s = monotonic_s() + _STORED_ONLY_S
        self._known = KnownEndpoints()
        self._others: tuple[str, ...] = ()
        self._passed_on: tuple[ClusterMap | None, bool] = (None, False)
        """The map that the client has, and whether it was confirmed then."""

    def start(self, on_update: Callable[[EndpointSet], object]) -> None:
        """See `Resolver.start`: a stored map is passed on at once."""
        self._on_update = on_update
        self._pass_on()
        needs_check = not self._checked.is_set()
        self.begin()
        if needs_check:
            self._guard.start()

    @property
    def newest_map(self) -> ClusterMap | None:
        """The map, also an empty one; None until a center has answered. Any thread."""
        return self._cache.map if self._cache.reached else None

    def refresh(self) -> None:
        """See `Resolver.refresh`."""
        self.post(lambda: self._do(self._cache.refresh(monotonic_s())))

    def error_state(self) -> RpcError | None:
        """See `Resolver.error_state`."""
        return error_state_of(self._service, self._cache, self._others)

    def close(self) -> None:
        """See `Resolver.close`."""
        try:
            self._wait_for_check()
        finally:
            self._checked.set()
            self.end()
        self._flush()
        if self._guard.is_alive():
            self._guard.join(_FLUSH_S)

    def _delay_exit(self) -> None:
        """Keep a program alive that exits before the check without closing its client.

        Python waits for this thread, also in a forked child of `multiprocessing`, which may skip
        the functions of `atexit`.
        """
        while threading.main_thread().is_alive():
            if self._checked.wait(_HURRY_S):
                break
        if STARTS_THREADS_AT_EXIT:
            self._wait_for_check()
        self._flush()

    def _wait_for_check(self) -> None:
        """Let the first round end, or a program that is quicker would keep a lost cluster's map."""
        if self._open_link is None or on_any_loop() or threading.current_thread() is self._thread:
            return  # no answer could arrive
        if self._checked.wait(_HURRY_S):
            return
        self.post(lambda: self._do(self._cache.hurry(monotonic_s())))
        if not self._checked.wait(_CHECK_S) and self._cache.round_may_count(monotonic_s()):
            self._checked.wait(self._timeouts.answer_s)

    def _flush(self) -> None:
        self._file.flush(_FLUSH_S)
        if self._rounds_file is not None:
            self._rounds_file.flush(_FLUSH_S)

    # -- on the thread ------------------------------------------------------------------

    def _first(self) -> None:
        self._do(self._cache.start(monotonic_s()))

    def _deadline_s(self) -> float:
        return self._cache.next_deadline_s()

    def _tick(self) -> None:
        self._do(self._cache.tick(monotonic_s()))

    def _cluster(self) -> tuple[str, CenterList]:
        found = self.newest_map
        return "" if found is None else found.cluster_id, self._cache.centers

    def _do(self, actions: Sequence[CacheAction]) -> None:
        for action in actions:
            match action:
                case Pull():
                    self._pull(action)
                case MapAdopted():
                    self._pass_on()
                case PersistRecord(record):
                    if self._cache.usable is not None:  # a mistyped service leaves no file
                        self._file.write_soon(record)
                case DialServers(servers):
                    self._dial(servers)
                case Note(text):
                    log.warning("%s", one_line(text))
                case _:
                    assert_never(action)
        cache = self._cache
        if cache.rounds != self._stored_rounds and cache.map and self._rounds_file:
            self._stored_rounds = cache.rounds
            self._rounds_file.write_soon(cache.rounds.encode(cache.map, unix_s()))
        if cache.checked:
            self._checked.set()
        if not (cache.reached or cache.usable is None) and monotonic_s() >= self._warn_s:
            self._warn_s = inf
            error = self.error_state()
            log.warning("calls go to the stored servers: %s", one_line(error.text if error else ""))

    def _pass_on(self) -> None:
        """Give the client the servers of the usable map, unless it has them already."""
        assert self._on_update is not None
        usable, confirmed = self._cache.usable, self._cache.confirmed
        if usable is None or (usable is self._passed_on[0] and confirmed == self._passed_on[1]):
            return
        self._passed_on = usable, confirmed
        log.debug("map epoch=%d version=%d servers=%d", *usable.stamp, len(usable.servers))
        endpoints = usable.endpoints_of(self._service, self._client_id, CLIENT_VNODES, self._known)
        self._on_update(replace(endpoints, remembered=not confirmed))

    def _dial(self, servers: Sequence[str]) -> None:
        assert self._link is not None

        def take(accepted: bool) -> None:
            self._do(self._cache.dialled(accepted, monotonic_s()))

        self._link.dial_servers(servers, take)

    def _pull(self, pull: Pull) -> None:
        assert self._link is not None
        request = pull.request(self._client_id, self._service)

        def take(response: center_pb2.PullResponse | None, error: str) -> None:
            answer = _pull_answer(pull, response, error)
            if isinstance(answer, MapAnswer) and response is not None:
                self._others = tuple(response.services)
            self._do(self._cache.answered(pull.number, answer, monotonic_s()))
            self._pass_on()  # the map may be confirmed now

        timeout_s = pull.wait_s + self._timeouts.answer_s
        self._link.ask(pull.center, "Pull", request, center_pb2.PullResponse, timeout_s, take)


def stored_services(target: Target, settings: ClientSettings) -> dict[str, str]:
    """Return the services that have a stored map for `target`, each with the id of its cluster."""
    folder, clusters = state_folder(settings.state_dir), {}
    for record in StateFile.read_all(folder, "map"):
        stored = MapCache(_addresses(target), random.Random(), record=record).usable
        if stored is None:
            continue
        for service in (name for table in stored.tables for name in table.services):
            # Only the file's name, a hash, shows which target a record belongs to.
            if StateFile(folder, "map", _map_identity(target, service)).read() == record:
                clusters[service] = stored.cluster_id
    return clusters


def _map_identity(target: Target, service: str) -> str:
    return f"{service} {' '.join(_addresses(target))}"


def _pull_answer(pull: Pull, response: center_pb2.PullResponse | None, error: str) -> Answer:
    """Return the result of a pull as the map cache takes it."""
    if response is None:
        return Failed(error, isinstance(error, AuthErrorText))
    return pull_answer(response, pull.held)


def _withheld(services: Sequence[str], room: int) -> tuple[str, ...]:
    """Return the tags for the services of a server that is not ready, as many as centers take."""
    tags = [NOT_READY + each for each in services]
    ends = accumulate(len(each.encode()) for each in tags)
    return tuple(tag for tag, end in zip(tags, ends, strict=True) if end <= room)


def _addresses(target: Target) -> tuple[str, ...]:
    return tuple(endpoint.address for endpoint in target.endpoints)


# -- why a client has no server to call -------------------------------------------------


def error_state_of(service: str, cache: MapCache, others: tuple[str, ...]) -> RpcError | None:
    """Return why `service` has no server to call; None: the centers give no reason.

    Any thread: the parts of `cache` that this reads are replaced, never changed.

    Args:
        service: full name of the service.
        cache: the client's map.
        others: services in the map, if it lacks this one.
    """
    errors, addresses = cache.errors, cache.centers.addresses
    silent = all(isinstance(errors.get(each), Failed) for each in addresses)
    if silent or not cache.reached or all(each in errors for each in addresses):
        return _no_center(service, cache, silent)
    found = cache.map
    table = found.table_of(service) if found is not None else None
    if found is None or table is None:
        if not others:
            return _unavailable(f"service {service} is not in the map: no server is registered")
        text = f"service {service} is not in the map; known services:"
        text = f"{text} {list_services(others, service)}"
        return RpcError(StatusCode.UNIMPLEMENTED, text, errno=Errno.NO_SERVICE)
    entries = [found.servers[member] for member in table.members]
    if any(each.state is ServerState.UP for each in entries):
        return None
    states = ", ".join(f"{each.address} is {each.state.name}" for each in entries)
    return _unavailable(f"service {service} has no live server: {states or 'all have left'}")


def _no_center(service: str, cache: MapCache, silent: bool) -> RpcError:
    """Return the error if no center can serve; `silent`: not one has answered."""
    errors, addresses = cache.errors, sorted(cache.centers.addresses)
    texts = []
    for address in addresses[:_CENTERS_NAMED_MAX]:
        error = errors.get(address)
        text = "no answer yet" if error is None else error.text
        texts.append(text if address in text else f"{address}: {text}")
    if len(addresses) > _CENTERS_NAMED_MAX:
        texts.append(f"and {len(addresses) - _CENTERS_NAMED_MAX} more")
    reasons = "; ".join(texts)
    answers = [errors.get(each) for each in addresses]
    if silent and any(isinstance(each, Failed) and each.auth_error for each in answers):
        text = f"centers refuse to look up service {service}: authentication failed ({reasons})"
        return RpcError(StatusCode.UNAUTHENTICATED, text)
    if silent:
        text = f"no center answers for service {service} ({reasons})"
        return RpcError(StatusCode.UNAVAILABLE, text, errno=Errno.FAILED_SOCKET)
    return _unavailable(f"no center can list the servers of service {service} ({reasons})")


def _unavailable(text: str) -> RpcError:
    return RpcError(StatusCode.UNAVAILABLE, text)


registrar, resolver = CenterRegistrar, CenterResolver
"""What `open_registrar` and `open_resolver` call."""
