"""Both ends of a registry, and how a target gets its adapter.

A server holds a `Registrar`, a client a `Resolver`. An adapter is a module of this package with
`resolver(target, service, settings)` and, where servers can announce themselves,
`registrar(target, settings)`. It is imported when a target names its scheme, so that a missing
library is reported when the client or server is made, and unused libraries are never loaded.
"""

import importlib
import logging
import queue
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing
from types import MappingProxyType, ModuleType
from typing import TYPE_CHECKING, Protocol

from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.config.client_settings import ClientSettings
from libevrpc.config.derived import registry_tls_mode
from libevrpc.config.spelling import closest
from libevrpc.errors import ConfigError, Errno, RpcError
from libevrpc.net.addresses import Endpoint
from libevrpc.registry.state_file import patience_of
from libevrpc.registry.targets import TLS_SCHEMES, Target

if TYPE_CHECKING:
    from libevrpc.balancing.backoff import Randomness
    from libevrpc.balancing.base import Balancer
    from libevrpc.balancing.breaker import BreakerPolicy
    from libevrpc.call.nested import Dependencies
    from libevrpc.config.server_settings import ServerSettings
    from libevrpc.registry.announcement import Announcement, LoadSample

_PACKAGE = "libevrpc.registry.backends."
_ADAPTERS: Mapping[str, str] = MappingProxyType(
    {
        "center": "center.adapter",
        "zk": "zookeeper.adapter",
        "etcd": "etcd.adapter",
        "consul": "consul",
        "http": "http.adapter",
        "dns": "dns",
        "file": "file",
        "lars": "lars.adapter",
    }
)
"""Scheme -> module in `backends`."""
_REGISTRARS: Mapping[str, str] = MappingProxyType({"center": "center.registrar"})
"""The adapters whose end for servers is a module of its own, which clients do not import."""
_LISTS = ("direct", "list")
"""Schemes that need no registry."""
_WITHOUT_PLAINTEXT = ("center", *TLS_SCHEMES, "file", "dns")
"""Schemes that fit `registry_tls = required`. The last two open no connection: `dns://` asks the
system's resolver, as any target with a host name does."""
ANNOUNCING = ("center", "zk", "etcd", "consul", "http")
"""Schemes of registries that servers can announce themselves at."""
_SERVICES_NAMED_MAX = 20
"""Most services that one error text names."""
_SERVICES_COMPARED_MAX = 1000
"""Most services that are searched for a name similar to the one asked for."""


class Registrar(Protocol):
    """The server's end of a registry. Methods: any thread, one at a time."""

    was_accepted: bool
    """The registry has accepted the announcement of a ready server, and has not contradicted it."""
    was_listed: bool
    """It has also confirmed that it lists the server, which centers do only in a later answer.

    This never goes back."""

    def start(self, announcement: Announcement, sample: Callable[[], LoadSample]) -> None:
        """Announce the server and keep it announced. Never blocks for the registry.

        Registries that use loads call `sample` about once a second, on the registrar's thread.
        """

    def update(self, announcement: Announcement) -> None:
        """Replace the announcement, as after a service was added. The address must stay."""

    def withdraw(self, timeout_s: float) -> bool:
        """Take the server out of the registry; return False if that was not confirmed in time."""

    def close(self) -> None:
        """End the registrar's thread. Without `withdraw` the announcement expires."""


class Resolver(Protocol):
    """The client's end of a registry."""

    def start(self, on_update: Callable[[EndpointSet], object]) -> None:
        """Pass the servers to `on_update`, now and after each change. It must not block.

        A fixed list is passed before this returns, everything else on a thread of the resolver.
        Cached endpoints are passed only if the registry fails or is silent, since the target may
        lead to another one than before, and again once it has confirmed them. An unreachable
        registry never causes an empty set.
        """

    def error_state(self) -> RpcError | None:
        """Return why there is no server to call, if the registry causes that or can explain it.

        Any thread, at any time after `start`.
        """

    def refresh(self) -> None:
        """Ask a registry without notifications for its list soon: calls fail at every server.

        Any thread, at any time after `start`. Returns at once.
        """

    def close(self) -> None:
        """Stop the updates. Once."""


class ChoosingResolver(Protocol):
    """The resolver of a registry that also chooses the server of each call."""

    def make_balancer(self, rng: Randomness, policy: BreakerPolicy) -> Balancer:
        """Return the balancer that asks the registry."""


class ReportingResolver(Protocol):
    """The resolver of a registry that takes reports of the client's calls."""

    calls: Dependencies

    def on_calls(self) -> None:
        """Note that calls have begun or failed. Any thread. Returns at once."""


class FixedResolver:
    """Passes a fixed list of servers on, once. See `Resolver`."""

    __slots__ = ("_endpoints",)

    def __init__(self, endpoints: Sequence[Endpoint], unusable: str = "") -> None:
        self._endpoints = EndpointSet(tuple(endpoints), unusable=unusable)

    def start(self, on_update: Callable[[EndpointSet], object]) -> None:
        """See `Resolver.start`."""
        on_update(self._endpoints)

    def error_state(self) -> RpcError | None:
        """See `Resolver.error_state`: a list has no information about its servers."""
        return None

    def refresh(self) -> None:
        """See `Resolver.refresh`: the list never changes."""

    def close(self) -> None:
        """See `Resolver.close`."""


def open_registrar(target: Target, settings: ServerSettings) -> Registrar:
    """Return the server's end of the registry that `target` names.

    Raises:
        ConfigError: servers cannot be announced there; see also `require_adapter`.
    """
    if target.scheme not in ANNOUNCING:
        raise ConfigError(
            f"registry = {target.text}: servers cannot be announced there; write"
            " center://host:port,host:port (or zk://, etcd://, consul://, http://)"
        )
    adapter = _adapter(target, settings, _REGISTRARS.get(target.scheme, ""))
    registrar: Registrar = adapter.registrar(target, settings)
    return registrar


def open_resolver(target: Target, service: str, settings: ClientSettings) -> Resolver:
    """Return the client's end of the registry that `target` names.

    Args:
        target: a registry, one address or a list.
        service: full name of the service to find.
        settings: pull times and state folder.

    Raises:
        ConfigError: see `require_adapter`.
    """
    if target.scheme in _LISTS:
        return FixedResolver(target.endpoints)
    if target.scheme == "dns" and settings.registry_tls == "required":
        text = "registry_tls = required does not cover DNS: the system's resolver looks up %s"
        logging.getLogger(__name__).warning(text, target.text)
    resolver: Resolver = _adapter(target, settings).resolver(target, service, settings)
    if hasattr(resolver, "patience_s"):  # It is a `SessionResolver`, which imports this module.
        resolver.patience_s = patience_of(settings)
    return resolver


def look_up(
    target: Target, service: str, settings: ClientSettings, wait_s: float
) -> tuple[tuple[Endpoint, ...], list[str]]:
    """Ask a registry, never a cache, for the servers of a service. Blocks.

    Returns:
        The servers and, if there are none and the registry lists them, its other services.

    Raises:
        RpcError: the registry has no answer within `wait_s`.
    """
    answers: queue.SimpleQueue[EndpointSet] = queue.SimpleQueue()
    with closing(open_resolver(target, service, settings)) as resolver:
        resolver.start(lambda found: None if found.remembered else answers.put(found))
        try:
            answer = answers.get(timeout=wait_s)
        except queue.Empty:
            error = resolver.error_state()
            text = error.text if error else f"registry {target.text} does not answer"
            raise RpcError.from_errno(Errno.FAILED_SOCKET, text) from None
        return answer.endpoints, sorted(getattr(resolver, "other_services", ()))


def client_settings_of(settings: ServerSettings) -> ClientSettings:
    """Return the settings with which a server reads its registries, as it writes to them."""
    return ClientSettings(
        state_dir=settings.state_dir,
        token_file=settings.token_file,
        tls_cert_file=settings.tls_cert_file,
        tls_key_file=settings.tls_key_file,
        tls_ca_file=settings.tls_ca_file,
        tls=registry_tls_mode(settings),
        registry_tls=settings.registry_tls,
        long_poll=False,
    )


def why_no_weights(target: Target, settings: ClientSettings) -> str:
    """Return why a registry cannot carry weights and tags; empty: it can. May block."""
    if (layout := target.query.get("layout", "libevrpc")) != "libevrpc":
        return f"the layout {layout} has only addresses"
    if target.scheme != "http":
        return ""
    return str(_adapter(target, settings).why_no_weights(target, settings))


def require_adapter(target: Target, settings: ClientSettings) -> None:
    """Check that a target can be used, before the first call needs it.

    Raises:
        ConfigError: a library is missing, the registry lacks the required TLS, or a file for its
            TLS is invalid.
    """
    if target.scheme not in _LISTS:
        _adapter(target, settings)
    if target.scheme in TLS_SCHEMES:
        from libevrpc.registry.tls import tls_of  # loads OpenSSL, which other targets may not need

        tls_of(target, settings)


def _adapter(
    target: Target,
    settings: ServerSettings | ClientSettings,
    module: str = "",
) -> ModuleType:
    """Import the adapter for a target's scheme, or the given `module` of it.

    Raises:
        ConfigError: it would send plaintext although TLS is required, or it needs a library that is
            not installed; the text then names the extra to install.
    """
    if settings.registry_tls == "required" and target.scheme not in _WITHOUT_PLAINTEXT:
        raise ConfigError(
            f"registry_tls = required: libevrpc can reach {target.text} only in plaintext. Use"
            " another registry, or remove the setting if plaintext is acceptable"
        )
    try:
        return importlib.import_module(_PACKAGE + (module or _ADAPTERS[target.scheme]))
    except ModuleNotFoundError as exc:
        missing = (exc.name or "").partition(".")[0]
        if missing == "libevrpc":  # a broken installation, which no extra repairs
            raise
        raise ConfigError(
            f"target {target.text}: {target.scheme}:// needs {missing}, which is not installed:"
            f" pip install 'libevrpc[{target.scheme}]'"
        ) from None


def list_services(services: Collection[str], wanted: str) -> str:
    """Return service names for an error text: those similar to `wanted` first, then the others."""
    names = sorted(services)
    similar = closest(wanted, names[:_SERVICES_COMPARED_MAX], count=3)
    shown = [*similar, *(each for each in names if each not in similar)][:_SERVICES_NAMED_MAX]
    more = len(names) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")
