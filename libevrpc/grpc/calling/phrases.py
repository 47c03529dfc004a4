"""The phrases in grpcio's errors by which libraries recognise a closed channel or an absent server.

grpcio has no class or status of its own for these failures. After `install`, a text has the phrase
of grpcio 1.86 first, and then libevrpc's own words.
"""

import re

from libevrpc.errors import Errno, RpcError, StatusCode

CLOSED = "the channel is closed"
CLOSED_FOR_THREADS = (
    f"Cannot invoke RPC on closed channel! Cannot invoke RPC: Channel closed! ({CLOSED})"
)
"""grpcio raises the first sentence for a blocking call, and the second for a future or a stream."""
CLOSED_FOR_TASKS = f"Channel is closed. ({CLOSED})"
"""The first sentence is the text of the `UsageError` that `grpc.aio` raises."""

_CONNECTION_ERRNOS = (Errno.FAILED_SOCKET, Errno.EOF, Errno.TLS)
_NEVER_CONNECTED = re.compile(
    r"it has sent nothing|no tunnel: |handshake failed|^no server |^registry "
)
"""These failures have the same numbers as the loss of a connection that has worked."""


def with_phrase(error: RpcError, target: str, is_round_robin: bool) -> str:
    """Return the text of an error, behind grpcio's phrase if it is a failure of the connection."""
    text = error.text
    is_of_system = error.errno < Errno.NO_SERVICE  # Only a failed dial has such a number.
    if error.code is not StatusCode.UNAVAILABLE:
        return text
    if not (is_of_system or error.errno in _CONNECTION_ERRNOS):
        return text
    if "cannot resolve" in text:  # grpcio's other resolvers, and its older versions, say the second
        return f"errors resolving {target}: DNS resolution failed for {target}: {text}"
    if not (is_of_system or error.errno == Errno.TLS or _NEVER_CONNECTED.search(text)):
        return f"Stream removed (Socket closed): {text}"
    text = f"failed to connect to all addresses; last error: {text}"
    return f"connections to all backends failing; {text}" if is_round_robin else text
