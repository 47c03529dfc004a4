"""Find services and their servers at centers. Only a `center://` target imports this module."""

import argparse

from libevrpc.cli.centers import ask_map, services_of
from libevrpc.cli.clients import client_settings
from libevrpc.cli.descriptions import named
from libevrpc.errors import RpcError
from libevrpc.registry.backends.center.adapter import stored_services
from libevrpc.registry.targets import Target


def servers_at_centers(
    target: Target, service: str, given: argparse.Namespace
) -> tuple[list[str], list[str]]:
    """Return the addresses of a service's servers, or of all servers, and all services' names.

    Raises:
        RpcError: no center has a map.
    """
    cluster = ask_map(target, given)
    names = services_of(cluster)
    addresses: list[str] = []
    for name in named(service, names) if service else names:
        if (table := cluster.table_of(name)) is not None:
            addresses += (cluster.servers[each].address for each in table.members)
    return addresses, names


def names_at_centers(target: Target, service: str, given: argparse.Namespace) -> list[str]:
    """Return the full names among which to look for `service`.

    While the centers are away, a client uses its stored map.
    """
    try:
        cluster = ask_map(target, given)
    except RpcError:
        return named(service, stored_services(target, client_settings(given))) or [service]
    return services_of(cluster)
