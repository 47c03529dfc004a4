"""The registration of a server: announce its address, services and load at its registries."""

import ipaddress
import logging
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache

from libevrpc.balancing.tags import FIXED_WEIGHT, share_tag
from libevrpc.cluster.usage import LastMinute
from libevrpc.config.rules import spelled_tags
from libevrpc.config.server_settings import ServerSettings
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import IDENTITY, Endpoint, parse_endpoint
from libevrpc.net.resolver import resolve
from libevrpc.registry.announcement import Announcement, LoadSample, SlotOwner
from libevrpc.registry.base import Registrar, open_registrar
from libevrpc.registry.targets import Target, parse_targets
from libevrpc.server.monitoring.statistics import LoadSampler, ServerStatistics
from libevrpc.server.monitoring.totals import Totals
from libevrpc.server.services.offers import Offer

log = logging.getLogger(__name__)

_WITHDRAW_S = 2.0
"""How long a stopping server waits until its registry has removed it."""
_WEIGHT_MIN, _WEIGHT_MAX = 0.001, 65.0
"""The smallest weight that centers accept, and the largest of the setting."""
_RESOLVE_S = 1.0
"""How long a starting server waits for the address of a registry's name."""
_LOOPBACK_NAMES = (
    "localhost",
    "localhost.localdomain",
    "localhost4",
    "localhost6",
    "ip6-localhost",
    "ip6-loopback",
)
"""Names of loopback addresses in hosts files; `x.localhost` is one by RFC 6761."""

NewDigests = Callable[[], Callable[[], LastMinute]]
"""Returns a function that makes the digest for each report to centers."""


@dataclass(frozen=True, slots=True)
class Standing:
    """How a server offers its services at present.

    Attributes:
        settings: with the weight and the share that an operator has set.
        drained: by an operator.
        ready: as the application says.
        awaits_registry: see `Membership.awaits_registry`. The announcement does not depend on it.
        owners, key_tags: see `Announcement`.
        center: to which it reports; empty if there is none.
    """

    settings: ServerSettings
    drained: bool = False
    ready: bool = True
    awaits_registry: bool = False
    owners: tuple[SlotOwner, ...] = ()
    key_tags: tuple[str, ...] = ()
    center: str = ""


class Registration:
    """Registers one server at one or several registries. For one thread at a time.

    Args:
        settings: with the registry targets and the address to advertise.
        listen_address: the first address that the server listens on.
        statistics: returns the counters from which the load is computed; None for a server that is
            another program, whose load is not known.
        totals: returns the further counters that a report needs.
        loopback: the server listens on loopback addresses only, whatever their names.

    Raises:
        ConfigError: a target is wrong, or clients could not reach the advertised address.
    """

    def __init__(
        self,
        settings: ServerSettings,
        listen_address: str,
        statistics: Callable[[], ServerStatistics] | None,
        totals: Callable[[], Totals] = Totals,
        *,
        loopback: bool = False,
        new_digests: NewDigests = lambda: LastMinute,
    ) -> None:
        targets = parse_targets(settings.registry)
        address = settings.advertise or listen_address
        loopback = loopback and not settings.advertise
        for each in targets:
            self.address = advertised_address(address, each, loopback=loopback)
        self._registrars = [open_registrar(each, settings) for each in targets]
        self._statistics = statistics
        self._tags: tuple[str, ...] = ()
        self._identity = ""
        if statistics and settings.tls_cert_file:  # Another program has its own certificate.
            from libevrpc.net.certificates import identity_of_file  # loads OpenSSL

            self._identity = identity_of_file(settings.tls_cert_file)
        digest = cache(new_digests)  # Each failure is counted once, so all clusters share one.
        digests = [digest() if each.scheme == "center" else LastMinute for each in targets]
        self._samples: list[Callable[[], LoadSample]] = [
            LoadSampler(statistics, settings.workers, totals, each, settings.processes).sample
            if statistics
            else _no_load
            for each in digests
        ]

    @property
    def was_confirmed(self) -> bool:
        """Whether clients could find the server in each registry at some time. Any thread."""
        if all(each.was_listed for each in self._registrars):
            return True
        # Centers send their new map to the clients at once, but confirm it to the server only at
        # its next report. A server that already gets calls must not count as unregistered.
        was_accepted = all(each.was_accepted for each in self._registrars)
        return was_accepted and self._statistics is not None and self._statistics().calls > 0

    @property
    def center(self) -> str:
        """The center that gets the reports at present; empty if there is none. Any thread."""
        return next(filter(None, (getattr(each, "center", "") for each in self._registrars)), "")

    def start(self, offers: Mapping[str, Offer | None], standing: Standing) -> None:
        """Announce the server with its services, and report its load from now on."""
        announcement = self._announcement(offers, standing)
        for registrar, sample in zip(self._registrars, self._samples, strict=True):
            registrar.start(announcement, sample)

    def update(self, offers: Mapping[str, Offer | None], standing: Standing) -> None:
        """Announce a change."""
        announcement = self._announcement(offers, standing)
        for registrar in self._registrars:
            registrar.update(announcement)

    def withdraw(self) -> None:
        """Remove the server from all registries in parallel: one that is down delays no other."""
        others = [
            threading.Thread(target=_withdraw, args=(each,), name="libevrpc-leave", daemon=True)
            for each in self._registrars[1:]
        ]
        for thread in others:
            thread.start()
        _withdraw(self._registrars[0])
        for thread in others:
            thread.join()

    def _announcement(self, offers: Mapping[str, Offer | None], standing: Standing) -> Announcement:
        settings = standing.settings
        for tag in settings.tags if settings.tags != self._tags else ():
            if any(map(str.isspace, tag)):
                text = "tags: %r is one tag, and clients cannot prefer a tag with blanks; write %s"
                log.warning(text, tag, spelled_tags(tag))
        self._tags = settings.tags
        weight = settings.weight
        tags = settings.tags + (FIXED_WEIGHT,) * (not settings.adapt_weight)
        tags += (IDENTITY + self._identity,) * bool(self._identity)
        if settings.share_percent:
            # Keys follow the weight. This one gives the share beside one server like this one.
            # The leader of the centers knows the other servers, and corrects it.
            odds = settings.share_percent / max(100.0 - settings.share_percent, 1.0)
            weight = round(min(_WEIGHT_MAX, max(_WEIGHT_MIN, weight * odds)), 3)
            tags += (share_tag(settings.share_percent / settings.processes),)
        return Announcement(
            self.address,
            tuple(sorted(offers)),
            weight,
            tags,
            settings.limit,
            methods=tuple(sorted(_methods_of(offers))),
            drained=standing.drained,
            ready=standing.ready,
            owners=standing.owners,
            key_tags=standing.key_tags,
        )


def _no_load() -> LoadSample:
    return LoadSample(0.0, 0.0, 0, 0, 0.0, 0)


def _withdraw(registrar: Registrar) -> None:
    registrar.withdraw(_WITHDRAW_S)
    registrar.close()


def _methods_of(offers: Mapping[str, Offer | None]) -> Iterator[str]:
    """Yield ``pkg.Service/Method`` of each method."""
    for service, offer in offers.items():
        if offer is not None:  # the methods of another program are not known
            yield from (f"{service}/{name}" for name in offer.methods_by_name)


def advertised_address(
    address: str,
    target: Target,
    *,
    loopback: bool = False,
    fix: str = "set advertise = HOST:PORT to",
) -> str:
    """Return the address for clients.

    Args:
        address: of the server.
        target: the registry.
        loopback: the server is reachable by loopback alone, whatever the name in `address`.
        fix: how an error's advice begins.

    Raises:
        ConfigError: a wildcard, or loopback although the registry is on another machine.
    """
    endpoint = parse_endpoint(address)
    hint = f"; {fix} what clients can dial"
    if _is_unspecified(endpoint.host):
        raise ConfigError(f"cannot advertise {address}: it means every interface{hint}")
    if loopback or _is_local(endpoint.host):
        remote = [each for each in target.endpoints if not _is_this_machine(each)]
        if remote:
            why = "it is a loopback address here, and " if not _is_local(endpoint.host) else ""
            raise ConfigError(
                f"cannot advertise {address}: {why}{remote[0].address} is on another machine{hint}"
            )
    return endpoint.address


def _is_unspecified(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def _is_local(host: str) -> bool:
    """Return True for a path (no host), a loopback address, or a name of one."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        name = host.lower().removesuffix(".")
        return name in ("", *_LOOPBACK_NAMES) or name.endswith(".localhost")


def _is_this_machine(endpoint: Endpoint) -> bool:
    """Return True if a registry is on this machine, also under a name such as the machine's own."""
    if _is_local(endpoint.host):
        return True
    try:
        found = resolve(endpoint, _RESOLVE_S)
    except OSError:  # this machine's own names resolve even without a network
        return False
    return all(_is_local(str(address[0])) for _, address in found)
