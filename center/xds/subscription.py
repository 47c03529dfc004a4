"""The xDS protocol on one stream: what its client has asked for, and what to send next. Pure.

A type of resource has at most one response that the client has not acknowledged. So a slow client
skips the lists that are outdated meanwhile.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Protocol

from center.xds.resources import ASSIGNMENT, CLUSTER, LISTENER, cluster, listener
from libevrpc.errors import RpcError, StatusCode
from libevrpc.gen import xds_pb2

NAMES_MAX = 1000
"""Most services of one stream. Node has one stream for all channels of its process."""
NAME_CHARS_MAX = 256
RESPONSE_BYTES = 1 << 20
"""A response of this size takes no further assignment: gRPC's clients accept 4 MiB."""
_CONSTANT = {LISTENER: listener, CLUSTER: cluster}


class NoRoomError(Exception):
    """A response of `size` bytes is due, and may not be sent yet."""

    def __init__(self, size: int) -> None:
        self.size = size


class Source(Protocol):
    """Where the resources come from; see `Catalog`."""

    version: str

    def offers(self, service: str) -> bool:
        """Return whether the map has a server of the service."""

    def assignment(self, service: str) -> bytes | None:
        """Return the encoded list of its servers; None if there is none to send."""


@dataclass(slots=True)
class _Watch:
    """The state of one type of resource.

    Attributes:
        sent: by subscribed name, the assignment as it was last sent, or empty for a listener or a
            cluster that was sent; None: nothing was.
        nonce: of the response that the client has not answered yet; empty: there is none.
    """

    sent: dict[str, bytes | None] = field(default_factory=dict)
    nonce: str = ""


class Subscription:
    """See the module.

    It never deletes a resource. As our own clients do, an xDS client goes on calling the last
    servers of a service that it knew.
    """

    __slots__ = ("_count", "_open", "_resumed", "_watches")

    def __init__(self) -> None:
        self._watches: dict[str, _Watch] = {}
        # Without the listeners and clusters that are all sent: a change need not look at them.
        self._open: dict[str, _Watch] = {}
        self._resumed: set[tuple[str, str]] = set()  # type and name, until they are sent
        self._count = 0

    def names(self) -> set[str]:
        """Return the services of which the client wants any resource."""
        return set().union(*(watch.sent for watch in self._watches.values()))

    def take(self, request: xds_pb2.DiscoveryRequest) -> bool:
        """Note a request; return True if it changes the subscribed names.

        A rejection counts as an answer, so the rejected resource is sent again only when it has
        changed. Other types than ours get no response, like resources that do not exist.

        Raises:
            RpcError: it has no type, or too many names, or an invalid one.
        """
        kind = request.type_url
        if not kind:
            raise RpcError(StatusCode.INVALID_ARGUMENT, "a request on ADS needs its type_url")
        if kind not in (LISTENER, CLUSTER, ASSIGNMENT):
            return False
        names = _checked(request.resource_names)
        watch = self._watches.get(kind)
        if watch is None:
            watch = self._watches[kind] = _Watch()
            if request.version_info and kind != ASSIGNMENT:
                self._resumed.update((kind, name) for name in names)
        if request.response_nonce == watch.nonce:
            watch.nonce = ""
        # The names of a request with a stale nonce count too. A client drops a resource when it
        # unsubscribes, and needs it again even if it subscribes again before its next answer.
        if watch.sent.keys() == names.keys():
            return False
        watch.sent = {name: watch.sent.get(name) for name in names}
        self._open[kind] = watch
        return True

    def next_response(self, source: Source, room_bytes: int | None = None) -> bytes | None:
        """Return the next encoded response, which counts as sent; None if none is due.

        Raises:
            NoRoomError: its resources are longer than `room_bytes`. It stays due.
        """
        for kind, watch in self._open.items():
            if watch.nonce:
                continue
            if kind == ASSIGNMENT:
                due = _changed_assignments(watch, source, room_bytes)
            else:
                due = self._all_if_changed(kind, watch, source, room_bytes)
            if due:
                if kind != ASSIGNMENT and len(due) == len(watch.sent):
                    del self._open[kind]
                self._count += 1
                watch.nonce = str(self._count)
                # Encoded messages that are joined are read as one with the fields of both.
                return _encoded(source.version, kind, *due) + _encoded_nonce(watch.nonce)
        return None

    def _all_if_changed(
        self, kind: str, watch: _Watch, source: Source, room_bytes: int | None
    ) -> list[bytes]:
        """Return all listeners or clusters if one is new: a client deletes those that are missing.

        So a client that comes from another stream gets all that it names, servers or not.
        """
        names = [
            name
            for name, sent in watch.sent.items()
            if sent is not None or source.offers(name) or (kind, name) in self._resumed
        ]
        if not (new := [name for name in names if watch.sent[name] is None]):
            return []
        due = list(map(_CONSTANT[kind], names))
        if room_bytes is not None and (size := sum(map(len, due))) > room_bytes:
            raise NoRoomError(size)
        watch.sent.update(dict.fromkeys(new, b""))
        self._resumed.difference_update((kind, name) for name in new)
        return due


def _changed_assignments(watch: _Watch, source: Source, room_bytes: int | None) -> list[bytes]:
    """Return the assignments that the client lacks; it keeps those that a response leaves out."""
    changed: dict[str, bytes] = {}
    size = 0
    for name, sent in watch.sent.items():
        current = source.assignment(name)
        if current is not None and current != sent:
            changed[name] = current
            if (size := size + len(current)) >= RESPONSE_BYTES:
                break
    if room_bytes is not None and size > room_bytes:
        raise NoRoomError(size)
    for name in changed if size >= RESPONSE_BYTES else ():
        del watch.sent[name]  # moves it to the end, so that the others come first next time
    watch.sent.update(changed)
    return list(changed.values())


@lru_cache(maxsize=1)  # the subscribers of a service are served one after the other
def _encoded(version: str, kind: str, *resources: bytes) -> bytes:
    response = xds_pb2.DiscoveryResponse(version_info=version, type_url=kind)
    for resource in resources:
        response.resources.add(type_url=kind, value=resource)
    return response.SerializeToString()


@lru_cache(maxsize=1024)
def _encoded_nonce(nonce: str) -> bytes:
    return xds_pb2.DiscoveryResponse(nonce=nonce).SerializeToString()


def _checked(names: Collection[str]) -> dict[str, None]:
    if len(names) > NAMES_MAX:
        text = f"a stream may subscribe to {NAMES_MAX} names, not {len(names)}"
        raise RpcError(StatusCode.RESOURCE_EXHAUSTED, text)
    distinct = dict.fromkeys(names)
    if max(map(len, distinct), default=0) > NAME_CHARS_MAX or not all(map(str.isascii, distinct)):
        text = f"a name has at most {NAME_CHARS_MAX} characters, all of them ASCII"
        raise RpcError(StatusCode.INVALID_ARGUMENT, text)
    return distinct
