"""The client's end of the `center://` registry: it gets the map from the centers."""

import random
import secrets
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from math import inf
from typing import assert_never

from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.clock import monotonic_s
from libevrpc.cluster.centers import CenterList, Failed, Note, PersistRecord
from libevrpc.cluster.clustermap import ClusterMap, KnownEndpoints, ServerState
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
from libevrpc.config.client_settings import ClientSettings
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.gen import center_pb2
from libevrpc.net.eventloop import on_any_loop, running_asyncio_loop
from libevrpc.observe.oneline import one_line
from libevrpc.registry.backends.center.call_reports import CallReports
from libevrpc.registry.backends.center.link import AuthErrorText
from libevrpc.registry.backends.center.thread import FLUSH_S, CenterThread, addresses_of, log
from libevrpc.registry.base import list_services
from libevrpc.registry.state_file import StateFile, patience_of, state_folder
from libevrpc.registry.targets import Target

CLIENT_VNODES = 8
"""Virtual nodes of one client: its calls without a key go to the servers that own them."""
_STORED_ONLY_S = 10.0
"""A client that has reached no center by then warns: its stored map would hide a wrong setting."""
_LAST_REPORT_S = 0.1
"""How long a client that closes waits for the answer to its last report."""
_CENTERS_NAMED_MAX = 5
"""Most centers that one error text names."""


class CenterResolver(CenterThread):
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
        centers = addresses_of(target)
        folder, identity = state_folder(settings.state_dir), _map_identity(target, service)
        self._file = StateFile(folder, "map", identity, may_replace)
        self._cache = MapCache(
            centers,
            random.Random(),
            PullPolicy(
                pull_min_s=settings.pull_min_s,
                pull_max_s=settings.pull_max_s,
                pull_timeout_s=self.timeouts.answer_s,
                long_poll=settings.long_poll,
                patience_s=patience_of(settings),
            ),
            self._file.read(),
        )
        self._on_update: Callable[[EndpointSet], object] | None = None
        self._has_file = self._cache.map is not None
        self._warn_s = monotonic_s() + _STORED_ONLY_S
        self._known = KnownEndpoints()
        self._others: tuple[str, ...] = ()
        self._passed_on: tuple[ClusterMap | None, bool] = (None, False)
        """The map that the client has, and whether it was confirmed then."""
        self._reports = CallReports(monotonic_s())
        self.calls = self._reports.calls
        self._is_check_posted = False
        self._answered_pull: Pull | None = None

    def start(self, on_update: Callable[[EndpointSet], object]) -> None:
        """See `Resolver.start`."""
        self._on_update = on_update
        self.begin()

    @property
    def newest_map(self) -> ClusterMap | None:
        """The map, also an empty one; None until a center has answered. Any thread."""
        return self._cache.map if self._cache.reached else None

    def refresh(self) -> None:
        """See `Resolver.refresh`."""
        self.post(lambda: self._do(self._cache.refresh(monotonic_s())))

    def on_calls(self) -> None:
        """See `ReportingResolver`."""
        self._reports.loop = running_asyncio_loop() or self._reports.loop
        if not self._is_check_posted:
            self._is_check_posted = True
            self.post(lambda: self._reports.plan_check(monotonic_s()))

    def error_state(self) -> RpcError | None:
        """See `Resolver.error_state`."""
        return error_state_of(self._service, self._cache, self._others)

    def close(self) -> None:
        """See `Resolver.close`."""
        try:
            self._send_last_report()
        finally:
            self.end()
        self._file.flush(FLUSH_S)

    def _can_wait(self) -> bool:
        """Return True if an answer can arrive while this thread waits."""
        is_needed = on_any_loop() or threading.current_thread() is self.thread
        return self.open_link is not None and not is_needed

    def _send_last_report(self) -> None:
        """Report the last calls, or a job that ends between two pulls would never be seen."""
        answered, pull = threading.Event(), self._answered_pull

        def send(pull: Pull) -> None:
            assert self.link is not None
            request = replace(pull, wait_s=0.0).request(self._client_id, self._service)
            request.digest = self._reports.report(monotonic_s(), is_last=True)
            answer = center_pb2.PullResponse
            self.link.ask(
                pull.center, "Pull", request, answer, _LAST_REPORT_S, lambda *_: answered.set()
            )

        if pull is not None and self._reports.owes_report() and self._can_wait():
            self.post(lambda: send(pull))
            answered.wait(_LAST_REPORT_S)

    # -- on the thread ------------------------------------------------------------------

    def start_machine(self) -> None:
        """See `CenterThread`."""
        self._do(self._cache.start(monotonic_s()))

    def deadline_s(self) -> float:
        """See `CenterThread`."""
        return min(self._cache.next_deadline_s(), self._reports.check_s)

    def tick(self) -> None:
        """See `CenterThread`."""
        now_s = monotonic_s()
        if now_s >= self._reports.check_s:
            self._is_check_posted = False
            if self._reports.check(now_s):
                self._cache.pull_soon(now_s)
        self._do(self._cache.tick(now_s))

    def cluster(self) -> tuple[str, CenterList]:
        """See `CenterThread`."""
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
                    if self._has_file or self._cache.usable:  # a mistyped service leaves no file
                        self._file.write_soon(record)
                case DialServers(servers):
                    self._dial(servers)
                case Note(text):
                    log.warning("%s", one_line(text))
                case _:
                    assert_never(action)
        cache = self._cache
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
        assert self.link is not None

        def take(accepted: bool) -> None:
            self._do(self._cache.dialled(accepted, monotonic_s()))

        self.link.dial_servers(servers, take)

    def _pull(self, pull: Pull) -> None:
        assert self.link is not None
        request = pull.request(self._client_id, self._service)
        request.digest = self._reports.report(monotonic_s())

        def take(response: center_pb2.PullResponse | None, error: str) -> None:
            answer = _pull_answer(pull, response, error)
            if isinstance(answer, MapAnswer) and response is not None:
                self._others, self._answered_pull = tuple(response.services), pull
            self._do(self._cache.answered(pull.number, answer, monotonic_s()))
            self._pass_on()  # the map may be confirmed now

        timeout_s = pull.wait_s + self.timeouts.answer_s
        self.link.ask(pull.center, "Pull", request, center_pb2.PullResponse, timeout_s, take)


def stored_services(target: Target, settings: ClientSettings) -> list[str]:
    """Return the services that have a stored map for `target`."""
    folder, services = state_folder(settings.state_dir), []
    for record in StateFile.read_all(folder, "map"):
        stored = MapCache(addresses_of(target), random.Random(), record=record).fallback
        if stored is None:
            continue
        for service in (name for table in stored.tables for name in table.services):
            # Only the file's name, a hash, shows which target a record belongs to.
            if StateFile(folder, "map", _map_identity(target, service)).read() == record:
                services.append(service)
    return services


def _map_identity(target: Target, service: str) -> str:
    return f"{service} {' '.join(addresses_of(target))}"


def _pull_answer(pull: Pull, response: center_pb2.PullResponse | None, error: str) -> Answer:
    """Return the result of a pull as the map cache takes it."""
    if response is None:
        return Failed(error, isinstance(error, AuthErrorText))
    return pull_answer(response, pull.held)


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


resolver = CenterResolver
"""What `open_resolver` calls."""
