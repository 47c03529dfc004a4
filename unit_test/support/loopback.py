"""Tests connect to this machine alone, and ask no name server."""

import errno
import functools
import ipaddress
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

LOCAL_NAMES = ("", "localhost", socket.gethostname())
_outside: list[str] = []


def _guarded(connect: Callable[..., Any]) -> Callable[..., Any]:
    """Refuse connections to other hosts.

    The product may survive the refusal: `no_dial_outside` fails the test. A thread in a network
    namespace that a test has made is free: all hosts there are the test's own. Sockets of libzmq
    and of child processes are not seen.
    """

    @functools.wraps(connect)
    def guarded(sock: socket.socket, address: Any) -> Any:
        outside = isinstance(address, tuple) and not _is_here(str(address[0]))
        if outside and _network() == OUR_NETWORK:
            _outside.append(f"{address[0]}:{address[1]}")
            raise OSError(errno.ENETUNREACH, "tests connect to loopback only")
        return connect(sock, address)

    return guarded


def _known(look_up: Callable[..., Any]) -> Callable[..., Any]:
    """Resolve only the names of this host."""

    @functools.wraps(look_up)
    def known(host: str | bytes | None, *more: Any, **options: Any) -> Any:
        name = host.decode(errors="replace") if isinstance(host, bytes) else host
        if name is not None and name not in LOCAL_NAMES and _address(name) is None:
            raise socket.gaierror(socket.EAI_NONAME, "tests ask no name server")
        return look_up(host, *more, **options)

    return known


def _network() -> int:
    """Return the id of the thread's network namespace; 0 without /proc."""
    with suppress(OSError):
        return Path("/proc/thread-self/ns/net").stat().st_ino
    return 0


def _is_here(host: str) -> bool:
    address = _address(host)
    return host in LOCAL_NAMES if address is None else address.is_loopback


def _address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


OUR_NETWORK = _network()
for name in ("connect", "connect_ex"):
    setattr(socket.socket, name, _guarded(getattr(socket.socket, name)))
for name in ("getaddrinfo", "gethostbyname"):
    setattr(socket, name, _known(getattr(socket, name)))


@pytest.fixture(autouse=True)
def no_dial_outside() -> Iterator[None]:
    """Fail the test that connects to another host."""
    _outside.clear()
    yield
    if _outside:
        pytest.fail(f"connected to other hosts: {', '.join(_outside)}", pytrace=False)
