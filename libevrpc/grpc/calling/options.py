"""Reads a target and channel options as grpcio writes them."""

import contextlib
import json
import math
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from libevrpc.balancing.backoff import BackoffPolicy
from libevrpc.client.status_retries import RetryThrottle, StatusRetries
from libevrpc.config.rules import FRAME_BYTES_MAX, SPAN_MAX_S
from libevrpc.errors import StatusCode
from libevrpc.grpc.calling.proxies import ProxyRule, proxy_variable, read_rule
from libevrpc.grpc.options import OptionReader, Options, UnservedError

_DEFAULT_PORT = 443
_TRIES_MAX = 5
"""gRPC takes a higher `maxAttempts` for this."""
_BALANCERS = {"pick_first": None, "round_robin": "round_robin"}
_FOREIGN_SCHEMES = re.compile(r"(xds|vsock|unix-abstract|google-c2p):(?!\d+$)|dns://[^/?]+/")
_ALWAYS_SO = {
    "grpc.keepalive_permit_without_calls": 1,
    "grpc.http2.max_pings_without_data": 0,
    "grpc.use_local_subchannel_pool": 1,
}
"""Options that ask for what a channel does anyway, if they have these values."""


def our_target(target: str, balances: bool) -> str:
    """Return a target of gRPC's "naming" as we write it; ours stay as they are.

    Args:
        balances: the calls are spread over all addresses of a name. Otherwise they go to the first
            one that accepts a connection.

    Raises:
        UnservedError: only gRPC has this kind of target.
    """
    if _FOREIGN_SCHEMES.match(target):
        raise UnservedError(
            f"target {target!r} is not supported: write host:port, dns:///host:port, ipv4:, ipv6:,"
            " unix:, or a registry such as center://"
        )
    scheme, _, rest = target.partition(":")
    if scheme == "unix" and not rest.startswith("//") and not rest.isdecimal():
        return f"unix://{os.path.abspath(rest)}"
    if scheme in ("ipv4", "ipv6"):
        return "list://" + ",".join(map(_with_port, rest.lstrip("/").split(",")))
    name = re.sub(r"^dns:(///|/(?!/)|(?![/\d])|(?=\d+\.))", "", target)
    if not name or re.search("://|[@,]", name):
        return target
    numeric = re.match(r"[\d.]+(:|$)|\[", name)
    return ("dns://" if balances and not numeric else "") + _with_port(name)


def _with_port(address: str) -> str:
    if address.count(":") > 1 and not address.startswith("["):
        address = f"[{address}]"
    return address if ":" in address.rpartition("]")[2] else f"{address}:{_DEFAULT_PORT}"


@dataclass(frozen=True, slots=True)
class MethodConfig:
    """What the service config says about a method."""

    timeout_s: float | None = None
    wait_for_ready: bool = False
    retries: StatusRetries | None = None
    request_bytes_max: int = FRAME_BYTES_MAX
    response_bytes_max: int = FRAME_BYTES_MAX


class ChannelOptions(OptionReader):
    """The `options` of a channel.

    Args:
        secure: the channel has credentials, without which no certificate is checked.

    Attributes:
        settings: ours, by their names.
        ignored: names of the options, and of the parts of the service config, without an effect.
        overrides_name: the program has chosen the name that certificates must have.
        send_bytes_max, receive_bytes_max: of one message; None: not given.
        methods: by service and method; an empty name stands for all.
        unknown_policy: the balancing policies that were asked for, if we have none of them.
        health_service: the service whose health decides which servers are called; None: no check.
        proxy: None if all connections are direct.
        reads_variables: the variables of the environment may still name a proxy.

    Raises:
        ValueError: they are no pairs.
        UnservedError: a value is wrong.
    """

    def __init__(self, options: Options | None, secure: bool) -> None:
        super().__init__(options)
        self.ignored: list[str] = []
        self.methods: dict[tuple[str, str], MethodConfig] = {}
        self.send_bytes_max = self.length("max_send_message_length")
        self.receive_bytes_max = self.length("max_receive_message_length")
        self.compression = self.take_compression()
        agents = self.text("primary_user_agent"), "libevrpc", self.text("secondary_user_agent")
        self.user_agent = " ".join(filter(None, agents))
        override = self.text("ssl_target_name_override") if secure else ""
        self.overrides_name = bool(override)
        self.authority = self.text("default_authority") or override
        checked_name = _host_of(override or self.authority)
        interval_s = self._seconds("keepalive_time_ms")
        timeout_s = self._seconds("keepalive_timeout_ms") or 20.0  # gRPC's "keepalive"
        self.silence_s_max = interval_s + timeout_s if interval_s else 0.0
        self.settings: dict[str, Any] = {
            "tls_server_name": checked_name if secure and checked_name else None,
            "header_bytes_max": self.metadata_bytes_max(),
            # gRPC's "connection-backoff" calls it MIN_CONNECT_TIMEOUT.
            "connect_timeout_s": self._seconds("min_reconnect_backoff_ms"),
        }
        self.backoff = self._read_backoff()
        self.unknown_policy = ""
        self.health_service: str | None = None
        self.proxy: ProxyRule | None = None
        self.reads_variables = False
        self._unread_proxy = ""  # the place of an `http://` URL that is invalid
        self._read_proxy()
        self._choose_balancer([self.text("lb_policy_name")], "grpc.lb_policy_name")
        self._read_service_config(self.number("enable_retries") != 0)
        if self.count("inhibit_health_checking"):
            self.health_service = None
        self.ignored += [
            key for key, value in self.left.items() if (key, value) not in _ALWAYS_SO.items()
        ]

    def method(self, service: str, method: str) -> MethodConfig:
        """Return the most specific entry for a method."""
        names = (service, method), (service, ""), ("", "")
        return next(filter(None, map(self.methods.get, names)), MethodConfig())

    def use_proxy_variables(self) -> None:
        """Take the proxy from the environment, unless an option has decided.

        Raises:
            UnservedError: the URL of the proxy cannot be read. grpcio may still use it.
        """
        if self.reads_variables and (name := proxy_variable()):
            self._use_proxy(os.environ[name], f"environment variable {name}")
        self.reads_variables = False
        if self._unread_proxy:
            raise UnservedError(f"libevrpc cannot read the proxy of {self._unread_proxy}")

    def _read_proxy(self) -> None:
        url = self.left.pop("grpc.http_proxy", None)  # an empty text means no proxy
        is_enabled = self.count("enable_http_proxy") != 0
        self.reads_variables = is_enabled and url is None
        if url and is_enabled:
            self._use_proxy(url.decode() if isinstance(url, bytes) else str(url), "grpc.http_proxy")

    def _use_proxy(self, url: str, place: str) -> None:
        self.proxy = read_rule(url)
        if self.proxy is None:  # The URL may hold a password, so the warning omits it.
            self.ignored.append(f"{place}, which is no URL such as http://proxy.example.com:3128")
            self._unread_proxy = place if url.startswith("http://") else ""

    def _seconds(self, name: str) -> float | None:
        value_ms = self.number(name)
        return None if value_ms is None or value_ms <= 0 else min(value_ms / 1000.0, SPAN_MAX_S)

    def _read_backoff(self) -> BackoffPolicy:
        usual = BackoffPolicy()
        first_s = self._seconds("initial_reconnect_backoff_ms") or usual.first_s
        max_s = self._seconds("max_reconnect_backoff_ms") or max(first_s, usual.max_s)
        return BackoffPolicy(min(first_s, max_s), max_s)

    def _choose_balancer(self, names: list[str], place: str) -> None:
        """Take the first policy that we have."""
        if known := [name for name in names if name in _BALANCERS]:
            self.settings["balancer"] = _BALANCERS[known[0]]
        elif any(names):
            self.unknown_policy = ", ".join(names)
            self.ignored.append(f"{place} {', '.join(names)}")

    def _read_service_config(self, retries: bool) -> None:
        """Read the parts of gRPC's "service_config" that we honour."""
        text = self.text("service_config")
        if not text:
            return
        try:
            config = json.loads(text)
            policies = [name for each in config.pop("loadBalancingConfig", ()) for name in each]
            policies.append(config.pop("loadBalancingPolicy", "").lower())
            self._choose_balancer(list(filter(None, policies)), "grpc.service_config: policy")
            self.health_service = _take_health_service(config)
            throttle = _take_throttle(config)
            entries = config.pop("methodConfig", ())
            for entry in entries:
                found = _method_config(entry, retries, throttle)
                for name in entry.pop("name", ()):
                    self.methods[name.get("service", ""), name.get("method", "")] = found
        except (ValueError, TypeError, KeyError, AttributeError) as exc:
            raise UnservedError(f"option grpc.service_config is invalid: {exc!r}") from None
        left = {key for part in (config, *entries) for key in part}
        self.ignored += [f"grpc.service_config: {key}" for key in sorted(left)]


# The next two functions leave an invalid entry in the config, which is then logged as ignored.


def _take_health_service(config: dict[str, Any]) -> str | None:
    entry = config.get("healthCheckConfig")
    if not (isinstance(entry, dict) and isinstance(entry.get("serviceName", ""), str)):
        return None
    name: str | None = config.pop("healthCheckConfig").get("serviceName")
    return name


def _take_throttle(config: dict[str, Any]) -> RetryThrottle | None:
    with contextlib.suppress(ValueError, TypeError, KeyError, OverflowError):
        tokens_max = int(config["retryThrottling"]["maxTokens"])
        ratio = float(config["retryThrottling"]["tokenRatio"])
        if tokens_max > 0 and 0.0 < ratio < math.inf:
            del config["retryThrottling"]
            return RetryThrottle(tokens_max, ratio)
    return None


def _method_config(
    entry: dict[str, Any], retries: bool, throttle: RetryThrottle | None
) -> MethodConfig:
    """Return an entry of `methodConfig`, and remove the keys that are honoured."""
    timeout = entry.pop("timeout", None)
    policy = entry.pop("retryPolicy", None)
    return MethodConfig(
        None if timeout is None else _duration_s(timeout) or None,  # gRPC ignores "0s"
        bool(entry.pop("waitForReady", False)),
        _retry_policy(policy, throttle) if policy is not None and retries else None,
        _take_size(entry, "maxRequestMessageBytes"),
        _take_size(entry, "maxResponseMessageBytes"),
    )


def _take_size(entry: dict[str, Any], key: str) -> int:
    """Take a limit, which JSON may give as a number or as its digits."""
    is_valid = re.fullmatch("[0-9]{1,19}", str(entry.get(key)))
    return int(entry.pop(key)) if is_valid else FRAME_BYTES_MAX


def _retry_policy(policy: Mapping[str, Any], throttle: RetryThrottle | None) -> StatusRetries:
    return StatusRetries(
        frozenset(
            StatusCode(code) if isinstance(code, int) else StatusCode[code.upper()]
            for code in policy["retryableStatusCodes"]
        ),
        min(int(policy["maxAttempts"]), _TRIES_MAX) - 1,
        _duration_s(policy["initialBackoff"]),
        float(policy["backoffMultiplier"]),
        _duration_s(policy["maxBackoff"]),
        throttle,
    )


def _duration_s(text: str) -> float:
    if not re.fullmatch(r"\d*\.?\d+s", text):
        raise ValueError(f"{text!r} is no duration, such as 0.5s")
    return float(text[:-1])


def _host_of(authority: str) -> str:
    """Return a name without its port, and an IPv6 address without its brackets."""
    found = re.fullmatch(r"\[(.*)\](?::\d+)?|([^:]*):\d+", authority)
    return authority if found is None else found[1] or found[2] or ""
