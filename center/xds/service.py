"""The service `AggregatedDiscoveryService`: read the clients' requests, and push changes to them.

All of its state belongs to the asyncio loop of the center's server. A task for each stream reads
its requests. Changes are sent by one callback for all streams, so that no task has to be woken.
"""

import asyncio
import contextlib
import math
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any

from center.serving.served_snapshot import ServedSnapshot
from center.xds.backlog import Backlog
from center.xds.catalog import Catalog
from center.xds.subscription import NoRoomError, Subscription
from libevrpc.clock import monotonic_s
from libevrpc.encoding.protobufs import DECODE_ERRORS
from libevrpc.errors import RpcError, StatusCode
from libevrpc.gen import xds_pb2
from libevrpc.observe.failures import get_logger
from libevrpc.observe.throttle import Throttle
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
OWN_NAMES = 10
"""Every stream may subscribe to so many services."""
SHARED_NAMES, SHARED_NAMES_PER_STREAM = 50_000, 2
"""All streams together may have so many further names, or so many for each allowed stream."""
_REJECTION_CHARS_MAX = 500


@dataclass(slots=True, eq=False)
class _Stream:
    """One client.

    Attributes:
        names: under which it is listed for changes.
    """

    subscriber: Subscriber
    subscription: Subscription = field(default_factory=Subscription)
    names: tuple[str, ...] = ()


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
        self._names_left = max(SHARED_NAMES, SHARED_NAMES_PER_STREAM * streams_max)
        self._catalog = Catalog(self._wake)
        self._streams: _Streams = {}
        self._by_service: dict[str, _Streams] = {}
        self._urgent: OrderedDict[_Stream, None] = OrderedDict()
        self._later: OrderedDict[_Stream, None] = OrderedDict()  # only weights have changed
        self._backlog = Backlog()
        self._waiting: dict[_Stream, int] = {}  # for room in the backlog: the size of the response
        self._stale_s = -math.inf  # from then on the map counts as stale
        self._loop: asyncio.AbstractEventLoop | None = None  # while there are streams
        self._woken = False
        self._rejections, self._refusals, self._unknown = Throttle(), Throttle(), Throttle()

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
        if subscriber.is_overdue or not self.accepts():  # that may have changed since it connected
            subscriber.disconnect("it takes no further xDS stream")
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
            for group in (self._streams, self._urgent, self._later, self._waiting):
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
            self._log_unknown(stream)
        self._backlog.count_recent()
        self._send(stream)
        return changed

    def _log_unknown(self, stream: _Stream) -> None:
        """Log a subscribed service without servers: a client of Node reports only a time-out."""
        name = next((each for each in stream.names if not self._catalog.offers(each)), None)
        if name is not None and self._unknown.due(monotonic_s()):
            peer, hint = stream.subscriber.transport.peer, self._catalog.similar_to(name)
            log.info("xDS client waits peer=%s: %r has no server%s", peer, name, hint)

    def _list(self, stream: _Stream, names: set[str]) -> None:
        """List a stream under exactly these services.

        Raises:
            RpcError: all streams together would have too many.
        """
        more = max(len(names), OWN_NAMES) - max(len(stream.names), OWN_NAMES)
        if more > self._names_left:
            text = f"over {OWN_NAMES} names, and this center has no further ones left (clients_max)"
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
        subscriber, subscription, backlog = stream.subscriber, stream.subscription, self._backlog
        try:
            while data := subscription.next_response(self._catalog, backlog.room_for(subscriber)):
                subscriber.send(data)
                backlog.add(subscriber, len(data))
        except NoRoomError as error:
            self._waiting[stream] = error.size

    def _make_room(self) -> None:
        """Close the clients that do not read if their memory is needed, and resume sending."""
        stalled = self._backlog.count_all(now_s := monotonic_s())
        for subscriber in stalled if self._waiting else ():
            subscriber.disconnect("it does not read its responses")
            if self._refusals.due(now_s):
                peer = subscriber.transport.peer
                log.warning("xDS client closed peer=%s: it does not read", peer)
        if self._waiting and not self._backlog.is_full:
            # The shortest first: they need not wait for all who subscribe to a far longer list.
            self._urgent.update(dict.fromkeys(sorted(self._waiting, key=self._waiting.__getitem__)))
            self._waiting.clear()
            self._wake()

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
        self._backlog.count_recent()  # not between the sends: what is corked counts as unsent
        queue = self._urgent or self._later
        batch = [queue.popitem(last=False)[0] for _ in range(min(BATCH_STREAMS, len(queue)))]
        with corked([each.subscriber for each in batch]):
            for stream in batch:
                self._send(stream)
        return bool(self._urgent or self._later)

    def _tick(self) -> None:
        self._queue(self._catalog.expire())
        self._make_room()
        if not (self._streams or self._backlog):
            self._loop = None
            self._catalog.drop_map()
            return
        asyncio.get_running_loop().call_later(TICK_S, self._tick, context=Context())
        if self._streams and monotonic_s() >= self._stale_s:
            log.warning("no leader: %d xDS clients are sent to other centers", len(self._streams))
            for stream in self._streams:
                stream.subscriber.disconnect("this center has no leader")


def _parsed(data: bytes) -> xds_pb2.DiscoveryRequest:
    try:
        return xds_pb2.DiscoveryRequest.FromString(data)
    except DECODE_ERRORS:
        raise RpcError(StatusCode.INVALID_ARGUMENT, "request is not a DiscoveryRequest") from None
