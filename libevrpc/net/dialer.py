"""Connect to an endpoint: look its name up, try its addresses, keep the time limits.

`dial` blocks; `dial_in_background` gives it a thread; `LoopDialer` opens many sockets to one
endpoint and needs a thread only to look its name up.

Each failure is an `OSError` whose `strerror` says what failed, without the endpoint's address.
"""

import contextlib
import errno
import math
import socket
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno
from libevrpc.net.addresses import Endpoint
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.resolver import Address, numeric_address, resolve, with_loopbacks
from libevrpc.net.timers import Timer
from libevrpc.net.transport import tune_socket
from libevrpc.system import system
from libevrpc.system.polling import WRITE

if TYPE_CHECKING:
    from libevrpc.net.proxy import HttpProxy

_NAME_KEPT_S = 5.0
"""How long a `LoopDialer` uses the address of a name without another look-up."""
_UNIX_RETRY_S = 0.005
"""How soon a connect is repeated after the listener's queue was full; only unix sockets need it."""

Secure = Callable[[socket.socket, Endpoint, float], socket.socket]
ProxyOf = Callable[[Endpoint], "HttpProxy | None"]
Outcome = socket.socket | OSError
"""A connected, tuned socket, or why there is none."""


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class DialOptions:
    """Time limits in seconds: for the look-up, for all addresses together, and for both.

    Attributes:
        secure: makes a TLS handshake within a further `connect_s`; returns the socket to use.
        proxy_of: returns the HTTP proxy of an endpoint, if it has one. Its tunnel may take a
            further `connect_s`. Only `dial` uses it.
        both_loopbacks: `localhost` has both loopback addresses; see `with_loopbacks`.
    """

    resolve_s: float
    connect_s: float
    both_s: float = math.inf
    secure: Secure | None = None
    proxy_of: ProxyOf | None = None
    both_loopbacks: bool = False


def dial(endpoint: Endpoint, times: DialOptions) -> socket.socket:
    """Return a connected, tuned socket. Blocks: any thread but a loop's.

    Raises:
        OSError: there is no connection.
    """
    proxy = None if times.proxy_of is None else times.proxy_of(endpoint)
    sock = _reach(endpoint, times) if proxy is None else _reach_through(proxy, endpoint, times)
    return sock if times.secure is None else times.secure(sock, endpoint, times.connect_s)


def _reach_through(proxy: HttpProxy, endpoint: Endpoint, times: DialOptions) -> socket.socket:
    """Return a tunnel to an endpoint. The proxy looks its name up."""
    try:
        with contextlib.ExitStack() as unless_open:
            sock = unless_open.enter_context(_reach(proxy.endpoint, times))
            proxy.tunnel(sock, endpoint, times.connect_s)
            unless_open.pop_all()
    except OSError as exc:
        raise OSError(exc.errno, f"proxy {proxy.endpoint.address}: {exc.strerror}") from None
    return sock


def _reach(endpoint: Endpoint, times: DialOptions) -> socket.socket:
    """Return a socket to the first address of an endpoint that accepts it."""
    by_s = monotonic_s() + times.both_s
    look_up = partial(resolve, endpoint, min(times.resolve_s, times.both_s))
    try:
        addresses = with_loopbacks(endpoint, look_up) if times.both_loopbacks else look_up()
    except OSError as exc:
        text = f"cannot resolve: {exc.strerror or exc}"
        raise OSError(Errno.FAILED_SOCKET, text) from None
    until_s = min(by_s, monotonic_s() + times.connect_s)
    number = errno.ETIMEDOUT
    for position, (family, address) in enumerate(addresses):
        left = len(addresses) - position
        share_s = (until_s - monotonic_s()) / left  # a dead address must not use up the rest
        if share_s <= 0.0:
            break
        try:
            return _connect(family, address, share_s)
        except OSError as exc:
            number = exc.errno or errno.ETIMEDOUT
    raise _cannot_connect(number)


def dial_in_background(
    endpoint: Endpoint, times: DialOptions, on_done: Callable[[Outcome], object]
) -> None:
    """Dial on a new thread, which then calls `on_done`. Any thread.

    If the system has no more threads, `on_done` is called at once.
    """

    def work() -> None:
        try:
            outcome: Outcome = dial(endpoint, times)
        except OSError as exc:
            outcome = exc.with_traceback(None)  # or it would keep this frame alive
        on_done(outcome)

    thread = threading.Thread(target=work, name=f"libevrpc-dial-{endpoint.address}", daemon=True)
    try:
        thread.start()
    except RuntimeError as exc:
        on_done(OSError(errno.EAGAIN, f"cannot dial: {exc}"))


def _connect(family: socket.AddressFamily, address: Any, timeout_s: float) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.settimeout(timeout_s)
        address = system.prepare_connect(sock, address)
        try:
            sock.connect(address)
        except TimeoutError:
            raise OSError(errno.ETIMEDOUT, system.error_text(errno.ETIMEDOUT)) from None
        if _is_own_peer(sock):
            raise OSError(errno.ECONNREFUSED, system.error_text(errno.ECONNREFUSED))
        tune_socket(sock)
    except BaseException:
        sock.close()
        raise
    return sock


def _cannot_connect(number: int) -> OSError:
    return OSError(number, f"cannot connect: {system.error_text(number)}")


def _is_own_peer(sock: socket.socket) -> bool:
    """Return True if the system gave a connecting socket the very port that it dials.

    Such a socket is connected to itself: no server is there, and none can listen on that port
    until the socket is closed.
    """
    try:
        return bool(sock.getsockname() == sock.getpeername())
    except OSError:  # it has been reset already
        return False


class LoopDialer:
    """Opens sockets to one endpoint on a loop, for protocols with a connection for each call.

    A numeric address needs no thread. A name is dialled in the background; the address that
    accepted is used again for a moment, so that a burst of calls takes one look-up and one thread.
    Loop thread only. The caller limits how many sockets are asked for at once.

    Attributes:
        last_errno: why the last attempt failed, while the dialer repeats it; 0: no such failure.
            Any thread may read it.
    """

    def __init__(self, endpoint: Endpoint, times: DialOptions, loop: EventLoop) -> None:
        self.loop = loop
        self.times = times
        self.last_errno = 0
        self._endpoint = endpoint
        self._numeric = numeric_address(endpoint)
        self._kept: Address | None = None
        self._kept_until_s = 0.0
        self._waiting: deque[Callable[[Outcome], object]] = deque()
        self._dialling = False
        self._attempts: dict[_Attempt, None] = {}

    def connect(self, on_done: Callable[[Outcome], object]) -> None:
        """Open a socket and pass it, or the error, to `on_done`, in this turn or a later one."""
        address = self._numeric
        if address is None and self.loop.now_s < self._kept_until_s:
            address = self._kept
        if address is None or self.times.secure is not None:  # a handshake blocks
            self._waiting.append(on_done)
            self._dial()
            return
        attempt = _Attempt(self, address, on_done)
        self._attempts[attempt] = None
        attempt.begin()

    def close(self) -> None:
        """Drop all attempts, without calling `on_done`."""
        self._waiting.clear()
        for attempt in list(self._attempts):
            attempt.drop()
        self._attempts.clear()

    def forget(self, attempt: _Attempt) -> None:
        """Remove an attempt that has ended."""
        self._attempts.pop(attempt, None)

    def failed(self, number: int, on_done: Callable[[Outcome], object]) -> None:
        """Report an attempt that failed with `number`; if the endpoint has a name, dial it anew."""
        if self._numeric is not None:
            on_done(_cannot_connect(number))
            return
        self.last_errno = number
        self._kept_until_s = 0.0  # the name may have another address by now
        self._waiting.append(on_done)
        self._dial()

    def _dial(self) -> None:
        """Dial in the background for the first in the queue; the others then use its address."""
        if self._dialling:
            return
        self._dialling = True
        loop = self.loop

        def done(outcome: Outcome) -> None:
            if not loop.post(lambda: self._dialled(outcome)) and isinstance(outcome, socket.socket):
                outcome.close()

        dial_in_background(self._endpoint, self.times, done)

    def _dialled(self, outcome: Outcome) -> None:
        self._dialling = False
        waiting, self._waiting = self._waiting, deque()
        if isinstance(outcome, OSError):
            for on_done in waiting:
                on_done(outcome)
            return
        if not waiting:  # closed meanwhile
            outcome.close()
            return
        self.last_errno = 0
        with contextlib.suppress(OSError):  # it has been reset already
            self._kept = outcome.family, outcome.getpeername()
            self._kept_until_s = self.loop.now_s + _NAME_KEPT_S
        waiting.popleft()(outcome)
        for on_done in waiting:
            self.connect(on_done)


class _Attempt:
    """One socket that connects to one address. Loop thread only."""

    __slots__ = ("_address", "_dialer", "_on_done", "_sock", "_timer", "_until_s")

    def __init__(
        self, dialer: LoopDialer, address: Address, on_done: Callable[[Outcome], object]
    ) -> None:
        self._dialer = dialer
        self._address = address
        self._on_done = on_done
        self._timer: Timer | None = None
        self._until_s = 0.0
        self._sock: socket.socket | None = None

    def begin(self) -> None:
        """Connect; `on_done` may be called at once."""
        try:
            self._sock = socket.socket(self._address[0], socket.SOCK_STREAM)
        except OSError as exc:
            self._end(exc.errno or errno.EMFILE)
            return
        tune_socket(self._sock)
        family, address = self._address
        self._address = family, system.prepare_connect(self._sock, address)
        # The loop reads its clock once a turn, and earlier jobs of this turn may have been slow.
        self._until_s = monotonic_s() + self._dialer.times.connect_s
        self._connect()

    def drop(self) -> None:
        """Close the socket without calling `on_done`."""
        assert self._sock is not None
        self._unwatch()
        self._sock.close()

    def on_readable(self) -> None:
        """Do nothing: the socket is watched for writing, so an error is reported there."""

    def on_writable(self) -> None:
        """Check whether the socket is connected. Called by the loop."""
        assert self._sock is not None
        self._unwatch()
        self._end(self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))

    def _connect(self) -> None:
        assert self._sock is not None
        loop = self._dialer.loop
        number = self._sock.connect_ex(self._address[1])
        if number == errno.EAGAIN and loop.now_s < self._until_s:
            # The queue of a unix socket is full, and the kernel does not report when it has room.
            self._dialer.last_errno = number
            self._timer = loop.call_at(loop.now_s + _UNIX_RETRY_S, self._connect)
        elif number == system.connect_pending:
            try:
                loop.watch(self._sock.fileno(), WRITE, self)
            except OSError as exc:  # The system has a limit.
                self._end(exc.errno or errno.EMFILE)
                return
            self._timer = loop.call_at(self._until_s, self._time_out)
        else:
            self._end(number)

    def _time_out(self) -> None:
        self._unwatch()
        self._end(errno.ETIMEDOUT)

    def _unwatch(self) -> None:
        assert self._sock is not None
        self._dialer.loop.unwatch(self._sock.fileno())
        if self._timer is not None:
            self._dialer.loop.cancel(self._timer)

    def _end(self, number: int) -> None:
        self._dialer.forget(self)
        if self._sock is not None and not number and _is_own_peer(self._sock):
            number = errno.ECONNREFUSED
        if self._sock is not None and not number:
            self._dialer.last_errno = 0
            self._on_done(self._sock)
            return
        if self._sock is not None:
            self._sock.close()
        self._dialer.failed(number, self._on_done)
