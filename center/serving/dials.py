"""Test whether a server has ended, by a connection to its port.

A center connects only to the host that a report came from. Otherwise, any program that may report
could have the center probe ports of other machines, and read the result from the map.
"""

import errno
import ipaddress
import socket
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from center.core.events import DialOutcome, DialResult
from center.lookup import Names
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import Endpoint, host_of, parse_endpoint
from libevrpc.observe.failures import get_logger
from libevrpc.system import system

log = get_logger(__name__)

DIAL_THREADS_MAX = 8
DIAL_TIMEOUT_S = 0.3
"""How long a port may take to answer; a running machine refuses at once."""
HOLD_S = 0.1
"""A server is alive if the connection stays open for this long. A process that is ending may still
accept a connection, and reset it."""
PATIENT_S = 1.5
"""The same while few dials are under way. Linux closes the descriptors of a killed process from the
highest down, so its listening socket is often the last, and on a busy machine late."""
PATIENT_MAX = 4
"""Most dials that hold the connection for so long at once; the other threads serve the rest."""
TRIES_MAX = 3
"""A port that accepts and closes the connection so often belongs to a running server."""
NAMES_MAX = 16
"""Most names of servers that are resolved at once; a dial to a further one proves nothing."""
NAME_S = 0.5
"""How long a dial waits for the addresses of a name, since it occupies a thread."""
REPORTERS_MAX = 10_000
"""Most servers whose reporter is remembered, in each of two generations."""
_REFUSED = (errno.ECONNREFUSED, errno.ENOENT)


class Dials:
    """Connect to servers on a few threads; the node limits how many dials wait. Thread-safe.

    Args:
        on_result: called with each result, on the thread of the dial.
    """

    def __init__(self, on_result: Callable[[DialResult], object]) -> None:
        self._on_result = on_result
        self._pool = ThreadPoolExecutor(DIAL_THREADS_MAX, thread_name_prefix="center-dial")
        self._patient = threading.BoundedSemaphore(PATIENT_MAX)
        self._names = Names(NAMES_MAX, NAME_S)
        self._reporters: dict[str, str] = {}
        self._older: dict[str, str] = {}

    def note_reporter(self, address: str, peer: str) -> None:
        """Note that the last report of `address` came on a connection from host:port `peer`."""
        reporters = self._reporters
        if address not in reporters and len(reporters) >= REPORTERS_MAX:
            self._older, self._reporters = reporters, {}
            reporters = self._reporters
        reporters[address] = peer

    def dial(self, address: str, session: str = "") -> None:
        """Connect once, soon. An address that may not be dialled has the result TIMEOUT."""
        self._pool.submit(self._dial, address, session)

    def close(self) -> None:
        """Drop the dials that wait and end the threads. Once."""
        self._pool.shutdown(wait=True, cancel_futures=True)

    def _dial(self, address: str, session: str) -> None:
        peer = self._reporters.get(address) or self._older.get(address, "")
        reporter = host_of(peer)
        patient = self._patient.acquire(blocking=False)
        try:
            endpoint = parse_endpoint(address)
            hosts = () if endpoint.path else self._names.addresses(endpoint.host)
            outcome = dial(endpoint, reporter, PATIENT_S if patient else HOLD_S, hosts)
        except (ConfigError, OSError) as exc:  # OSError: too many open files
            log.warning("cannot dial %s: %s", address, exc)
            outcome = DialOutcome.TIMEOUT
        finally:
            if patient:
                self._patient.release()
        log.debug("dialled address=%s outcome=%s", address, outcome.value)
        self._on_result(DialResult(address, outcome, session))


def dial(
    endpoint: Endpoint, reporter: str, hold_s: float = HOLD_S, hosts: Sequence[str] = ()
) -> DialOutcome:
    """Connect to the port of a server; only a refusal proves that the server has ended.

    Blocks for TRIES_MAX times DIAL_TIMEOUT_S and `hold_s` at most, for each of two addresses.

    Args:
        endpoint: the address that the server reported.
        reporter: the host from which it reported; no other host is dialled.
        hold_s: a server is alive if the connection stays open for this long.
        hosts: the addresses of the endpoint's host, if that is a name.
    """
    if endpoint.path:  # a socket in the file system of this machine
        local = same_host(reporter, "127.0.0.1") and system.has_unix_sockets
        return (
            _dial_often(system.unix_family, endpoint.path, hold_s) if local else DialOutcome.TIMEOUT
        )
    own = [host for host in hosts or (endpoint.host,) if same_host(host, reporter)]
    outcomes = {_dial_often(*_socket_address(host, endpoint.port), hold_s) for host in own[:2]}
    return outcomes.pop() if len(outcomes) == 1 else DialOutcome.TIMEOUT


def _socket_address(host: str, port: int) -> tuple[socket.AddressFamily, Any]:
    """Return the family of a numeric address, and the argument of `connect`."""
    kind, flags = socket.SOCK_STREAM, socket.AI_NUMERICHOST
    family, _, _, _, address = socket.getaddrinfo(host, port, type=kind, flags=flags)[0]
    return family, address


def same_host(one: str, other: str) -> bool:
    """Return whether two IP addresses belong to one host: they are equal, or both are loopback.

    IPv4 addresses may be written in IPv6 form. For names and empty texts the result is False.
    """
    first, second = _plain(one), _plain(other)
    if first is None or second is None or first.is_unspecified:
        return False
    return first == second or (first.is_loopback and second.is_loopback)


def _plain(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def _dial_often(family: socket.AddressFamily, address: Any, hold_s: float) -> DialOutcome:
    """Connect again while the port accepts and closes the connection at once."""
    for _ in range(TRIES_MAX):
        outcome = _dial_once(family, address, hold_s)
        if outcome is not None:
            return outcome
    return DialOutcome.ACCEPTED


def _dial_once(family: socket.AddressFamily, address: Any, hold_s: float) -> DialOutcome | None:
    """Connect once; None: the connection was accepted and closed at once."""
    with socket.socket(family, socket.SOCK_STREAM) as sock:
        sock.settimeout(DIAL_TIMEOUT_S)
        address = system.prepare_connect(sock, address)
        try:
            sock.connect(address)
        except ConnectionResetError:
            return None  # accepted, and reset before `connect` returned
        except OSError as exc:
            return DialOutcome.REFUSED if exc.errno in _REFUSED else DialOutcome.TIMEOUT
        # The system may give the free port that is dialled to the dialling socket itself. Not
        # compared by the peer's name: a connection that was reset has none.
        if family != system.unix_family and sock.getsockname() == address:
            return DialOutcome.REFUSED
        sock.settimeout(hold_s)
        try:
            return None if not sock.recv(1) else DialOutcome.ACCEPTED
        except TimeoutError:
            return DialOutcome.ACCEPTED
        except OSError:
            return None
