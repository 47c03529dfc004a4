"""`Binding`: runs an engine on a transport, for any number of threads."""

import sys
import threading
from collections.abc import Callable, Sized
from typing import Any, Final, Protocol

from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError
from libevrpc.net.pieces import LONG_BYTES, Frame, Pieces
from libevrpc.net.transport import Transport
from libevrpc.protocols.engine import (
    ROUND_BYTES_MAX,
    ClientEngine,
    Engine,
    Outcome,
    Sender,
    ServerEngine,
)
from libevrpc.protocols.events import Event, Later, Request, StreamEvent, Writable

CROWDED_BYTES = LONG_BYTES
"""While more bytes than this wait for the kernel, long messages and streams wait in their engine,
so that short calls pass them."""
FIRST_ROUND_BYTES = 256 * 1024
ROUND_BYTES_MIN = 64 * 1024
"""An engine's round doubles when the kernel takes all of it, and is halved when it does not. So a
short call waits behind little on a slow link, and a fast link needs few system calls."""
FLUSH_BYTES_MAX = 8 * 2**20
"""After sending this much, a step leaves the rest to the loop, and the lock to other calls."""
SPARE_BYTES = 8 * 2**20
"""How much of errors and notices may wait beyond `unsent_bytes_max`: as much as one read of the
shortest requests can cause. Closing the connection instead would lose the replies of calls that
ran, and brpc's clients repeat a call whose connection broke."""
EXCESS_FACTOR = 32
"""Handlers that have started before their connection was full still have replies. All connections
of a server together may exceed their limit by so many times `unsent_bytes_max`: with the default
settings, by the longest replies of all workers."""
BURST_GAP_S = 0.0002
"""A message that follows the one before within this time belongs to a burst. After a longer gap, a
write of its own adds little to its cost, and the handler may be one that blocks its loop."""
BURST_SENT_AT_ONCE = 8
"""So many messages of a burst have writes of their own. A handler that reports a few steps may next
hold the GIL, and no other thread could then send them."""
BURST_BYTES_MAX = 16 * 1024
"""The messages of a burst are sent once so much of them waits."""
BURST_WAIT_S = 0.005
"""They wait about so long at most. Each write by another thread takes the GIL from the sender."""


class StreamOwner(Protocol):
    """Takes the events of one stream."""

    def _on_event_(self, event: StreamEvent) -> None:
        """Take an event. Any thread."""


class BindingOwner(Protocol):
    """Takes the events that no read has caused, other than those of streams."""

    def on_events(self, binding: Any, events: list[Event]) -> None:
        """Take the events of a step. Any thread."""


class Binding[AnyEngine: Engine]:
    """An engine, its transport and its streams. Thread-safe.

    One lock is held from a step of the engine until the transport has its bytes: HPACK and gob need
    that order. Events are passed on after its release.

    Attributes:
        streams: the open streams, by their ids.
    """

    __slots__ = (
        "_burst_length",
        "_burst_until_s",
        "_excess_bytes",
        "_has_burst_timer",
        "_held_bytes",
        "_lock",
        "_long_end",
        "_posted",
        "_room_job",
        "_round_bytes",
        "_watches_room",
        "engine",
        "owner",
        "streams",
        "transport",
    )

    def __init__(self, engine: AnyEngine, transport: Transport, owner: BindingOwner) -> None:
        self.engine: Final = engine
        self.transport = transport
        self.owner = owner
        self.streams: dict[int, Any] = {}
        self._lock = threading.RLock()  # an HTTP page is made under it, and may answer calls
        self._excess_bytes = 0  # by which the last admitted message passed `unsent_bytes_max`
        self._long_end = 0  # where the last long frame ends in the bytes of the transport
        self._posted = 0  # how many jobs of `poster` have not run
        self._round_bytes = FIRST_ROUND_BYTES
        self._room_job: Callable[[], object] | None = None
        self._watches_room = False  # the transport has `_run_room_job`
        self._burst_until_s = 0.0
        self._burst_length = self._held_bytes = 0
        self._has_burst_timer = False
        engine.round_bytes = FIRST_ROUND_BYTES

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
                owner._on_event_(event)
        elif type(event) is not Later:
            return False
        elif event.delay_s:
            self._call_later(event.delay_s, lambda: self.act(event.step))
        else:
            self.post(lambda: self.act(event.step))
        return True

    def act[Result](
        self, step: Callable[..., Result], *arguments: object, admitted: bool = False
    ) -> Result:
        """Run a step of the engine, send its bytes, pass on its events, and return its result.

        The message of an `admitted` step has been found to have room. It is sent whatever other
        threads have added since.
        """
        with self._lock:
            result = step(*arguments)
            self._flush(admitted)
            if not self.engine.events:
                return result
            events = self.engine.take_events()
        if others := [event for event in events if not self._take_after_step(event)]:
            self.owner.on_events(self, others)
        return result

    def send_in_burst(self, stream_id: int, data: bytes) -> None:
        """Send a message that has room. Those of any streams in quick succession share a write.

        The first few are sent at once. The others wait in the engine until the next turn of the
        sender's asyncio loop. Since a handler may block that, the connection's loop has a timer.
        """
        with self._lock:
            length = self._burst_length + 1 if monotonic_s() < self._burst_until_s else 1
            held_bytes = self._held_bytes + len(data)
            if holds := length > BURST_SENT_AT_ONCE and held_bytes < BURST_BYTES_MAX:
                self.engine.send_message(stream_id, data)
                if not self._held_bytes:
                    sys.modules["asyncio"].get_running_loop().call_soon(self._send_held, False)
                if not self._has_burst_timer:
                    self._has_burst_timer = True
                    self._call_later(BURST_WAIT_S, lambda: self._send_held(True))
            self._burst_length, self._held_bytes = length, held_bytes if holds else 0
        if not holds:
            self.act(self.engine.send_message, stream_id, data, admitted=True)
            if self.transport.corked:  # That of a request's turn may last until the handler awaits.
                self.transport.uncork()
        self._burst_until_s = monotonic_s() + BURST_GAP_S

    def _send_held(self, by_timer: bool) -> None:
        with self._lock:
            self._held_bytes = 0
            self._has_burst_timer &= not by_timer
        self.act(bool, admitted=True)

    def _take_after_step(self, event: Event) -> bool:
        # The caller may hold the lock of its stream, and a step may give room to any other one.
        # Two threads that woke each other's stream here would wait for each other's lock.
        if type(event) is Writable:
            self.transport.loop.post(lambda: self.take(event))
            return True
        return self.take(event)

    def request(
        self: Binding[ClientEngine],
        call: Sender | None,
        prepared: Sized | None,
        admitted: bool = False,
    ) -> bool:
        """Send a request, or a ping if `prepared` is None; return False if it is refused.

        An `admitted` request has waited for `has_room_again`, and may exceed the limit.
        """

        def step() -> bool:
            if self.transport.closed:
                return False
            is_behind = self.engine.unsent_call_bytes or self.transport.unsent_bytes
            if is_behind and not (admitted or self._has_room_for(len(prepared or b""))):
                return False
            if call is None or prepared is None:
                frame = self.engine.ping(call)
            else:
                frame = self.engine.request(call, prepared)
            return not frame or self._send(frame, call, prepared is not None)

        return self.act(step)

    def respond(self, request: Request, outcome: Outcome, full: set[Binding[Any]]) -> bool:
        """Send the answer to a request; return False if there is no room for it.

        Args:
            full: the bindings of the server in which more than `unsent_bytes_max` waits. This one
                adds itself, and its owner removes it once it `has_room_again`.
        """
        engine: ServerEngine = request.engine
        own_bytes = engine.features.call_buffer_bytes
        if isinstance(outcome, RpcError) or request.oneway or len(outcome) <= own_bytes:
            self.act(engine.respond, request, outcome)
            return True

        def step() -> bool:  # under the lock, or several replies would take the same room
            is_behind = self.engine.unsent_call_bytes or self.transport.unsent_bytes
            if is_behind and not self._has_room_for(len(outcome)):
                full.add(self)
                bytes_max = self.transport.unsent_bytes_max
                excess_bytes = sum(max(0, each.waiting_bytes - bytes_max) for each in full.copy())
                if excess_bytes >= EXCESS_FACTOR * bytes_max:
                    return False
            engine.respond(request, outcome)
            return True

        return self.act(step, admitted=True)

    def post_when_room(self, job: Callable[[], object]) -> None:
        """Post `job` once the connection probably `has_room_again`. It replaces an earlier job."""
        with self._lock:
            self._room_job = job
            self._watch_room()

    def has_room_again(self) -> bool:
        """Return True if a quarter of `unsent_bytes_max` is free, or the connection has ended."""
        return self.waiting_bytes <= self._resume_bytes() or self.transport.closed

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

    @property
    def waiting_bytes(self) -> int:
        """What waits for the peer, except for streams: their readers may stop for long."""
        transport = self.transport
        if transport.stalled_since_s is None:  # its unsent bytes only wait to share a send
            return self.engine.unsent_call_bytes
        return self.engine.unsent_call_bytes + transport.unsent_bytes

    def _resume_bytes(self) -> int:
        return self.transport.unsent_bytes_max * 3 // 4

    def _has_room_for(self, size: int) -> bool:
        bytes_max = self.transport.unsent_bytes_max
        waiting_bytes = self.waiting_bytes
        if size < LONG_BYTES:  # long messages must not take the room of short ones
            long_bytes = max(0, self._long_end - self.transport.bytes_out)
            waiting_bytes -= min(self.engine.unsent_call_bytes + long_bytes, bytes_max)
        return waiting_bytes <= 0 or waiting_bytes + size <= bytes_max

    def _watch_room(self) -> None:
        """Let the transport post the job of `post_when_room`, once the engine has little enough."""
        left_bytes = self._resume_bytes() - self.engine.unsent_call_bytes
        if not self._watches_room and (left_bytes >= 0 or self.transport.closed):
            self._watches_room = True
            self.transport.post_when_sent(max(0, left_bytes), self._run_room_job)

    def _run_room_job(self) -> None:
        with self._lock:
            job = self._room_job
            self._room_job = None
            self._watches_room = False
        assert job is not None
        job()

    def _flush(self, admitted: bool = False) -> None:
        transport = self.transport
        engine = self.engine
        first_bytes = left_bytes = engine.unsent_bytes
        while frames := engine.data_to_send():
            if len(frames) > BURST_SENT_AT_ONCE and all(type(each) is bytes for each in frames):
                frames = [b"".join(frames)]  # type: ignore[arg-type]
            for frame in frames:
                if not self._send(frame, None, admitted) and not transport.closed:
                    transport.close("too much waits for the peer to read")
            if transport.unsent_bytes > CROWDED_BYTES and engine.round_bytes:
                self._round_bytes = max(self._round_bytes // 2, ROUND_BYTES_MIN)
                self._pause_rounds()
            if not engine.unsent_bytes or not engine.round_bytes or transport.closed:
                break
            if left_bytes - engine.unsent_bytes > self._round_bytes // 2:
                self._round_bytes = min(self._round_bytes * 2, ROUND_BYTES_MAX)
                engine.round_bytes = self._round_bytes
            left_bytes = engine.unsent_bytes
            if first_bytes - left_bytes >= FLUSH_BYTES_MAX:
                self._pause_rounds()
        if self._room_job is not None:
            self._watch_room()

    def _pause_rounds(self) -> None:
        """Take no round until the kernel has nearly all that waits now."""
        self.engine.round_bytes = 0
        self.transport.post_when_sent(CROWDED_BYTES, lambda: self.act(self._resume_rounds))

    def _resume_rounds(self) -> None:
        """Take a round that is at least as long as what has passed the engine in its pause.

        Otherwise a steady flow of short calls would keep the whole link.
        """
        engine = self.engine
        engine.round_bytes = max(self._round_bytes, self.transport.unsent_bytes)
        self._flush(admitted=True)
        engine.round_bytes = min(engine.round_bytes, self._round_bytes)

    def _send(self, frame: Frame, sender: Sender | None, admitted: bool) -> bool:
        transport = self.transport
        if not admitted:  # what admitted messages have left above the limit takes no spare room
            return transport.send(frame, sender, SPARE_BYTES + self._excess_bytes)
        sent = transport.send(frame, sender, sys.maxsize)
        if type(frame) is Pieces:  # only long frames are not joined
            self._long_end = transport.accepted_bytes()
        excess_bytes = transport.unsent_bytes - transport.unsent_bytes_max
        self._excess_bytes = excess_bytes if excess_bytes > 0 else 0
        return sent

    def _call_later(self, delay_s: float, job: Callable[[], object]) -> None:
        transport = self.transport
        if not transport.closed:
            loop = transport.loop
            loop.post(lambda: loop.call_at(loop.now_s + delay_s, job))
