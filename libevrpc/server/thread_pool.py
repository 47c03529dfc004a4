"""The thread pool: each thread runs a selector loop of its own and owns its connections."""

from __future__ import annotations

import logging
import socket
import threading
from collections.abc import Sequence
from math import inf
from typing import TYPE_CHECKING

from libevrpc.config.settings import ServerSettings
from libevrpc.errors import Errno, RpcError
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.transport import Transport
from libevrpc.observe.call_log import ServerCallLog
from libevrpc.observe.observer import Observe
from libevrpc.observe.tracebacks import escape_traceback
from libevrpc.protocols.adapter import AdapterRequest, MissingMethod, ProtocolAdapter
from libevrpc.protocols.events import MessageLimits, Request
from libevrpc.protocols.prpc import plane
from libevrpc.protocols.prpc.codec import META_ROOM_BYTES
from libevrpc.protocols.prpc.extensions import INTERNAL_SERVICE, is_oneway
from libevrpc.server.calls.authentication import REVOKED, Authenticator, PeerCredentials, TlsCheck
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.chain import ChainedCall
from libevrpc.server.calls.history import CallHistory
from libevrpc.server.calls.internal import internal_refusal
from libevrpc.server.calls.methods import MethodEntry, MethodTable
from libevrpc.server.calls.policy import CallPolicy
from libevrpc.server.connection_timers import TimerLimits
from libevrpc.server.executors.workers import WorkerPool
from libevrpc.server.revocation import ONEWAY_GRACE_S, TokenWatch
from libevrpc.server.session import STOPPING, Session

if TYPE_CHECKING:
    from libevrpc.net.tls import ServerTls

__all__ = ["PoolThread"]

log = logging.getLogger(__name__)
log.addFilter(escape_traceback)

_CHECK_WAITING_S = 0.001
"""How often a loop checks for calls that wait for a worker, and for replies that are held."""
_CHECK_DRAINED_S = 0.005
"""How often a stopping loop checks whether its last call has ended: workers do not report it."""


class PoolThread:
    """One thread of the pool: its loop, its connections, and their counters.

    Pool thread only, except for the methods that are marked thread-safe.

    Attributes:
        methods: the current table, which the server replaces as a whole.
        message_limits, reply_bytes_max, timer_limits, authenticator, adapters: for each connection.
        observe: makes the observer of each call; None: calls are not observed.
        holding: sessions that may hold replies back.
        sessions: with their descriptors.
        plain_connections: by descriptor, those without TLS; see `Session.start`.
        stopping: new calls are refused.
        batch: calls of this turn of the loop, not given to the workers yet.
        accepted, closed, timed_out: connections so far; see `ServerStatistics`.
        calls, refused, expired, cancelled, failed: calls so far.
    """

    __slots__ = (
        "_all_closed",
        "_coroutines",
        "_drain_except",
        "_drain_from_s",
        "_drained",
        "_failed_lock",
        "_tls",
        "_workers",
        "accepted",
        "adapters",
        "authenticator",
        "batch",
        "calls",
        "cancelled",
        "closed",
        "expired",
        "failed",
        "history",
        "holding",
        "loop",
        "message_limits",
        "methods",
        "observe",
        "plain_connections",
        "policy",
        "refused",
        "reply_bytes_max",
        "sessions",
        "settings",
        "stopping",
        "timed_out",
        "timer_limits",
    )

    def __init__(
        self,
        name: str,
        settings: ServerSettings,
        workers: WorkerPool,
        methods: MethodTable,
        message_limits: MessageLimits,
        authenticator: Authenticator | None,
        adapters: Sequence[ProtocolAdapter],
        policy: CallPolicy,
        tls: ServerTls | None,
    ) -> None:
        self.settings, self.policy, self._tls = settings, policy, tls
        self.plain_connections: dict[int, tuple[object, ...]] = {}
        if plane.IN_USE:
            from libevrpc.server.plane_loop import PlaneLoop

            self.loop: EventLoop = PlaneLoop(name, self, workers)
        else:
            self.loop = EventLoop(name)
        self._coroutines: list[ChainedCall] = []
        self.methods = methods
        self.message_limits = message_limits
        self.timer_limits = TimerLimits(
            handshake_s=settings.handshake_timeout_s,
            half_request_s=settings.half_request_timeout_s,
            idle_s=settings.idle_timeout_s,
            silence_s=settings.client_timeout_s,
            stalled_write_s=settings.stalled_write_timeout_s,
            age_s=settings.connection_age_max_s,
        )
        self.authenticator = authenticator
        if authenticator is not None:
            self.loop.post(TokenWatch(self, authenticator).check)
        self.adapters = adapters
        self.reply_bytes_max = settings.body_bytes_max - META_ROOM_BYTES
        self.observe: Observe | None = ServerCallLog if settings.log_calls else None
        self.stopping = False
        self.history = CallHistory()
        self.sessions: dict[Session, int] = {}
        self.batch: list[ServerCall] = []
        self.accepted = self.closed = self.timed_out = 0
        self.calls = self.refused = self.expired = self.cancelled = self.failed = 0
        self._failed_lock = threading.Lock()
        self._workers = workers
        self.holding: set[Session] = set()
        self._drained: threading.Event | None = None
        self._drain_from_s = 0.0
        self._drain_except: ServerCall | None = None
        self._all_closed: threading.Event | None = None

    def add_connection(self, sock: socket.socket, peer: str) -> bool:
        """Take over an accepted socket. Thread-safe; return False if the loop is closed."""
        return self.loop.post(lambda: self._start_session(sock, peer))

    def _start_session(self, sock: socket.socket, peer: str) -> None:
        secured = None if self._tls is None else self._tls.accept(sock, peer)
        transport = Transport(
            secured or sock,
            self.loop,
            peer=peer,
            unsent_bytes_max=self.settings.unsent_bytes_max,
            unsent_pause_bytes=self.settings.unsent_pause_bytes,
            keep_freed_bytes=self.settings.keep_freed_bytes,
        )
        session = Session(self, transport)
        self.accepted += 1
        self.sessions[session] = sock.fileno()
        parts = session.start()
        if self._tls is not None and secured is not None:
            transport.start(TlsCheck(self._tls, secured, transport, session))
        else:
            self.plain_connections[sock.fileno()] = parts

    def observe_request(self, request: Request, peer: str) -> None:
        """Give a request that has just arrived its observer, if calls are observed."""
        if self.observe is not None and request.service != INTERNAL_SERVICE:
            request.observer = self.observe(request.service, request.method)
            request_bytes = len(request.payload) + len(request.attachment)
            request.observer.on_request(peer, request_bytes, request.log_id, request.timeout_ms)

    def find_method(
        self, request: Request, in_flight: int, caller: PeerCredentials
    ) -> MethodEntry | tuple[int, str]:
        """Return the method that a request calls, or number and text of its refusal."""
        calls_max = self.settings.calls_per_connection_max
        entry = self.methods.find(request.service, request.method)
        if caller.revoked_s < inf and not self._outlasts_token(request, caller.revoked_s):
            return Errno.STOPPING, REVOKED  # clients repeat such a call, with their new token
        if isinstance(entry, MissingMethod):
            return entry.errno, entry.text
        if isinstance(request, AdapterRequest) and request.grpc_path and entry.shape is None:
            # Proxies match their deny rules against the path, so another spelling would pass them.
            path = f"/{entry.service}/{entry.method}"
            if request.grpc_path != path:
                return Errno.NO_METHOD, f"over gRPC, the path of this method is exactly {path}"
        if entry.internal:
            return internal_refusal(request) or entry
        # Other protocols are still served: their clients do not retry a refused call.
        # A refused one-way call would be lost, since its client gets no answer.
        if self.stopping and not (isinstance(request, AdapterRequest) or is_oneway(request)):
            return Errno.STOPPING, STOPPING
        if in_flight >= calls_max:
            return Errno.LIMIT, f"{calls_max} calls are in flight on this connection already"
        return entry

    def _outlasts_token(self, request: Request, revoked_s: float) -> bool:
        """Return True for a request that is still served on a connection with a revoked token.

        Running calls need heartbeats and cancels. A one-way call that was sent before the GOAWAY
        arrived would be lost in a rotation, since its client learns of no refusal.
        """
        if request.service == INTERNAL_SERVICE:
            return request.method in ("Ping", "Cancel")
        return is_oneway(request) and self.loop.now_s < revoked_s + ONEWAY_GRACE_S

    def count_refusal(self, request: Request, peer: str, errno: int, text: str) -> None:
        """Count a request whose method is not called."""
        self.refused += 1
        entry = self.methods.find(request.service, request.method)
        self.history.add(entry, peer, RpcError.from_errno(errno, text))

    def add_coroutine(self, call: ServerCall) -> None:
        """Start a call of an async handler, together with the others of this turn."""
        assert isinstance(call, ChainedCall)
        if not self._coroutines:
            self.loop.post(self._submit_coroutines)  # jobs run after the turn's reads
        self._coroutines.append(call)

    def _submit_coroutines(self) -> None:
        calls, self._coroutines = self._coroutines, []
        if not self.policy.runner.submit(calls):
            for call in calls:
                call.session.refuse_queued(call, "the server's asyncio loop is closed")

    def remove(self, session: Session, reason: str) -> None:
        """Remove a session whose connection has ended."""
        self.plain_connections.pop(self.sessions.pop(session, -1), None)
        self.holding.discard(session)
        self.closed += 1
        log.debug("connection closed peer=%s reason=%s", session.peer, reason)

    def count_failure(self) -> None:
        """Count a call that failed. Thread-safe."""
        with self._failed_lock:
            self.failed += 1

    def end_turn(self) -> float | None:
        """Give the calls of this turn to the workers; send held replies; wake a stalled worker.

        Return when to be called again; see `EventLoop.end_turn`.
        """
        if self._drained is not None:
            self._check_drained()
        if self.holding:
            self.holding = {session for session in self.holding if session.flush_held()}
        workers, batch = self._workers, self.batch
        if batch:
            self.batch = []
            for call in workers.submit(batch):
                call.session.refuse_queued(call, "too many calls wait for a worker")
            if self.batch:  # an HTTP request was waiting behind one that has just been refused
                return 0.0
            several_fast = batch[0].entry.fast and workers.backlog > 1
            if several_fast and not workers.wait_for_fast_calls(_CHECK_WAITING_S):
                return 0.0
        else:
            workers.wake_if_stalled()
        if self.holding or workers.may_stall():
            return _CHECK_WAITING_S
        return _CHECK_DRAINED_S if self._drained is not None else None

    # -- stopping -----------------------------------------------------------------------

    def drain(self, except_call: ServerCall | None = None) -> threading.Event:
        """Refuse new calls and notify the peers; the event is set while no call is left.

        Thread-safe. `except_call` is not waited for.
        """
        drained = threading.Event()

        def begin() -> None:
            self.stopping = True
            for session in self.sessions:
                session.send_goaway()
            self._drained, self._drain_except = drained, except_call
            self._drain_from_s = self.loop.now_s
            self.loop.end_turn = self.end_turn

        if not self.loop.post(begin):
            drained.set()
        return drained

    def close_connections(self) -> threading.Event:
        """Close idle connections whose peers do not; the event is set once none is left.

        Thread-safe. A peer that supports GOAWAY closes its connection once it has its replies.
        If the server closed first, it could cut off a request that is on its way, which it
        would have refused.
        """
        all_closed = threading.Event()

        def begin() -> None:
            self._all_closed = all_closed
            self._check_drained()

        if not self.loop.post(begin):
            all_closed.set()
        return all_closed

    def stop(self, timeout_s: float) -> None:
        """Close every connection and end the thread. For any other thread."""

        def abort_all() -> None:
            for session in list(self.sessions):
                session.abort()

        self.loop.post(abort_all)
        self.loop.stop(timeout_s)

    def abandon(self) -> None:
        """Leave the connections to the parent process. In a forked child."""
        self.loop.abandon()
        self._failed_lock = threading.Lock()  # its holder may be in the parent
        self.batch = []
        self.holding.clear()
        for session in self.sessions:
            session.abandon()
        self.sessions.clear()
        self.plain_connections.clear()

    def _check_drained(self) -> None:
        drained, all_closed = self._drained, self._all_closed
        if self.loop.now_s != self._drain_from_s:  # what has arrived is read first
            for session in list(self.sessions):
                session.close_between_calls()
        for session in list(self.sessions) if all_closed is not None else ():
            # Some protocols have no place for the notice before their handshake is over.
            notified = session.supports_goaway or session.send_goaway()
            if not notified and session.is_idle(self._drain_except):
                session.abort()
        idle = not self.batch and all(each.is_idle(self._drain_except) for each in self.sessions)
        if drained is not None and idle:
            drained.set()
        elif drained is not None:  # protocols without GOAWAY are served until they are closed
            drained.clear()
        if all_closed is not None and not self.sessions:
            all_closed.set()
