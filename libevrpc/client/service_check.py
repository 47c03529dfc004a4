"""Find out whether a listed server lacks a whole service.

The error of a call does not prove it: a handler may have run, and passed on the same error from
another server. So the client calls a method that no service has, for which no handler runs.

TinyRPC is left out, since its original server exits on such a call. mprpc has no errors.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, field

from libevrpc.balancing.endpoints import Endpoint
from libevrpc.errors import Errno

NO_SUCH_METHOD = "evrpc-service-check"
"""It is no identifier, in Python or in a .proto file."""
RECHECK_S = 2.0
"""A server that lacks a service is checked again at most this often, while that is called."""
FORGET_S = 60.0
"""How long the result of a check is kept."""


@dataclass(slots=True)
class ServiceCheck:
    """Holds the latest check of one service on one server.

    Attributes:
        missing: the result; until `done`, that of the check before.
    """

    endpoint: Endpoint
    started_s: float
    missing: bool = False
    done: threading.Event = field(default_factory=threading.Event)


def reports_missing(service: str, errno: int, text: str) -> bool:
    """Return True if an error is a server's report that it lacks this service."""
    return errno in (Errno.NO_SERVICE, Errno.NO_METHOD) and (
        text.startswith(f"no service {service!r} here")
        or text.endswith(f"Fail to find service={service}")  # brpc, baidu_rpc_protocol.cpp
        or text == f"unknown service {service}"  # grpc-go, Server.handleStream
    )
