"""`Ports`: the addresses on which a server listens, and whether it may."""

import socket
from collections.abc import Sequence

from libevrpc.config.server_settings import ServerSettings
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import Endpoint, format_address, is_host_name, parse_endpoint
from libevrpc.net.listener import bind_endpoints, is_loopback
from libevrpc.protocols.detection import ProtocolAdapter
from libevrpc.server.connection.adapters import prepare_listener
from libevrpc.system import system

_PORT_MAX = 65535

Sockets = Sequence[tuple[socket.socket, Endpoint]]
"""Listening sockets, each with the endpoint that it was opened for."""


class Ports:
    """Checks the setting `listen`, and opens its sockets.

    Args:
        authenticates: the server requires a token or a certificate.
        both_loopbacks: see `bind_endpoints`.

    Attributes:
        may_be_public: addresses that other machines can reach are allowed.

    Raises:
        ConfigError: an address is wrong, or open to other machines without protection.
    """

    def __init__(
        self, settings: ServerSettings, authenticates: bool, both_loopbacks: bool = False
    ) -> None:
        self.settings = settings
        self.both_loopbacks = both_loopbacks
        self.may_be_public = authenticates or settings.security == "none"
        self.endpoints = [parse_endpoint(each, listening=True) for each in settings.listen]
        for endpoint in self.endpoints:
            if not is_host_name(endpoint.host):  # a name is checked when it is bound
                self._check_security(endpoint, endpoint.host)

    def bind(
        self,
        endpoints: Sequence[Endpoint],
        adapters: Sequence[ProtocolAdapter],
        *,
        own: bool = False,
    ) -> Sockets:
        """Open listening sockets; raise ConfigError if one cannot or must not listen.

        The `own` port of a process is never shared, since it is how clients reach that process.
        """

        def prepare(sock: socket.socket, endpoint: Endpoint) -> None:
            self._check_security(endpoint, bound_host(sock))
            prepare_listener(sock, adapters)

        with self.settings.located("listen"):
            return bind_endpoints(
                endpoints,
                prepare,
                reuse_port=self.settings.reuse_port and not own,
                both_loopbacks=self.both_loopbacks,
            )

    def open(self, adapters: Sequence[ProtocolAdapter]) -> Sockets:
        """Return the listening sockets of `endpoints`. Once; raises as `bind`."""
        return self.bind(self.endpoints, adapters)

    def of_process(self, number: int) -> tuple[Endpoint, str]:
        """Return where a child process listens alone, and its value of `advertise`.

        Raises:
            ConfigError: it has no such address.
        """
        first = self.endpoints[0]
        advertise = self.settings.advertise
        if advertise and not (first.port or first.path):
            raise ConfigError(
                f"advertise = {advertise}: with several processes, listen needs a port other than 0"
            )
        if advertise:
            advertise = _shifted(parse_endpoint(advertise), number).address
        own = _shifted(first, number)
        if probe_listen := self.settings.probe_listen:
            probes = parse_endpoint(probe_listen, listening=True)
            hosts = {own.host, probes.host}
            if 0 != own.port == probes.port and (len(hosts) == 1 or hosts & {"0.0.0.0", "::"}):
                raise ConfigError(
                    f"probe_listen = {probe_listen}: process {number} listens on that port, since"
                    " each takes one after the port of listen; choose another one"
                )
        return own, advertise

    def _check_security(self, endpoint: Endpoint, host: str) -> None:
        """Refuse an unprotected endpoint whose address `host` other machines can reach."""
        if not (self.may_be_public or is_loopback(host)):
            resolved = "" if host == endpoint.host else f" ({host})"
            raise ConfigError(
                f"listen = {endpoint.address}{resolved}: reachable from other machines without"
                " protection; listen on 127.0.0.1, set token_file, or write security = none"
            )


def bound_addresses(sockets: Sockets) -> tuple[str, ...]:
    """Return the addresses of listening sockets with the ports that they got, each once."""
    addresses = (
        endpoint.address if endpoint.path else format_address(endpoint.host, sock.getsockname()[1])
        for sock, endpoint in sockets
    )
    return tuple(dict.fromkeys(addresses))


def bound_host(sock: socket.socket) -> str:
    """Return the address that a socket is bound to; it is empty for a path."""
    return "" if sock.family == system.unix_family else str(sock.getsockname()[0])


def _shifted(endpoint: Endpoint, number: int) -> Endpoint:
    """Return the address of a child: port + `number`, or path.`number`; port 0 stays."""
    if endpoint.path:
        return parse_endpoint(f"{endpoint.address}.{number}")
    if endpoint.port + number > _PORT_MAX:
        raise ConfigError(
            f"processes = {number}: they need the ports after {endpoint.address},"
            f" and {_PORT_MAX} is the last"
        )
    port = endpoint.port and endpoint.port + number
    return parse_endpoint(format_address(endpoint.host, port), listening=True)
