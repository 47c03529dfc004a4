"""`Binding`: runs an engine on a transport, for any number of threads."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Sized
from typing import Any, Generic, Protocol, TypeVar

from libevrpc.errors import RpcError
from libevrpc.net.pieces import Frame
from libevrpc.net.transport import Transport
from libevrpc.protocols.engine import ClientEngine, Engine, Outcome, Sender, ServerEngine
from libevrpc.protocols.events import Event, Later, Request, StreamEvent, Writable

CROWDED_BYTES = 2**20
"""While more bytes than this wait for the kernel, streams pause, so that calls get through."""
SPARE_BYTES = 8 * 2**20
"""How much of errors and notices may wait beyond `unsent_bytes_max`: as much as one read of the
shortest requests can cause. Closing the connection instead would lose the replies of calls that
ran, and brpc's clients repeat a call whose connection broke."""
STREAM_SPARE_BYTES = 2**30
"""The same while there are streams, whose engine may send messages that it has held back."""

AnyEngine = TypeVar("AnyEngine", bound=Engine, covariant=True)
_Result = TypeVar("_Result")


class StreamOwner(Protocol):
    """Takes the events of one stream."""

    def on_event(self, event: StreamEvent) -> None:
        """Take an event. Any thread."""


class BindingOwner(Protocol):
    """Takes the events that no read has caused, other than those of streams."""

    def on_events(self, binding: Any, events: list[Event]) -> None:
        """Take the events of a step. Any thread."""


class Binding(Generic[AnyEngine]):
    """An engine, its transport and its streams. Thread-safe.

    One lock is held from a step of the engine until the transport has its bytes: HPACK and gob need
    that order. Events are passed on after its release.

    Attributes:
        streams: the open streams, by their ids.
    """

    __slots__ = (
        "_excess_bytes",
        "_lock",
        "_posted",
        "_watching",
        "engine",
        "owner",
        "streams",
        "transport",
    )

    def __init__(self, engine: AnyEngine, transport: Transport, owner: BindingOwner) -> None:
        self.engine = engine
        self.transport = transport
        self.owner = owner
        self.streams: dict[int, Any] = {}
        self._lock = threading.RLock()  # an HTTP page is made under it, and may answer calls
        self._excess_bytes = 0  # by which the last admitted message passed `unsent_bytes_max`
        self._posted = 0  # how many jobs of `poster` have not run
        self._watching = False  # `_check_crowded` is planned

    @property
    def is_busy(self) -> bool:
        """True while a job of `post` or `poster` has not run."""
        return self._posted > 0

    def receive(self, data: bytes) -> list[Event]:
        """Pass on what has arrived, and return the events; the caller offers each to `take`."""
        with self._lock:
            self.engine.receive(data)
            self._flush()
            return self.engine.take_events()

    def take(self, event: Event) -> bool:
        """Handle an event of a stream, or a request for a later step; return False for others."""
        if isinstance(event, StreamEvent):
            owner: StreamOwner | None = self.streams.get(event.stream_id)
            if owner is not None:
                owner.on_event(event)
        elif type(event) is not Later:
            return False
        elif event.delay_s:
            self._call_later(event.delay_s, lambda: self.act(event.step))
        else:
            self.post(lambda: self.act(event.step))
        return True

    def act(
        self, step: Callable[..., _Result], *arguments: object, admitted: bool = False
    ) -> _Result:
        """Run a step of the engine, send its bytes, pass on its events, and return its result.

        The message of an `admitted` step has been found to have room. It is sent whatever other
        threads have added since.
        """
        with self._lock:
            result = step(*arguments)
            self._flush(admitted)
            events = self.engine.take_events()
        if events and (others := [event for event in events if not self._take_after_step(event)]):
            self.owner.on_events(self, others)
        return result

    def _take_after_step(self, event: Event) -> bool:
        # The caller may hold the lock of its stream, and a step may give room to any other one.
        # Two threads that woke each other's stream here would wait for each other's lock.
        if type(event) is Writable:
            self.transport.loop.post(lambda: self.take(event))
            return True
        return self.take(event)

    def request(self: Binding[ClientEngine], call: Sender | None, prepared: Sized | None) -> bool:
        """Send a request, or a ping if `prepared` is None; return False if it is refused."""

        def step() -> bool:
            if self.transport.closed:
                return False
            waiting_bytes = self.engine.unsent_bytes or self.transport.unsent_bytes
            if waiting_bytes and not self.has_room_for(len(prepared or b""), 0):
                return False
            if call is None or prepared is None:
                frame = self.engine.ping(call)
            else:
                frame = self.engine.request(call, prepared)
            return not frame or self._send(frame, call, prepared is not None)

        return self.act(step)

    def respond(self, request: Request, outcome: Outcome) -> bool:
        """Send the answer to a request; return False if there is no room for it."""
        engine: ServerEngine = request.engine
        own_bytes = engine.features.call_buffer_bytes
        if isinstance(outcome, RpcError) or request.oneway or len(outcome) <= own_bytes:
            self.act(engine.respond, request, outcome)
            return True

        def step() -> bool:  # under the lock, or several replies would take the same room
            if has_room := self.has_room_for(len(outcome), own_bytes):
                engine.respond(request, outcome)
            return has_room

        return self.act(step, admitted=True)

    def post(self, job: Callable[[], object]) -> None:
        """Run `job` on the loop; the binding `is_busy` until then."""
        self.poster(job)()

    def poster(self, job: Callable[..., object]) -> Callable[..., None]:
        """Return a function that posts `job` with its arguments; `is_busy` holds from now on."""

        def run(*arguments: object) -> None:
            self._count_posted(-1)
            job(*arguments)

        def post(*arguments: object) -> None:
            if not self.transport.loop.post(lambda: run(*arguments)):
                self._count_posted(-1)

        self._count_posted(1)
        return post

    def _count_posted(self, change: int) -> None:
        with self._lock:
            self._posted += change

    def has_room_for(self, size: int, own_bytes: int) -> bool:
        """Return whether a request or reply of this size may wait; up to `own_bytes` always may."""
        transport = self.transport
        unsent_bytes = self.engine.unsent_bytes
        if transport.stalled_since_s is not None:  # else its unsent bytes only wait to share a send
            unsent_bytes += transport.unsent_bytes
        return not unsent_bytes or size <= max(transport.unsent_bytes_max - unsent_bytes, own_bytes)

    def has_room(self, stream_id: int) -> bool:
        """Return whether a stream may send a message; if not, it gets an event when it may."""
        return self.engine.has_room(stream_id) and not self._is_crowded()

    def _flush(self, admitted: bool = False) -> None:
        transport = self.transport
        engine = self.engine
        while frames := engine.data_to_send(bool(engine.unsent_bytes) and self._is_crowded()):
            for frame in frames:
                if not self._send(frame, None, admitted) and not transport.closed:
                    transport.close("too much waits for the peer to read")
            if not engine.unsent_bytes:
                return

    def _send(self, frame: Frame, sender: Sender | None, admitted: bool) -> bool:
        transport = self.transport
        if not admitted:  # messages that streams have left above the limit take no spare room
            spare_bytes = STREAM_SPARE_BYTES if self.streams else SPARE_BYTES
            return transport.send(frame, sender, spare_bytes + self._excess_bytes)
        sent = transport.send(frame, sender, sys.maxsize)
        excess_bytes = transport.unsent_bytes - transport.unsent_bytes_max
        self._excess_bytes = excess_bytes if excess_bytes > 0 else 0
        return sent

    def _is_crowded(self) -> bool:
        if self.transport.unsent_bytes <= CROWDED_BYTES:
            return False
        if not self._watching:
            self._watching = True
            self.transport.post_when_sent(CROWDED_BYTES, self._check_crowded)
        return True

    def _check_crowded(self) -> None:
        self._watching = False
        if not self._is_crowded():
            self.act(lambda: None)
            for stream_id in list(self.streams):
                self.take(Writable(stream_id))

    def _call_later(self, delay_s: float, job: Callable[[], object]) -> None:
        transport = self.transport
        if not transport.closed:
            loop = transport.loop
            loop.post(lambda: loop.call_at(loop.now_s + delay_s, job))
