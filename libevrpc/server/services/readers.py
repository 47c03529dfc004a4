"""Reduces the offers of a server to the methods that a reader may call, and their types."""

import copy
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from functools import lru_cache, partial
from graphlib import TopologicalSorter
from typing import Any

from google.protobuf.descriptor import Descriptor, MethodDescriptor, ServiceDescriptor
from google.protobuf.descriptor_pool import DescriptorPool

from libevrpc.encoding.proto_schema import files_of
from libevrpc.server.services.methods import MethodTable
from libevrpc.server.services.offers import ObjectOffer, Offer


def offers_for(
    names: Collection[str], offers: Mapping[str, Offer], table: MethodTable
) -> dict[str, Offer]:
    """Return the offers without the methods that `allow` refuses to a caller with these names."""
    allowed: dict[str, set[str]] = {}
    reduced = set()
    for (service, method), entry in table.by_name.items():
        if entry.callers is None or not entry.callers.isdisjoint(names):
            allowed.setdefault(service, set()).add(method)
        else:
            reduced.add(service)
    shown = {name: offer for name, offer in offers.items() if name in allowed}
    methods: list[MethodDescriptor] = []
    for name, offer in shown.items():
        if not isinstance(offer, ObjectOffer):
            methods += (each for each in offer.methods if each.name in allowed[name])
        elif name in reduced:
            shown[name] = _reduced_object(offer, frozenset(allowed[name]))
    # The file of a service may also define a refused one, or its messages.
    if any(isinstance(offers.get(name), ServiceDescriptor) for name in reduced):
        shown |= _reduced_protobufs(tuple(methods))
    return shown


def _reduced_object(offer: ObjectOffer, methods: frozenset[str]) -> ObjectOffer:
    description, indexes = copy.deepcopy(offer.description), dict[int, int]()
    _keep(description.methods, methods)
    for each in description.methods:
        each.types[:] = [indexes.setdefault(index, len(indexes)) for index in each.types]
    del description.types[:]
    description.types.extend(offer.description.types[index] for index in indexes)
    interface = offer.interface and partial(offer.interface, methods)
    return replace(offer, outline=description, describe=None, interface=interface)


@lru_cache(maxsize=64)
def _reduced_protobufs(methods: tuple[MethodDescriptor, ...]) -> dict[str, Offer]:
    """Return the services of these methods, from copies of their files that have nothing else."""
    services = dict.fromkeys(each.containing_service for each in methods)
    needed = {each.full_name for each in services} | {each.full_name for each in methods}
    files = {each.name: each for each in files_of(each.file for each in services)}
    left: list[Any] = [kind for each in methods for kind in (each.input_type, each.output_type)]
    while left:
        if (each := left.pop()) is not None and each.full_name not in needed:
            needed.add(each.full_name)
            left += _needs_of(each, files)
    pool = DescriptorPool()
    imports = TopologicalSorter({name: file.dependency for name, file in files.items()})
    for file in map(files.__getitem__, imports.static_order()):
        if not file.name.startswith("google/protobuf/"):  # Options and JSON rely on these.
            prefix = f"{file.package}." if file.package else ""
            for part in (file.message_type, file.enum_type, file.extension, file.service):
                _keep(part, needed, prefix)
            for service in file.service:
                _keep(service.method, needed, f"{prefix}{service.name}.")
            file.ClearField("source_code_info")
        pool.Add(file)
    return {each.full_name: pool.FindServiceByName(each.full_name) for each in services}


def _needs_of(part: Any, files: Collection[str]) -> Iterator[Any]:
    """Yield the definitions without which a message, an enum or a field would be incomplete."""
    for name in ("containing_type", "message_type", "enum_type", "extension_scope"):
        yield getattr(part, name, None)
    if isinstance(part, Descriptor):
        yield from (*part.fields, *part.nested_types, *part.extensions)
        extensions: list[Any] = part.file.pool.FindAllExtensions(part)
        yield from (each for each in extensions if each.file.name in files)


def _keep(parts: Any, names: Collection[str], prefix: str = "") -> None:
    """Remove the elements of a repeated field that have other names."""
    for index in reversed(range(len(parts))):
        if prefix + parts[index].name not in names:
            del parts[index]
