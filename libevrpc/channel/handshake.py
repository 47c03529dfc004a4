"""The handshake of a protocol whose server answers before the first request, as TinyRPC's does."""

from __future__ import annotations

import errno
import socket
from time import monotonic

from libevrpc.errors import Errno
from libevrpc.protocols.engine import ClientEngine
from libevrpc.protocols.events import Broken

_READ_BYTES = 4096


def shake_hands(sock: socket.socket, engine: ClientEngine, timeout_s: float) -> OSError | None:
    """Make `engine` ready for requests over `sock`; return why that has failed. Blocks."""
    until_s = monotonic() + timeout_s

    def limited() -> socket.socket:
        if (left_s := until_s - monotonic()) <= 0.0:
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
