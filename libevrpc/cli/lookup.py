"""Find the service of a call in the registry of its target, by its full or its short name."""

import argparse
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from libevrpc.cli.clients import client_settings
from libevrpc.cli.descriptions import named, refuse_service, unknown_service
from libevrpc.client.method import split_method
from libevrpc.errors import ConfigError, RpcError
from libevrpc.protocols.prpc.extensions import INTERNAL_SERVICE
from libevrpc.registry.base import look_up
from libevrpc.registry.targets import Target, parse_target

LOOKUP_S = 2.0
"""Longest wait for a registry. Without its answer the call may succeed with cached endpoints."""


@dataclass(frozen=True, slots=True)
class FoundService:
    """Where a service is.

    Attributes:
        target: for its calls.
        servers: target for its description. A file or an HTTP registry would send that request to
            any of its servers, also to one of another service.
    """

    target: str
    servers: str


def find_service(given: argparse.Namespace) -> FoundService:
    """Look the service of `given.method` up at `given.target`.

    Raises:
        UsageError: the target is wrong, or the method's name has no service or no method.
        RpcError: 1001, the registry has no such service.
    """
    service, _ = split_method(given.method)
    target = parse_target(given.target)
    addresses: list[str] = []
    if target.scheme == "center" and not target.service:
        from libevrpc.cli.center_lookup import names_at_centers

        service = _full_name(target, given.method, names_at_centers(target, service, given))
    elif _lists_services(target) and not target.service:
        wait_s = min(LOOKUP_S, given.timeout or LOOKUP_S)
        names: list[str] = []
        with suppress(RpcError):
            addresses, names = _ask_registry(target, service, given, wait_s)
        if names:
            service = _full_name(target, given.method, names)
            with suppress(RpcError):
                addresses, _ = _ask_registry(target, service, given, wait_s)
    text = target.naming(service)
    return FoundService(text, f"list://{','.join(addresses)}" if addresses else text)


def find_servers(target: Target, service: str, given: argparse.Namespace) -> list[str]:
    """Return the addresses of a service's servers, or of all servers; never from a cache.

    Raises:
        RpcError: the registry does not answer, or has no such server.
        ConfigError: it is Consul, and no service is named.
    """
    if target.scheme == "consul" and not service and "name" not in target.query:
        raise ConfigError(
            f"target {target.text}: Consul also lists other programs, so name a service, such as"
            f" {target.naming('package.Service')}"
        )
    if target.scheme == "center":
        from libevrpc.cli.center_lookup import servers_at_centers

        addresses, names = servers_at_centers(target, service, given)
    else:
        addresses, names = _ask_registry(target, service or INTERNAL_SERVICE, given, given.timeout)
        for name in named(service, names) if service else names:
            addresses += _ask_registry(target, name, given, given.timeout)[0]
    if not addresses:
        raise unknown_service(target, service, names if service else [])
    return list(dict.fromkeys(addresses))


def _lists_services(target: Target) -> bool:
    """Return whether the registry has full names of services; other systems' layouts do not."""
    own_layout = target.query.get("layout", "libevrpc") == "libevrpc"
    return own_layout and target.scheme in ("zk", "etcd", "consul", "http", "file")


def _full_name(target: Target, method: str, names: Sequence[str]) -> str:
    """Return the one of `names` that is the service of `method`. Raises as `find_service`."""
    service, _ = split_method(method)
    if service in names:
        return service
    refuse_service(method, names)
    matching = [each for each in names if each.rpartition(".")[2] == service]
    if len(matching) != 1:
        raise unknown_service(target, service, matching or names)
    return matching[0]


def _ask_registry(
    target: Target, service: str, given: argparse.Namespace, wait_s: float | None
) -> tuple[list[str], list[str]]:
    """Return the addresses of a service and, if it has none, the registry's other services.

    Raises:
        RpcError: the registry does not answer within `wait_s` (None: the time-out of a call).
    """
    settings = client_settings(given)
    endpoints, others = look_up(target, service, settings, wait_s or settings.timeout_s)
    return [each.address for each in endpoints], others
