"""Look up host names, each on a short-lived thread of its own.

The system's resolver cannot be interrupted and may take half a minute: getaddrinfo(3) waits for
`timeout` times `attempts` of resolv.conf(5), for each name server and each search domain. So no
thread with other work calls it, and a thread that needs the answer waits for a limited time.
"""

import contextlib
import errno
import socket
import threading
from collections.abc import Callable, Sequence
from typing import Any

from libevrpc.clock import monotonic_s
from libevrpc.net.addresses import Endpoint
from libevrpc.system import system

LOCALHOST = "localhost"
ADDRESSES_MAX = 16
"""Most addresses that are used of a name which stands for one host."""
NO_UNIX_SOCKETS = "Python has no Unix sockets on this system; use 127.0.0.1:PORT"
LOOKUPS_MAX = 32
"""Most look-ups of `resolve` at once. One more fails, so that threads do not pile up."""
INVALID_NAME = "not a valid host name"
"""The error of a name that no later look-up can find either."""

Address = tuple[socket.AddressFamily, Any]
"""What a socket connects to: its family, and the address as that family writes it."""

_resolving = threading.BoundedSemaphore(LOOKUPS_MAX)


def _in_child() -> None:
    """Replace the semaphore: the parent's look-ups do not run here, and one may hold its lock."""
    global _resolving
    _resolving = threading.BoundedSemaphore(LOOKUPS_MAX)


system.after_fork(_in_child)


def loopbacks(port: int) -> list[Address]:
    """Return both loopback addresses, or only that of IPv4 if the machine lacks the other."""
    found: list[Address] = [(socket.AF_INET, ("127.0.0.1", port))]
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET6) as sock:
        sock.bind(("::1", 0))
        found.append((socket.AF_INET6, ("::1", port, 0, 0)))
    return found


def with_loopbacks(endpoint: Endpoint, look_up: Callable[[], Sequence[Address]]) -> list[Address]:
    """Return what `look_up` finds for an endpoint; for `localhost`, followed by `loopbacks`.

    grpcio's resolver gives both whatever the hosts file says (`file_lookup` in ares_getaddrinfo.c
    of c-ares, after RFC 6761, 6.3). Many containers list only 127.0.0.1 there.
    """
    if endpoint.host != LOCALHOST:
        return list(look_up())
    found: Sequence[Address] = ()
    with contextlib.suppress(OSError):
        found = look_up()
    return list(dict.fromkeys((*found, *loopbacks(endpoint.port))))


def ask_system(host: str, port: int, family: int) -> list[Address]:
    """Return the addresses of a name, the system's preferred one first. Blocks without a limit."""
    found = socket.getaddrinfo(host, port, family=family, type=socket.SOCK_STREAM)
    return [(its_family, address) for its_family, _, _, _, address in found]


class Lookup:
    """Resolves one name. Thread-safe; the results are valid once `done` is set.

    Args:
        host: the name.
        on_done: called after `done` was set, usually on the thread of the look-up.
        port: the port in each of `socket_addresses`.
        family: the kind of addresses to ask for.
        addresses_max: further addresses are dropped; None keeps all.

    Attributes:
        socket_addresses: each once, in the resolver's order; empty if there are none.
        error: why there are none, else "".
    """

    def __init__(
        self,
        host: str,
        on_done: Callable[[], object] = lambda: None,
        *,
        port: int = 0,
        family: int = socket.AF_UNSPEC,
        addresses_max: int | None = ADDRESSES_MAX,
    ) -> None:
        self.host = host
        self.began_s = monotonic_s()
        self.done = threading.Event()
        self.socket_addresses: Sequence[Address] = ()
        self.error = ""
        self._on_done = on_done
        self._thread = threading.Thread(
            target=self._run,
            args=(port, family, addresses_max),
            name=f"libevrpc-resolve-{host}",
            daemon=True,
        )

    def start(self) -> None:
        """Start the thread that calls the system's resolver. Once."""
        try:
            self._thread.start()
        except RuntimeError as exc:  # The system allows no more threads.
            self.error = str(exc)
            self._finish()

    @property
    def running(self) -> bool:
        """Whether the thread may still call `on_done`."""
        return self._thread.is_alive()

    @property
    def addresses(self) -> tuple[str, ...]:
        """The IP addresses in `socket_addresses`, each once."""
        return tuple(dict.fromkeys(address[0] for _, address in self.socket_addresses))

    def wait(self, within_s: float) -> tuple[str, ...]:
        """Return `addresses`; wait until `within_s` after the start of the look-up at most."""
        self.done.wait(max(0.0, self.began_s + within_s - monotonic_s()))
        return self.addresses

    def _run(self, port: int, family: int, addresses_max: int | None) -> None:
        try:
            found = ask_system(self.host, port, family)
        except OSError as exc:
            self.error = exc.strerror or str(exc)
        except UnicodeError:  # The IDNA codec refuses a part of a name that is empty or too long.
            self.error = INVALID_NAME
        else:
            self.socket_addresses = list(dict.fromkeys(found))[:addresses_max]
        finally:
            self._finish()

    def _finish(self) -> None:
        if not self.socket_addresses and not self.error:
            self.error = "it has no address"
        self.done.set()
        self._on_done()


def numeric_address(endpoint: Endpoint) -> Address | None:
    """Return the address of an endpoint that needs no look-up; None if it has a name."""
    if endpoint.path:
        return (system.unix_family, endpoint.path) if system.has_unix_sockets else None
    # getaddrinfo imports Python's codec of IDNA at its first use, even for a number.
    with contextlib.suppress(OSError, ValueError):
        socket.inet_pton(socket.AF_INET, endpoint.host)
        return socket.AF_INET, (endpoint.host, endpoint.port)
    try:
        found = socket.getaddrinfo(
            endpoint.host, endpoint.port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
        )
    except socket.gaierror, UnicodeError:
        return None
    family, _, _, _, address = found[0]
    return family, address


def resolve(endpoint: Endpoint, timeout_s: float) -> Sequence[Address]:
    """Return the addresses of an endpoint, the best first. Blocks for at most `timeout_s`.

    After that time, the thread of the look-up is left to end by itself.

    Raises:
        OSError: there is no address, or no answer in time.
    """
    if endpoint.path and not system.has_unix_sockets:
        raise OSError(errno.EAFNOSUPPORT, NO_UNIX_SOCKETS)
    numeric = numeric_address(endpoint)
    if numeric is not None:
        return [numeric]
    resolving = _resolving
    if not resolving.acquire(blocking=False):
        raise OSError(errno.EAGAIN, f"{LOOKUPS_MAX} names are being resolved already")
    answered = threading.Event()

    def on_done() -> None:
        resolving.release()  # This comes first, since the caller may resolve another name at once.
        answered.set()

    lookup = Lookup(endpoint.host, on_done, port=endpoint.port)
    lookup.start()
    if not answered.wait(timeout_s):
        raise OSError(errno.ETIMEDOUT, f"no answer within {timeout_s:g} s")
    if lookup.error:
        raise OSError(errno.EADDRNOTAVAIL, lookup.error)
    return lookup.socket_addresses
