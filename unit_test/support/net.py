"""Ports that are free, and socket pairs."""

import itertools
import socket
from collections.abc import Iterator

import pytest
from launch.process import closed_address, closed_port, free_ports

__all__ = ["dead_address", "free_port", "free_ports", "socket_pair"]

closed_port()  # held from here on: no test leaves its socket behind
_dead = itertools.count()


def free_port(host: str = "127.0.0.1") -> int:
    """Return a TCP port that was free a moment ago.

    For programs that need their port in advance; prefer port 0 otherwise. Where
    connections are to be refused, `dead_address` is right: another program may listen here.
    """
    return free_ports(1, host)[0]


def dead_address() -> str:
    """Return another host:port of loopback that refuses connections, as no other program's does."""
    return closed_address(next(_dead))


@pytest.fixture
def socket_pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    """Give two connected non-blocking sockets, closed after the test."""
    left, right = socket.socketpair()
    with left, right:
        left.setblocking(False)
        right.setblocking(False)
        yield left, right
