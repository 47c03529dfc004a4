"""Choose the HTTP proxy of a channel by the rules of http_proxy_mapper.cc in gRPC."""

import contextlib
import os
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from urllib.parse import unquote_to_bytes, urlsplit

from libevrpc.net.addresses import Endpoint
from libevrpc.net.proxy import HttpProxy

_VARIABLES = "grpc_proxy", "https_proxy", "http_proxy"
"""The first one that is set counts, even if it is empty. gRPC reads no name in capitals."""
_DEFAULT_PORT = 443
"""gRPC resolves the address of a proxy like a target, which has this default."""


@dataclass(frozen=True, slots=True)
class ProxyRule:
    """Sends connections through a proxy, except those to the hosts of `no_proxy`."""

    proxy: HttpProxy
    exempt: tuple[str, ...]

    def __call__(self, endpoint: Endpoint) -> HttpProxy | None:
        """Return the proxy of an endpoint, if it has one."""
        host = endpoint.dns_name or endpoint.host
        if endpoint.path or any(_covers(each, host) for each in self.exempt):
            return None
        return self.proxy


def proxy_variable() -> str:
    """Return the name of the variable that names a proxy for grpcio, or nothing."""
    name = next((each for each in _VARIABLES if each in os.environ), "")
    return name if os.environ.get(name) else ""


def read_rule(url: str) -> ProxyRule | None:
    """Return the rule for the URL of an HTTP proxy. For any other URL, gRPC connects directly."""
    with contextlib.suppress(ValueError):
        scheme, _, rest = url.partition("://")
        user_info, _, address = rest.rpartition("@")  # `urlsplit` refuses brackets in a password
        parts = urlsplit(f"//{address}")
        if scheme.lower() == "http" and parts.hostname:
            endpoint = Endpoint(parts.hostname, parts.port or _DEFAULT_PORT)
            proxy = HttpProxy(endpoint, unquote_to_bytes(user_info))
            exempt = os.environ.get("no_grpc_proxy", os.environ.get("no_proxy", ""))  # noqa: SIM112
            entries = (each.strip().lower() for each in exempt.split(","))
            return ProxyRule(proxy, tuple(filter(None, entries)))
    return None


def _covers(entry: str, host: str) -> bool:
    """Return True if an entry of `no_proxy` is a host, its domain, or a network with it."""
    with contextlib.suppress(ValueError):
        if "/" in entry:
            return ip_address(host) in ip_network(entry, strict=False)
    # Up to version 1.82 at least, gRPC took any end of the name, even within a label.
    return f".{host.lower()}".endswith(f".{entry.removeprefix('.')}")
