"""Open a tunnel through an HTTP proxy with CONNECT (RFC 9110, 9.3.6)."""

import re
import socket
from base64 import b64encode
from dataclasses import dataclass, field

from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno
from libevrpc.net.addresses import Endpoint, format_address
from libevrpc.observe.oneline import one_line

_HEAD_BYTES_MAX = 16 * 1024
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] (\d{3})( [^\r\n]{0,100})?")


@dataclass(frozen=True, slots=True)
class HttpProxy:
    """The address of a proxy, and `user:password` if it needs them."""

    endpoint: Endpoint
    user_info: bytes = field(default=b"", repr=False)

    def tunnel(self, sock: socket.socket, target: Endpoint, timeout_s: float) -> None:
        """Make a socket that is connected to the proxy lead to `target`. Blocks.

        Raises:
            OSError: the proxy refuses, or does not answer in time.
        """
        try:
            host = target.host.encode("idna").decode()
        except UnicodeError:
            raise OSError(Errno.FAILED_SOCKET, "no tunnel: the host name is invalid") from None
        authority = format_address(host, target.port).encode()
        request = b"CONNECT %b HTTP/1.1\r\nHost: %b\r\n" % (authority, authority)
        if self.user_info:
            request += b"Proxy-Authorization: Basic %b\r\n" % b64encode(self.user_info)
        until_s = monotonic_s() + timeout_s
        try:
            sock.settimeout(timeout_s)
            sock.sendall(request + b"\r\n")
            status = _read_status(sock, until_s)
            sock.setblocking(False)
        except OSError as exc:
            raise OSError(Errno.FAILED_SOCKET, f"no tunnel: {exc.strerror or exc}") from None
        if not status.startswith("2"):
            raise OSError(Errno.FAILED_SOCKET, f"no tunnel: it answers {status}")


def _read_status(sock: socket.socket, until_s: float) -> str:
    """Read the head of the final response, and return its status with the reason."""
    head = b""
    for _ in range(_HEAD_BYTES_MAX):
        sock.settimeout(max(0.001, until_s - monotonic_s()))
        # The server's first bytes may follow the head at once, and must stay in the socket.
        byte = sock.recv(1)
        if not byte:
            raise OSError("it has closed the connection")
        head += byte
        if not b"HTTP/".startswith(head[:5]):
            break
        if head.endswith((b"\n\r\n", b"\n\n")):
            if (found := _STATUS_LINE.match(head)) is None:
                break
            if not found[1].startswith(b"1"):  # RFC 9110, 15.2: the final response follows
                return one_line((found[1] + (found[2] or b"")).decode("latin-1"))
            head = b""
    raise OSError("its answer is not HTTP/1")
