"""Listening sockets: bind them, and accept connections on the dispatch thread of a server."""

import contextlib
import errno
import ipaddress
import logging
import os
import socket
import stat
from collections.abc import Callable, Sequence
from typing import Any

from libevrpc.errors import ConfigError
from libevrpc.net.addresses import Endpoint, format_address, is_host_name
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.resolver import NO_UNIX_SOCKETS, Address, with_loopbacks
from libevrpc.net.transport import tune_socket
from libevrpc.system import system
from libevrpc.system.polling import READ

log = logging.getLogger(__name__)

BACKLOG = 1024
"""Connections that the kernel keeps until they are accepted."""
ACCEPTS_PER_TURN_MAX = 256
"""Connections accepted before other descriptors have their turn."""
PAUSE_S = 0.1
"""How long no connection is accepted after the process ran out of descriptors."""
YIELD_S = 0.002
"""How long a waiting connection is left to the other processes that share the socket."""
HANDSHAKE_S = 0.005
"""How long a closing listener waits for the TCP handshakes that have begun: a round trip within a
data center. On loopback they take no time."""
FREE_PORTS_TRIED_MAX = 16
"""How many free ports of a name's first address are tried at its other addresses."""
_LACKING = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""The machine does not have the address, or no address of its family."""
_OUT_OF_RESOURCES = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)

Prepare = Callable[[socket.socket, Endpoint], object]
"""Prepares a socket that is bound for an endpoint, before it listens."""


def bind_endpoints(
    endpoints: Sequence[Endpoint],
    prepare: Prepare,
    *,
    reuse_port: bool = False,
    both_loopbacks: bool = False,
) -> list[tuple[socket.socket, Endpoint]]:
    """Return listening sockets, in the order of their endpoints: one for each address of a name.

    With port 0 all addresses of a name get the same free port. `[::]` takes IPv4 too, unless
    another socket has the port there. With `reuse_port`, other sockets may share the ports.
    With `both_loopbacks`, `localhost` has both loopback addresses; see `with_loopbacks`.

    Raises:
        ConfigError: an address cannot be listened on; the text has the reason. Exceptions of
            `prepare` are passed on.
    """
    bound: dict[int, list[socket.socket]] = {}
    # An address may be listed by itself and also be part of a name or of `[::]`. The narrow ones
    # are bound first, so that such an address gets the socket of its own entry.
    order = sorted(range(len(endpoints)), key=lambda each: _breadth(endpoints[each]))
    try:
        for position in order:
            endpoint = endpoints[position]
            if endpoint.path:
                bound[position] = [_bind_unix(endpoint, prepare)]
            else:
                ours = any(endpoints[each].port == endpoint.port for each in bound)
                hosts = _addresses_of(endpoint, both_loopbacks)
                bound[position] = _bind_host(endpoint, hosts, prepare, ours=ours, reuse=reuse_port)
    except BaseException:
        for position, sockets in bound.items():
            for sock in sockets:
                unbind(sock, endpoints[position])
        raise
    return [(sock, endpoints[position]) for position in sorted(bound) for sock in bound[position]]


def _breadth(endpoint: Endpoint) -> int:
    """Order an address before a name, which may have several, and a name before `[::]`."""
    return 2 if endpoint.host == "::" else int(is_host_name(endpoint.host))


def _addresses_of(endpoint: Endpoint, both_loopbacks: bool) -> list[Address]:
    """Return the addresses to listen on, each once; raise ConfigError if the name has none."""

    def look_up() -> list[Address]:
        found = socket.getaddrinfo(
            endpoint.host, endpoint.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
        return list(dict.fromkeys((family, address) for family, _, _, _, address in found))

    try:
        return with_loopbacks(endpoint, look_up) if both_loopbacks else look_up()
    except socket.gaierror as exc:
        text = f"cannot listen on {endpoint.address}: {endpoint.host}: {exc.strerror}"
        raise ConfigError(text) from None


def _bind_host(
    endpoint: Endpoint, hosts: Sequence[Address], prepare: Prepare, *, ours: bool, reuse: bool
) -> list[socket.socket]:
    """Return a listening socket for each address. `ours`: this call has bound that port already."""
    tries = 1 if endpoint.port else FREE_PORTS_TRIED_MAX
    while True:
        tries -= 1
        try:
            return _bind_all(endpoint, hosts, prepare, ours=ours, reuse=reuse)
        except OSError as exc:
            if not tries or exc.errno != errno.EADDRINUSE:
                raise listen_error(endpoint, exc) from None


def _bind_all(
    endpoint: Endpoint,
    hosts: Sequence[tuple[int, Any]],
    prepare: Prepare,
    *,
    ours: bool,
    reuse: bool,
) -> list[socket.socket]:
    """Return a listening socket for each address, with the port that the first one gets.

    Raises:
        OSError: no address can be listened on; or the free port of the first is taken at another.
    """
    sockets: list[socket.socket] = []
    left_out: list[tuple[str, OSError]] = []
    port = endpoint.port
    try:
        for family, address in hosts:
            at = (address[0], port, *address[2:])
            try:
                sockets.append(_bind(endpoint, family, at, prepare, ours=ours, reuse=reuse))
                port = sockets[0].getsockname()[1]
            except OSError as exc:
                taken = exc.errno == errno.EADDRINUSE and endpoint.port and (sockets or ours)
                if not taken and exc.errno not in _LACKING:
                    raise
                left_out.append((format_address(address[0], port), exc))
        if not sockets:
            raise left_out[0][1]
    except BaseException:
        for sock in sockets:
            sock.close()
        raise
    for where, failure in left_out:
        level = logging.INFO if ours or failure.errno in _LACKING else logging.WARNING
        text = "not listening on %s, an address of %s: %s"
        log.log(level, text, where, endpoint.host, failure.strerror)
    return sockets


def _bind(
    endpoint: Endpoint, family: int, address: Any, prepare: Prepare, *, ours: bool, reuse: bool
) -> socket.socket:
    def allow_reuse() -> None:
        system.allow_rebind(sock)
        if shares:
            system.share_port(sock)

    def bind() -> None:
        if address[1] and not shares and system.overlaps_listener(sock, address):
            raise OSError(errno.EADDRINUSE, system.error_text(errno.EADDRINUSE))
        sock.bind(address)

    every = address[0] == "::"
    shares = reuse and system.shares_ports
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        # Not yet for port 0: Linux would count the ports that other programs share as free, and
        # macOS those that they have at an overlapping address (in_pcbbind, bsd/netinet/in_pcb.c).
        if endpoint.port:
            allow_reuse()
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not every)
        try:
            bind()
        except OSError as exc:
            if not every or exc.errno != errno.EADDRINUSE:
                raise
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            bind()
            if not ours:
                text = "listening on %s for IPv6 alone: another socket has its port for IPv4"
                log.warning(text, endpoint.address)
        if not endpoint.port:
            allow_reuse()
        _listen(sock, endpoint, prepare)
    except BaseException:
        sock.close()
        raise
    return sock


def _listen(sock: socket.socket, endpoint: Endpoint, prepare: Prepare) -> None:
    prepare(sock, endpoint)
    sock.listen(BACKLOG)
    sock.setblocking(False)


def _bind_unix(endpoint: Endpoint, prepare: Prepare) -> socket.socket:
    if not system.has_unix_sockets:
        raise ConfigError(f"cannot listen on {endpoint.address}: {NO_UNIX_SOCKETS}")
    sock = socket.socket(system.unix_family, socket.SOCK_STREAM)
    try:
        _remove_stale(endpoint.path)
        sock.bind(endpoint.path)
        _listen(sock, endpoint, prepare)
    except OSError as exc:
        sock.close()
        raise listen_error(endpoint, exc) from None
    return sock


def _remove_stale(path: str) -> None:
    """Remove a socket file without a listener; a socket in use and other files stay."""
    try:
        if not stat.S_ISSOCK(os.stat(path).st_mode):
            return
    except FileNotFoundError:
        return
    with socket.socket(system.unix_family, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)  # or a listener with a full queue would make this block
        if probe.connect_ex(path) == errno.ECONNREFUSED:
            os.unlink(path)


def is_loopback(host: str) -> bool:
    """Return True for a loopback address, and for a path (empty)."""
    return not host or ipaddress.ip_address(host).is_loopback


def unbind(sock: socket.socket, endpoint: Endpoint) -> None:
    """Stop listening: close what `bind_endpoints` made, and remove its file."""
    sock.close()
    if endpoint.path:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(endpoint.path)


def listen_error(endpoint: Endpoint, exc: OSError) -> ConfigError:
    """Return the error for a failed bind, with what to do about it."""
    hint = ""
    if exc.errno == errno.EADDRINUSE:
        hint = "; this or another process listens there: choose another port, or 0 for a free one"
        if endpoint.path:
            hint = (
                "; another process or file is there, or a socket of this process:"
                " choose another path"
            )
    elif exc.errno == errno.EADDRNOTAVAIL:
        hint = "; no interface of this machine has that address"
    elif exc.errno == errno.EACCES:
        hint = "; ports below 1024 and folders of other users need more rights"
    return ConfigError(f"cannot listen on {endpoint.address}: {exc.strerror}{hint}")


class Listener:
    """Accepts the connections of one listening socket. Loop thread only.

    Args:
        sock: bound and listening; the listener closes it.
        loop: the loop of the dispatch thread.
        on_accept: called with each connected, tuned socket and its peer's address; owns the socket.
        may_accept: if other processes share the socket: returns False to leave a connection to
            them.
    """

    __slots__ = ("_closed", "_endpoint", "_loop", "_may_accept", "_on_accept", "_sock")

    def __init__(
        self,
        sock: socket.socket,
        endpoint: Endpoint,
        loop: EventLoop,
        on_accept: Callable[[socket.socket, str], object],
        may_accept: Callable[[], bool] | None = None,
    ) -> None:
        self._may_accept = may_accept
        self._sock = sock
        self._endpoint = endpoint
        self._loop = loop
        self._on_accept = on_accept
        self._closed = False

    def start(self) -> None:
        """Accept from now on."""
        self._loop.watch(self._sock.fileno(), READ, self)

    def on_readable(self) -> None:
        """Accept the waiting connections, up to a limit for each turn. Called by the loop."""
        if self._may_accept is None:
            self._accept(ACCEPTS_PER_TURN_MAX)
        elif self._may_accept():
            self._accept(1)
        else:
            self._pause(YIELD_S)

    def _accept(self, count: int) -> None:
        for _ in range(count):
            try:
                sock, peer = self._sock.accept()
            except BlockingIOError:
                return
            except OSError as exc:
                if exc.errno in _OUT_OF_RESOURCES:
                    log.error("cannot accept: %s; trying again in %g s", exc.strerror, PAUSE_S)
                    self._pause(PAUSE_S)
                    return
                log.info("connection lost before it was accepted: %s", exc.strerror)
                continue
            try:
                tune_socket(sock)
            except OSError as exc:  # it was reset meanwhile
                log.info("connection lost before it was served: %s", exc.strerror)
                sock.close()
                continue
            self._on_accept(sock, self._peer_text(peer))

    def on_writable(self) -> None:
        """Do nothing: a listening socket is never writable, and `accept` reports errors."""

    def prepare_close(self) -> float:
        """Let no further handshake begin; return how long those that have begun may take.

        A connection that is made between the last `accept` and `close` would be reset, when a proxy
        has sent its request already and so must not repeat it. If its SYN is ignored instead, the
        client sends it again after a second, is refused, and can go to another server.
        """
        is_own_port = self._may_accept is None and self._sock.family != system.unix_family
        if is_own_port and system.ignore_new_connections(self._sock):
            return 0.0 if is_loopback(self._sock.getsockname()[0]) else HANDSHAKE_S
        return 0.0

    def close(self) -> None:
        """Accept what the kernel has queued, then stop listening."""
        if self._closed:
            return
        self._accept(BACKLOG)  # or clients would lose requests that they have sent already
        self._closed = True
        self._loop.unwatch(self._sock.fileno())
        if self._may_accept is None:
            unbind(self._sock, self._endpoint)
        else:
            self._sock.close()  # other processes still need its file

    def abandon(self) -> None:
        """Close the descriptor only: in a forked child, whose parent goes on listening."""
        self._closed = True
        self._sock.close()

    def _pause(self, pause_s: float) -> None:
        self._loop.unwatch(self._sock.fileno())
        self._loop.call_at(self._loop.now_s + pause_s, self._resume)

    def _resume(self) -> None:
        if not self._closed:
            self.start()

    def _peer_text(self, peer: object) -> str:
        if isinstance(peer, tuple) and len(peer) >= 2:
            # An IPv4 peer of `[::]` has this prefix (RFC 4291, 2.5.5.2).
            host = str(peer[0]).removeprefix("::ffff:")
            return format_address(host, int(peer[1]))
        return f"peer of {self._endpoint.address}"


def port_of(sock: socket.socket) -> int | str:
    """Return the port of a socket's own end, or the path of a Unix socket; 0 if it is closed."""
    try:
        name = sock.getsockname()
    except OSError:
        return 0
    return int(name[1]) if isinstance(name, tuple) else str(name)
