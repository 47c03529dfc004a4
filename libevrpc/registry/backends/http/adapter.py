"""The `http://` registries: TinyRPC's and gee-rpc's, the originals or ours, one or several at once.

A server sends its address to each of them as a heartbeat; a client uses all servers that any of
them lists. Our own registries (`libevrpc/server/http_registry.py`) also store services, weight,
tags and limit, and answer a waiting client when the list changes.
"""

import itertools
import secrets
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from libevrpc.clock import monotonic_s
from libevrpc.config.client_settings import ClientSettings
from libevrpc.config.credentials import Reloading, ShownToken
from libevrpc.errors import ConfigError, ProtocolError
from libevrpc.net.addresses import Endpoint, parse_endpoint
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import one_line
from libevrpc.protocols.http.messages import HttpAnswer, HttpLimits
from libevrpc.protocols.prpc.extensions import INTERNAL_SERVICE
from libevrpc.registry.announcement import Announcement
from libevrpc.registry.announcer import SessionRegistrar
from libevrpc.registry.backends.http.table import (
    DIALECTS,
    EXPIRY_HEADER,
    SEQUENCE_HEADER,
    VERSION_HEADER,
    WAIT_HEADER,
    ListedServer,
    read_list,
)
from libevrpc.registry.http_client import (
    ConnectionLostError,
    HttpClient,
    HttpError,
    HttpTimeoutError,
    Interrupter,
    NotHttpError,
    Request,
    requires_tls,
)
from libevrpc.registry.record import decode_record, encode_record, endpoint_of
from libevrpc.registry.session import (
    ConnectionlessSession,
    FailureFilter,
    RegistryError,
    RetryDelay,
)
from libevrpc.registry.state_file import state_folder
from libevrpc.registry.targets import Target
from libevrpc.registry.tls import ADD_TLS, MAY_NEED_TLS, RegistryTls, tls_of
from libevrpc.registry.watcher import SessionResolver, WatchPolicy

if TYPE_CHECKING:
    from libevrpc.config.server_settings import ServerSettings

log = get_logger(__name__)

EVERY_S = 10.0
"""How often servers send heartbeats and clients ask; a target sets it with `every`."""
HEARTBEATS_PER_EXPIRY = 3.0
RETRY_S = 1.0
"""Delay before a registry is asked again that did not answer, or did not wait for a change."""
WAIT_MAX_S = 25.0
"""Longest wait for a change in one request: proxies close connections that are silent longer."""
EARLY = 0.5
"""An unchanged list before this share of the wait comes from a registry that does not wait."""
ASK_S = 2.0
"""How long one request may take."""
ASK_MIN_S = 0.1
"""Shortest time for a request, however late the heartbeats for other registries are."""
WARNED_MAX = 1000
"""Most unreadable entries that get a warning of their own."""
LIMITS = HttpLimits(head_bytes_max=4 << 20, body_bytes_max=64 << 20)
"""The originals put all addresses into one header: ten thousand servers fit."""
_TEXT_CHARS = 200


class HttpLink:
    """Requests to one registry, each on a new connection. One thread, except `interrupt`.

    Attributes:
        address: of the registry.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        path: str,
        token: Reloading[bytes] | None = None,
        tls: RegistryTls | None = None,
        why_closed: str = "",
    ) -> None:
        """Ask for `path` at `endpoint`, with the token in every request.

        `why_closed` says when this registry closes a new connection without an answer.
        """
        self._why_closed = why_closed
        self._token = token
        self.address = endpoint.address
        self._path = path
        self._client = HttpClient(endpoint, LIMITS, ASK_S, tls)
        self._may_need_tls = tls is None
        """It is asked in plaintext, and has not answered yet."""
        self._interrupter = Interrupter()

    @property
    def may_have_arrived(self) -> bool:
        """See `HttpClient.may_have_arrived`."""
        return self._client.may_have_arrived

    def ask(
        self,
        method: str,
        headers: Mapping[str, str],
        body: bytes = b"",
        *,
        below: str = "",
        timeout_s: float = ASK_S,
        interruptible: bool = False,
    ) -> HttpAnswer:
        """Send a request for the path plus `below`; return the answer, whatever its status.

        Raises:
            RegistryError: no connection, no answer in time, or no HTTP; or, if `interruptible`,
                `interrupt` was called since `clear_interrupt`.
        """
        sent = {**headers, "Connection": "close"}
        if self._token is not None and (token := self._token()):
            sent["Authorization"] = f"Bearer {token.decode('ascii')}"
        request = Request(method, self._path + below, sent, body)
        interrupter = self._interrupter if interruptible else Interrupter()
        try:
            answer = self._client.ask(request, monotonic_s() + timeout_s, interrupter)
        except HttpTimeoutError:
            raise self._error(f"no answer within {timeout_s:g} s") from None
        except HttpError as exc:
            raise self._error(str(exc) if interrupter.interrupted else self._explain(exc)) from None
        finally:
            self._client.close()
        self._may_need_tls = False
        if requires_tls(answer):
            raise self._error(f"it requires TLS; {ADD_TLS}")
        return answer

    def require_success(self, answer: HttpAnswer) -> HttpAnswer:
        """Return `answer` if its status is 2xx.

        Raises:
            RegistryError: it is another one.
        """
        if 200 <= answer.status < 300:
            return answer
        text = one_line(answer.body[:_TEXT_CHARS].decode(errors="replace").strip())
        raise self._error(f"it answers {answer.status} {text}".rstrip())

    def clear_interrupt(self) -> None:
        """Forget earlier calls of `interrupt`."""
        self._interrupter.interrupted = False

    def interrupt(self) -> None:
        """End the present interruptible request, else the next one. Any thread."""
        self._interrupter.interrupt()

    def _explain(self, exc: HttpError) -> str:
        text = str(exc)
        if self._why_closed and isinstance(exc, ConnectionLostError):
            text = f"closes the connection without an answer; {self._why_closed}"
        is_like_tls = isinstance(exc, ConnectionLostError | NotHttpError)
        return f"{text}; {MAY_NEED_TLS}" if self._may_need_tls and is_like_tls else text

    def _error(self, text: str) -> RegistryError:
        return RegistryError(text if self.address in text else f"{self.address}: {text}")


class _Registry:
    """One of the target's registries and its state. One thread.

    Attributes:
        link: to ask it.
        due_s: when to ask it next.
        late_s: when its next heartbeat is late by a whole period.
        error: why the last request failed; empty: it succeeded, or there was none.
        reached: the last request succeeded.
        may_list_us: it may have an entry of this server.
        last: its last list.
        version: of that list; empty: the registry is not one of ours.
        empty_since_s: since when it answers with an empty list after a longer one.
    """

    def __init__(self, link: HttpLink) -> None:
        self.link = link
        self.due_s = 0.0
        self.late_s = 0.0
        self.error = ""
        self.reached = False
        self.may_list_us = False
        self.last: tuple[ListedServer, ...] = ()
        self.version = ""
        self.empty_since_s: float | None = None
        self._failures = FailureFilter()

    def failed(self, error: str, *, only_one: bool) -> None:
        """Note a failed request; log a new one. With `only_one` registry the engine logs it."""
        if not only_one and self._failures.must_log(error, is_first=not self.error):
            log.warning("%s; using the other registries", error)
        self.reached, self.error = False, error

    def succeeded(self, text: str) -> None:
        """Note an answer; log `text` if the request before it failed."""
        if self.error:
            log.info("%s: %s", self.link.address, text)
        self.reached, self.error = True, ""


def _registries_of(
    target: Target, token: ShownToken | None, tls: RegistryTls | None
) -> list[_Registry]:
    return [_Registry(HttpLink(each, target.path, token, tls)) for each in target.endpoints]


def _require_one(registries: list[_Registry]) -> None:
    """Raise a RegistryError with all reasons if no registry was reached."""
    if not any(each.reached for each in registries):
        raise RegistryError("; ".join(each.error for each in registries))


class HttpAnnounceSession:
    """Sends heartbeats of one server to each registry. See `AnnounceSession`.

    There is no session to lose: an entry lives as long as heartbeats come in time.
    """

    def __init__(
        self, target: Target, token: ShownToken | None = None, tls: RegistryTls | None = None
    ) -> None:
        """Announce at every registry of `target`, with `token` in each request."""
        self._dialect = DIALECTS[target.query.get("dialect", "tinyrpc")]
        self._every_s = target.seconds("every", EVERY_S)
        self._expiry_s = target.query.get("expiry", "")
        self._transport = target.query.get("transport", "tcp")
        self._registries = _registries_of(target, token, tls)
        self._retry_delay = RetryDelay()
        self._headers: dict[str, str] = {}
        self._record = b""
        self._process = secrets.token_hex(8)
        self._numbers = itertools.count(1)
        self._removing: HttpLink | None = None
        self._woken = False

    def open(self) -> None:
        """See `AnnounceSession.open`."""

    def put(self, announcement: Announcement) -> None:
        """See `AnnounceSession.put`."""
        self._record = encode_record(announcement)
        self._headers = {
            self._dialect.server_header: _spelled(announcement.address, self._transport),
            "Content-Type": "application/json",
        }
        if self._expiry_s:
            self._headers[EXPIRY_HEADER] = self._expiry_s
        for registry in self._registries:
            registry.due_s = 0.0
        self._send_heartbeats()

    def heartbeat(self, wait_s: float) -> None:
        """See `AnnounceSession.heartbeat`."""
        left_s = min(registry.due_s for registry in self._registries) - monotonic_s()
        if left_s > 0.0:
            self._retry_delay.wait(min(wait_s, left_s))
        else:
            self._send_heartbeats()

    def _send_heartbeats(self) -> None:
        """Send the heartbeats that are due.

        Raises:
            RegistryError: no registry can be reached.
        """
        for registry in self._registries:
            if registry.due_s > monotonic_s():
                continue
            link = registry.link
            try:
                timeout_s = self._timeout_s(registry)
                answer = link.ask("POST", self._numbered(), self._record, timeout_s=timeout_s)
                link.require_success(answer)
            except RegistryError as exc:
                registry.may_list_us |= link.may_have_arrived
                registry.failed(str(exc), only_one=len(self._registries) == 1)
                registry.due_s = monotonic_s() + min(RETRY_S, self._every_s)
                continue
            registry.may_list_us = True
            registry.succeeded("announced there again")
            period_s = self._period_s(answer)
            registry.due_s = monotonic_s() + period_s
            registry.late_s = registry.due_s + period_s
        _require_one(self._registries)

    def _timeout_s(self, asked: _Registry) -> float:
        """Return how long `asked` may take: no other heartbeat may be late by a whole period."""
        others = [each for each in self._registries if each.reached and each is not asked]
        return max(ASK_MIN_S, min([ASK_S, *(each.late_s - monotonic_s() for each in others)]))

    def _period_s(self, answer: HttpAnswer) -> float:
        """Return the time to the next heartbeat; our own registries answer with the expiry."""
        try:
            expiry_s = float(answer.headers.get(EXPIRY_HEADER.lower(), "0"))
        except ValueError:
            expiry_s = 0.0
        if not expiry_s > 0.0:
            return self._every_s
        return max(0.01, min(self._every_s, expiry_s / HEARTBEATS_PER_EXPIRY))

    def _numbered(self) -> dict[str, str]:
        """Return the headers with the next sequence number: see `SequenceNumbers`."""
        return {**self._headers, SEQUENCE_HEADER: f"{self._process}-{next(self._numbers)}"}

    def standby_for(self) -> str:
        """See `AnnounceSession.standby_for`: any number of servers can offer a service."""
        return ""

    def remove(self) -> None:
        """See `AnnounceSession.remove`. The originals support no removal: there it expires."""
        errors = []
        self._woken = False
        for registry in sorted(self._registries, key=lambda each: not each.reached):
            if not registry.may_list_us:
                continue
            link = registry.link
            link.clear_interrupt()
            self._removing = link
            try:
                if self._woken:
                    raise RegistryError(f"{link.address}: no time is left to remove the entry")
                answer = link.ask("DELETE", self._numbered(), interruptible=True)
                if answer.status not in (404, 405, 501):
                    link.require_success(answer)
                elif answer.status != 404:
                    log.info("%s supports no removal: the entry expires there", link.address)
                registry.may_list_us = False
            except RegistryError as exc:
                errors.append(str(exc))
            finally:
                self._removing = None
        if errors:
            raise RegistryError("; ".join(errors))

    def close(self) -> None:
        """See `AnnounceSession.close`."""

    def wake(self) -> None:
        """See `AnnounceSession.wake`. It also ends a removal."""
        self._retry_delay.wake()
        self._woken = True
        removing = self._removing
        if removing is not None:
            removing.interrupt()


class HttpWatchSession(ConnectionlessSession):
    """Lists the servers of one service at all registries. See `WatchSession`.

    If a registry does not answer, its last list is used, without the servers that other registries
    have dropped since.
    """

    def __init__(
        self,
        target: Target,
        service: str,
        warned: set[str],
        token: ShownToken | None = None,
        tls: RegistryTls | None = None,
    ) -> None:
        """Watch `service` at every registry of `target`.

        Args:
            target: the registries.
            service: full name.
            warned: unreadable entries that the log has already, kept from session to session.
            token: sent with each request.
            tls: secures each connection; None: plaintext.
        """
        super().__init__()
        self._dialect = DIALECTS[target.query.get("dialect", "tinyrpc")]
        self._every_s = target.seconds("every", EVERY_S)
        self._service = service
        self._registries = _registries_of(target, token, tls)
        self._warned = warned
        self._waiting: HttpLink | None = None
        self._woken = False
        self._services: set[str] = set()

    @property
    def polled(self) -> bool:
        """See `WatchSession.polled`: only a single registry of ours sends changes."""
        return len(self._registries) > 1 or not self._registries[0].version

    def fetch(self) -> tuple[Endpoint, ...]:
        """See `WatchSession.fetch`. A wake ends it."""
        self._woken = False
        now_s = monotonic_s()
        later = [registry for registry in self._registries if registry.due_s > now_s]
        for registry in self._registries:
            if registry not in later:
                self._ask(registry)
        if not any(registry.reached for registry in self._registries):
            for registry in later:
                self._ask(registry)
        _require_one(self._registries)
        listed: dict[str, ListedServer] = {}
        for registry in self._registries:
            for each in registry.last:
                if each.record or each.address not in listed:
                    listed[each.address] = each
        self._services.clear()
        found = [self._endpoint(each) for each in listed.values()]
        return tuple(each for each in found if each is not None)

    def others(self) -> frozenset[str]:
        """See `WatchSession.others`: those in the last list."""
        return frozenset(self._services)

    def pending_error(self) -> str:
        """See `WatchSession.pending_error`."""
        return "; ".join(registry.error for registry in self._registries if registry.error)

    def _ask(self, registry: _Registry) -> None:
        """Fetch the list of one registry, and note the result."""
        link = registry.link
        link.clear_interrupt()
        self._waiting = link
        try:
            if self._woken:
                raise RegistryError(f"{link.address}: not asked")
            accept = {"Accept": "application/json"}
            answer = link.require_success(link.ask("GET", accept, interruptible=True))
            try:
                listed = read_list(answer.headers, answer.body, self._dialect)
            except ProtocolError as exc:
                raise RegistryError(f"{link.address}: {exc}") from None
            version = answer.headers.get(VERSION_HEADER.lower(), "")
            self._check_for_restart(registry, listed, version)
        except RegistryError as exc:
            if self._woken:
                raise
            registry.failed(str(exc), only_one=len(self._registries) == 1)
            registry.due_s = monotonic_s() + RETRY_S
            return
        finally:
            self._waiting = None
        gone = {each.address for each in registry.last} - {each.address for each in listed}
        registry.last, registry.version = listed, version
        registry.succeeded("answers again")
        registry.due_s = 0.0
        for other in self._registries:
            if not other.reached:
                other.last = tuple(each for each in other.last if each.address not in gone)

    def _check_for_restart(
        self, registry: _Registry, listed: tuple[ListedServer, ...], version: str
    ) -> None:
        """Refuse a list that lacks servers because the registry has restarted.

        The first part of a version names the process of a registry of ours: one that has changed is
        refused once. The originals store nothing and have no versions: an empty list is refused
        until all servers had time for another heartbeat.

        Raises:
            RegistryError: the list is refused.
        """
        process, before = version.partition("-")[0], registry.version.partition("-")[0]
        if before and process != before:
            registry.version = version
            if {each.address for each in registry.last} - {each.address for each in listed}:
                raise RegistryError(f"{registry.link.address}: it has restarted and lacks servers")
        if version or listed or not registry.last:
            registry.empty_since_s = None
            return
        now_s = monotonic_s()
        if registry.empty_since_s is None:
            registry.empty_since_s = now_s
        if now_s < registry.empty_since_s + _settle_s(self._every_s):
            raise RegistryError(
                f"{registry.link.address}: its list is empty, as after a restart; waiting for"
                " servers to announce themselves again"
            )
        registry.empty_since_s = None

    def _endpoint(self, listed: ListedServer) -> Endpoint | None:
        """Return the endpoint of an entry; None: it is unreadable or lacks the service."""
        try:
            endpoint = parse_endpoint(listed.address)
            if not listed.record:
                return endpoint
            record = decode_record(listed.record)
            figures = endpoint_of(record)
        except (ConfigError, RegistryError) as exc:
            if listed.address not in self._warned and len(self._warned) < WARNED_MAX:
                self._warned.add(listed.address)
                log.warning("ignored an entry of the registry: %.200r: %s", listed.address, exc)
            return None
        self._services.update(record.services)
        offered = (*record.services, INTERNAL_SERVICE)  # servers that send records all have it
        if self._service and self._service not in offered:
            return None
        return replace(endpoint, weight=figures.weight, tags=figures.tags, limit=figures.limit)

    def wait(self, timeout_s: float) -> bool:
        """See `WatchSession.wait`."""
        notifying = next((each for each in self._registries if each.reached and each.version), None)
        if notifying is None or len(self._registries) > 1:
            timeout_s = min(timeout_s, self._every_s)
        if notifying is None:
            return not self.delay.wait(timeout_s)
        wait_s = min(timeout_s, WAIT_MAX_S)
        headers = {VERSION_HEADER: notifying.version, WAIT_HEADER: f"{wait_s:.3f}"}
        link = notifying.link
        link.clear_interrupt()
        self._waiting = link
        asked_s = monotonic_s()
        try:
            if self.delay.wait(0.0):
                return False
            answer = link.ask("GET", headers, timeout_s=wait_s + ASK_S, interruptible=True)
            link.require_success(answer)
        except RegistryError as exc:
            if self.delay.wait(0.0):  # interrupted by `wake`
                return False
            if len(self._registries) == 1:
                raise
            notifying.failed(str(exc), only_one=False)
            return True
        finally:
            self._waiting = None
        changed = answer.headers.get(VERSION_HEADER.lower()) != notifying.version
        left_s = asked_s + wait_s - monotonic_s()
        if not changed and left_s > EARLY * wait_s:  # it keeps too many requests waiting already
            self.delay.wait(min(left_s, RETRY_S, self._every_s))
        return changed or len(self._registries) > 1

    def wake(self) -> None:
        """See `WatchSession.wake`."""
        super().wake()
        self._woken = True
        if (waiting := self._waiting) is not None:
            waiting.interrupt()


def _spelled(address: str, transport: str) -> str:
    """Return an address as TinyRPC's peers read it."""
    endpoint = parse_endpoint(address)
    return f"unix@{endpoint.path}" if endpoint.path else f"{transport}@{endpoint.address}"


def _settle_s(every_s: float) -> float:
    """Return how long it takes until every server has sent another heartbeat."""
    return max(3.0, 1.2 * every_s)


def why_no_weights(target: Target, settings: ClientSettings) -> str:
    """Return why these registries cannot carry weights; only ours give their list a version."""
    errors = []
    for registry in _registries_of(
        target, ShownToken(settings.token_file), tls_of(target, settings)
    ):
        try:
            answer = registry.link.require_success(registry.link.ask("GET", {}))
        except RegistryError as exc:
            errors.append(str(exc))
            continue
        if VERSION_HEADER.lower() not in answer.headers:
            return f"{registry.link.address} keeps only addresses; `libevrpc registry` keeps more"
    return "; ".join(errors) if len(errors) == len(target.endpoints) else ""


def registrar(target: Target, settings: ServerSettings) -> SessionRegistrar:
    """Return the server's end of an HTTP registry. See `open_registrar`.

    Raises:
        ConfigError: the token's file, or one for TLS, is invalid.
    """
    token, tls = ShownToken(settings.token_file), tls_of(target, settings)
    return SessionRegistrar(target.text, lambda: HttpAnnounceSession(target, token, tls))


def resolver(target: Target, service: str, settings: ClientSettings) -> SessionResolver:
    """Return the client's end of an HTTP registry. See `open_resolver`.

    Raises:
        ConfigError: the token's file, or one for TLS, is invalid.
    """
    token, tls = ShownToken(settings.token_file), tls_of(target, settings)
    warned: set[str] = set()
    settle_s = _settle_s(target.seconds("every", EVERY_S))
    return SessionResolver(
        target.text,
        service,
        lambda: HttpWatchSession(target, service, warned, token, tls),
        state_folder(settings.state_dir),
        WatchPolicy(settle_s=settle_s),
    )
