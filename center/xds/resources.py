"""Encode the three resources that lead a gRPC client to the servers of a service. Pure.

All three have the service's name. The listener routes every call to the cluster, and the cluster
refers to the assignment, which lists the servers. Only the assignment ever changes.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address

from libevrpc.balancing.tags import share_of
from libevrpc.cluster.clustermap import ServerEntry, ServerState
from libevrpc.gen import xds_pb2

_ENVOY = "type.googleapis.com/envoy."
LISTENER = _ENVOY + "config.listener.v3.Listener"
CLUSTER = _ENVOY + "config.cluster.v3.Cluster"
ASSIGNMENT = _ENVOY + "config.endpoint.v3.ClusterLoadAssignment"
_CONNECTIONS = (
    _ENVOY + "extensions.filters.network.http_connection_manager.v3.HttpConnectionManager"
)
_ROUTER = _ENVOY + "extensions.filters.http.router.v3.Router"

WEIGHTS_SUM = 10**8
"""Of a service's servers. A27 allows up to 2**32 - 1."""
CALLS_MAX = 2**31 - 1
"""Of one client at once. Without this field a client fails its calls beyond 1,024 (gRFC A32)."""
_KEPT_MAX = 4096
_LOOPBACK = IPv4Address("127.0.0.1")


@dataclass(frozen=True, slots=True)
class Located:
    """A server of the map with the IP addresses of its host; xDS clients resolve no names."""

    entry: ServerEntry
    addresses: tuple[str, ...]
    port: int


@lru_cache(maxsize=_KEPT_MAX)
def listener(service: str) -> bytes:
    """Return the listener of a service, with its one route inline."""
    connections = xds_pb2.HttpConnectionManager()
    route = connections.route_config.virtual_hosts.add(domains=["*"]).routes.add()
    route.match.prefix, route.route.cluster = "", service
    # The last filter must be the router (gRFC A39).
    connections.http_filters.add(name="router").typed_config.type_url = _ROUTER
    packed = xds_pb2.Any(type_url=_CONNECTIONS, value=connections.SerializeToString())
    made = xds_pb2.Listener(name=service, api_listener={"api_listener": packed})
    return made.SerializeToString()


@lru_cache(maxsize=_KEPT_MAX)
def cluster(service: str) -> bytes:
    """Return the cluster of a service, whose assignment comes on the same stream."""
    made = xds_pb2.Cluster(name=service, type=xds_pb2.Cluster.EDS)
    made.eds_cluster_config.eds_config.ads.SetInParent()
    made.circuit_breakers.thresholds.add().max_requests.value = CALLS_MAX
    return made.SerializeToString()


def assignment(service: str, servers: Sequence[Located], removed: Iterable[str] = ()) -> bytes:
    """Return the list of a service's servers.

    Each server is a locality of its own, since gRPC balances by the weights of localities and
    ignores those of endpoints.

    Args:
        service: its full name.
        servers: as `to_call` returns them.
        removed: servers that have just left the list. grpcio and Node keep a locality that is no
            longer listed for 15 minutes, and go on dialling its server with a growing back-off
            (the child retention of their policy weighted_target). A server that returned would
            get no calls until that ends. So its locality first gets an address with port 0 in
            place of the server's, at which nothing can listen.
    """
    made = xds_pb2.ClusterLoadAssignment(cluster_name=service)

    def add(name: str, weight: int, addresses: Iterable[str], port: int) -> None:
        locality = made.endpoints.add()
        locality.locality.sub_zone, locality.load_balancing_weight.value = name, weight
        for address in addresses:
            socket = locality.lb_endpoints.add().endpoint.address.socket_address
            socket.address, socket.port_value = address, port

    for each, share in zip(servers, shares_of([each.entry for each in servers]), strict=True):
        add(each.entry.address, max(1, round(share * WEIGHTS_SUM)), each.addresses, each.port)
    for number, name in enumerate(removed):
        add(name, 1, [str(_LOOPBACK + number)], 0)
    return made.SerializeToString()


def to_call(servers: Sequence[Located]) -> list[Located]:
    """Return the servers that clients should call: drained and suspect ones only without others.

    An address stays with its first server, since clients reject a list that has one twice (A27).
    """
    usable = [each for each in servers if each.addresses]
    seen: set[tuple[str, int]] = set()
    kept = []
    for each in [each for each in usable if each.entry.state is ServerState.UP] or usable:
        if own := tuple(one for one in each.addresses if (one, each.port) not in seen):
            seen.update((one, each.port) for one in own)
            kept.append(Located(each.entry, own, each.port))
    return kept


def shares_of(entries: Sequence[ServerEntry]) -> list[float]:
    """Return each server's part of the calls, as `Balancer._separate_shares` divides them.

    A canary's weight will not do: it amounts to its share in only one of its services.
    """
    fixed = [share_of(each.tags) for each in entries]
    weights = sum(each.weight for each, share in zip(entries, fixed, strict=True) if not share)
    whole = (max(1.0, sum(fixed)) if weights else sum(fixed)) or 1.0
    per_weight = (1.0 - sum(fixed) / whole) / (weights or 1.0)
    return [
        share / whole or each.weight * per_weight
        for each, share in zip(entries, fixed, strict=True)
    ]
