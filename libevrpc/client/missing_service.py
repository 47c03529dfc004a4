"""Recognise that a listed server lacks a whole service.

The error does not prove that the call has not run: a handler may have passed it on from another
server. Only `NO_SERVICE_MARK` proves it.
"""

from __future__ import annotations

from libevrpc.errors import Errno

AVOID_S = 5.0
"""How long the calls of a service avoid a server after such an error."""


def reports_missing(service: str, errno: int, text: str) -> bool:
    """Return True if an error is a server's report that it lacks this service."""
    return errno in (Errno.NO_SERVICE, Errno.NO_METHOD) and (
        text.startswith(f"no service {service!r} here")
        or text.endswith(f"Fail to find service={service}")  # brpc, baidu_rpc_protocol.cpp
        or text == f"unknown service {service}"  # grpc-go, Server.handleStream
    )
