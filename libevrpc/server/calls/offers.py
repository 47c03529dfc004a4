"""The services of a server, as its descriptions, pages and registries need them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from google.protobuf.descriptor import ServiceDescriptor

from libevrpc.protocols.events import Streams


@dataclass(frozen=True, slots=True)
class OfferedMethod:
    """A method of a plain object.

    Attributes:
        signature: for callers, so without the controller.
        takes_base64: its parameters declare bytes, and it takes the keyword `BASE64_KEY`.
    """

    signature: str
    streams: Streams
    takes_base64: bool = False


@dataclass(frozen=True, slots=True)
class ObjectOffer:
    """A plain object; `methods_by_name` is named as in a `ServiceDescriptor`."""

    name: str
    methods_by_name: Mapping[str, OfferedMethod]


Offer = ServiceDescriptor | ObjectOffer
