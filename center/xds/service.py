"""The service `AggregatedDiscoveryService`: read the clients' requests, and push changes to them.

All of its state belongs to the asyncio loop of the center's server. One callback sends a change to
many streams, which takes half the time of waking a task for each.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.message import DecodeError

from center.served_snapshot import ServedSnapshot
from center.xds.catalog import Catalog
from center.xds.subscription import Subscription
from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError, StatusCode
from libevrpc.gen import xds_pb2
from libevrpc.observe.failures import Throttle, get_logger
from libevrpc.server.subscriptions import Subscriber, SubscriptionServer, corked

log = get_logger(__name__)

METHOD = "envoy.service.discovery.v3.AggregatedDiscoveryService", "StreamAggregatedResources"

STALE_S = 2.0
"""After this long without a leader, clients are sent to other centers. An election takes less, and
during it the others would have nothing newer."""
CATCH_UP_S, CATCH_UP_STEP_S = 2.0, 0.02
"""How long a client that comes with a newer map's list waits for that map, and how often the center
looks. After that it gets the older list: the centers may have been restored from old disks."""
TICK_S = 0.25
TURN_S = 0.15
"""Longest time of sending until requests are read again."""
BATCH_STREAMS = 64
"""Streams that are sent to before a newer map and the node's thread are looked at again."""
NAMES_PER_CLIENT = 5
"""All streams together may subscribe to this many names for each of `clients_max`."""
NAMES_MIN = 10_000
"""They may subscribe to this many however small that setting is."""
_REJECTION_CHARS_MAX = 500


@dataclass(slots=True, eq=False)
class _Stream:
    """One client.

    Attributes:
        names: under which it is listed for changes.
        unsent: the response for which it had no room.
    """

    subscriber: Subscriber
    subscription: Subscription = field(default_factory=Subscription)
    names: tuple[str, ...] = ()
    unsent: bytes | None = None


_Streams = dict[_Stream, None]


class Discovery:
    """See the module. `snapshot_changed`, `accepts` and `streams` are thread-safe.

    Args:
        snapshot: returns the current snapshot.
        give_way: pauses while the node's thread is at work.
        streams_max: further ones are refused.
    """

    def __init__(
        self,
        snapshot: Callable[[], ServedSnapshot],
        give_way: Callable[[], object],
        streams_max: int,
    ) -> None:
        self._snapshot, self._give_way, self._streams_max = snapshot, give_way, streams_max
        self._names_left = max(NAMES_MIN, NAMES_PER_CLIENT * streams_max)
        self._catalog = Catalog(snapshot(), self._wake)
        self._streams: _Streams = {}
        self._by_service: dict[str, _Streams] = {}
        self._urgent: OrderedDict[_Stream, None] = OrderedDict()
        self._later: OrderedDict[_Stream, None] = OrderedDict()  # only weights have changed
        self._blocked: _Streams = {}
        self._stale_s = -math.inf  # from then on the map counts as stale
        self._loop: asyncio.AbstractEventLoop | None = None  # while there are streams
        self._woken = False
        self._rejections, self._refusals = Throttle(), Throttle()

    def make_server(self, listen: str, **arguments: Any) -> SubscriptionServer:
        """Return the server with this service; the arguments are those of `RpcServer`. Once."""
        self._server = SubscriptionServer(
            METHOD, self.serve, self.accepts, listen=listen, **arguments
        )
        return self._server

    @property
    def streams(self) -> int:
        """How many are open."""
        return len(self._streams)

    def accepts(self) -> bool:
        """Return whether a new client is served: the map is not stale, and there is room."""
        now_s = monotonic_s()
        is_full = len(self._streams) >= self._streams_max
        if is_full and self._refusals.due(now_s):
            text = "%d xDS streams are open (clients_max): further clients go to other centers"
            log.warning(text, self._streams_max)
        return now_s < self._stale_s and not is_full

    def snapshot_changed(self) -> None:
        """Send what the new snapshot changes. For the node's thread."""
        snapshot = self._snapshot()
        if snapshot.has_leader and snapshot.map is not None:
            self._stale_s = math.inf
        else:
            self._stale_s = min(self._stale_s, monotonic_s() + STALE_S)
        self._wake()

    # -- requests -----------------------------------------------------------------------

    async def serve(self, subscriber: Subscriber) -> None:
        """Serve one stream until it ends.

        Raises:
            RpcError: the stream is refused, or a request is wrong.
        """
        if not self.accepts():  # its connection is older than that
            subscriber.disconnect("this center takes no xDS clients at present")
            return
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._loop.call_later(TICK_S, self._tick, context=Context())
        stream, patient_until_s = _Stream(subscriber), monotonic_s() + CATCH_UP_S
        self._streams[stream] = None
        try:
            async for data in subscriber.requests:
                self._give_way()
                request = _parsed(data)
                self._update()
                while monotonic_s() < patient_until_s and self._catalog.is_behind(
                    request.version_info
                ):
                    await asyncio.sleep(CATCH_UP_STEP_S)
                if self._take(stream, request):
                    await asyncio.sleep(0)  # a thousand names take milliseconds
        except RpcError as error:
            is_refusal = error.code in (StatusCode.RESOURCE_EXHAUSTED, StatusCode.INVALID_ARGUMENT)
            if is_refusal and self._refusals.due(monotonic_s()):
                log.warning("xDS client refused peer=%s: %s", subscriber.transport.peer, error.text)
            raise
        finally:
            self._list(stream, set())
            for group in (self._streams, self._urgent, self._later, self._blocked):
                group.pop(stream, None)

    def _take(self, stream: _Stream, request: xds_pb2.DiscoveryRequest) -> bool:
        """Handle a request; return True if it has changed the stream's names."""
        if request.HasField("error_detail") and self._rejections.due(monotonic_s()):
            text = request.error_detail.message[:_REJECTION_CHARS_MAX]
            log.warning(
                "xDS client rejects a response peer=%s: %s", stream.subscriber.transport.peer, text
            )
        if changed := stream.subscription.take(request):
            self._list(stream, stream.subscription.names())
        self._send(stream)
        return changed

    def _list(self, stream: _Stream, names: set[str]) -> None:
        """List a stream under exactly these services.

        Raises:
            RpcError: all streams together would have too many.
        """
        more = len(names) - len(stream.names)
        if more > self._names_left:
            text = "the xDS clients of this center subscribe to too many names: raise clients_max"
            raise RpcError(StatusCode.RESOURCE_EXHAUSTED, text)
        for name in stream.names:
            if name not in names:
                del self._by_service[name][stream]
                if not self._by_service[name]:
                    del self._by_service[name]
                    self._catalog.forget(name)
        for name in names:
            self._by_service.setdefault(name, {})[stream] = None
        stream.names, self._names_left = tuple(names), self._names_left - more

    # -- responses ----------------------------------------------------------------------

    def _send(self, stream: _Stream) -> None:
        """Send the responses that are due; one without room waits for the next tick."""
        while data := stream.unsent or stream.subscription.next_response(self._catalog):
            if not stream.subscriber.offer(data):
                stream.unsent, self._blocked[stream] = data, None
                return
            stream.unsent = None

    def _wake(self) -> None:
        """Have the loop take a turn. Thread-safe."""
        if (loop := self._loop) is not None and not self._woken:
            self._woken = True
            with contextlib.suppress(RuntimeError):  # the server has stopped
                loop.call_soon_threadsafe(self._turn, context=Context())

    def _update(self) -> None:
        """Take the newest snapshot, and queue the streams whose services it changes."""
        self._queue(self._catalog.update(self._snapshot()))

    def _queue(self, changed: dict[str, bool]) -> None:
        for service, is_urgent in changed.items():
            if streams := self._by_service.get(service):
                (self._urgent if is_urgent else self._later).update(streams)
                self._wake()

    def _turn(self) -> None:
        self._woken = False  # first: a snapshot that comes from now on wakes the loop again
        until_s = monotonic_s() + TURN_S
        if self._send_batch():
            with self._server.loops_paused(TURN_S):
                while self._send_batch() and monotonic_s() < until_s:
                    pass
        if self._urgent or self._later:
            self._wake()

    def _send_batch(self) -> bool:
        """Send to the next streams in the queues; return True if more are waiting."""
        self._give_way()
        self._update()
        queue = self._urgent or self._later
        batch = [queue.popitem(last=False)[0] for _ in range(min(BATCH_STREAMS, len(queue)))]
        with corked([each.subscriber for each in batch]):
            for stream in batch:
                self._send(stream)
        return bool(self._urgent or self._later)

    def _tick(self) -> None:
        self._queue(self._catalog.expire())
        if not self._streams:
            self._loop = None
            return
        asyncio.get_running_loop().call_later(TICK_S, self._tick, context=Context())
        if monotonic_s() >= self._stale_s:
            log.warning("no leader: %d xDS clients are sent to other centers", len(self._streams))
            for stream in self._streams:
                stream.subscriber.disconnect("this center has no leader")
        elif self._blocked:
            self._later.update(self._blocked)
            self._blocked.clear()
            self._wake()


def _parsed(data: bytes) -> xds_pb2.DiscoveryRequest:
    try:
        return xds_pb2.DiscoveryRequest.FromString(data)
    except DecodeError:
        raise RpcError(StatusCode.INVALID_ARGUMENT, "request is not a DiscoveryRequest") from None
