"""Reads a target and channel options as grpcio writes them."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from libevrpc.balancing.backoff import BackoffPolicy
from libevrpc.client.status_retries import StatusRetries
from libevrpc.config.rules import SPAN_MAX_S
from libevrpc.errors import ConfigError, StatusCode
from libevrpc.grpc.options import OptionReader, Options

_DEFAULT_PORT = 443
_TRIES_MAX = 5
"""gRPC takes a higher `maxAttempts` for this."""
_BALANCERS = {"pick_first": None, "round_robin": "round_robin"}
_FOREIGN_SCHEMES = re.compile(r"(xds|vsock|unix-abstract|google-c2p):(?!\d+$)|dns://[^/?]+/")
_ALWAYS_SO = {
    "grpc.keepalive_permit_without_calls": 1,
    "grpc.http2.max_pings_without_data": 0,
    "grpc.use_local_subchannel_pool": 1,
    "grpc.enable_http_proxy": 0,
}
"""Options that ask for what a channel does anyway, if they have these values."""


def our_target(target: str, balances: bool) -> str:
    """Return a target of gRPC's "naming" as we write it; ours stay as they are.

    Args:
        balances: the calls are spread over all addresses of a name. Otherwise they go to the first
            one that accepts a connection.

    Raises:
        ConfigError: only gRPC has this kind of target.
    """
    if _FOREIGN_SCHEMES.match(target):
        raise ConfigError(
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


class ChannelOptions(OptionReader):
    """The `options` of a channel.

    Args:
        secure: the channel has credentials, without which no certificate is checked.

    Attributes:
        settings: ours, by their names.
        ignored: names of the options, and of the parts of the service config, without an effect.
        send_bytes_max, receive_bytes_max: of one message; None: not given.
        methods: by service and method; an empty name stands for all.

    Raises:
        ValueError: they are no pairs.
        ConfigError: a value is wrong.
    """

    def __init__(self, options: Options | None, secure: bool) -> None:
        super().__init__(options)
        self.ignored: list[str] = []
        self.methods: dict[tuple[str, str], MethodConfig] = {}
        self.send_bytes_max = self.length("max_send_message_length")
        self.receive_bytes_max = self.length("max_receive_message_length")
        self.compression = self.number("default_compression_algorithm")
        agents = self.text("primary_user_agent"), "libevrpc", self.text("secondary_user_agent")
        self.user_agent = " ".join(filter(None, agents))
        override = self.text("ssl_target_name_override") if secure else ""
        self.authority = self.text("default_authority") or override
        checked_name = override or re.sub(r":\d+$", "", self.authority)
        interval_s = self._seconds("keepalive_time_ms")
        timeout_s = self._seconds("keepalive_timeout_ms") or 20.0  # gRPC's "keepalive"
        self.silence_s_max = interval_s + timeout_s if interval_s else 0.0
        self.settings: dict[str, Any] = {
            "tls_server_name": checked_name if secure and checked_name else None,
            "header_bytes_max": self.number("max_metadata_size"),
            # gRPC's "connection-backoff" calls it MIN_CONNECT_TIMEOUT.
            "connect_timeout_s": self._seconds("min_reconnect_backoff_ms"),
        }
        self.backoff = self._read_backoff()
        self._choose_balancer([self.text("lb_policy_name")], "grpc.lb_policy_name")
        self._read_service_config(self.number("enable_retries") != 0)
        self.ignored += [
            key for key, value in self.left.items() if (key, value) not in _ALWAYS_SO.items()
        ]

    def method(self, service: str, method: str) -> MethodConfig:
        """Return the most specific entry for a method."""
        names = (service, method), (service, ""), ("", "")
        return next(filter(None, map(self.methods.get, names)), MethodConfig())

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
            self.ignored.append(f"{place} {', '.join(names)}")

    def _read_service_config(self, retries: bool) -> None:
        """Read the parts of gRPC's "service_config" that we honour."""
        text = self.text("service_config")
        try:
            config = json.loads(text or "{}")
            policies = [name for each in config.pop("loadBalancingConfig", ()) for name in each]
            policies.append(config.pop("loadBalancingPolicy", "").lower())
            self._choose_balancer(list(filter(None, policies)), "grpc.service_config: policy")
            entries = config.pop("methodConfig", ())
            for entry in entries:
                found = _method_config(entry, retries)
                for name in entry.pop("name", ()):
                    self.methods[name.get("service", ""), name.get("method", "")] = found
        except (ValueError, TypeError, KeyError, AttributeError) as exc:
            raise ConfigError(f"option grpc.service_config is invalid: {exc!r}") from None
        left = {key for part in (config, *entries) for key in part}
        self.ignored += [f"grpc.service_config: {key}" for key in sorted(left)]


def _method_config(entry: dict[str, Any], retries: bool) -> MethodConfig:
    """Return an entry of `methodConfig`, and remove the keys that are honoured."""
    timeout = entry.pop("timeout", None)
    policy = entry.pop("retryPolicy", None)
    return MethodConfig(
        None if timeout is None else _duration_s(timeout),
        bool(entry.pop("waitForReady", False)),
        _retry_policy(policy) if policy is not None and retries else None,
    )


def _retry_policy(policy: Mapping[str, Any]) -> StatusRetries:
    return StatusRetries(
        frozenset(
            StatusCode(code) if isinstance(code, int) else StatusCode[code.upper()]
            for code in policy["retryableStatusCodes"]
        ),
        min(int(policy["maxAttempts"]), _TRIES_MAX) - 1,
        _duration_s(policy["initialBackoff"]),
        float(policy["backoffMultiplier"]),
        _duration_s(policy["maxBackoff"]),
    )


def _duration_s(text: str) -> float:
    if not re.fullmatch(r"\d*\.?\d+s", text):
        raise ValueError(f"{text!r} is no duration, such as 0.5s")
    return float(text[:-1])
