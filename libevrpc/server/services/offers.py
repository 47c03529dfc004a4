"""The services of a server, as its descriptions, pages and registries need them."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from google.protobuf.descriptor import ServiceDescriptor

from libevrpc.gen.internal_pb2 import MethodDescription, ServiceDescription
from libevrpc.protocols.events import Streams

if TYPE_CHECKING:
    from libevrpc.call.contract import Contract
    from libevrpc.call.keys import DeclaredKey


@dataclass(frozen=True, slots=True)
class ObjectOffer:
    """A service without a .proto; only a typed one has a `contract`. Immutable once served.

    Attributes:
        outline: its name, and the names and signatures of its methods.
        describe: returns the outline with types and examples, which are made at the first call.
        interface: returns the field of that name of its description. The first call takes a while.
            It takes the names of the methods to include, and `reveals`: whether it has the
            defaults of the implementation too, for a comparison of sources.
    """

    outline: ServiceDescription
    contract: Contract | None = None
    describe: Callable[[], ServiceDescription] | None = None
    interface: Callable[..., str] | None = None

    @classmethod
    def empty(cls, name: str, contract: Contract | None = None) -> ObjectOffer:
        """Return an offer without methods."""
        return cls(ServiceDescription(name=name, plain=True, typed=bool(contract)), contract)

    def add_method(self, name: str, signature: str, streams: Streams) -> MethodDescription:
        """Add a method and return its description. `signature` leaves the controller out."""
        return self.outline.methods.add(
            name=name,
            signature=signature,
            streams_requests=streams[0],
            streams_responses=streams[1],
        )

    @property
    def description(self) -> ServiceDescription:
        """All that its callers may read about it, except the `interface`."""
        return self.describe() if self.describe else self.outline

    @property
    def name(self) -> str:
        """The name of the service."""
        return self.outline.name

    @property
    def methods_by_name(self) -> dict[str, MethodDescription]:
        """Its methods, as a `ServiceDescriptor` has them."""
        return {each.name: each for each in self.outline.methods}


Offer = ServiceDescriptor | ObjectOffer
DeclaredKeys = dict[str, "DeclaredKey | None"]
"""The keys of services by their names. A protobuf service's descriptor does not have its key."""
