"""The `dns://` registry: the addresses of a name, looked up at regular intervals.

DNS has no weights, tags or services, and servers cannot announce themselves there. If the name no
longer resolves the last list stays: a broken resolver looks the same.

A server with an IPv4 and an IPv6 address is two addresses of a name, and DNS does not show that
they belong together. So the addresses of one family are used: there each one is another server.
"""

import ipaddress
import random
import socket
from collections.abc import Callable, Collection
from dataclasses import replace

from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.config.client_settings import ClientSettings
from libevrpc.net.addresses import Endpoint
from libevrpc.net.dialer import DialOptions, dial
from libevrpc.net.resolver import Lookup
from libevrpc.registry.session import ConnectionlessSession, RegistryError, RetryDelay
from libevrpc.registry.state_file import state_folder
from libevrpc.registry.targets import Target, identity_of
from libevrpc.registry.watcher import SessionResolver, WatchPolicy

EVERY_S = 30.0
"""How often the name is looked up."""
ANSWER_S = 5.0
"""How long a look-up may take; the system's resolver has no time-out that we could set."""
TRIED_MAX = 3
"""Most addresses of a family that are dialled to see whether its servers can be reached."""
DIAL_S = 0.25
"""How long each may take to accept: the delay between two addresses in RFC 8305 (5)."""
_FAMILIES = {"ipv4": socket.AF_INET, "ipv6": socket.AF_INET6}


def resolver(target: Target, service: str, settings: ClientSettings) -> SessionResolver:
    """Return the resolver of a `dns://` target. See `open_resolver`."""
    endpoint = target.endpoints[0]
    policy = WatchPolicy(refresh_s=target.seconds("every", EVERY_S), settle_s=0.0)
    made = _NamingResolver(
        target.text,
        service,
        lambda: DnsWatchSession(endpoint.host, endpoint.port, target.query.get("family", "")),
        state_folder(settings.state_dir),
        policy,
    )
    made.dns_name = identity_of(target, settings)
    return made


class _NamingResolver(SessionResolver):
    """Gives the target's name to every endpoint, also to the cached ones."""

    dns_name = ""

    def start(self, on_update: Callable[[EndpointSet], object]) -> None:
        def pass_on(found: EndpointSet) -> None:
            named = tuple(replace(each, dns_name=self.dns_name) for each in found.endpoints)
            on_update(replace(found, endpoints=named))

        super().start(pass_on)


class DnsWatchSession(ConnectionlessSession):
    """Looks up the addresses of one name. See `WatchSession`.

    Args:
        host: the name.
        port: of each server.
        family: ``ipv4``, ``ipv6`` or ``any``: which addresses are servers; empty: those of one
            family, see `_one_family`.
    """

    def __init__(self, host: str, port: int, family: str = "") -> None:
        super().__init__()
        self._host = host
        self._port = port
        self._family = family
        self._lookup: Lookup | None = None
        self._answer_wait = RetryDelay()
        """Ended by the answer of the present look-up, or by `wake`."""

    def fetch(self) -> tuple[Endpoint, ...]:
        """See `WatchSession.fetch`. If a look-up takes too long, the next fetch uses its answer."""
        if self._lookup is None:
            self._lookup = self._start_lookup()
        lookup = self._lookup
        if not lookup.done.is_set():
            self._answer_wait.wait(ANSWER_S)
        if not lookup.done.is_set():
            raise RegistryError(f"cannot resolve {self._host}: no answer within {ANSWER_S:g} s")
        self._lookup = None
        if lookup.error:
            raise RegistryError(f"cannot resolve {self._host}: {lookup.error}")
        return self._endpoints(lookup.addresses)

    def _start_lookup(self) -> Lookup:
        self._answer_wait = RetryDelay()  # The last look-up may have left a wake in the old one.
        family = _FAMILIES.get(self._family, socket.AF_UNSPEC)
        lookup = Lookup(self._host, self._answer_wait.wake, family=family, addresses_max=None)
        lookup.start()
        return lookup

    def _endpoints(self, answer: Collection[str]) -> tuple[Endpoint, ...]:
        # `compressed` spells an address as endpoints do and keeps the zone of a link-local one
        found: Collection[str] = dict.fromkeys(
            ipaddress.ip_address(each).compressed for each in answer
        )
        if not self._family:
            found = self._one_family(found)
        return tuple(Endpoint(each, self._port) for each in found)

    def _one_family(self, found: Collection[str]) -> Collection[str]:
        """Return the addresses of the larger family; of equal ones the system's preferred one.

        If no server accepts there, but one does in the other family, return that: many servers
        listen on IPv4 alone. Blocks for at most 2 * TRIED_MAX * DIAL_S seconds.
        """
        six = [each for each in found if ":" in each]
        four = [each for each in found if ":" not in each]
        if not six or not four:
            return found
        first = six if ":" in next(iter(found)) else four
        families = sorted((six, four), key=lambda each: (-len(each), each is not first))
        for family in families:
            tried = random.sample(family, min(TRIED_MAX, len(family)))
            if any(self._accepts(each) for each in tried):
                return family
        return families[0]

    def _accepts(self, address: str) -> bool:
        """Return whether a server accepts connections."""
        try:
            dial(Endpoint(address, self._port), DialOptions(DIAL_S, DIAL_S)).close()
        except OSError:
            return False
        return True

    def wake(self) -> None:
        """See `WatchSession.wake`. A look-up that still runs then ends by itself."""
        super().wake()
        self._answer_wait.wake()
