"""`libevrpc describe`: show services, methods, messages and enums, with example calls."""

import argparse
import json
import shlex
import sys
from collections.abc import Iterator
from typing import Any

from google.protobuf.descriptor_pb2 import FileDescriptorProto

from libevrpc.call.interface.format import Service, write_interface
from libevrpc.cli.arguments import add_client_arguments, add_target
from libevrpc.cli.declarations import names_object
from libevrpc.cli.descriptions import named, pool_of
from libevrpc.cli.output import ExitStatus, print_json, print_line
from libevrpc.cli.versions import INTERFACE_KEY, Survey, shown_groups, survey
from libevrpc.encoding.proto_schema import ProtoSchema
from libevrpc.encoding.values import load_json
from libevrpc.errors import Errno, RpcError, StatusCode, UsageError
from libevrpc.gen.internal_pb2 import MethodDescription, ServiceDescription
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
    parser.epilog = (
        "For typed services, the target may also be MODULE:NAME or FILE.py:NAME. The command"
        f" `breaking` reads the output of --json. {parser.epilog}"
    )


def run(given: argparse.Namespace) -> ExitStatus:
    """Print the definitions, then a command line for each method that `call` can call.

    Raises:
        EvrpcError: no server describes itself, or the name is unknown or ambiguous.
    """
    is_declared = names_object(given.target)
    found = survey(given.target, given)
    _warn(found)
    services: dict[str, ServiceDescription] = {}
    known: dict[str, ProtoSchema] = {}
    types: dict[str, str] = {}  # of typed services
    schemas: dict[int, ProtoSchema] = {}
    for first, *_ in found.versions.values():
        if id(first.response) not in schemas:
            files = first.response.files
            pool_of(files)  # raises `RpcError` for damaged files
            schemas[id(first.response)] = ProtoSchema(map(FileDescriptorProto.FromString, files))
        schema, each = schemas[id(first.response)], first.described
        known = dict.fromkeys(schema.parts, schema) | known
        services[each.name] = each
        methods = (f"{each.name}.{method.name}" for method in each.methods)
        known |= dict.fromkeys((each.name, *methods), schema)
        types |= {kind.name: kind.definition for kind in each.types}
    wanted = given.name or ("" if is_declared else parse_target(given.target).service)
    names = [_choose(wanted, list(types | known))] if wanted else list(services)
    lines, examples = _text_of(names, services, known, types)
    if given.json:
        owners = {name if name in services else name.rpartition(".")[0] for name in names}
        fields: dict[str, Any] = {"names": names, "text": "\n".join(lines), "examples": examples}
        fields["disagreements"] = found.disagreements()
        fields[INTERFACE_KEY] = write_interface(found.interfaces(owners & services.keys()))
        # The description of a module is made to be kept in a repository, so it has many lines.
        print_json(fields, as_json=not is_declared)
        return ExitStatus.OK
    for called, request in examples.items():
        words = ["HOST:PORT" if is_declared else given.target, called, "-d", json.dumps(request)]
        lines += ["", f"// libevrpc call {shlex.join(words)}"]
    for line in lines:
        print_line(line)
    return ExitStatus.OK


def _warn(found: Survey) -> None:
    """Say which servers have not answered, and which services have several versions."""
    if found.failure:
        print_line(f"libevrpc: {found.failure.text}", sys.stderr)
    for name, groups in found.disagreements().items():
        shown = found.versions[name][0].addresses[0]
        text = f"the servers of {name} disagree: {shown_groups(groups)}. This shows that of {shown}"
        print_line(f"libevrpc: {text}; `libevrpc breaking` compares two servers", sys.stderr)


def _text_of(
    names: list[str],
    services: dict[str, ServiceDescription],
    known: dict[str, ProtoSchema],
    types: dict[str, str],
) -> tuple[list[str], dict[str, Any]]:
    """Return the lines that define these names, and a request for each method among them."""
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
        first, *used = schema.blocks(name)
        blocks += [(*_key_lines(owner, "// "), *first) if chosen else first, *used]
        for method in chosen:
            if not method.input_type.startswith("stream "):
                examples[f"{owner.name}/{method.name}"] = schema.example(method.input_type)
    return [line for block in dict.fromkeys(blocks) for line in ("", *block)][1:], examples


def _typed_blocks(
    service: ServiceDescription, methods: list[MethodDescription]
) -> Iterator[tuple[str, ...]]:
    """Yield the lines of these methods of a typed service, then those of each type in them."""

    def doc(text: str, indent: str) -> list[str]:
        return [(indent + line).rstrip() for line in f'"""{text}"""'.splitlines() if text]

    lines = [
        f"{service.name}  (typed service)",
        *_key_lines(service, "  # "),
        *doc(service.doc, "  "),
    ]
    for each in methods:
        lines += [f"  {each.name}{each.signature}", *doc(each.doc, "    ")]
    yield tuple(lines)
    used = {index for each in methods for index in each.types}
    for index, kind in enumerate(service.types):
        if index in used:
            yield tuple(kind.definition.splitlines())


def _key_lines(service: ServiceDescription, comment: str) -> list[str]:
    """Return the comment that shows a service's key, if it has one."""
    declared = Service(service.name, key=service.key, spill=service.spill)
    return [comment + declared.shown_key()] if service.key else []


def _example(method: MethodDescription) -> Any:
    try:
        return load_json(method.example.encode())
    except ValueError:
        text = f"the server's description of {method.name} is damaged"
        raise RpcError.from_errno(Errno.BAD_RESPONSE, text) from None


def _choose(wanted: str, known: list[str]) -> str:
    found = named(wanted.replace("/", ".").lstrip("."), known)
    if len(found) > 1:
        raise UsageError(f"{wanted} is ambiguous: write one of {', '.join(found)}")
    if not found:
        text = f"nothing is called {wanted!r}; names: {list_services(known, wanted) or 'none'}"
        raise RpcError(StatusCode.NOT_FOUND, text)
    return found[0]
