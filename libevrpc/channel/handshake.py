"""Connect, and shake hands if the server answers before the first request, as TinyRPC's does."""

import contextlib
import errno
import socket
from collections.abc import Callable

from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno
from libevrpc.net.addresses import Endpoint
from libevrpc.net.dialer import DialOptions, LoopDialer, Outcome, dial_in_background
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.resolver import numeric_address
from libevrpc.protocols.engine import ClientEngine
from libevrpc.protocols.events import Broken

_READ_BYTES = 4096


class Dial:
    """Makes the socket of one connection: on a thread of its own, unless no step has to block."""

    def __init__(self, engine: ClientEngine, loop: EventLoop) -> None:
        self._engine = engine
        self._loop = loop
        self._dialer: LoopDialer | None = None
        self._aborted = False
        self._sock: socket.socket | None = None  # during the handshake

    def start(self, to: Endpoint, times: DialOptions, on_done: Callable[[Outcome], object]) -> None:
        """Begin; `on_done` gets a socket that is ready for requests, or an error."""

        def go_on(made: Outcome) -> None:
            self._dialer = None
            on_done(self._ready(made, times.connect_s))

        def connect_on_loop() -> None:
            if not self._aborted:
                self._dialer = LoopDialer(to, times, self._loop)
                self._dialer.connect(go_on)

        has_handshake = times.secure or times.proxy_of or not self._engine.ready
        if has_handshake or numeric_address(to) is None or not self._loop.post(connect_on_loop):
            dial_in_background(to, times, go_on)

    def abort(self) -> None:
        """End the wait for the connection, or for the server's handshake. Any thread."""
        self._aborted = True  # before `_sock` is read: `_ready` does the reverse
        self._loop.post(self._drop_attempt)
        if (sock := self._sock) is not None:
            with contextlib.suppress(OSError):  # it is closed already
                sock.shutdown(socket.SHUT_RDWR)

    def _drop_attempt(self) -> None:
        if self._dialer is not None:
            self._dialer.close()

    def _ready(self, outcome: Outcome, timeout_s: float) -> Outcome:
        if isinstance(outcome, socket.socket) and not self._engine.ready:
            self._sock = outcome
            if not self._aborted and (error := shake_hands(outcome, self._engine, timeout_s)):
                outcome.close()
                outcome = error
            self._sock = None
        elif isinstance(outcome, OSError) and outcome.errno == errno.ETIMEDOUT:
            outcome.strerror = self._engine.handshake_error(timeout_s) or outcome.strerror
        return outcome


def shake_hands(sock: socket.socket, engine: ClientEngine, timeout_s: float) -> OSError | None:
    """Make `engine` ready for requests over `sock`; return why that has failed. Blocks."""
    until_s = monotonic_s() + timeout_s

    def limited() -> socket.socket:
        if (left_s := until_s - monotonic_s()) <= 0.0:
            raise TimeoutError
        sock.settimeout(left_s)
        return sock

    try:
        while not engine.ready:
            for frame in engine.data_to_send():
                limited().sendall(bytes(frame))
            if not (data := limited().recv(_READ_BYTES)):
                return OSError(Errno.FAILED_SOCKET, engine.handshake_error(None))
            engine.receive(data)
            for event in engine.take_events():
                if isinstance(event, Broken):
                    return OSError(Errno.FAILED_SOCKET, str(event.error))
        sock.setblocking(False)
    except TimeoutError:
        return OSError(errno.ETIMEDOUT, engine.handshake_error(timeout_s))
    except OSError as exc:
        return OSError(exc.errno or Errno.FAILED_SOCKET, f"handshake failed: {exc.strerror or exc}")
    return None
