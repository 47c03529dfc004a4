"""`libevrpc list`: the services and methods of a server or of a whole cluster."""

import argparse
from dataclasses import dataclass
from typing import Any

from libevrpc.balancing.tags import own_tags
from libevrpc.cli.arguments import add_client_arguments, add_target
from libevrpc.cli.centers import ask_map, services_of
from libevrpc.cli.clients import open_client
from libevrpc.cli.descriptions import describe, unknown_service
from libevrpc.cli.output import ExitStatus, print_json, print_line
from libevrpc.cli.progress import progress
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServerState
from libevrpc.errors import ConfigError, RpcError
from libevrpc.gen import internal_pb2
from libevrpc.registry.targets import Target, parse_target


@dataclass(frozen=True, slots=True)
class ListedService:
    """One service of the list.

    Attributes:
        description: None if no server has described the service.
        servers: those that offer it by the cluster's map; None if a server itself was asked.
        flaw: why there is no description.
    """

    name: str
    description: internal_pb2.ServiceDescription | None
    servers: tuple[ServerEntry, ...] | None = None
    flaw: str = ""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_target(parser)
    add_client_arguments(parser)


def run(given: argparse.Namespace) -> ExitStatus:
    """Print the services with their methods; of a cluster also the servers.

    Raises:
        EvrpcError: no server or center answered, or the target is wrong.
    """
    target = parse_target(given.target)
    if target.scheme == "center":
        listed = _of_cluster(target, given)
    else:
        if _needs_service(target) and not target.service:
            raise ConfigError(
                f"target {target.text}: name a service to list, such as"
                f" {target.naming('package.Service')}"
            )
        with open_client(given.target, given) as client:
            listed = [ListedService(each.name, each) for each in describe(client).services]
    if given.json:
        print_json({"services": [_to_json(each) for each in listed]})
        return ExitStatus.OK
    for service in listed:
        _show(service)
    return ExitStatus.OK


def _needs_service(target: Target) -> bool:
    """Return whether the registry can only be asked for the servers of one named service."""
    if target.scheme == "etcd":  # TinyRPC stores addresses without services
        return target.query.get("layout") != "tinyrpc"
    return target.scheme == "zk" or (target.scheme == "consul" and "name" not in target.query)


def _of_cluster(target: Target, given: argparse.Namespace) -> list[ListedService]:
    """Return the services in the centers' map, each as one of its servers describes it.

    Raises:
        RpcError: no center has a map, or the map lacks the target's service, or is empty.
    """
    cluster = ask_map(target, given)
    names = services_of(cluster)
    if target.path and target.path in names:
        names = [target.path]
    elif not names or target.path:
        raise unknown_service(target, target.path, names)
    listed: list[ListedService] = []
    with progress("services", lambda: len(listed) / len(names)):
        for name in names:
            listed.append(_described(cluster, name, given))
    return listed


def _described(cluster: ClusterMap, name: str, given: argparse.Namespace) -> ListedService:
    """Ask the servers of a service, UP ones first, until one describes it."""
    table = cluster.table_of(name)
    members = table.members if table is not None else ()
    servers = tuple(cluster.servers[member] for member in members)
    flaw = "no server"
    for entry in sorted(servers, key=lambda each: each.state):
        try:
            with open_client(entry.address, given) as client:
                for description in describe(client, name).services:
                    return ListedService(name, description, servers)
        except RpcError as exc:
            flaw = exc.text
    return ListedService(name, None, servers, flaw)


def _show(service: ListedService) -> None:
    """Print one service for people."""
    description = service.description
    is_object = description is not None and description.plain
    kind = "typed service" if description is not None and description.typed else "plain object"
    print_line(f"{service.name}  ({kind})" if is_object else service.name)
    for method in description.methods if description is not None else ():
        types = method.signature or f"({method.input_type}) -> {method.output_type}"
        print_line(f"  {method.name}{types}")
    if service.flaw:
        print_line(f"  not described: {service.flaw}")
    if service.servers is not None:
        addresses = ", ".join(
            each.address if each.state is ServerState.UP else f"{each.address} ({each.state.name})"
            for each in service.servers
        )
        print_line(f"  at {addresses}")


def _to_json(service: ListedService) -> dict[str, Any]:
    """Return one service as `--json` prints it."""
    description = service.description
    values: dict[str, Any] = {"name": service.name}
    if description is None:
        values["flaw"] = service.flaw
    else:
        values["plain"] = description.plain
        values["methods"] = [
            {"name": each.name, "signature": each.signature}
            if description.plain
            else {"name": each.name, "input_type": each.input_type, "output_type": each.output_type}
            for each in description.methods
        ]
    if service.servers is not None:
        values["servers"] = [
            {
                "address": each.address,
                "state": each.state.name,
                "tags": list(own_tags(each.tags)),
            }
            for each in service.servers
        ]
    return values
