"""`libevrpc describe`: show services, methods, messages and enums, with example calls."""

from __future__ import annotations

import argparse
import json
import shlex
import sys
from collections.abc import Iterator
from typing import Any

from libevrpc import RpcClient
from libevrpc.cli.arguments import add_client_arguments, add_target
from libevrpc.cli.descriptions import describe, named
from libevrpc.cli.lookup import find_servers
from libevrpc.cli.output import ExitStatus, print_json, print_line
from libevrpc.cli.schema import Schema
from libevrpc.cli.survey import ask_all
from libevrpc.encoding.values import load_json
from libevrpc.errors import Errno, RpcError, StatusCode, UsageError
from libevrpc.gen.internal_pb2 import DescribeResponse, MethodDescription, ServiceDescription
from libevrpc.registry.base import list_services
from libevrpc.registry.targets import parse_target


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_target(parser)
    parser.add_argument(
        "name",
        nargs="?",
        help="a service, method, message, class or enum: its full name or the last parts of that"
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
    types: dict[str, str] = {}  # of typed services
    for response in _responses(find_servers(target, target.service, given), given):
        schema = Schema(response.files)
        known = dict.fromkeys(schema.parts, schema) | known
        for each in response.services:
            services[each.name] = each
            methods = (f"{each.name}.{method.name}" for method in each.methods)
            known |= dict.fromkeys((each.name, *methods), schema)
            types |= {kind.name: kind.definition for kind in each.types}
    wanted = given.name or target.service
    names = [_choose(wanted, list(types | known))] if wanted else list(services)
    blocks: list[tuple[str, ...]] = []
    examples: dict[str, Any] = {}
    for name in names:
        if name not in known:
            blocks.append(tuple(types[name].splitlines()))
            continue
        schema = known[name]
        owner = services.get(name) or services.get(name.rpartition(".")[0], ServiceDescription())
        chosen = [m for m in owner.methods if name in (owner.name, f"{owner.name}.{m.name}")]
        if owner.typed:
            blocks += _typed_blocks(owner, chosen)
            callable_ = (each for each in chosen if not each.streams_requests)
            examples |= {f"{owner.name}/{each.name}": _example(each) for each in callable_}
            continue
        if owner.plain or name not in schema.parts:
            signatures = (f"  {each.name}{each.signature}" for each in chosen)
            blocks.append((f"{owner.name}  (plain object)", *signatures))
            continue
        blocks += schema.blocks(name)
        for method in chosen:
            if not method.input_type.startswith("stream "):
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


def _typed_blocks(
    service: ServiceDescription, methods: list[MethodDescription]
) -> Iterator[tuple[str, ...]]:
    """Yield the lines of these methods of a typed service, then those of each type in them."""

    def doc(text: str, indent: str) -> list[str]:
        return [(indent + line).rstrip() for line in f'"""{text}"""'.splitlines() if text]

    lines = [f"{service.name}  (typed service)", *doc(service.doc, "  ")]
    for each in methods:
        lines += [f"  {each.name}{each.signature}", *doc(each.doc, "    ")]
    yield tuple(lines)
    used = {index for each in methods for index in each.types}
    for index, kind in enumerate(service.types):
        if index in used:
            yield tuple(kind.definition.splitlines())


def _example(method: MethodDescription) -> Any:
    try:
        return load_json(method.example.encode())
    except ValueError:
        text = f"the server's description of {method.name} is damaged"
        raise RpcError.from_errno(Errno.BAD_RESPONSE, text) from None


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
