"""Endpoints: the addresses that a client dials and a server listens on.

They are written ``host:port``, ``[v6]:port`` or ``unix:///path``; TinyRPC's ``tcp@host:port``,
``http@host:port`` and ``unix@/path`` are accepted too, as is ``[v4]:port``. Parsing never
resolves a name.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from ipaddress import ip_address

from libevrpc.errors import ConfigError

PORT_MAX = 65535
HOST_CHARS_MAX = 253
"""Longest host name (RFC 1035)."""
PATH_BYTES_MAX = 107
"""Longest unix socket path: sun_path holds 108 bytes with its final NUL."""
WEIGHT_MAX = 1_000_000.0
"""Largest weight of one endpoint."""
LIMIT_MAX = 1_000_000
"""Largest limit of one endpoint."""
UNIX_PREFIX = "unix://"
SERVER_NAME = "server.libevrpc.internal"
"""The name in the certificate of every server from `libevrpc keygen`."""
IDENTITY = "evrpc-identity="
"""Begins the tag with the name that tells such a server from those of other services. The server
announces it, so it is as trustworthy as the address beside it."""
TRANSPORTS = ("tcp", "http", "unix")
"""Prefixes of TinyRPC's addresses, before an @."""

_GRPC_SCHEMES = ("ipv4", "ipv6")
"""Prefixes of gRPC's addresses, before a colon."""

_HOST_NAME = re.compile(r"(?!-)[a-z0-9_-]{1,63}(?<!-)(\.(?!-)[a-z0-9_-]{1,63}(?<!-))*\.?")
_DIGITS_AND_DOTS = re.compile(r"[0-9.]+")
_OCTET = "(?:25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])"
_IPV4 = re.compile(rf"({_OCTET}(?:\.{_OCTET}){{3}}):([1-9][0-9]{{0,4}})")
"""An IPv4 address and its port in canonical form: nearly every address of a cluster map."""
_EXAMPLES = "host:port, [v6]:port or unix:///path"


def certifies_any(auth_context: Mapping[str, list[bytes]], hosts: Iterable[str]) -> bool:
    """Return True if a peer's certificate names one of these hosts, without a wildcard."""
    addresses = {ip_address(each.decode()) for each in auth_context.get("peer_ip", ())}
    names = {each.decode().lower() for each in auth_context.get("peer_dns", ())}

    def is_named(host: str) -> bool:
        try:
            return ip_address(host) in addresses
        except ValueError:
            return host.lower().removesuffix(".") in names

    return any(map(is_named, hosts))


def identity_in(tags: Iterable[str]) -> str:
    """Return the identity that a server has announced; empty if there is none."""
    return next((tag.removeprefix(IDENTITY) for tag in tags if tag.startswith(IDENTITY)), "")


def host_of(address: str) -> str:
    """Return the host in host:port."""
    return address.rpartition(":")[0].strip("[]")


def format_address(host: str, port: int, path: str = "") -> str:
    """Return an address in canonical form, as `parse_endpoint` accepts it. Any thread."""
    if path:
        return UNIX_PREFIX + path
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_canonical_ipv4(text: str) -> bool:
    """Return whether `text` is an IPv4 address with a port, in canonical form. Any thread.

    Cheaper than `parse_endpoint`, for maps with thousands of addresses.
    """
    match = _IPV4.fullmatch(text)
    return match is not None and int(match[2]) <= PORT_MAX


def is_host_name(text: str) -> bool:
    """Return whether `text` is a host name: labels of up to 63 characters and dots. Any thread.

    Text of digits and dots alone is an address, or invalid.
    """
    name = text.lower()
    return (
        len(name) <= HOST_CHARS_MAX
        and _HOST_NAME.fullmatch(name) is not None
        and not _DIGITS_AND_DOTS.fullmatch(name)
    )


@dataclass(frozen=True, slots=True)
class Endpoint:
    """Describes one address of a server, as its registry lists it. It is immutable.

    Args:
        host: a host name or an IP address without brackets. It is empty for a Unix socket.
        port: the TCP port. It is 0 for a Unix socket, or to listen on any free port.
        path: the absolute path of a Unix socket, if any.
        weight: the relative share of calls, from 0 to 1,000,000. An endpoint of weight 0 is called
            only if no other is left.
        tags: labels by which clients may prefer the endpoint.
        transport: for TinyRPC and gee-rpc only. With `http`, a connection begins with an HTTP
            CONNECT; with `tcp` or `unix` it does not. If empty, the client's protocol decides.
        limit: the most calls that one client may have in flight, up to 1,000,000. 0 is no limit.
        load: the utilisation that the server last reported, from 0 to 1. It is 0 if the registry
            carries no loads. Comparisons ignore it.
        dns_name: the name in a `dns://` target, which replaces `host` in TLS and in gRPC's
            authority. It is neither compared nor stored.

    Attributes:
        address: the canonical form of the host and port, or of the path. Counters are kept by
            address, so they survive a change of weight or tags.

    Raises:
        ConfigError: weight or limit is out of its range.
    """

    host: str
    port: int
    path: str = ""
    weight: float = 1.0
    tags: tuple[str, ...] = ()
    transport: str = ""
    limit: int = 0
    load: float = field(default=0.0, compare=False)
    dns_name: str = field(default="", compare=False, repr=False)
    address: str = field(init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        """Set the address; check weight and limit."""
        address = format_address(self.host, self.port, self.path)
        object.__setattr__(self, "address", address)
        if not 0.0 <= self.weight <= WEIGHT_MAX:
            raise ConfigError(f"{address}: weight {self.weight} is not in 0..{WEIGHT_MAX:.0f}")
        if not 0 <= self.limit <= LIMIT_MAX:
            raise ConfigError(f"{address}: limit {self.limit} is not in 0..{LIMIT_MAX}")

    def __hash__(self) -> int:
        """Hash the address alone: equal endpoints have equal addresses."""
        return hash(self.address)

    def __str__(self) -> str:
        return self.address


def sibling_of(
    endpoint: Endpoint, number: int, port_offset: int, *, is_shared: bool = False
) -> Endpoint | None:
    """Return the own address of another process of an endpoint's server; None if there can be none.

    Args:
        number: of that process. It ends the path of a Unix socket.
        is_shared: the endpoint is the shared address, and not the own one of a process.
    """
    if endpoint.path:
        shared = endpoint.path if is_shared else endpoint.path.rpartition(".")[0]
        return replace(endpoint, path=f"{shared}.{number}")
    port = endpoint.port + port_offset
    return replace(endpoint, port=port) if 0 < port <= PORT_MAX else None


def parse_endpoint(text: str, *, listening: bool = False) -> Endpoint:
    """Read ``host:port``, ``[v6]:port`` or ``unix:///path``. Any thread.

    Args:
        text: the address; host names become lower case, IPv6 addresses are compressed. To dial,
            also ``tcp@host:port``, ``http@host:port`` and ``unix@/path``.
        listening: also accept port 0, which asks the system for a free port.

    Raises:
        ConfigError: names what is wrong and what would be right.
    """
    match = _IPV4.fullmatch(text)
    if match is not None and (port := int(match[2])) <= PORT_MAX:
        return Endpoint(match[1], port)
    if not text:
        raise ConfigError(f"address is empty; write {_EXAMPLES}")
    if text != text.strip() or not text.isprintable():
        raise ConfigError(f"address {text!r} contains blanks or control characters")
    transport, at, rest = text.partition("@")
    if at and transport in TRANSPORTS and not listening:
        return _parse_tagged(text, transport, rest)
    if text.startswith(UNIX_PREFIX):
        return _parse_unix(text)
    right = _unix_spelling(text)
    if right:
        raise ConfigError(f"address {text!r}: a unix socket is written {right}")
    if "://" in text:
        raise ConfigError(f"address {text!r} has a scheme; write {_EXAMPLES}")
    if text.startswith("["):
        host, port_text = _split_bracketed(text)
    else:
        host, port_text = _split_plain(text)
    return Endpoint(host, _parse_port(text, port_text, listening))


def _parse_tagged(text: str, transport: str, rest: str) -> Endpoint:
    """Read what follows ``tcp@``, ``http@`` or ``unix@``."""
    try:
        if transport == "unix":
            endpoint = _parse_unix(UNIX_PREFIX + rest)
        elif "@" in rest or rest.startswith(UNIX_PREFIX):
            raise ConfigError(f"write {transport}@host:port")
        else:
            endpoint = parse_endpoint(rest)
    except ConfigError as exc:
        raise ConfigError(f"address {text!r}: {exc}") from None
    return replace(endpoint, transport=transport)


def _unix_spelling(text: str) -> str:
    """Return the right form of a misspelled unix address; empty: `text` is none."""
    scheme, colon, rest = text.partition(":")
    if colon and scheme.lower() == "unix":
        path = rest.lstrip("/") if rest.startswith("/") else ""
    elif text.startswith(("/", "./", "../", "~/")):
        path = text.lstrip("/") if text.startswith("/") else ""
    else:
        return ""
    return f"{UNIX_PREFIX}/{path or 'run/x.sock, with its absolute path'}"


def _parse_unix(text: str) -> Endpoint:
    path = text[len(UNIX_PREFIX) :]
    if path and not path.startswith(("/", ".", "~")):
        hint = f"address {text!r} needs an absolute file path: did you mean {UNIX_PREFIX}/{path}?"
        raise ConfigError(hint)
    if not path.startswith("/") or path.endswith("/"):
        raise ConfigError(f"address {text!r} needs an absolute file path: unix:///run/x.sock")
    path_bytes = len(path.encode())
    if path_bytes > PATH_BYTES_MAX:
        raise ConfigError(
            f"address {text!r}: path of {path_bytes} bytes, at most {PATH_BYTES_MAX} fit"
        )
    return Endpoint("", 0, path)


def _split_bracketed(text: str) -> tuple[str, str]:
    inside, bracket, rest = text[1:].partition("]")
    if not bracket:
        raise ConfigError(f"address {text!r} lacks the closing ']'; write [v6]:port")
    if not rest.startswith(":"):
        raise ConfigError(f"address {text!r} has no port; write [{inside}]:port")
    import ipaddress  # Programs with only names and `_IPV4` start without it.

    try:
        # IPv4 is accepted too, so that one template, such as [$(POD_IP)]:9998, fits both versions.
        return ipaddress.ip_address(inside).compressed, rest[1:]
    except ValueError:
        raise ConfigError(f"address {text!r}: {inside!r} is not an IPv6 or IPv4 address") from None


def _split_plain(text: str) -> tuple[str, str]:
    if any(letter.isspace() for letter in text):
        raise ConfigError(f"address {text!r} contains blanks")
    name, colon, rest = text.partition(":")
    if colon and "/" in rest:
        port_text, _, path = rest.partition("/")
        raise ConfigError(f"address {text!r}: {'/' + path!r} is too much; write {name}:{port_text}")
    if "@" in text:
        address = text.rpartition("@")[2]
        raise ConfigError(
            f"address {address!r}: neither user nor password stands here, before an @"
        )
    if text.count(":") > 1:
        if name in _GRPC_SCHEMES:
            raise ConfigError(f"address {text!r}: write {rest}")
        raise ConfigError(f"address {text!r}: write an IPv6 address in brackets: [v6]:port")
    name, colon, port_text = text.partition(":")
    if not colon and name.isdecimal():
        raise ConfigError(f"address {text!r} has no host; write 127.0.0.1:{name}")
    if not colon:
        right = f"{name}:port" if _HOST_NAME.fullmatch(name.lower()) else _EXAMPLES
        raise ConfigError(f"address {text!r} has no port; write {right}")
    if not name:
        raise ConfigError(f"address {text!r} has no host; write 127.0.0.1:port or 0.0.0.0:port")
    host = name.lower()
    if _DIGITS_AND_DOTS.fullmatch(host):
        import ipaddress

        try:
            return str(ipaddress.IPv4Address(host)), port_text
        except ValueError:
            raise ConfigError(f"address {text!r}: {name!r} is not an IPv4 address") from None
    if not is_host_name(host):
        raise ConfigError(f"address {text!r}: {name!r} is not a host name")
    return host, port_text


def _parse_port(text: str, port_text: str, listening: bool) -> int:
    lowest = 0 if listening else 1
    if not (port_text.isascii() and port_text.isdecimal() and len(port_text) <= 5):
        raise ConfigError(
            f"address {text!r}: port {port_text!r} is not a number in {lowest}..{PORT_MAX}"
        )
    port = int(port_text)
    if not lowest <= port <= PORT_MAX:
        raise ConfigError(f"address {text!r}: port {port} is not in {lowest}..{PORT_MAX}")
    return port
