"""Resolve the names that a center listens on, and those of the servers that it dials."""

import errno
import ipaddress
import socket
import threading
from collections.abc import Callable, Sequence

from libevrpc.clock import monotonic_s
from libevrpc.net.resolver import INVALID_NAME, Lookup
from libevrpc.observe.failures import get_logger

log = get_logger(__name__)

OWN_NAME_S = 10.0
"""How long a center waits for the addresses of names when it starts, above all for its own."""
APPEAR_S = 60.0
"""How long it waits for its own name to appear in DNS. The name of a new pod may be missing, or
have the address of the pod before it, for as long as a resolver caches its answers."""
ASK_AGAIN_S = 0.5
POLL_S = 0.05

Pause = Callable[[float], object]
"""Waits for so many seconds; it raises an exception to end the start of the center."""


def is_numeric(host: str) -> bool:
    """Return whether `host` is an IPv4 or IPv6 address, which needs no resolver."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def own_addresses(host: str) -> tuple[str, ...]:
    """Return what to bind to in order to listen on `host`. Blocks for up to `OWN_NAME_S`.

    An address, the name of a network interface and * can be bound to as they are.

    Raises:
        OSError: the name has no address, or none in time.
    """
    if _needs_no_lookup(host):
        return (host,)
    lookup = Lookup(host)
    lookup.start()
    found = lookup.wait(OWN_NAME_S)
    if not found:
        reason = lookup.error or f"no answer within {OWN_NAME_S:g} s"
        raise OSError(errno.EADDRNOTAVAIL, f"cannot resolve {host}: {reason}")
    return found


def _needs_no_lookup(host: str) -> bool:
    return is_numeric(host) or host == "*" or host in (name for _, name in socket.if_nameindex())


def await_own_name(hosts: Sequence[str], pause: Pause | None = None) -> None:
    """Wait until one of the names among `hosts` has an address of this machine, or for APPEAR_S.

    The caller then fails as it would have without waiting.
    """
    pause = pause or threading.Event().wait
    names = [host for host in hosts if not _needs_no_lookup(host)]
    until_s = monotonic_s() + APPEAR_S
    logged = False
    while monotonic_s() < until_s:
        lookups = [each for each in _look_up(names, pause) if each.error != INVALID_NAME]
        if not lookups or any(_can_bind(address) for each in lookups for address in each.addresses):
            return
        pause(ASK_AGAIN_S)
        if not logged:
            logged = True
            log.warning(
                "waiting up to %g s for this center's name to appear in DNS: %s",
                APPEAR_S,
                "; ".join(map(_why_not_own, lookups)),
            )


def _look_up(names: Sequence[str], pause: Pause) -> list[Lookup]:
    """Resolve all names at the same time, for up to OWN_NAME_S."""
    lookups = [Lookup(name) for name in names]
    for lookup in lookups:
        lookup.start()
    for lookup in lookups:
        while not lookup.done.wait(POLL_S) and monotonic_s() < lookup.began_s + OWN_NAME_S:
            pause(0.0)
    return lookups


def _can_bind(address: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as sock:
            sock.bind((address, 0))
    except OSError:
        return False
    return True


def _why_not_own(lookup: Lookup) -> str:
    if lookup.addresses:
        return f"{lookup.host} is {' and '.join(lookup.addresses)}, not this machine"
    return f"cannot resolve {lookup.host}: {lookup.error or 'no answer'}"


class Names:
    """Resolve names for threads that can wait for a while. Thread-safe.

    Threads that need the same name share a look-up. If the resolver does not answer, only the first
    of them waits for `within_s`.

    Args:
        names_max: most names that are resolved at once; a further one has no addresses.
        within_s: longest wait for an answer.
    """

    def __init__(self, names_max: int, within_s: float) -> None:
        self._names_max = names_max
        self._within_s = within_s
        self._lock = threading.Lock()  # for additions to `_lookups`
        self._lookups: dict[str, Lookup] = {}

    def addresses(self, host: str) -> tuple[str, ...]:
        """Return the numeric addresses of `host`; none if there is no answer in time."""
        if is_numeric(host):
            return (host,)
        with self._lock:
            lookup = self._lookups.get(host)
            if lookup is None:
                if len(self._lookups) >= self._names_max:
                    return ()
                lookup = self._lookups[host] = Lookup(host, lambda: self._lookups.pop(host, None))
                lookup.start()
        return lookup.wait(self._within_s)
