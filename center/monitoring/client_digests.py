"""Keep what clients report of their own calls. It is their claim, and only pages show it."""

import math
import threading
from collections.abc import Iterable
from typing import NamedTuple

from libevrpc.clock import monotonic_s
from libevrpc.cluster.findings import CLIENT_DIGEST_BYTES_MAX
from libevrpc.gen.center_pb2 import ClientDigests, Digest

KEPT_S = 70.0
"""A client asks at least once a minute, unless its `pull_max_s` is raised."""
BYTES_MAX = 4 << 20
"""Of all digests at one center, which the others fetch. A healthy client needs about 150."""
_NAME_CHARS_MAX = 64
_ENTRY_BYTES = 64
_SWEEP_S = 10.0


class Claim(NamedTuple):
    """The digest of a client, whose ages count from now; `name` is that of its row and its box."""

    name: str
    digest: Digest


def client_name(name: str) -> str:
    """Return how a client is shown. No service has such a name, so no client can pose as one."""
    return f"{name[:_NAME_CHARS_MAX]} (client)"


def is_client(name: str) -> bool:
    """Return True for a result of `client_name`."""
    return name.endswith(client_name(""))


class ClientDigestStore:
    """The newest digest from each connection to this center. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._kept: dict[str, tuple[str, str, float, bytes]] = {}  # id, identity, time, digest
        self._bytes = 0
        self._dropped: dict[str, float] = {}
        self._sweep_s = -math.inf

    def keep(self, peer: str, client_id: str, identity: str, digest: bytes) -> None:
        """Keep a digest in place of its connection's last one, if there is room."""
        now_s = monotonic_s()
        with self._lock:
            if now_s >= self._sweep_s:
                self._sweep(now_s)
            earlier = self._kept.get(peer)
            growth = len(digest) + (-len(earlier[3]) if earlier else _ENTRY_BYTES)
            if len(digest) <= CLIENT_DIGEST_BYTES_MAX and self._bytes + growth <= BYTES_MAX:
                self._kept[peer] = client_id[:_NAME_CHARS_MAX], identity, now_s, digest
                self._bytes += growth
            elif len(self._dropped) < BYTES_MAX // _ENTRY_BYTES:
                self._dropped[peer] = now_s

    def _sweep(self, now_s: float) -> None:
        self._sweep_s, oldest_s = now_s + _SWEEP_S, now_s - KEPT_S
        for peer in [peer for peer, each in self._kept.items() if each[2] < oldest_s]:
            self._bytes -= len(self._kept.pop(peer)[3]) + _ENTRY_BYTES
        self._dropped = {peer: at_s for peer, at_s in self._dropped.items() if at_s >= oldest_s}

    def columns(self, now_s: float) -> ClientDigests:
        """Return the digests as they travel between centers, with their ages at `now_s`."""
        with self._lock:
            if now_s >= self._sweep_s:
                self._sweep(now_s)
            kept, dropped = list(self._kept.values()), len(self._dropped)
        ids, identities, times_s, digests = zip(*kept, strict=True) if kept else ((), (), (), ())
        return ClientDigests(
            client_ids=ids,
            identities=identities,
            ages_s=[now_s - each for each in times_s],
            digests=digests,
            dropped=dropped,
        )


def newest_of(of_centers: Iterable[tuple[float, ClientDigests]]) -> list[tuple[str, float, bytes]]:
    """Return each client's identity, and the age and bytes of its newest digest.

    Args:
        of_centers: the columns of each center, after their own age.
    """
    newest: dict[tuple[str, str], tuple[float, bytes]] = {}
    for waited_s, each in of_centers:
        clients = zip(each.client_ids, each.identities, strict=False)
        for client, age_s, encoded in zip(clients, each.ages_s, each.digests, strict=False):
            if age_s + waited_s < newest.get(client, (KEPT_S,))[0]:
                newest[client] = age_s + waited_s, encoded
    return [(identity, *aged) for (_, identity), aged in newest.items()]
