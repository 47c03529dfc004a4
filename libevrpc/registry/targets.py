"""Targets: the string with which a client names its servers, and a server its registry. Pure.

``host:port`` and ``unix:///path`` are one server, ``list://`` is a fixed list, ``center://``
a cluster of centers; ``zk://``, ``etcd://``, ``consul://`` and ``http://`` are other registries,
``dns://`` is a name, ``file://`` a file, ``lars://`` a module at an agent. Options follow a ``?``.
"""

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from itertools import pairwise
from types import MappingProxyType
from typing import TYPE_CHECKING

from libevrpc.config.spelling import closest
from libevrpc.errors import ConfigError
from libevrpc.net.addresses import UNIX_PREFIX, Endpoint, format_address, parse_endpoint

if TYPE_CHECKING:
    from libevrpc.config.client_settings import ClientSettings

DIRECT = "direct"
"""Scheme of a target that is one address."""
TARGET_ENDPOINTS_MAX = 10_000
"""Most addresses in one target; a longer list needs a registry."""
TARGETS_MAX = 8
"""Most registries of one server."""
_TRANSPORTS = ("tcp", "http", "grpc", "rpc", "brpc", "prpc")
"""Schemes that users put before an address by mistake: it needs none."""

_SERVICE_SCHEMES = ("center", "zk", "etcd", "consul")
"""Schemes with a service's name after the addresses."""
SPAN_MIN_S = 0.1
SPAN_MAX_S = 86400.0
"""Shortest and longest time in an option."""
_FILE_PATH_BYTES_MAX = 4096

_SERVICE_NAME = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*", re.ASCII)


@dataclass(frozen=True, slots=True)
class Target:
    """A parsed target. Immutable, any thread.

    Attributes:
        scheme: ``direct``, or a key of TARGET_PARSERS.
        endpoints: the servers (direct, list), the name and port (dns), none (file), else the
            addresses of the registry.
        path: the part after the addresses: a service's full name or nothing for ``center``, ``zk``,
            ``etcd`` and ``consul``, a path with its slash for ``http`` and ``file``, the module
            for ``lars``.
        query: the valid options in ``?key=value&...``.
        text: the target as written, for messages.
    """

    scheme: str
    endpoints: tuple[Endpoint, ...]
    path: str
    query: Mapping[str, str]
    text: str

    @property
    def service(self) -> str:
        """Full name of the service in the target; empty: none."""
        return self.path if self.scheme in _SERVICE_SCHEMES else ""

    def naming(self, service: str) -> str:
        """Return the target's text with `service` added, if it can have a service and has none."""
        if self.scheme not in _SERVICE_SCHEMES or self.path:
            return self.text
        before, mark, options = self.text.partition("?")
        return f"{before.rstrip('/')}/{service}{mark}{options}"

    def seconds(self, key: str, default: float) -> float:
        """Return the value of a time option, or `default`."""
        return float(self.query.get(key, default))


TargetParser = Callable[[str, str], Target]
"""(whole text, what follows ``scheme://``) -> Target; raises ConfigError."""

_NO_QUERY: Mapping[str, str] = MappingProxyType({})


def parse_target(text: str) -> Target:
    """Read a target, as the module's docstring describes it. Any thread.

    Raises:
        ConfigError: it is invalid; the text shows what would be right.
    """
    scheme, mark, rest = text.partition("://")
    if not mark and (meant := _corrected(text)):
        raise ConfigError(f"target {text!r}: did you mean {meant}?")
    if not mark or text.startswith(UNIX_PREFIX):
        return Target(DIRECT, (parse_endpoint(text),), "", _NO_QUERY, text)
    parser = TARGET_PARSERS.get(scheme)
    if parser is None:
        raise ConfigError(_unknown_scheme(text, scheme))
    second = _NEXT_TARGET.search(rest)
    if second is not None and second[1] in TARGET_PARSERS:
        raise ConfigError(f"target {text!r}: two targets? write a blank before {second[1]}://")
    return parser(text, rest)


def parse_targets(text: str) -> tuple[Target, ...]:
    """Read the registries of a server: one or more targets, separated by blanks. Any thread.

    Raises:
        ConfigError: one is invalid or given twice, there is none, or more than TARGETS_MAX.
    """
    spelled = text.split()
    if not spelled or len(spelled) > TARGETS_MAX:
        raise ConfigError(f"{len(spelled)} targets: write 1 to {TARGETS_MAX}, with blanks between")
    for before, each in pairwise(spelled):
        if "_file=" in before and "://" not in each:
            raise ConfigError(
                f"target {before!r} ends at a space, which separates targets; in the path of a TLS"
                " file, write a space as %20. The path of auth_file cannot have one"
            )
    for each in spelled:
        if spelled.count(each) > 1:
            raise ConfigError(f"target {each!r} is given twice")
    return tuple(parse_target(each) for each in spelled)


_NEXT_TARGET = re.compile(r"[,;]([a-z]+)://")
"""A second target that is not separated from the first by a blank."""
_ALIASES = MappingProxyType({"zookeeper": "zk", "etcd3": "etcd", "centers": "center"})
"""Schemes that do not exist -> those that users mean by them."""


def _corrected(text: str) -> str:
    """Return the correct form of a target with half a scheme, or of a list without one."""
    scheme, colon, rest = text.partition(":")
    if colon and scheme.lower() in TARGET_PARSERS and ":" in rest:
        return f"{scheme.lower()}://{rest.lstrip('/')}"
    parts = [part.strip() for part in text.split(",")]
    if len(parts) > 1 and all(map(_is_address, parts)):
        listed = ",".join(parts)
        return f"center://{listed} for centers, or list://{listed} for a client's fixed servers"
    return ""


def _is_address(text: str) -> bool:
    try:
        parse_endpoint(text)
    except ConfigError:
        return False
    return True


def _unknown_scheme(text: str, scheme: str) -> str:
    if scheme.endswith("s") and scheme[:-1] in TLS_SCHEMES:  # the nearest name would drop TLS
        advice = f"write {scheme[:-1]}:// with the option tls=required"
        if scheme == "https":
            advice = (
                "for a server, write HOST:PORT and set tls = required; for a registry, write"
                " etcd://, consul:// or http:// with the option tls=required"
            )
        return f"target {text!r}: {advice}"
    names = sorted({*TARGET_PARSERS, "unix"})
    alias = _ALIASES.get(scheme.lower(), "")
    near = [alias] if alias in TARGET_PARSERS else closest(scheme.lower(), names)
    rest = text.partition("://")[2]
    plain = scheme.lower() in _TRANSPORTS and _is_address(rest)
    meant = f"{near[0]}://" if near else rest if plain else ""
    hint = f" (did you mean {meant}?)" if meant else ""
    spelled = ", ".join(f"{name}://" for name in names)
    return f"target {text!r}: unknown scheme {scheme!r}{hint}; write host:port, {spelled}"


def parse_endpoints(text: str, listed: str) -> tuple[Endpoint, ...]:
    """Read ``a:1,b:2;weight=3``: distinct addresses, each with an optional weight.

    Args:
        text: the whole target, for messages.
        listed: the addresses, separated by commas.

    Raises:
        ConfigError: an address is invalid or listed twice, or there is none.
    """
    if not listed:
        raise ConfigError(f"target {text!r} lists no address; write host:port,host:port")
    spelled = listed.split(",")
    if len(spelled) > TARGET_ENDPOINTS_MAX:
        raise ConfigError(
            f"target lists {len(spelled)} addresses, at most {TARGET_ENDPOINTS_MAX} are possible"
        )
    endpoints: dict[str, Endpoint] = {}
    for item in spelled:
        endpoint = _parse_weighted(text, item)
        if endpoint.address in endpoints:
            raise ConfigError(f"target {text!r} lists {endpoint.address} twice")
        endpoints[endpoint.address] = endpoint
    return tuple(endpoints.values())


def _parse_weighted(text: str, item: str) -> Endpoint:
    address, semicolon, option = item.partition(";")
    try:
        endpoint = parse_endpoint(address)
        if not semicolon:
            return endpoint
        key, _, value = option.partition("=")
        if _is_address(option):
            raise ConfigError(f"addresses are separated by commas; write {address},{option}")
        if key != "weight":
            raise ConfigError(f"{key!r} is not an option of an address; write ;weight=2.5")
        return replace(endpoint, weight=_parse_weight(value))
    except ConfigError as exc:
        raise ConfigError(f"target {text!r}: {exc}") from None


def _parse_weight(value: str) -> float:
    try:
        return float(value)
    except ValueError:
        raise ConfigError(f"weight {value!r} is not a number") from None


def _parse_list(text: str, rest: str) -> Target:
    return Target("list", parse_endpoints(text, rest), "", _NO_QUERY, text)


def _parse_center(text: str, rest: str) -> Target:
    listed, slash, service = rest.partition("/")
    if slash and not _SERVICE_NAME.fullmatch(service):
        raise ConfigError(
            f"target {text!r}: {service!r} is not a service name; "
            "write center://host:port,host:port/package.Service"
        )
    return Target("center", parse_endpoints(text, listed), service, _NO_QUERY, text)


_OptionCheck = Callable[[str], str]
"""Returns what an option's value must be; empty: it is valid."""


def _one_of(*names: str) -> _OptionCheck:
    return lambda value: "" if value in names else f"must be one of: {', '.join(names)}"


def _is_time(value: str) -> str:
    try:
        number = float(value)
    except ValueError:
        number = math.nan
    if SPAN_MIN_S <= number <= SPAN_MAX_S:
        return ""
    return f"must be a number of seconds in {SPAN_MIN_S:g}..{SPAN_MAX_S:g}"


def _is_root(value: str) -> str:
    parts = value[1:].split("/")
    right = value.startswith("/") and all(part not in ("", ".", "..") for part in parts)
    return "" if right else "must be a path such as /services"


def _is_absolute(value: str) -> str:
    right = re.match(r"/|[A-Za-z]:[/\\]", value) and value.isprintable()  # also C:\ of Windows
    return "" if right else "must be a file's absolute path"


def _is_name(value: str) -> str:
    return "" if re.fullmatch(r"\w[\w.:-]*", value) else "must be a name such as east-1"


def _is_host(value: str) -> str:
    return "" if _is_address(format_address(value, 1)) else "must be a host name or an IP address"


TLS_OPTIONS: Mapping[str, _OptionCheck] = MappingProxyType(
    {
        "tls": _one_of("required", "off"),
        "tls_ca_file": _is_absolute,
        "tls_cert_file": _is_absolute,
        "tls_key_file": _is_absolute,
        "tls_server_name": _is_host,
    }
)
"""The options of every registry that can use TLS; all but `tls=off` turn it on. See `tls.py`."""

_OPTIONS: Mapping[str, Mapping[str, _OptionCheck]] = MappingProxyType(
    {
        "zk": {
            "layout": _one_of("libevrpc", "mprpc"),
            "root": _is_root,
            "expiry": _is_time,
            "auth_file": _is_absolute,
            **TLS_OPTIONS,
        },
        "etcd": {
            "layout": _one_of("libevrpc", "tinyrpc"),
            "root": _is_root,
            "expiry": _is_time,
            "auth_file": _is_absolute,
            "transport": _one_of("tcp", "http"),
            **TLS_OPTIONS,
        },
        "consul": {
            "name": _is_name,
            "dc": _is_name,
            "expiry": _is_time,
            "auth_file": _is_absolute,
            **TLS_OPTIONS,
        },
        "http": {
            "dialect": _one_of("tinyrpc", "geerpc"),
            "transport": _one_of("tcp", "http"),
            "every": _is_time,
            "expiry": _is_time,
            **TLS_OPTIONS,
        },
        "dns": {"every": _is_time, "family": _one_of("ipv4", "ipv6", "any")},
        "file": {"every": _is_time},
        "lars": {"every": _is_time, "ip_order": _one_of("host", "network")},
    }
)
"""Scheme -> its options."""
TLS_SCHEMES = tuple(scheme for scheme, options in _OPTIONS.items() if "tls" in options)


def _no_option(key: str, options: Mapping[str, _OptionCheck]) -> str:
    near = closest(key, options)
    hint = f" (did you mean {near[0]}?)" if near else ""
    return f"{key!r} is not an option{hint}; options: {', '.join(options)}"


def _split_query(text: str, rest: str) -> tuple[str, Mapping[str, str]]:
    """Separate the options from the rest and check them.

    Raises:
        ConfigError: an option is unknown, given twice, or has an invalid value.
    """
    before, mark, listed = rest.partition("?")
    options = _OPTIONS[text.partition("://")[0]]
    query: dict[str, str] = {}
    for item in listed.split("&") if mark else ():
        key, _, value = item.partition("=")
        if key not in options:
            raise ConfigError(f"target {text!r}: {_no_option(key, options)}")
        if key in query:
            raise ConfigError(f"target {text!r} gives {key} twice")
        error = options[key](value)
        if error:
            raise ConfigError(f"target {text!r}: {key} = {value}: {error}")
        query[key] = value.replace("%20", " ") if key in TLS_OPTIONS else value
    return before, MappingProxyType(query)


def _parse_service_registry(text: str, rest: str) -> Target:
    """Read ``zk://`` and ``etcd://``."""
    scheme = text.partition("://")[0]
    before, query = _split_query(text, rest)
    listed, slash, service = before.partition("/")
    if slash and not _SERVICE_NAME.fullmatch(service):
        raise ConfigError(
            f"target {text!r}: {service!r} is not a service name; write"
            f" {scheme}://host:port,host:port/package.Service, and a folder as ?root=/folder"
        )
    return Target(scheme, _unweighted(text, listed), service, query, text)


def _parse_consul(text: str, rest: str) -> Target:
    before, query = _split_query(text, rest)
    agent, slash, service = before.partition("/")
    if "," in agent or (slash and not _SERVICE_NAME.fullmatch(service)):
        raise ConfigError(
            f"target {text!r}: write one agent, consul://host:port/package.Service, and another"
            " name in Consul as ?name=my-service"
        )
    return Target("consul", _unweighted(text, agent), service, query, text)


def _unweighted(text: str, listed: str) -> tuple[Endpoint, ...]:
    """Read the addresses of a registry, which have no weight."""
    if ";" in listed:
        raise ConfigError(f"target {text!r}: a registry's own addresses have no options")
    return parse_endpoints(text, listed)


def _parse_http(text: str, rest: str) -> Target:
    before, query = _split_query(text, rest)
    listed, slash, path = before.partition("/")
    endpoints = _unweighted(text, listed)
    if not slash or not path:
        raise ConfigError(
            f"target {text!r}: http:// is a registry and needs its path: write"
            f" http://{listed}/_tinyrpc_/registry, or {listed} for one server"
        )
    if not path.isascii() or not path.isprintable() or " " in path or "#" in path:
        raise ConfigError(f"target {text!r}: /{path} is not the path of a URL")
    return Target("http", endpoints, "/" + path, query, text)


def _parse_dns(text: str, rest: str) -> Target:
    before, query = _split_query(text, rest)
    if before.startswith("/") and _is_address(before[1:]):  # as gRPC writes it
        raise ConfigError(f"target {text!r}: did you mean dns://{before[1:]}?")
    endpoints = _unweighted(text, before)
    if len(endpoints) != 1 or endpoints[0].path:
        raise ConfigError(f"target {text!r}: write one name and a port: dns://name:port")
    return Target("dns", endpoints, "", query, text)


def _parse_file(text: str, rest: str) -> Target:
    path, query = _split_query(text, rest)
    if path and not path.startswith("/"):
        hint = f"did you mean file:///{path.lstrip('./')}?"
        raise ConfigError(f"target {text!r} needs an absolute path: {hint}")
    if len(path) < 2 or path.endswith("/") or not path.isprintable():
        raise ConfigError(f"target {text!r} needs an absolute path: file:///etc/servers.json")
    if len(path.encode(errors="surrogateescape")) > _FILE_PATH_BYTES_MAX:
        raise ConfigError(f"target's path is longer than {_FILE_PATH_BYTES_MAX} bytes")
    return Target("file", (), path, query, text)


def _parse_lars(text: str, rest: str) -> Target:
    from libevrpc.protocols.lars.codec import AGENT, parse_module  # loads the messages of Lars

    before, query = _split_query(text, rest)
    agent, _, module = before.rpartition("/")
    if parse_module(module) is None or "," in agent:
        raise ConfigError(
            f"target {text!r}: write lars://MODID.CMDID, or with the agent's first port"
            f" lars://{AGENT}/MODID.CMDID"
        )
    return Target("lars", _unweighted(text, agent or AGENT), module, query, text)


TARGET_PARSERS: Mapping[str, TargetParser] = MappingProxyType(
    {
        "list": _parse_list,
        "center": _parse_center,
        "zk": _parse_service_registry,
        "etcd": _parse_service_registry,
        "consul": _parse_consul,
        "http": _parse_http,
        "dns": _parse_dns,
        "file": _parse_file,
        "lars": _parse_lars,
    }
)


def identity_of(target: Target, settings: ClientSettings) -> str:
    """Return the name that all servers of a target have; empty: each has its own address.

    For a DNS target, certificates are checked against the host name. A check against the resolved
    address would let a forged DNS reply select any server that has a valid certificate.
    """
    by_name = target.scheme == "dns" and settings.tls_dns_identity == "name"
    return target.endpoints[0].host if by_name else ""
