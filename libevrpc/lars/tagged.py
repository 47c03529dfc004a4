"""Routes from a registry: the servers with a tag ``lars=MODID.CMDID``, of whatever service."""

import socket
from contextlib import suppress
from functools import partial

from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.tags import withheld_services
from libevrpc.cluster.clustermap import ServerState
from libevrpc.config.client_settings import ClientSettings
from libevrpc.errors import ConfigError
from libevrpc.lars.service import Counters
from libevrpc.net.addresses import Endpoint, parse_endpoint
from libevrpc.net.resolver import resolve
from libevrpc.protocols.lars import codec
from libevrpc.protocols.lars.codec import Module, Route
from libevrpc.registry.backends.center.adapter import CenterResolver
from libevrpc.registry.base import ANNOUNCING, Resolver, open_resolver, require_adapter
from libevrpc.registry.targets import Target
from libevrpc.registry.watcher import SessionResolver

TAG = "lars="
NO_SERVICE = "evrpc.NoService"
"""Followed only for the registry's list of its other services."""


class TaggedServers:
    """Follows the tagged servers of one registry. One thread.

    Centers send one map of all services. Other registries take a resolver for each service.

    Args:
        target: the registry; if it names a service, only that one is followed.
        settings: of its resolvers.
        poll_s: how often it is asked for new services.
        counters: for tags and addresses that cannot be used.

    Raises:
        ConfigError: the registry has no tags; see also `require_adapter`.
    """

    def __init__(
        self, target: Target, settings: ClientSettings, poll_s: float, counters: Counters
    ) -> None:
        if target.scheme not in (*ANNOUNCING, "file"):
            schemes = "center://, zk://, etcd://, consul://, http:// or file://"
            raise ConfigError(f"registry = {target.text}: it has no tags; write {schemes}")
        require_adapter(target, settings)
        self._target = target
        self._settings = settings
        self._poll_s = poll_s
        self._counters = counters
        self._first = target.service or ("" if target.scheme == "center" else NO_SERVICE)
        self._resolvers: dict[str, Resolver] = {}
        self._lists: dict[str, tuple[Endpoint, ...]] = {}  # written by the resolvers' threads
        self._servers: list[tuple[str, tuple[str, ...]]] | None = None
        self._hosts: dict[str, int | None] = {}

    def start(self) -> None:
        """Begin to ask the registry."""
        self._follow(self._first)

    def close(self) -> None:
        """End the resolvers."""
        for resolver in list(self._resolvers.values()):
            resolver.close()

    def routes(self, resolve_again: bool) -> dict[Module, Route] | None:
        """Return the routes; None if they are unchanged or not known yet. May block for names."""
        servers = self._listed()
        if servers is None or (servers == self._servers and not resolve_again):
            return None
        self._servers = servers
        known, self._hosts = self._hosts, {}
        found: dict[Module, set[int]] = {}
        for address, tags in servers:
            for tag in (each for each in tags if each.lower().startswith((TAG, "lars:"))):
                host = known.get(address)
                if resolve_again or address not in known:
                    host = self._resolve(address) or host  # a name server may be down
                self._hosts[address] = host
                module = codec.parse_module(tag.lower().removeprefix(TAG))
                if module is None:
                    self._counters.fault("bad_tag", f"{address} has {tag}; write lars=MODID.CMDID")
                elif host is None:
                    self._counters.fault("bad_address", f"{address} has no IPv4 address")
                else:
                    found.setdefault(module, set()).add(host)
        return {module: tuple(sorted(hosts)) for module, hosts in found.items()}

    def _listed(self) -> list[tuple[str, tuple[str, ...]]] | None:
        """Return address and tags of all servers; None until the registry has listed them."""
        first = self._resolvers[self._first]
        if isinstance(first, CenterResolver):
            cluster = first.newest_map
            if cluster is None:
                return None
            staying = (each for each in cluster.servers if each.state is not ServerState.DRAINING)
            return [
                (each.address, each.tags) for each in staying if not withheld_services(each.tags)
            ]
        assert isinstance(first, SessionResolver)
        lists = self._lists.copy()  # before the services, which a resolver sets before its list
        services = {self._first, *(() if self._target.service else first.other_services)}
        for service in services - self._resolvers.keys():
            self._follow(service)
        for service in lists.keys() - services:
            if not lists[service]:
                self._resolvers.pop(service).close()
                del self._lists[service]
        if self._servers is None and services - lists.keys():
            return None
        servers = (each for listed in lists.values() for each in listed)
        drains = self._target.scheme in ANNOUNCING  # there, a drained server has weight 0
        return [(each.address, each.tags) for each in servers if each.weight or not drains]

    def _follow(self, service: str) -> None:
        resolver = self._resolvers[service] = open_resolver(self._target, service, self._settings)
        if service == NO_SERVICE and isinstance(resolver, SessionResolver):
            resolver.follow_services(self._poll_s)
        resolver.start(partial(self._on_update, service))

    def _on_update(self, service: str, endpoints: EndpointSet) -> None:
        if not endpoints.remembered:
            self._lists[service] = endpoints.endpoints

    def _resolve(self, address: str) -> int | None:
        with suppress(OSError):
            found = resolve(parse_endpoint(address), self._settings.resolve_timeout_s)
            if four := [each for family, each in found if family == socket.AF_INET]:
                return codec.parse_host(*min(four))  # the same one at every route service
        return None
