"""Whether the data plane in C is used. Without it, the same calls take the Python path."""

from __future__ import annotations

import os
import socket
import sys
from importlib import import_module

from libevrpc.protocols.client_connection import CallStage, ConnectionOptions
from libevrpc.protocols.events import Reply

__all__ = ["DESCRIPTION", "IN_USE", "open_reader"]


def _describe() -> str:
    if os.environ.get("LIBEVRPC_PURE", "").strip().lower() not in ("", "0", "false", "no", "off"):
        return "Python, by LIBEVRPC_PURE"
    if "t" in sys.abiflags:  # the import would turn the GIL on
        return "Python, since the interpreter is free-threaded"
    try:
        import_module("libevrpc.protocols.prpc._plane")
    except ImportError:
        return "Python; for C, install again with a C compiler and Python's headers"
    return "C"


DESCRIPTION = _describe()
IN_USE = DESCRIPTION == "C"


def open_reader(sock: socket.socket, options: ConnectionOptions) -> object | None:
    """Return the `Reader` of a client's connection; None without the data plane, or with TLS."""
    if not IN_USE or type(sock) is not socket.socket:
        return None
    from libevrpc.protocols.prpc._plane import Reader

    stages = CallStage.RUNNING, CallStage.READING, CallStage.FINISHED
    return Reader(sock.fileno(), options.limits.body_bytes_max, options.calls_max, Reply, *stages)
