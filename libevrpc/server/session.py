"""One accepted connection: its requests, its calls in flight, their replies, and its end.

A connection belongs to one pool thread. Workers use it only to answer their calls, and
`Session.in_flight` decides which thread answers a call.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Sequence
from time import monotonic
from typing import TYPE_CHECKING, Any

from libevrpc.errors import STATUS_ERRNO_BASE, Errno, RpcError, StatusCode, status_of
from libevrpc.net.pieces import Frame
from libevrpc.net.timers import Timer
from libevrpc.net.transport import Transport
from libevrpc.observe.failures import DroppedFrames
from libevrpc.observe.metrics import QUICK_S
from libevrpc.observe.tracebacks import escape_traceback
from libevrpc.protocols.adapter import (
    EXPIRED,
    HELD_BYTES_MAX,
    AdapterRequest,
    EndByReset,
    EndPlainly,
    Out,
    PauseReading,
    ProtocolSwitch,
    SendNow,
)
from libevrpc.protocols.events import (
    BadRequest,
    Broken,
    Dropped,
    Event,
    Multiplexed,
    PageRequest,
    Request,
    StreamFrame,
    UsualRequest,
)
from libevrpc.protocols.prpc.codec import (
    decode_request,
    encode_error,
    encode_reply,
    encode_usual_reply,
    request_of,
)
from libevrpc.protocols.prpc.extensions import (
    GOAWAY_FIELD,
    IDLE,
    NOTICE_ID,
    ONEWAY_FIELD,
    answer_fields,
    is_oneway,
    read_hello,
)
from libevrpc.protocols.prpc.streams import ServerStream, StreamTable
from libevrpc.server.calls.authentication import REVOKED, Authenticator, PeerCredentials
from libevrpc.server.calls.call import (
    ServerCall,
    dropped_frame,
    note_duration,
    observe_no_reply,
    observe_reply,
    run_direct,
    warn_slow,
)
from libevrpc.server.calls.chain import ChainedCall
from libevrpc.server.calls.controller import EndHooks
from libevrpc.server.calls.methods import Handling, MethodEntry
from libevrpc.server.connection_timers import TIMEOUT_NOTICE_S, ConnectionTimers

if TYPE_CHECKING:
    from libevrpc.server.thread_pool import PoolThread

__all__ = ["STOPPING", "STOP_NOTICE_S", "Session"]

log = logging.getLogger(__name__)
log.addFilter(escape_traceback)

_NEVER_S = float("inf")
# A global is read several times as fast as a member of an Enum.
_REQUEST_ALONE = Handling.REQUEST
_SHORT_REPLY_BYTES = 16 * 1024
"""Longest reply that shares a send with the others to what was read last."""
_JOINED_FRAMES_MAX = 16
"""Most replies that share one send. The client works on them while the server goes on: with one
send for all, each side waited for the other (1.7 times the calls with 64 in flight)."""
_SPARE_BYTES = 8 * 1024 * 1024
"""How many bytes of errors may wait beyond `unsent_bytes_max`: as many as one read of the shortest
requests can cause. Closing the connection instead would lose the replies of calls that ran, and
brpc's clients repeat a call whose connection broke."""
_ADAPTER_INLINE_BYTES_MAX = 64 * 1024
"""Longest payload of another protocol that is decoded on the pool thread: JSON is slow."""
_NEXT_BYTES_S = 0.1
"""How long the rest of a message, or the first message after a connect, is waited for before the
connection counts as idle."""
STOP_NOTICE_S = 0.5
"""How long a peer may take to close its connection after the notice that the server stops."""
STOPPING = "server is stopping"
_CROWDED = "too many replies wait for the peer to read"


class Session:
    """One accepted connection and its calls.

    Pool thread only, except for the methods that are marked thread-safe.

    Attributes:
        settings: of the server.
        peer: the client's address.
        credentials: its token and its certificate.
        reply_bytes_max: longest payload of a reply.
        in_flight: calls that are not answered yet, oldest first. Popping is atomic: the thread
            that pops a call answers it.
        last_queued, last_started: numbers of the last call given to the workers, and of the last
            that a worker started. While they differ, another reply will follow soon, and the
            present one can share its send.
        flush_scheduled: the pool thread sends held replies within a millisecond.
        supports_goaway: the peer closes the connection itself after the notice of a stop.
        context: see `CallPolicy.context`.
        abandoned: this is a forked child, and the connection is its parent's.
    """

    __slots__ = (
        "_adapter_answers",
        "_adapter_used",
        "_authenticator",
        "_by_id",
        "_by_id_calls",
        "_deadline_timer",
        "_decoder",
        "_dropped_frames",
        "_goaway_sent_s",
        "_handshake_s",
        "_hello_received",
        "_joined",
        "_link",
        "_next_deadline_s",
        "_paused",
        "_replying",
        "_resuming",
        "_streams",
        "_thread",
        "_timer_check",
        "_timers",
        "_transport",
        "abandoned",
        "context",
        "credentials",
        "end_hooks",
        "flush_scheduled",
        "history",
        "in_flight",
        "last_queued",
        "last_started",
        "peer",
        "reply_bytes_max",
        "settings",
        "supports_goaway",
    )

    def __init__(self, thread: PoolThread, transport: Transport) -> None:
        self.settings, self.history = thread.settings, thread.history
        self.peer, self.context = transport.peer, thread.policy.context
        self.reply_bytes_max = thread.reply_bytes_max
        self.in_flight: dict[ServerCall, bool] = {}
        self.credentials = PeerCredentials()
        self._streams: StreamTable | None = None
        self._link: Any = None  # see `Multiplexed`
        self._by_id: dict[int, list[ServerCall]] | None = None  # see `cancel`
        self.last_queued = self.last_started = self._by_id_calls = 0
        self.flush_scheduled = self.supports_goaway = self.abandoned = False
        self._thread = thread
        self._transport = transport
        self._decoder = ProtocolSwitch(thread.message_limits, thread.adapters)
        self._authenticator: Authenticator | None = thread.authenticator
        self._decoder.usual = thread.authenticator is None and thread.observe is None
        self._timers = ConnectionTimers(thread.timer_limits, thread.loop.now_s, random.random())
        self._timer_check: Timer | None = None
        self._deadline_timer: Timer | None = None
        self._next_deadline_s = _NEVER_S
        self._replying: list[None] = []  # a counter that needs no lock: see `unanswered`
        self._joined: list[bytes] | None = None  # replies to what was read last
        self._hello_received = False
        self._handshake_s = self._goaway_sent_s = -_NEVER_S
        self._adapter_used = False  # the peer has used another protocol than PRPC
        self._adapter_answers = 0
        self._resuming = self._paused = False
        self._dropped_frames = DroppedFrames(log, self.peer)
        self.end_hooks = EndHooks()

    def start(self) -> tuple[object, ...]:
        """Start reading; return the objects that the data plane works on."""
        self._transport.start(self)
        self._check_timers()
        return self, self._transport, self._decoder, self._timers

    def adopt(self, entry: MethodEntry, meta: bytes, unsent: bytes = b"") -> ServerCall:
        """Enter a call that the data plane has begun; `unsent` are replies to earlier ones."""
        request = decode_request(meta, b"")
        assert isinstance(request, Request)
        call = self._new_call(request, entry, request.timeout_ms, False)
        call.started = True
        if unsent:
            self._send(unsent)
        return call

    # -- requests -----------------------------------------------------------------------

    def on_bytes(self, data: bytes) -> None:
        """Decode what arrived, and run or queue its calls."""
        timers, decoder = self._timers, self._decoder
        timers.last_read_s = now_s = self._thread.loop.now_s
        joined = self._joined = []
        events = decoder.receive_data(data)
        if self._authenticator is not None:
            events = self._authenticate(self._authenticator, events, now_s)
        self._on_events(events, joined)
        self._joined = None
        if joined:
            self._send(b"".join(joined))
        if decoder.mid_message and decoder.partial:
            self._transport.expect(decoder.missing_bytes, decoder.buffered_bytes)
            if events or timers.partial_since_s is None:  # else the same message goes on
                timers.partial_since_s = now_s
        else:
            timers.partial_since_s = None

    def _on_events(self, events: list[Event], joined: list[bytes]) -> None:
        """Take the short way with usual requests that can run; `_on_request` is the general one."""
        thread, settings = self._thread, self.settings
        last_head = entry = None
        clock_s = 0.0  # when the last event's inline handler ended; 0: there was none
        for event in events:
            if not isinstance(event, tuple):
                self._on_event(event, thread.loop.now_s)
                last_head = None
                continue
            head, encoded_id, _ = event
            if head is not last_head:
                last_head = head
                clock_s = 0.0
                self._timers.message_received = True
                entry = None if thread.stopping else thread.methods.by_name.get(head.name)
                if entry is not None and not (entry.usual and self._decoder.usual):
                    entry = None
            if entry is None or len(self.in_flight) >= settings.calls_per_connection_max:
                self._on_request(request_of(event))
                last_head = None
                continue
            thread.calls += 1
            entry.calls += 1
            if not entry.inline:
                self._new_call(event, entry, head.timeout_ms, True)
                continue
            started_s = clock_s or monotonic()
            if entry.handling is not _REQUEST_ALONE:
                self._new_call(event, entry, head.timeout_ms, False).run()
            else:
                payload = self.context.copy().run(run_direct, self, entry, event, started_s)
                if isinstance(payload, tuple):
                    call = self._new_call(event, entry, 0, False)
                    call.fail_with(payload[0], in_reply=payload[1])
                    del payload  # its traceback refers to this frame, which makes a cycle
                else:
                    frame = encode_usual_reply(head, encoded_id, payload)
                    if len(payload) > _SHORT_REPLY_BYTES or self._transport.unsent_bytes:
                        self._write_inline(event, frame)
                    else:
                        joined.append(frame)  # type: ignore[arg-type]  # a short frame is bytes
                        if len(joined) >= _JOINED_FRAMES_MAX:
                            self._send_joined()
                    clock_s = monotonic()
                    if (took_s := clock_s - started_s) <= QUICK_S:
                        entry.latency.quick += 1.0
                        entry.latency.quick_s += took_s
                    else:
                        note_duration(self, entry, started_s)
                    continue
            clock_s = monotonic()
            if clock_s - started_s > settings.inline_warn_s:
                warn_slow(entry, started_s)

    def _on_request(self, request: Request) -> None:
        """Run a request of any protocol inline, queue it for the workers, or refuse it."""
        self._thread.observe_request(request, self.peer)
        short = not request.compress_type  # a few bytes may inflate to as much as the limit allows
        if isinstance(request, AdapterRequest):
            self._adapter_used = True
            if request.user_fields:
                request.user_fields.pop(ONEWAY_FIELD, None)  # each of these has its answer
            if request.auth_error:
                self._refuse_token(request)
                return
            short = short and len(request.payload) <= _ADAPTER_INLINE_BYTES_MAX
        elif request.user_fields is not None and not self.supports_goaway:
            self._read_hello(request)
        self._timers.message_received = True
        thread, in_flight = self._thread, len(self.in_flight)
        if request.offer is not None:
            in_flight = max(in_flight, len(self._table().open))
            limit = self.settings.body_bytes_max
            request.stream = ServerStream(
                self._table(), request.offer, request.correlation_id, limit, self._hello_received
            )
        if isinstance(entry := thread.find_method(request, in_flight, self.credentials), tuple):
            self._refuse(request, *entry)
            return
        if (request.stream or not entry.usual) and (
            error := thread.policy.admit(self, request, entry)
        ):
            self._refuse(request, error.errno, error.text)
            return
        thread.calls += 1
        entry.calls += 1
        queued = not ((entry.inline and short) or entry.is_async)
        call = self._new_call(request, entry, request.timeout_ms, queued)
        if request.stream and (self._link or any(entry.streams)):
            request.stream.on_end.append(lambda _: self.cancel_call(call))
        if entry.is_async:
            thread.add_coroutine(call)
        elif not queued:
            started_s = monotonic()
            call.run()
            if monotonic() - started_s > self.settings.inline_warn_s:
                warn_slow(entry, started_s)

    def _table(self) -> StreamTable:
        if self._streams is None:
            self._streams = StreamTable(self.settings.stream_buffer_bytes_max)
            self._streams.transport = self._transport
        return self._streams

    def describe(self) -> tuple[object, ...]:
        """Return its row of the page /connections. Thread-safe."""
        silent_s, names = monotonic() - self._timers.last_read_s, self.credentials.names
        sizes = self._transport.bytes_out, self._transport.unsent_bytes
        return self.peer, self._decoder.protocols, names, len(self.in_flight), silent_s, *sizes

    def _new_call(
        self, request: Request | UsualRequest, entry: MethodEntry, timeout_ms: int, queued: bool
    ) -> ServerCall:
        """Enter a call among those in flight, and in the batch for the workers if `queued`."""
        thread = self._thread
        limit_s = timeout_ms / 1000.0
        if not 0.0 < limit_s < self.settings.call_timeout_max_s:
            limit_s = self.settings.call_timeout_max_s
        deadline_s = (now_s := thread.loop.now_s) + limit_s
        if deadline_s < self._next_deadline_s:
            self._set_deadline_timer(deadline_s)
        if entry.usual or entry.internal:
            call = ServerCall(self, request, entry, deadline_s, now_s)
        else:
            call = ChainedCall(self, request, entry, deadline_s, now_s, thread.policy)
        self.in_flight[call] = True
        if queued:
            call.number = self.last_queued = self.last_queued + 1
            if not thread.batch:
                thread.loop.end_turn = thread.end_turn
            thread.batch.append(call)
            if not self.flush_scheduled and call.number - self.last_started > 1:
                self.flush_scheduled = True  # several calls wait: their replies can share a send
                thread.holding.add(self)
        return call

    def _on_event(self, event: Event, now_s: float) -> None:
        """Handle what the decoder found."""
        # A PRPC request may be one-way, and then runs although its connection has ended.
        if self._transport.closed and type(event) is not Request:
            return
        match event:
            case Request():
                self._on_request(event)
            case tuple():
                self._on_request(request_of(event))
            case StreamFrame():
                self._table().receive(event)
            case BadRequest(correlation_id, errno, text):
                self._timers.message_received = True
                self._send_error(correlation_id, errno, text)
            case Dropped(reason):
                self._dropped_frames.add(reason, now_s)
            case Broken(error):
                log.warning("closing peer=%s: %s", self.peer, error)
                self._send_joined()
                self._transport.close(str(error))
            case SendNow(data, close, token):
                self._adapter_used = True
                # A handshake counts as the first message, unless a token is missing.
                if self._authenticator is None or self._authenticator.accepts(token):
                    self._timers.message_received = True
                    self._handshake_s = now_s
                self._send_output(Out(data, close))
            case PauseReading():
                # An inline handler may have answered meanwhile, so that nothing is held back.
                if self._decoder.held_bytes > HELD_BYTES_MAX:
                    self._paused = True
                    self._transport.pause_reading()
            case EndByReset():
                self._adapter_used = True
                self._transport.reset_at_end()
            case PageRequest():
                self._start_page(event)
            case Multiplexed(link):
                self._link = link
                link.attach(self._transport)
            case EndPlainly():
                self._transport.end_plainly()
            case _:
                raise AssertionError(f"a server decoder made {event!r}")

    def _authenticate(
        self, authenticator: Authenticator, events: Sequence[Event], now_s: float
    ) -> list[Event]:
        """Refuse the requests that come before a valid token; return the other events."""
        checked = authenticator.check(events, self.peer, now_s)
        for request, text in checked.refused:
            if isinstance(request, Request):
                self._thread.observe_request(request, self.peer)
                self._refuse(request, Errno.UNAUTHENTICATED, text)
            else:
                self._send_error(request.correlation_id, Errno.UNAUTHENTICATED, text)
        self.credentials.update(checked)
        if checked.authenticated:
            self._authenticator = None
            self._decoder.usual = self._thread.observe is None
        if checked.close:
            self._send_output(Out(b"", close=True))
        return checked.allowed

    def _refuse_token(self, request: AdapterRequest) -> None:
        """Refuse a request of another protocol whose token is missing, wrong or revoked."""
        if not (self._link and request.token in self.credentials.accepted):
            self._refuse(request, Errno.UNAUTHENTICATED, request.auth_error)
            return
        # After GOAWAY and this number, our gRPC clients repeat the call on a new connection, for
        # which earlier versions too read their token again. Other clients see only the status.
        self.send_goaway(IDLE)
        self._send_joined()
        self._thread.count_refusal(request, self.peer, Errno.UNAUTHENTICATED, REVOKED)
        error = RpcError(StatusCode.UNAUTHENTICATED, REVOKED, errno=Errno.STOPPING)
        self._write_adapter_reply(request, error)

    def leave_fast_path(self) -> None:
        """Pass all further requests through `_on_request`, which checks for a revoked token."""
        self._decoder.usual = False

    def _read_hello(self, request: Request) -> None:
        """Answer a hello at once: the call that it came with may take an hour."""
        if read_hello(request.user_fields) is None:
            return
        self.supports_goaway = self._hello_received = True
        ending = self._thread.stopping or self.credentials.revoked_s < _NEVER_S
        fields = answer_fields(self.settings.client_timeout_s, stopping=ending)
        self._put(encode_reply(NOTICE_ID, b"", user_fields=fields))

    def expect_heartbeats(self) -> None:
        """Close the connection from now on if the peer is silent: it has sent a heartbeat.

        A hello does not suffice: a brpc server may have copied it from a request that it received,
        and it sends no heartbeats.
        """
        self._timers.heartbeats = self._hello_received

    # -- replies ------------------------------------------------------------------------

    def reply(self, call: ServerCall, frame: Frame, outcome: RpcError | int | None) -> bool:
        """Answer a call; return False if it was answered or cancelled before. Thread-safe.

        `outcome` is the error in `frame`, or the length of its body. It may be None for the result
        of a usual request, which is neither observed nor one-way.
        """
        self._replying.append(None)  # before the call is popped: see `unanswered`
        try:
            if not self.in_flight.pop(call, False):
                return False
            if outcome is not None:
                if isinstance(outcome, RpcError):
                    self._thread.count_failure()
                observe_reply(call.request, outcome)
                if call.request.stream is not None:
                    call.request.stream.reply(frame, isinstance(outcome, RpcError))
                    return True
                if is_oneway(call.request):
                    return True
            transport = self._transport
            if call.entry.inline and self._thread.loop.on_loop():
                self._write_inline(call.decoded, frame)
            # Where a worker is about to run another call of this connection, the two replies share
            # a send. If that call takes long, the pool thread sends this one within a millisecond.
            # It clears `flush_scheduled`, then sends what is held. Here the order is reversed: the
            # reply is held, then `flush_scheduled` is read again. So one of the two sends it.
            elif (
                self.flush_scheduled
                and self.last_started != self.last_queued
                and self.in_flight
                and isinstance(frame, bytes)
                and transport.hold(frame, _JOINED_FRAMES_MAX)
            ):
                if not self.flush_scheduled:
                    transport.flush()  # type: ignore[unreachable]
            elif not transport.send(frame) and not transport.closed:
                self._write_dropped(call.request)
            return True
        finally:
            self._replying.pop()

    def unanswered(self, *, closed_streams: bool = True) -> int:
        """Count the calls whose reply the transport does not have yet. Thread-safe.

        A reply that is being written may count twice, and none is missed: its thread enters
        `_replying` before it pops the call, and the two are read here in the other order.
        """
        count = len(self.in_flight) + len(self._replying)
        if (streams := self._streams) is None:
            return count
        return max(count, len(streams.open) + closed_streams * len(streams.closing))

    def _write_inline(self, request: Request | UsualRequest, frame: Frame) -> None:
        """Send the reply of an inline handler, or an error if too many replies wait."""
        unsent_bytes = self._transport.unsent_bytes
        if unsent_bytes and self._joined:
            unsent_bytes += sum(map(len, self._joined))
        if not unsent_bytes or unsent_bytes + len(frame) <= self.settings.unsent_bytes_max:
            self._put(frame)
        else:
            self._write_dropped(request_of(request) if isinstance(request, tuple) else request)

    def _write_dropped(self, request: Request) -> None:
        """Send an error in place of a reply for which there is no room. Thread-safe."""
        self._thread.count_failure()
        self._put(dropped_frame(request, _CROWDED))

    def _put(self, frame: Frame) -> None:
        """Send a frame, joined with the other replies to what was read last. Thread-safe."""
        joined = self._joined
        if joined is None or not self._thread.loop.on_loop():
            self._send(frame)
        elif not isinstance(frame, bytes) or len(frame) > _SHORT_REPLY_BYTES:
            self._send_joined()
            self._send(frame)
        else:
            joined.append(frame)
            if len(joined) >= _JOINED_FRAMES_MAX:
                self._send_joined()

    def _send_joined(self) -> None:
        if self._joined:
            self._send(b"".join(self._joined))
            self._joined.clear()

    def _send(self, frame: Frame) -> None:
        """Send a frame; close the connection if not even errors have room. Thread-safe."""
        transport = self._transport
        if not transport.send(frame, None, _SPARE_BYTES) and not transport.closed:
            transport.close(_CROWDED)

    def _send_output(self, out: Out) -> None:
        """Send the bytes of another protocol; then close the connection if `out` requires it."""
        if out.data:
            self._put(out.data)
        if out.reset:
            self.close("the protocol has no other way to report an error")
        elif out.close:
            self._send_joined()
            self._transport.finish("its protocol closes here")

    def flush_held(self) -> bool:
        """Send held replies; return True while more may be held."""
        self.flush_scheduled = bool(self.in_flight) and self.last_started != self.last_queued
        self._transport.flush()
        return self.flush_scheduled

    # -- errors -------------------------------------------------------------------------

    def refuse_queued(self, call: ServerCall, text: str) -> None:
        """Refuse a call that the workers' queue has no room for."""
        self.last_queued -= call.number > 0  # the refused calls are the last ones of their session
        call.release()
        if self.in_flight.pop(call, False):
            self._thread.calls -= 1
            call.entry.calls -= 1
            self._refuse(call.request, Errno.LIMIT, text)

    def _refuse(self, request: Request, errno: int, text: str) -> None:
        """Answer a request whose method is not called."""
        self._thread.count_refusal(request, self.peer, errno, text)
        self._reply_error(request, errno, text)

    def _reply_error(self, request: Request, errno: int, text: str) -> None:
        """Answer with an error, if the caller waits for an answer."""
        if isinstance(request, AdapterRequest):
            self._write_adapter_reply(request, RpcError.from_errno(errno, text))
            return
        if request.observer is not None:
            observe_reply(request, RpcError.from_errno(errno, text))
        if request.stream is not None:
            request.stream.reply(encode_error(request.correlation_id, errno, text), True)
        elif not is_oneway(request):
            self._send_error(request.correlation_id, errno, text)

    def _send_error(self, correlation_id: int, errno: int, text: str) -> None:
        fields = {"grpc-status": str(int(status_of(errno)))}
        self._put(encode_error(correlation_id, errno, text, fields))

    # -- other protocols than PRPC ------------------------------------------------------

    def reply_adapter(self, call: ServerCall, answer: object) -> bool:
        """Answer a call of another protocol; return False if it ended before. Thread-safe.

        The pool thread writes the answer: a writer may keep state, so it is called in the order
        in which its bytes are sent.

        Args:
            call: its request is an `AdapterRequest`.
            answer: what `ReplyWriter.encode` made, or an RpcError.
        """
        loop, replying, request = self._thread.loop, self._replying, call.request
        assert isinstance(request, AdapterRequest)
        replying.append(None)  # before the call is popped: see `unanswered`
        if not self.in_flight.pop(call, False):
            replying.pop()
            return False
        if isinstance(answer, RpcError):
            self._thread.count_failure()

        def write() -> None:
            replying.pop()
            self._write_adapter_reply(request, answer)

        if loop.on_loop():
            write()
        elif not loop.post(write):
            replying.pop()
        return True

    def _write_adapter_reply(self, request: AdapterRequest, answer: object) -> None:
        """Send an answer, or an RpcError; then handle the requests that waited for it."""
        observe_reply(request, answer if isinstance(answer, RpcError) else None)
        if self._transport.closed:
            return
        writer = request.writer
        try:
            if isinstance(answer, RpcError):
                out = writer.error(request, answer)
            else:
                out = writer.reply(request, answer)
        except Exception:  # a bug of the writer; half a reply would confuse the peer
            log.exception("reply cannot be written peer=%s", self.peer)
            self.close("reply cannot be written")
            return
        self._send_output(out)
        self._after_answer()

    def _start_page(self, page: PageRequest) -> None:
        def write(made: object) -> None:
            self._replying.pop()
            self._on_event(page.write(made), self._thread.loop.now_s)
            self._after_answer()

        self._replying.append(None)
        page.start(lambda made: self._thread.loop.post(lambda: write(made)))

    def _after_answer(self) -> None:
        self._adapter_answers += 1
        if self._resuming:
            return  # an inline handler answered within the loop below
        self._resuming = True
        try:
            while self._adapter_answers and not self._transport.closed:
                self._adapter_answers -= 1
                self._resume_requests()
        finally:
            self._resuming = False

    def _resume_requests(self) -> None:
        """Handle what the reader held back until its last request was answered."""
        now_s = self._thread.loop.now_s
        was_paused, self._paused = self._paused, False
        events = self._decoder.answered()
        if self._authenticator is not None:
            events = self._authenticate(self._authenticator, events, now_s)
        for event in events:
            self._on_event(event, now_s)
        self._timers.last_read_s = now_s  # the connection is idle from the reply on
        self._timers.partial_since_s = now_s if self._decoder.partial else None
        if was_paused and not self._paused:
            self._transport.resume_reading()

    # -- deadlines and timers -----------------------------------------------------------

    def cancel(self, correlation_id: int) -> bool:
        """Cancel the calls with this id; return False if there are none."""
        # Cancels in a row share one index: a search for each would take quadratic time.
        if not self._by_id or self._thread.calls != self._by_id_calls + 1:
            self._by_id = {}
            self._thread.loop.post(lambda: setattr(self, "_by_id", None))
            for call in list(self.in_flight):
                self._by_id.setdefault(call.request.correlation_id, []).append(call)
        self._by_id_calls = self._thread.calls
        found = self._by_id.get(correlation_id, ())
        calls = [call for call in found if self.in_flight.pop(call, False)]
        self._cancel(calls)
        observe_no_reply(calls, "cancelled by the caller")
        return bool(calls)

    def cancel_call(self, call: ServerCall) -> None:
        """Cancel a call whose client has reset its stream, unless it has ended."""
        if self.in_flight.pop(call, False):
            self._cancel([call])
            observe_no_reply([call], "cancelled by the caller")

    def cancel_with(self, call: ServerCall, errno: int, text: str) -> None:
        """Cancel a call and answer it with an error, unless it has ended."""
        if self.in_flight.pop(call, False):
            self._cancel([call])
            self._reply_error(call.request, errno, text)

    def _cancel(self, calls: list[ServerCall]) -> None:
        self._thread.cancelled += len(calls)
        for call in calls:
            call.cancel()

    def _pop_calls(self, matches: Callable[[ServerCall], bool]) -> list[ServerCall]:
        """Take the matching calls out of `in_flight`, except those that a worker answers."""
        calls = [call for call in list(self.in_flight) if matches(call)]
        return [call for call in calls if self.in_flight.pop(call, False)]

    def _set_deadline_timer(self, at_s: float) -> None:
        loop = self._thread.loop
        if self._deadline_timer is not None:
            loop.cancel(self._deadline_timer)
        self._next_deadline_s = at_s
        self._deadline_timer = loop.call_at(at_s, self._end_expired_calls)

    def _end_expired_calls(self) -> None:
        """Answer the calls whose deadline has passed with 1008, and cancel them."""
        now_s = self._thread.loop.now_s
        self._next_deadline_s = _NEVER_S
        for call in self._pop_calls(lambda call: call.deadline_s <= now_s):
            self._thread.expired += 1
            call.cancel()
            self._reply_error(call.request, Errno.TIMED_OUT, EXPIRED)
        earliest_s = min((call.deadline_s for call in list(self.in_flight)), default=_NEVER_S)
        # An answer above may have let the next request in, which has set the timer already.
        if earliest_s < self._next_deadline_s:
            self._set_deadline_timer(earliest_s)

    def _check_timers(self) -> None:
        """Close the connection if one of its time limits is over; else check again later."""
        loop, timers, transport = self._thread.loop, self._timers, self._transport
        if transport.paused:
            timers.skip_pause(loop.now_s)
        # A peer is only asked to replace an old connection. Closing it could cut off a request, and
        # brpc's clients then fail all calls until their health check (Socket::OnFailed).
        if loop.now_s >= timers.old_at_s:
            if timers.heartbeats or self._link or self._adapter_used:
                self.send_goaway(IDLE)
            elif not timers.message_received and self.is_idle():
                self._send_output(Out(b"", close=True))
        # Clients of 0.1.0 never confirm the end of a stream, and must become idle all the same.
        busy = self.unanswered(closed_streams=bool(self._streams) and transport.is_delivering())
        if self._link and loop.now_s - timers.last_read_s < self.settings.call_timeout_max_s:
            busy += bool(self._link.unsent_bytes)  # the peer may take its time to open a window
        due_s, reason = timers.due(busy, transport.stalled_since_s)
        if timers.may_close(loop.now_s) and due_s <= loop.now_s:
            if not self._send_timeout_notice(reason):
                self.close(reason)
                return
            due_s = loop.now_s + TIMEOUT_NOTICE_S
        self._timer_check = loop.call_at(timers.check_at_s(due_s, loop.now_s), self._check_timers)

    def _send_timeout_notice(self, reason: str) -> bool:
        """Notify a peer that its time is over; return False if it was notified before or cannot be.

        An idle peer that supports it closes the connection itself. If the server closed first,
        a request could be on its way, which the client must not repeat.
        """
        timers = self._timers
        if self._transport.closed or timers.goaway_sent_s is not None:
            return False
        log.info("closing peer=%s: %s", self.peer, reason)
        self._thread.timed_out += 1
        if reason == IDLE and self.send_goaway(IDLE):
            timers.goaway_sent_s = self._thread.loop.now_s
            return True
        notice = self._decoder.timeout_reply()
        self._send_output(Out(notice, close=bool(notice)))
        return bool(notice)

    # -- the end ------------------------------------------------------------------------

    def send_goaway(self, reason: str = "stopping") -> bool:
        """Ask the peer to close the connection and to call elsewhere; return False if it cannot."""
        if self._hello_received:
            self._put(encode_reply(NOTICE_ID, b"", user_fields={GOAWAY_FIELD: reason}))
        elif not self.supports_goaway:  # PRPC's notice would break another protocol
            message = self._decoder.goaway_message()
            if message:
                self._put(message)
            self.supports_goaway = bool(message)
            self._goaway_sent_s = self._thread.loop.now_s
        return self.supports_goaway

    def is_idle(self, except_call: ServerCall | None = None) -> bool:
        """Return True if no call but `except_call` is in flight, no reply waits, and no request
        is arriving.

        A request may be arriving if part of a message is there, and shortly after a connect or a
        handshake.
        """
        unsent = self._transport.unsent_bytes or (self._link and self._link.unsent_bytes)
        if self.unanswered() > (except_call in self.in_flight) or unsent:
            return False
        timers, now_s = self._timers, self._thread.loop.now_s
        begun = timers.message_received and now_s - self._handshake_s >= _NEXT_BYTES_S
        if begun and not self._decoder.partial:
            return True
        return now_s - timers.last_read_s >= _NEXT_BYTES_S

    def close_between_calls(self) -> None:
        """Close the idle connection of a stopping server if its protocol has no notice of a stop.

        brpc's servers do the same (StopAccept in acceptor.cpp). Where there is a notice, our
        clients close the connection, and others ignore it: they have `STOP_NOTICE_S`.
        """
        if self._hello_received or not self._adapter_used:
            return
        # The notice may not have been possible before, since a handshake was not over.
        if self.send_goaway() and self._thread.loop.now_s - self._goaway_sent_s < STOP_NOTICE_S:
            return
        if self.is_idle() and not self._decoder.partial:
            self._send_output(Out(b"", close=True))

    def abort(self) -> None:
        """Answer all calls with an error and close the connection: the server stops.

        Calls that no worker has started are refused. The others are answered with a number that
        no client repeats: brpc's clients repeat a call whose connection broke. Our clients find
        the connection broken, and repeat what is idempotent.
        """
        calls = self._pop_calls(lambda call: True)
        # Read after the pop, when no worker can start these calls any more, and before the cancel:
        # it frees workers, which then take the next calls from the queue and only drop them.
        waiting = {call for call in calls if not call.started}
        self._cancel(calls)
        for call in calls:
            if call in waiting:
                self._reply_error(call.request, Errno.STOPPING, STOPPING)
            elif not self.supports_goaway or (self._hello_received and not self._timers.heartbeats):
                errno = STATUS_ERRNO_BASE + StatusCode.UNAVAILABLE
                text = "the server stopped while the method was executed"
                self._reply_error(call.request, errno, text)
        observe_no_reply(calls, STOPPING)
        self.close(STOPPING)

    def close(self, reason: str, *, reset: bool = False) -> None:
        """Close the connection, by a `reset` if that loses no reply. Thread-safe."""
        if self._decoder.end_may_be_answer or (reset and not self._transport.is_delivering()):
            self._transport.reset_at_end()
        self._transport.close(reason)

    def abandon(self) -> None:
        """Leave calls and connection to the parent process. In a forked child."""
        self.abandoned = True
        self.in_flight.clear()
        self._transport.abandon()

    def on_eof(self) -> None:
        """Close the connection: the peer has closed its side and reads no answers."""
        self._transport.close("peer closed the connection")

    def on_shut(self, reason: str) -> None:
        """Cancel the calls in flight, leave the pool thread, and run the end hooks."""
        for timer in filter(None, (self._deadline_timer, self._timer_check)):
            self._thread.loop.cancel(timer)
        self._transport.release()
        # One-way calls go on: their callers do not wait, and may close the connection. A stream
        # cannot go on without it.
        calls = self._pop_calls(lambda call: not call.oneway or any(call.entry.streams))
        self._cancel(calls)
        observe_no_reply(calls, reason)
        if any(not call.entry.usual for call in list(self.in_flight)):
            self._end_expired_calls()  # sets the timer again: they hold tasks or limiter places
        if self._streams is not None:
            self._streams.end_all(reason)
        self._dropped_frames.flush("since the last warning")
        self._thread.remove(self, reason)
        self.end_hooks.run()
