"""Choose the ports of `libevrpc dev`."""

import contextlib

from libevrpc.errors import ConfigError
from libevrpc.net.addresses import format_address, parse_endpoint
from libevrpc.net.listener import bind_endpoints, port_of, unbind


def free_port(host: str, preferred: int = 0) -> int:
    """Return the preferred port if it is free, and any free one otherwise.

    Raises:
        ConfigError: this host cannot be listened on.
    """
    if preferred:
        with contextlib.suppress(ConfigError):
            return _try_port(host, preferred)
    return _try_port(host, 0)


def _try_port(host: str, port: int) -> int:
    wanted = parse_endpoint(format_address(host, port), listening=True)
    sockets = bind_endpoints([wanted], lambda *_: None)
    port = int(port_of(sockets[0][0]))
    for sock, endpoint in sockets:
        unbind(sock, endpoint)
    return port
