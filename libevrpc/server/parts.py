"""`ServerParts`: makes the objects that do a server's work, and connects them."""

import os
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from libevrpc.call.interception import Interceptor
from libevrpc.clock import monotonic_s
from libevrpc.config.credentials import Reloading, Tokens, read_tokens
from libevrpc.config.derived import tls_mode
from libevrpc.config.loading import FILE_PLACE, adjusted
from libevrpc.config.origins import canonical_origin
from libevrpc.config.server_settings import ServerSettings
from libevrpc.observe.metrics import Metric
from libevrpc.protocols.detection import AdapterContext, ProtocolAdapter
from libevrpc.protocols.events import MessageLimits
from libevrpc.protocols.windows import SERVER_FACTOR, ServerBudget
from libevrpc.server.calls.authentication import Authenticator
from libevrpc.server.calls.policy import CallPolicy
from libevrpc.server.connection.adapters import open_adapters
from libevrpc.server.hooks import Hooks
from libevrpc.server.lifecycle import Lifecycle
from libevrpc.server.membership.membership import Membership
from libevrpc.server.membership.readiness import ReadyCheck
from libevrpc.server.membership.registration import Standing
from libevrpc.server.monitoring.own_pages import OwnPages
from libevrpc.server.monitoring.statistics import ServerStatistics
from libevrpc.server.pages import services_text
from libevrpc.server.ports import Ports
from libevrpc.server.service_table import ServiceTable
from libevrpc.server.state import PublicServer, ServerState
from libevrpc.server.thread_pool import PoolThread
from libevrpc.server.threads import ServerThreads

if TYPE_CHECKING:
    import ssl

    from libevrpc.net.tls import ServerTls

_TOKENS = "list of tokens, without those that the file lacks,"
"""What the warning about an invalid token file names as still in use."""


def _make_tls(settings: ServerSettings, context: ssl.SSLContext | None) -> ServerTls:
    from libevrpc.net.tls import ServerTls  # Only a server with TLS loads OpenSSL.

    return ServerTls(settings, context)


@dataclass(frozen=True, slots=True)
class PartFactories:
    """The functions that make those parts which differ between libevrpc's own kinds of server.

    Attributes:
        tls: takes the settings and the program's TLS context. It is not called if TLS is off.
        ports: takes the settings, and whether the server requires a token or a certificate.
        adapters: takes the setting `wires`, and what the adapters may use of the server.
    """

    tls: Callable[[ServerSettings, ssl.SSLContext | None], ServerTls] = _make_tls
    ports: Callable[[ServerSettings, bool], Ports] = Ports
    adapters: Callable[[Iterable[str], AdapterContext], Sequence[ProtocolAdapter]] = open_adapters


class ServerParts:
    """Holds the parts of one server. Each part uses only those that are made before it.

    Attributes:
        start_plan: see `processes.launch.StartPlan`.

    Raises:
        ConfigError: a setting is invalid, or names a file that cannot be used.
    """

    def __init__(
        self,
        server: PublicServer,
        factories: PartFactories,
        interceptors: Iterable[Interceptor],
        ssl_context: ssl.SSLContext | None,
        ready_check: ReadyCheck | None,
        hooks: Hooks,
    ) -> None:
        settings = server.settings
        self.server = server
        self.hooks = hooks
        self.start_plan: Any = None
        self.state = ServerState()
        with settings.located("listen"):
            self._authenticator = _make_authenticator(settings.token_file)
            tls = None
            if tls_mode(settings) != "off":
                tls = factories.tls(settings, ssl_context)
            self.policy = CallPolicy(settings, interceptors)
            checks_certificates = tls is not None and tls.authenticates
            self.ports = factories.ports(settings, bool(settings.token_file) or checks_certificates)
        self.threads = ServerThreads(settings, self.policy, self._authenticator, tls)
        self.policy.own_calls.unfinished = lambda: (
            call for thread in self.threads.pool for call in thread.calls.unfinished.copy()
        )
        watch = self.threads.watch
        self.membership = Membership(server, self.state, self.ports, ready_check, watch)
        self.services = ServiceTable(
            settings, self.state, self.policy, hooks, self.threads, self.membership
        )
        self.own_pages = OwnPages(settings, self._read_for_pages, self.services.offers_for, watch)
        if FILE_PLACE in settings.places():
            from libevrpc.config.rule_file import RuleFile  # It loads the reader of ini files.

            names = "allow", "admins"
            self.threads.rule_file = RuleFile(settings, names, self._check_rules, self._apply_rules)
        self.own_pages.pages._metrics_.append(self._tls_metrics)
        self.services.on_keys = lambda keys: keys.show_on(self.own_pages.pages)
        with settings.located():
            self.adapters = factories.adapters(settings.wires, self._adapter_context())
        self.lifecycle = Lifecycle(
            server,
            self.state,
            policy=self.policy,
            hooks=hooks,
            ports=self.ports,
            adapters=self.adapters,
            threads=self.threads,
            services=self.services,
            membership=self.membership,
        )

    def _check_rules(self, settings: ServerSettings) -> None:
        policy, entries = CallPolicy(settings, ()), self.services.entries()
        policy.check_methods(entries)
        policy.check_services(entries)

    def _apply_rules(self, settings: ServerSettings) -> None:
        with self.state.change_lock:
            rules = {"allow": settings.allow, "admins": settings.admins}
            self.server.settings = adjusted(self.server.settings, rules)
            self.policy.set_access(settings, entries := self.services.entries())
        self.policy.warn_of_unused_rules(entries)

    def _read_for_pages(self) -> tuple[str, Sequence[PoolThread], ServerStatistics, Standing]:
        server = self.server
        return server.address, self.threads.pool, server.statistics(), self.membership.standing()

    def _tls_metrics(self) -> Iterable[Metric]:
        return () if self.threads.tls is None else self.threads.tls.metrics()

    def _services_text(self, names: tuple[str, ...]) -> str:
        offers = self.services.offers_for(names)
        return services_text(offers, self.server.statistics(), self.server.settings)

    def _adapter_context(self) -> AdapterContext:
        """Return what the protocol adapters may use of this server."""
        settings = self.server.settings
        authenticator = self._authenticator
        services = self.services
        return AdapterContext(
            limits=MessageLimits(
                settings.body_bytes_max, settings.header_bytes_max, settings.inflated_bytes_max
            ),
            find_method=lambda service, method: services.methods.find(service, method),
            services_text=self._services_text,
            stopping=lambda: self.state.is_stopping,
            token_fits=lambda token: authenticator is None or authenticator.accepts(token),
            json_names=settings.json_names,
            pages=self.own_pages.pages,
            unsent_bytes_max=settings.unsent_bytes_max,
            calls_max=settings.calls_per_connection_max,
            services=lambda: services.offers,
            services_for=services.offers_for,
            stream_buffer_bytes_max=settings.stream_buffer_bytes_max,
            not_ready=self.membership.why_not_ready,
            not_live=self.threads.watch.why_stuck,
            window_budget=ServerBudget(
                SERVER_FACTOR * settings.stream_buffer_bytes_max, threading.Lock()
            ),
            clock=monotonic_s,
            cors_origins=frozenset(map(canonical_origin, settings.cors_origins)),
            relies_on_loopback=lambda: not self.ports.may_be_public,
            own_addresses=(*settings.listen, settings.advertise),
        )


def _make_authenticator(token_file: str) -> Authenticator | None:
    if not token_file:
        return None
    path = os.path.abspath(token_file)  # A change of the working folder must revoke nothing.
    paths = filter(os.path.isfile, [path])  # A pipe can be read only once.

    def narrow(old: Tokens | None) -> Tokens | None:
        return old and old.still_in(path)

    return Authenticator(Reloading(_TOKENS, paths, partial(read_tokens, path), narrow))
