"""`libevrpc health`: ask every server of a target whether it serves."""

import argparse
from typing import Any

from libevrpc import RpcClient
from libevrpc.cli.arguments import add_client_arguments, add_target
from libevrpc.cli.descriptions import describe, named
from libevrpc.cli.lookup import find_servers
from libevrpc.cli.output import ExitStatus, print_json, print_line, status_of_error
from libevrpc.cli.survey import ask_all
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.registry.targets import parse_target


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_target(parser)
    parser.add_argument("service", nargs="?", help="a service that each server must offer")
    add_client_arguments(parser)


def run(given: argparse.Namespace) -> ExitStatus:
    """Print one line for each server; return OK if all serve, UNREACHABLE if none is reached.

    Raises:
        EvrpcError: the registry does not answer, or has no server.
    """
    target = parse_target(given.target)
    service = given.service or target.service
    addresses = find_servers(target, service, given)
    rows: list[dict[str, Any]] = []
    for address, answer, took_s in ask_all(addresses, given, lambda each: _ask(each, service)):
        state, text = (_state(answer), answer.text) if isinstance(answer, RpcError) else answer
        text = text.removeprefix(f"{address}: ")
        rows.append({"address": address, "state": state, "seconds": round(took_s, 4), "text": text})
    states = {row["state"] for row in rows}
    if given.json:
        print_json({"healthy": states == {"SERVING"}, "servers": rows})
    else:
        width = max(map(len, addresses))
        for row in rows:
            line = f"{row['address']:<{width}}  {row['state']:<11} {row['seconds'] * 1e3:7.1f} ms"
            print_line(f"{line}  {row['text']}".rstrip())
    if states == {"SERVING"}:
        return ExitStatus.OK
    return ExitStatus.UNREACHABLE if states == {"UNREACHABLE"} else ExitStatus.FAILED


def _ask(client: RpcClient, service: str) -> tuple[str, str]:
    """Return the state of a server that answers, and the reason."""
    try:
        description = describe(client)
    except RpcError as exc:
        if exc.errno not in (Errno.NO_SERVICE, Errno.NO_METHOD):
            raise
        # The refusal by a server of another framework still proves that it reads requests.
        return "UNKNOWN" if service else "SERVING", "does not describe its services"
    offered = [each.name for each in description.services]
    if service and not named(service, offered) and not _is_refused(client, service):
        return "NO_SERVICE", f"services: {', '.join(offered) or 'none'}"
    return "NOT_SERVING" if description.not_ready else "SERVING", description.not_ready


def _is_refused(client: RpcClient, service: str) -> bool:
    """Return True for a service that is served, and that `allow` keeps out of our description."""
    try:
        describe(client, service)
    except RpcError as exc:
        return exc.code is StatusCode.PERMISSION_DENIED
    return False


def _state(error: RpcError) -> str:
    if status_of_error(error) is ExitStatus.UNREACHABLE:
        return "UNREACHABLE"
    return "TIMEOUT" if error.code is StatusCode.DEADLINE_EXCEEDED else "FAILED"
