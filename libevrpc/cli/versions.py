"""Finds the versions of services that a target's servers, a module or a saved description have."""

import argparse
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from libevrpc import RpcClient
from libevrpc.call.interface.defaults import digest_of
from libevrpc.call.interface.format import Service, read_interface
from libevrpc.cli.declarations import describe_declared, names_object
from libevrpc.cli.descriptions import describe, pool_of
from libevrpc.cli.lookup import find_servers
from libevrpc.cli.survey import ask_all
from libevrpc.config.textfile import read_text
from libevrpc.errors import RpcError, UsageError
from libevrpc.gen.internal_pb2 import DescribeResponse, ServiceDescription
from libevrpc.registry.targets import parse_target

INTERFACE_KEY = "interface"
"""The field of `describe --json` that `breaking` reads."""
_ADDRESSES_SHOWN_MAX = 3


@dataclass(slots=True)
class Version:
    """One definition of a service.

    Attributes:
        response: the first one in which it is `described`.
        digest: of its description without the interface and the key.
        addresses: of the servers that have it.
    """

    response: DescribeResponse
    described: ServiceDescription
    digest: str
    addresses: list[str] = field(default_factory=list)

    def outline(self) -> Service:
        """Return what can be compared of it without its interface."""
        own = self.described
        kind: Final = "undescribed" if own.typed else "plain" if own.plain else "protobuf"
        return Service(own.name, kind, self.digest, key=own.key, spill=own.spill)

    def interface(self) -> Service:
        """Return what can be compared of it."""
        try:
            [service] = read_interface(json.loads(self.described.interface))
        except ValueError, RecursionError:  # It is not typed, or cannot be described.
            return self.outline()
        return service


@dataclass(frozen=True, slots=True)
class Survey:
    """What the servers of a target have answered.

    Attributes:
        versions: of each service, by its name, in the order of the servers.
        failure: counts the servers that have not answered; None: all have.
    """

    versions: dict[str, list[Version]]
    failure: RpcError | None = None

    def interfaces(self, names: Iterable[str]) -> list[Service]:
        """Return the distinct interfaces of these services."""
        found: list[Service] = []
        for name in names:
            for version in self.versions[name]:
                if (service := version.interface()) not in found:
                    found.append(service)
        return found

    def disagreements(self) -> dict[str, list[list[str]]]:
        """Return the addresses of each version, for the services that have several."""
        return {
            name: [each.addresses for each in versions]
            for name, versions in self.versions.items()
            if len(versions) > 1
        }


def shown_groups(groups: list[list[str]]) -> str:
    """Return the addresses of each version of a service, for a message."""
    texts = []
    for number, addresses in enumerate(groups, 1):
        more = len(addresses) - _ADDRESSES_SHOWN_MAX
        listed = ", ".join(addresses[:_ADDRESSES_SHOWN_MAX]) + f" and {more} more" * (more > 0)
        texts.append(f"version {number} at {listed}")
    return "; ".join(texts)


def survey(text: str, given: argparse.Namespace) -> Survey:
    """Describe MODULE:NAME, or ask all servers of a target: no registry knows their messages.

    Raises:
        EvrpcError: the text is wrong, or no server describes itself.
    """
    if names_object(text):
        return survey_source(text, reveals=False)
    target = parse_target(text)
    addresses = find_servers(target, target.service, given)
    distinct: dict[bytes, DescribeResponse] = {}

    def ask(client: RpcClient) -> DescribeResponse:
        answer = describe(client, with_interfaces=True)  # equal ones are kept once: of up to 10,000
        return distinct.setdefault(answer.SerializeToString(), answer)

    answers: dict[int, tuple[DescribeResponse, list[str]]] = {}
    errors: list[RpcError] = []
    options = argparse.Namespace(**vars(given) | {"target": text})
    for address, answer, _ in ask_all(addresses, options, ask):
        if isinstance(answer, RpcError):
            errors.append(answer)
        else:
            answers.setdefault(id(answer), (answer, []))[1].append(address)
    if not answers:
        raise errors[0]
    failure = None
    if errors:
        problem = f"{len(errors)} of {len(addresses)} servers not described: {errors[0].text}"
        failure = RpcError(errors[0].code, problem, errno=errors[0].errno)
    return Survey(_versions_in(answers.values()), failure)


def survey_source(text: str, revision: str | None = None, reveals: bool = True) -> Survey:
    """Describe the services of a program's source, as `describe_declared` does."""
    return Survey(_versions_in([(describe_declared(text, revision, reveals), [text])]))


def _versions_in(answers: Iterable[tuple[DescribeResponse, list[str]]]) -> dict[str, list[Version]]:
    distinct: dict[tuple[object, ...], Version] = {}
    for response, addresses in answers:
        for described in response.services:
            digest = digest_of(b"".join(_definitions(response, described)))
            version = Version(response, described, digest)
            identity = digest, described.interface, described.key, described.spill
            distinct.setdefault(identity, version).addresses += addresses
    versions: dict[str, list[Version]] = {}
    for version in distinct.values():
        versions.setdefault(version.described.name, []).append(version)
    return versions


def _definitions(response: DescribeResponse, described: ServiceDescription) -> Iterator[bytes]:
    """Yield a service's description without its interface and key, and its .proto files."""
    copy = ServiceDescription()
    copy.CopyFrom(described)
    copy.interface, copy.key, copy.spill = "", "", False
    for method in copy.methods:
        method.ClearField("example")  # Releases of libevrpc write it differently.
    yield copy.SerializeToString()
    if described.plain:
        return
    try:
        files = [pool_of(response.files).FindServiceByName(described.name).file]
    except KeyError:  # The server has left its file out.
        return
    for file in files:  # It grows. Protobuf's own files differ between its releases.
        yield file.serialized_pb
        own = (each for each in file.dependencies if not each.name.startswith("google/protobuf/"))
        files += [each for each in own if each not in files]


def read_saved(path: str) -> tuple[Service, ...]:
    """Return the services in a file that `describe --json` has written.

    Raises:
        UsageError: it cannot be read, is damaged, or has a newer format.
    """
    advice = "write it with `libevrpc describe TARGET --json`"
    text = read_text(path)
    try:
        data = json.loads(text)
    except (ValueError, RecursionError) as exc:
        raise UsageError(f"{path}: it is not JSON ({exc}); {advice}") from None
    if not isinstance(data, dict) or INTERFACE_KEY not in data:
        raise UsageError(f"{path}: it has no field {INTERFACE_KEY!r}; {advice}")
    try:
        return read_interface(data[INTERFACE_KEY])
    except ValueError as exc:
        raise UsageError(f"{path}: {exc}") from None
