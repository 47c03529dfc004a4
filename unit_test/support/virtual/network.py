"""`Network`: connections in memory, over links with a delay, a rate and cuts.

Each TCP socket becomes a Unix socket with an abstract name (unix(7)). Unlike TCP, such a socket
delivers bytes within `send`, and unlike a mock it has a descriptor for epoll and for the C code. A
client is connected to the network, which carries the bytes to a second connection with the server.

A socket that does not block gets EAGAIN until its handshake would be over, and a reset arrives as
the end of the stream. Tests of those parts of TCP need real sockets.
"""

import contextlib
import errno
import itertools
import os
import select
import socket
import uuid
import weakref
from collections import deque
from math import inf
from typing import NamedTuple

from libevrpc.net.addresses import format_address
from unit_test.support.virtual.scheduler import Scheduler, never
from unit_test.support.virtual.waits import replace

PACKET_BYTES = 64 * 1024
WINDOW_BYTES = 6 * 1024 * 1024
"""The most bytes on their way in one direction, like Linux's default limit in tcp_rmem."""


class Link:
    """The way between a server's address and all its clients. A test may change it at any time.

    Attributes:
        delay_s: how long bytes travel in each direction.
        bytes_per_s: the rate of each direction, which the connections share.
        packet_s: on a slow link, packets are so short that one takes this long. A test that
            transfers for minutes saves time with longer ones.
        connections: how many have been made.
    """

    __slots__ = (
        "bytes_per_s",
        "connections",
        "delay_s",
        "free_at_s",
        "is_cut",
        "packet_s",
        "pipes",
    )

    def __init__(self) -> None:
        self.delay_s = 0.0
        self.bytes_per_s = inf
        self.packet_s = 0.01
        self.connections = 0
        self.is_cut = False
        self.free_at_s = {"to server": 0.0, "to client": 0.0}
        self.pipes: list[_Pipe] = []

    def cut(self) -> None:
        """Let nothing pass, and notify neither end."""
        self.is_cut = True

    def mend(self) -> None:
        """End a cut. The bytes that were held back arrive, as after TCP's retransmissions."""
        self.is_cut = False

    def disconnect(self) -> None:
        """End the open connections at both ends, and lose the bytes that are on their way."""
        while self.pipes:
            self.pipes.pop().source.close()


class _Packet(NamedTuple):
    arrives_s: float
    data: bytes  # empty: the end of the stream


class _Pipe:
    """One direction of one connection."""

    def __init__(self, link: Link, direction: str, source, sink) -> None:
        self.source = source
        self._link = link
        self._direction = direction
        self._sink = sink
        self._packets: deque[_Packet] = deque()
        self._travelling_bytes = 0
        self._source_ended = False
        source.setblocking(False)

    def move(self, now_s: float, is_readable: bool) -> float:
        """Deliver or take one packet; return when there may be more to do."""
        arrives_s = self._packets[0].arrives_s if self._packets else inf
        try:
            if arrives_s <= now_s:
                self._deliver()
                return now_s
        except BlockingIOError:  # the receiver does not read, so the sender has to wait too
            return inf
        if self._source_ended or self._travelling_bytes >= WINDOW_BYTES:
            return arrives_s
        free_at_s = self._link.free_at_s[self._direction]
        if free_at_s > now_s:
            return min(free_at_s, arrives_s)
        if not is_readable:
            return arrives_s
        self._take(now_s)
        return now_s

    def _take(self, now_s: float) -> None:
        link = self._link
        try:
            data = self.source.recv(
                max(1, int(min(PACKET_BYTES, link.bytes_per_s * link.packet_s)))
            )
        except ConnectionResetError:
            data = b""
        sent_s = now_s + len(data) / link.bytes_per_s
        link.free_at_s[self._direction] = sent_s
        self._packets.append(_Packet(sent_s + link.delay_s, data))
        self._travelling_bytes += len(data)
        self._source_ended = not data
        link.pipes.remove(self)  # the other connections send their packets first
        link.pipes.append(self)

    def _deliver(self) -> None:
        arrives_s, data = self._packets[0]
        sent = len(data)
        try:
            if data:
                sent = self._sink.send(data)
            else:
                self._sink.shutdown(socket.SHUT_WR)
        except ConnectionError:  # the receiver has closed, so the sender's next write fails
            self.source.shutdown(socket.SHUT_RD)
        self._travelling_bytes -= sent
        self._packets.popleft()
        if sent < len(data):
            self._packets.appendleft(_Packet(arrives_s, data[sent:]))


class Network:
    """Replaces TCP for the threads of a scheduler. `links` has a link for each listener."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.links: dict[str, Link] = {}
        self._scheduler = scheduler
        self._prefix = f"\0{uuid.uuid4()} ".encode()
        self._ports = itertools.count(2001)
        self._dialled_s = weakref.WeakKeyDictionary()  # of the sockets that do not block
        self._sources = select.epoll()  # Most sockets are idle, so one call checks them all.
        scheduler.move_bytes = self._move_bytes

    def install(self, patch) -> None:
        """Replace the methods of sockets that take or return addresses."""
        replace(patch, socket.socket, "__init__", _create)
        replace(patch, socket.socket, "setsockopt", _set_option)
        replace(patch, socket.socket, "bind", self._bind)
        replace(patch, socket.socket, "listen", self._listen)
        replace(patch, socket.socket, "accept", self._accept)
        replace(patch, socket.socket, "connect", self._connect)
        replace(patch, socket.socket, "connect_ex", _connect_ex)
        for name in ("getsockname", "getpeername"):
            replace(patch, socket.socket, name, lambda get, sock: self._address_of(get(sock)))

    def close(self) -> None:
        for link in self.links.values():
            link.disconnect()
        self._sources.close()

    def _move_bytes(self) -> float:
        pipes = [pipe for link in self.links.values() if not link.is_cut for pipe in link.pipes]
        now_s, readable = self._scheduler.now_s, dict(self._sources.poll(0))
        moved = [pipe.move(now_s, pipe.source.fileno() in readable) for pipe in pipes]
        return min(moved, default=inf)

    def _name_of(self, address, suffix=""):
        """Return the abstract name of an address; `suffix` lets a second socket have it."""
        host, port, *_ = address
        return self._prefix + f"{host} {port} {suffix}".encode()

    def _address_of(self, name):
        if not isinstance(name, bytes) or not name.startswith(self._prefix):
            return name
        _, host, port, _ = name.decode().split(" ")
        return host, int(port)

    def _bind(self, bind, sock, address):
        if isinstance(address, tuple) and sock.family == socket.AF_UNIX:
            address = self._name_of((address[0], address[1] or next(self._ports)))
        bind(sock, address)

    def _listen(self, listen, sock, *backlog):
        listen(sock, *backlog)
        if isinstance(address := sock.getsockname(), tuple):
            self.links.setdefault(format_address(*address), Link())

    def _accept(self, accept, listener):
        sock, name = accept(listener)
        return sock, self._address_of(name)

    def _connect(self, connect, sock, address):
        if not (isinstance(address, tuple) and sock.family == socket.AF_UNIX):
            connect(sock, address)
            return
        link = self.links.get(format_address(*address[:2])) or Link()
        if sock.gettimeout() != 0:
            self._wait_for_handshake(link, sock.gettimeout() or inf)
        else:
            now_s = self._scheduler.now_s
            if link.is_cut or now_s < self._dialled_s.setdefault(sock, now_s) + 2 * link.delay_s:
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        port = next(self._ports)
        sock.bind(("127.0.0.1", port))
        with contextlib.ExitStack() as on_error:
            server_side = on_error.enter_context(socket.socket(socket.AF_UNIX))
            server_side.setblocking(False)
            server_side.bind(self._name_of(sock.getsockname(), "network"))
            connect(server_side, self._name_of(address))
            on_error.pop_all()
        with socket.socket(socket.AF_UNIX) as listener:
            listener.setblocking(False)
            listener.bind(self._name_of(address, port))
            listener.listen()
            connect(sock, self._name_of(address, port))
            client_side, _ = listener.accept()
        link.connections += 1
        for side in (client_side, server_side):
            self._sources.register(side, select.EPOLLIN)
        link.pipes.append(_Pipe(link, "to server", client_side, server_side))
        link.pipes.append(_Pipe(link, "to client", server_side, client_side))

    def _wait_for_handshake(self, link: Link, timeout_s: float) -> None:
        scheduler = self._scheduler
        until_s = scheduler.now_s + timeout_s
        scheduler.wait(lambda: not link.is_cut, timeout_s)
        scheduler.wait(never, min(2 * link.delay_s, until_s - scheduler.now_s))
        if scheduler.now_s >= until_s:
            raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))


def _create(create, sock, family=-1, type=-1, proto=-1, fileno=None):
    is_ip = family in (-1, socket.AF_INET, socket.AF_INET6)
    if fileno is None and is_ip and type in (-1, socket.SOCK_STREAM):
        create(sock, socket.AF_UNIX)
    else:
        create(sock, family, type, proto, fileno)


def _set_option(set_option, sock, level, *args):
    if level == socket.SOL_SOCKET:
        set_option(sock, level, *args)


def _connect_ex(_, sock, address):
    try:
        sock.connect(address)
    except OSError as error:
        return error.errno
    return 0
