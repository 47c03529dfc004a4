"""`libevrpc describe`: show services, methods, messages and enums, with example calls."""

from __future__ import annotations

import argparse
import json
import shlex
import sys
from typing import Any

from libevrpc import RpcClient
from libevrpc.cli.arguments import add_client_arguments, add_target
from libevrpc.cli.descriptions import describe, named
from libevrpc.cli.lookup import find_servers
from libevrpc.cli.output import ExitStatus, print_json, print_line
from libevrpc.cli.schema import Schema
from libevrpc.cli.survey import ask_all
from libevrpc.errors import RpcError, StatusCode, UsageError
from libevrpc.gen.internal_pb2 import DescribeResponse, ServiceDescription
from libevrpc.registry.base import list_services
from libevrpc.registry.targets import parse_target


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_target(parser)
    parser.add_argument(
        "name",
        nargs="?",
        help="a service, method, message or enum: its full name or the last parts of that"
        " (default: all services)",
    )
    add_client_arguments(parser)


def run(given: argparse.Namespace) -> ExitStatus:
    """Print the definitions, then a command line for each method that `call` can call.

    Raises:
        EvrpcError: no server describes itself, or the name is unknown or ambiguous.
    """
    target = parse_target(given.target)
    services: dict[str, ServiceDescription] = {}
    known: dict[str, Schema] = {}
    for response in _responses(find_servers(target, target.service, given), given):
        schema = Schema(response.files)
        known = dict.fromkeys(schema.parts, schema) | known
        for each in response.services:
            services[each.name] = each
            methods = (f"{each.name}.{method.name}" for method in each.methods)
            known |= dict.fromkeys((each.name, *methods), schema)
    wanted = given.name or target.service
    names = [_choose(wanted, list(known))] if wanted else list(services)
    blocks: list[tuple[str, ...]] = []
    examples: dict[str, Any] = {}
    for name in names:
        schema = known[name]
        owner = services.get(name) or services.get(name.rpartition(".")[0], ServiceDescription())
        chosen = [m for m in owner.methods if name in (owner.name, f"{owner.name}.{m.name}")]
        if owner.plain or name not in schema.parts:
            signatures = (f"  {each.name}{each.signature}" for each in chosen)
            blocks.append((f"{owner.name}  (plain object)", *signatures))
            continue
        blocks += schema.blocks(name)
        for method in chosen:
            if not any(t.startswith("stream ") for t in (method.input_type, method.output_type)):
                examples[f"{owner.name}/{method.name}"] = schema.example(method.input_type)
    lines = [line for block in dict.fromkeys(blocks) for line in ("", *block)][1:]
    if given.json:
        print_json({"names": names, "text": "\n".join(lines), "examples": examples})
        return ExitStatus.OK
    for called, request in examples.items():
        words = [given.target, called, "-d", json.dumps(request)]
        lines += ["", f"// libevrpc call {shlex.join(words)}"]
    for line in lines:
        print_line(line)
    return ExitStatus.OK


def _responses(addresses: list[str], given: argparse.Namespace) -> list[DescribeResponse]:
    """Return the distinct descriptions. All servers are asked: no registry knows messages."""
    distinct: dict[bytes, DescribeResponse] = {}

    def ask(client: RpcClient) -> DescribeResponse:
        answer = describe(client)  # equal ones are kept once: there may be 10,000
        return distinct.setdefault(answer.SerializeToString(), answer)

    responses: list[DescribeResponse] = []
    errors: list[RpcError] = []
    for _, answer, _ in ask_all(addresses, given, ask):
        if isinstance(answer, RpcError):
            errors.append(answer)
        elif answer not in responses:
            responses.append(answer)
    if not responses:
        raise errors[0]
    if errors:
        count = f"{len(errors)} of {len(addresses)}"
        print_line(f"libevrpc: {count} servers not described: {errors[0].text}", sys.stderr)
    return responses


def _choose(wanted: str, known: list[str]) -> str:
    found = named(wanted.replace("/", ".").lstrip("."), known)
    if len(found) > 1:
        raise UsageError(f"{wanted} is ambiguous: write one of {', '.join(found)}")
    if not found:
        text = f"nothing is called {wanted!r}; names: {list_services(known, wanted) or 'none'}"
        raise RpcError(StatusCode.NOT_FOUND, text)
    return found[0]
