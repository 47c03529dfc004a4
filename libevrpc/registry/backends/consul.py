"""Register servers at a Consul agent, and find them there: `consul://`.

Quoted titles in comments are pages and sections of Consul's HTTP API documentation.
"""

import json
import random
import threading
from functools import cache, partial
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from libevrpc.clock import monotonic_s
from libevrpc.config.client_settings import ClientSettings
from libevrpc.config.credentials import Reloading, read_secrets
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import UNIX_PREFIX, Endpoint, format_address
from libevrpc.observe.failures import get_logger
from libevrpc.protocols.http.messages import HttpAnswer
from libevrpc.registry.announcement import Announcement
from libevrpc.registry.announcer import SessionRegistrar
from libevrpc.registry.backends.http.adapter import (
    ASK_S,
    HEARTBEATS_PER_EXPIRY,
    WARNED_MAX,
    HttpLink,
)
from libevrpc.registry.record import announcement_of, endpoint_of
from libevrpc.registry.session import (
    ConnectionlessSession,
    EntryRefusedError,
    RegistryError,
    RetryDelay,
    attempt_all,
)
from libevrpc.registry.state_file import state_folder
from libevrpc.registry.targets import Target
from libevrpc.registry.tls import RegistryTls, tls_of
from libevrpc.registry.watcher import SessionResolver
from libevrpc.system import system

if TYPE_CHECKING:
    from libevrpc.config.server_settings import ServerSettings

log = get_logger(__name__)

EXPIRY_S = 10.0
"""The TTL of a check; a target sets it with `expiry`."""
DEREGISTER_AFTER = "1m"
"""The minimum ("Register Check"). It is enough, since a server that still runs registers again."""
WEIGHT_MAX = 65535
"""The agent refuses a larger weight, and one below 1."""
POLL_S = (0.5, 1.5)
"""The range of a client's pause between two checks, so that the clients of a host spread out."""
_FETCH_S = 0.5
"""How long a client may take to read the list after a check."""
POLLS_PER_S_MAX = 100
"""A process with more watches than this makes their pauses longer."""
REQUESTS_MAX = 4
"""Most requests that the watches of a process have open at one agent. Hundreds of threads that
wait for the GIL at once would also make the heartbeats of this process time out."""
_WHY_CLOSED = (
    "Consul does that if this host already has as many connections to the agent as its"
    " limits.http_max_conns_per_client allows"
)
"""Later releases than 1.7 answer 429 instead, with a text that names the cause."""


class ConsulAnnounceSession:
    """Keeps each service of a server registered, with a TTL check. See `AnnounceSession`."""

    def __init__(
        self, target: Target, token: Reloading[bytes], tls: RegistryTls | None = None
    ) -> None:
        self._link = HttpLink(target.endpoints[0], "/v1/agent/", token, tls, _WHY_CLOSED)
        self._name = target.query.get("name")
        self._expiry_s = target.seconds("expiry", EXPIRY_S)
        self._wanted: dict[str, bytes] = {}
        """Id -> definition of the service."""
        self._registered: set[str] = set()
        """Ids that the agent may have."""
        self._due_s = 0.0
        self._delay = RetryDelay()

    def open(self) -> None:
        """See `AnnounceSession.open`."""

    def put(self, announcement: Announcement) -> None:
        """See `AnnounceSession.put`."""
        names = (self._name or each for each in announcement.services)
        self._wanted = dict(self._define(name, announcement) for name in names)
        steps = [partial(self._register, each) for each in self._wanted]
        unwanted = sorted(self._registered - self._wanted.keys())
        attempt_all(steps + [partial(self._deregister, each) for each in unwanted])

    def heartbeat(self, wait_s: float) -> None:
        """See `AnnounceSession.heartbeat`."""
        now_s = monotonic_s()
        if now_s < self._due_s:
            self._delay.wait(min(wait_s, self._due_s - now_s))
            return
        self._due_s = now_s + self._expiry_s / HEARTBEATS_PER_EXPIRY
        try:
            attempt_all(partial(self._renew, each) for each in self._wanted)
        except RegistryError as exc:
            if not isinstance(exc, EntryRefusedError):
                self._due_s = now_s  # the agent has not answered, so the renewal is still due
            raise

    def standby_for(self) -> str:
        """See `AnnounceSession.standby_for`: any number of servers can offer a service."""
        return ""

    def remove(self) -> None:
        """See `AnnounceSession.remove`."""
        attempt_all(partial(self._deregister, each) for each in sorted(self._registered))

    def close(self) -> None:
        """See `AnnounceSession.close`."""

    def wake(self) -> None:
        """See `AnnounceSession.wake`."""
        self._delay.wake()

    def _define(self, name: str, announcement: Announcement) -> tuple[str, bytes]:
        """Return the id of a service and its definition ("Register Service")."""
        server = endpoint_of(announcement)
        # Ids are unique per agent, so a restarted server replaces its predecessor. They become
        # part of a URL's path, where repeated slashes do not survive.
        service_id = f"{name}@{server.address}".replace("/", "~")
        definition = {
            "ID": service_id,
            "Name": name,
            "Address": server.address if server.path else server.host,
            "Port": server.port,
            "Tags": server.tags,
            "Weights": {"Passing": min(max(1, round(server.weight)), WEIGHT_MAX), "Warning": 1},
            "Meta": {"libevrpc_weight": str(server.weight), "libevrpc_limit": str(server.limit)},
            "Check": {
                "CheckID": service_id,
                "Status": "passing",
                "TTL": f"{self._expiry_s:g}s",
                "DeregisterCriticalServiceAfter": DEREGISTER_AFTER,
            },
        }
        return service_id, json.dumps(definition).encode()

    def _register(self, service_id: str) -> None:
        link = self._link
        try:
            answer = link.ask("PUT", {}, self._wanted[service_id], below="service/register")
        finally:
            if link.may_have_arrived:
                self._registered.add(service_id)
        self._require_success(service_id, answer)
        self._registered.add(service_id)
        # `Status` is only the initial one ("Register Check"): an expired check may stay critical.
        self._require_success(service_id, self._pass(service_id))

    def _renew(self, service_id: str) -> None:
        # "TTL Check Pass" names no status for an unknown check, so any refusal may mean that.
        if self._pass(service_id).status != 200:
            self._register(service_id)
            log.info("announced again, since the agent did not have the entry: %s", service_id)

    def _pass(self, service_id: str) -> HttpAnswer:
        return self._link.ask("PUT", {}, below=f"check/pass/{quote(service_id)}")

    def _deregister(self, service_id: str) -> None:
        """Remove a service, and with it its check ("Deregister Service")."""
        answer = self._link.ask("PUT", {}, below=f"service/deregister/{quote(service_id)}")
        # With ACLs, Consul 1.7 answers 500 for a service that is gone already.
        if answer.status != 404 and b"Unknown service" not in answer.body:
            self._require_success(service_id, answer)
        self._registered.remove(service_id)

    def _require_success(self, service_id: str, answer: HttpAnswer) -> None:
        try:
            self._link.require_success(answer)
        except RegistryError as exc:
            advice = "; it needs an ACL token with service:write in auth_file" * (
                answer.status == 403
            )
            raise EntryRefusedError(f"{exc} (service {service_id}){advice}") from None


@cache
def _watches_at(address: str, datacenter: str | None) -> tuple[set[object], threading.Semaphore]:
    """Return this process's watches of a datacenter, and the semaphore for their requests."""
    return set(), threading.Semaphore(REQUESTS_MAX)


system.after_fork(_watches_at.cache_clear)


class ConsulWatchSession(ConnectionlessSession):
    """Follows the healthy instances of one service. See `WatchSession`.

    It polls the agent's cache, and reads the instances after a change. A blocking query would hold
    one of the 200 connections that the agent allows a host (`http_max_conns_per_client` in
    agent/config/default.go), and enough clients would leave none for the heartbeats of servers.
    """

    polled = False  # `wait` finds changes by itself.

    def __init__(
        self, target: Target, service: str, token: Reloading[bytes], tls: RegistryTls | None = None
    ) -> None:
        super().__init__()
        self._link = HttpLink(target.endpoints[0], "/v1/", token, tls, _WHY_CLOSED)
        self._name = target.query.get("name", service)
        self._datacenter = {"dc": target.query["dc"]} if "dc" in target.query else {}
        self._path = f"health/service/{quote(self._name, safe='')}"
        self._cached_index = ""
        self._warned: set[str] = set()
        self._watches, self._requests = _watches_at(self._link.address, target.query.get("dc"))

    def open(self) -> None:
        """See `WatchSession.open`."""
        self._watches.add(self)

    def close(self) -> None:
        """See `WatchSession.close`."""
        self._watches.discard(self)

    def fetch(self) -> tuple[Endpoint, ...]:
        """See `WatchSession.fetch`. It avoids the cache, which can lag after an outage."""
        entries, answer = self._get(self._path, {"passing": "true"}, list)
        # "Results Filtered by ACLs": Consul sends this from 1.11 on, to a request with a token.
        if not entries and answer.headers.get("x-consul-results-filtered-by-acls") == "true":
            raise RegistryError(
                f"{self._link.address}: ACLs hide the instances of {self._name}; the token in"
                " auth_file needs service:read and node:read"
            )
        return tuple(filter(None, map(self._endpoint, entries)))

    def others(self) -> set[str]:
        """See `WatchSession.others`: the catalog, without Consul's own servers."""
        services, _ = self._get("catalog/services", {}, dict)
        return set(services) - {self._name, "consul"}

    def wait(self, timeout_s: float) -> bool:
        """See `WatchSession.wait`."""
        pause_s = random.uniform(*POLL_S) * max(1.0, len(self._watches) / POLLS_PER_S_MAX)
        if self.delay.wait(min(timeout_s, pause_s)):
            self._link.clear_interrupt()
            return False
        # "Agent Caching": the agent keeps this answer current, with one watch for all its clients.
        # The filter empties the list but leaves its index (agent/consul/health_endpoint.go).
        _, answer = self._get(self._path, {"cached": "", "filter": 'Service.ID == ""'}, list)
        before, self._cached_index = self._cached_index, answer.headers["x-consul-index"]
        return before != self._cached_index

    def wake(self) -> None:
        """See `WatchSession.wake`. It also ends the present request."""
        super().wake()
        self._link.interrupt()

    def _get(self, path: str, query: dict[str, str], kind: type) -> tuple[Any, HttpAnswer]:
        """Return the JSON value of an answer, which must be of `kind`, and that answer."""
        link, below = self._link, f"{path}?{urlencode(query | self._datacenter)}"
        if not self._requests.acquire(timeout=ASK_S):
            raise RegistryError(f"{link.address}: earlier requests of this process are still open")
        try:
            answer = link.require_success(link.ask("GET", {}, below=below, interruptible=True))
        finally:
            self._requests.release()
        try:
            found = json.loads(answer.body)
        except ValueError, RecursionError:
            found = None
        if not isinstance(found, kind) or not answer.headers.get("x-consul-index", "").isdigit():
            raise RegistryError(f"{link.address}: its answer to {path} is not one of Consul")
        return found, answer

    def _endpoint(self, entry: Any) -> Endpoint | None:
        """Return the server of an entry; None, with one warning, if it is unreadable."""
        service_id = None
        try:
            service = entry["Service"]
            service_id, meta = service.get("ID"), service.get("Meta") or {}
            # "Register Service": the address defaults to the agent's, the weight to 1.
            address = service.get("Address") or entry["Node"]["Address"]
            weight = (service.get("Weights") or {}).get("Passing", 1)
            if not address.startswith(UNIX_PREFIX):
                address = format_address(address, service["Port"])
            record = {
                "address": address,
                "tags": service.get("Tags") or [],
                "weight": float(meta.get("libevrpc_weight", weight)),
                "limit": int(meta.get("libevrpc_limit", 0)),
            }
            return endpoint_of(announcement_of(record))
        except (AttributeError, KeyError, OverflowError, RegistryError, TypeError, ValueError) as e:
            text = f"{service_id!r:.200}: {e!r:.200}"
            if text not in self._warned and len(self._warned) < WARNED_MAX:
                self._warned.add(text)
                log.warning("ignored an instance of %r: %s", self._name, text)
            return None


def _token_of(target: Target) -> Reloading[bytes]:
    """Return the ACL token in the target's `auth_file`; an empty one without that option."""
    path = target.query.get("auth_file", "")

    def read() -> bytes:
        token = read_secrets(path, "auth_file")[0] if path else ""
        if not token.isascii() or not token.isprintable():
            raise ConfigError(f"auth_file = {path}: write one line, the SecretID of an ACL token")
        return token.encode()

    return Reloading("ACL token", [path], read)


def registrar(target: Target, settings: ServerSettings) -> SessionRegistrar:
    """Return the server's end of Consul. See `open_registrar`.

    Raises:
        ConfigError: the token's file, or one for TLS, is invalid.
    """
    token, tls = _token_of(target), tls_of(target, settings)
    session = partial(ConsulAnnounceSession, target, token, tls)
    return SessionRegistrar(target.text, session, noticed_s=POLL_S[1] + _FETCH_S)


def resolver(target: Target, service: str, settings: ClientSettings) -> SessionResolver:
    """Return the client's end of Consul. See `open_resolver`.

    Raises:
        ConfigError: the token's file, or one for TLS, is invalid.
    """
    token, tls = _token_of(target), tls_of(target, settings)
    folder = state_folder(settings.state_dir)
    return SessionResolver(
        target.text, service, lambda: ConsulWatchSession(target, service, token, tls), folder
    )
