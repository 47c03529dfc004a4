"""The thread pool: each thread runs a selector loop of its own and owns its connections."""

import logging
import socket
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from libevrpc.call.binding import Binding
from libevrpc.config.derived import requested_keep_bytes
from libevrpc.config.server_settings import ServerSettings
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.transport import Transport
from libevrpc.protocols.arrival import PROGRESS_BYTES
from libevrpc.protocols.detection import ProtocolAdapter
from libevrpc.protocols.events import IdleProcess
from libevrpc.server.calls.authentication import Authenticator
from libevrpc.server.calls.call import CallOwner, ServerCall
from libevrpc.server.calls.history import CallHistory
from libevrpc.server.calls.policy import CallPolicy
from libevrpc.server.calls.table import CallHost
from libevrpc.server.connection.revocation import TokenWatch
from libevrpc.server.connection.session import Session, SessionHost
from libevrpc.server.connection.tls_check import TlsCheck
from libevrpc.server.connection_timers import TimerLimits
from libevrpc.server.executors.executors import Executors
from libevrpc.server.executors.moves import Moves
from libevrpc.server.executors.workers import WorkerPool
from libevrpc.server.process_table import ProcessTable
from libevrpc.server.services.methods import MethodTable
from libevrpc.server.waiting import InterruptibleEvent

if TYPE_CHECKING:
    from libevrpc.net.tls import ServerTls
    from libevrpc.server.executors.coroutines import CoroutineRunner

log = logging.getLogger(__name__)

_CHECK_DRAINED_S = 0.005
"""How often a stopping loop checks a connection whose calls have ended, until it is idle. No
event shows that a peer has acknowledged the last reply."""
_AFTER_ANY_TURN_S = 3600.0
"""The interval while no connection needs polling. The loop still checks after each turn."""


def _timer_limits(settings: ServerSettings) -> TimerLimits:
    return TimerLimits(
        handshake_s=settings.handshake_timeout_s,
        half_request_s=settings.half_request_timeout_s,
        idle_s=settings.idle_timeout_s,
        silence_s=settings.client_timeout_s,
        stalled_write_s=settings.stalled_write_timeout_s,
        age_s=settings.connection_age_max_s,
        ping_s=settings.ping_interval_s,
        # Headers alone never count as progress, so their limit is one on the total time.
        progress_bytes=max(PROGRESS_BYTES, settings.header_bytes_max),
        ping_timeout_s=settings.ping_timeout_s,
        age_grace_s=settings.connection_age_grace_s,
    )


class PoolThread:
    """One thread of the pool: its loop, its connections, and their counters.

    Loop thread only, except for the methods that are marked thread-safe.

    Args:
        find_runner: see `Executors`.
        full_bindings: see `SessionHost`.
        processes: None unless this is one of several processes.

    Attributes:
        calls: what the calls of its connections share.
        sessions: the open connections.
        accepted, closed, timed_out: connections so far; see `ServerStatistics`.
        on_closed: called after the end of each connection.
    """

    def __init__(
        self,
        name: str,
        settings: ServerSettings,
        workers: WorkerPool,
        find_runner: Callable[[], CoroutineRunner | None],
        methods: MethodTable,
        authenticator: Authenticator | None,
        adapters: Sequence[ProtocolAdapter],
        policy: CallPolicy,
        tls: ServerTls | None,
        full_bindings: set[Binding[Any]],
        processes: ProcessTable | None = None,
    ) -> None:
        self._settings = settings
        self._tls = tls
        self.loop = EventLoop(name)
        self.sessions: dict[Session, None] = {}
        self._sessions_by_table: dict[CallOwner, Session] = {}
        self.accepted = 0
        self.closed = 0
        self.timed_out = 0
        self.on_closed: Callable[[], None] = lambda: None
        after_turn = self._check_drained if processes is None else self._check_drained_or_moves
        self._executors = Executors(
            self.loop,
            workers,
            find_runner,
            after_turn,
            lambda: self.calls.calls,
            settings.asyncio_reads,
        )
        self.calls: CallHost = CallHost(
            settings, methods, policy, self.loop, self._executors, CallHistory()
        )
        if processes is not None:
            self.calls.processes = processes
            self.calls.moves = Moves(processes, workers, self._offer_sender)
        self._host = SessionHost(
            self.calls,
            adapters,
            authenticator,
            _timer_limits(settings),
            self._count_timed_out,
            self._remove,
            full_bindings,
        )
        if authenticator is not None:
            watch = TokenWatch(self.loop, self.sessions, authenticator, settings.drain_s)
            self.loop.post(watch.check)
        self._drained: InterruptibleEvent | None = None
        self._drain_from_s = 0.0
        self._awaited_calls: dict[Session, ServerCall] = {}  # The end of each wakes the loop.
        self._drain_except: ServerCall | None = None
        self._awaits_all = True
        self._all_closed: InterruptibleEvent | None = None

    def add_connection(self, sock: socket.socket, peer: str) -> bool:
        """Take over an accepted socket. Thread-safe; return False if the loop is closed."""
        return self.loop.post(lambda: self._start_session(sock, peer))

    def _start_session(self, sock: socket.socket, peer: str) -> None:
        secured = None if self._tls is None else self._tls.accept(sock, peer)
        transport = Transport(
            secured or sock,
            self.loop,
            peer=peer,
            unsent_bytes_max=self._settings.unsent_bytes_max,
            unsent_pause_bytes=self._settings.unsent_pause_bytes,
            keep_freed_bytes=requested_keep_bytes(self._settings),
        )
        session = Session(self._host, transport)
        self.accepted += 1
        self.sessions[session] = None
        self._sessions_by_table[session.calls] = session
        transport.start(TlsCheck(self._tls, secured, session) if self._tls and secured else session)
        session.lifetime.check_timers()

    def session_of(self, call: ServerCall) -> Session | None:
        """Return the connection of a call if it is open and belongs to this loop. Thread-safe."""
        return self._sessions_by_table.get(call.owner)

    def _check_drained_or_moves(self) -> float | None:
        if self._drained is not None or self.calls.moves is None:
            return self._check_drained()
        return self.calls.moves.check(self.loop.now_s)

    def _offer_sender(self, call: ServerCall) -> Callable[[IdleProcess], object] | None:
        session = self.session_of(call)
        if session is None or not session.takes_offers():
            return None
        return partial(session.offer_move, call.request)

    def _count_timed_out(self) -> None:
        self.timed_out += 1

    def _remove(self, session: Session, reason: str) -> None:
        self.sessions.pop(session, None)
        self._sessions_by_table.pop(session.calls, None)
        self._awaited_calls.pop(session, None)
        self.closed += 1
        self.on_closed()
        log.debug("connection closed peer=%s reason=%s", session.transport.peer, reason)

    # -- stopping -----------------------------------------------------------------------

    def drain(
        self, except_call: ServerCall | None = None, *, awaits_all: bool = True
    ) -> InterruptibleEvent:
        """Refuse new calls and notify the peers; the event is set while no work is left.

        Thread-safe. `except_call` is not waited for. Without `awaits_all`, only the calls of
        open connections are.
        """
        drained = InterruptibleEvent()

        def begin() -> None:
            self.calls.stopping = True
            for session in self.sessions:
                session.calls.update_shortcut()
                session.lifetime.send_goaway()
            self._drained = drained
            self._drain_except = except_call
            self._awaits_all = awaits_all
            self._drain_from_s = self.loop.now_s
            self.loop.call_after_turns(self._executors.end_turn)

        if not self.loop.post(begin):
            drained.set()
        return drained

    def offer_back(self, late: set[ServerCall], drain_s: float) -> None:
        """Do `Lifetime.offer_back` for each connection. Thread-safe."""

        def offer() -> None:
            for session in list(self.sessions):
                session.lifetime.offer_back(late, drain_s)

        self.loop.post(offer)

    def close_connections(self) -> InterruptibleEvent:
        """Close idle connections whose peers do not; the event is set once none is left.

        Thread-safe. A peer that supports GOAWAY closes its connection once it has its replies.
        If the server closed first, it could cut off a request that is on its way, which it
        would have refused.
        """
        all_closed = InterruptibleEvent()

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
                session.lifetime.abort()

        self.loop.post(abort_all)
        self.loop.stop(timeout_s)

    def abandon(self) -> None:
        """Leave the connections to the parent process. In a forked child."""
        self.loop.abandon()
        self._executors.abandon()
        self.calls.history.after_fork()
        self.calls.unfinished.clear()
        for session in self.sessions:
            session.calls.abandon()
            session.transport.abandon()
        self.sessions.clear()
        self._sessions_by_table.clear()

    def _check_drained(self) -> float | None:
        """Go on with a drain; return when to check again, None if there is no drain."""
        drained = self._drained
        all_closed = self._all_closed
        if drained is None:
            return None
        lifetimes = [session.lifetime for session in self.sessions]
        if self.loop.now_s != self._drain_from_s:  # what has arrived is read first
            for lifetime in lifetimes:
                lifetime.close_between_calls()
        for lifetime in lifetimes if all_closed is not None else ():
            # Some protocols have no place for the notice before their handshake is over.
            notified = lifetime.notified or lifetime.send_goaway()
            if not notified and lifetime.is_idle(self._drain_except):
                lifetime.abort()
        busy = [each for each in self.sessions if not each.lifetime.is_idle(self._drain_except)]
        unfinished = self.calls.unfinished
        has_work = len(unfinished) > (self._drain_except in unfinished)
        # A protocol without GOAWAY can bring new calls until its connection is closed.
        if busy or (has_work and self._awaits_all):
            drained.clear()
        else:
            drained.set()
        if all_closed is not None and not self.sessions:
            all_closed.set()
        closing = [each for each in self.sessions if each.lifetime.closes_between_calls]
        if all(map(self._await_call, busy + closing)):
            return _AFTER_ANY_TURN_S
        return _CHECK_DRAINED_S

    def _await_call(self, session: Session) -> bool:
        """Wake the loop when one call of a connection ends; return False if it has no call."""
        awaited = self._awaited_calls.get(session)
        if awaited is not None and not awaited.ended:
            return True
        for call in session.calls.in_flight.copy().values():
            if call is not self._drain_except and call.add_end_hook(self.loop.wake):
                self._awaited_calls[session] = call
                return True
        return False
