"""The thread pool: each thread runs a selector loop of its own and owns its connections."""

from __future__ import annotations

import logging
import socket
import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from libevrpc.config.settings import ServerSettings
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.transport import Transport
from libevrpc.protocols.detection import ProtocolAdapter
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
from libevrpc.server.executors.workers import WorkerPool
from libevrpc.server.services.methods import MethodTable

if TYPE_CHECKING:
    from libevrpc.net.tls import ServerTls

log = logging.getLogger(__name__)

_CHECK_DRAINED_S = 0.005
"""How often a stopping loop checks whether its last call has ended: workers do not report it."""


class PoolThread:
    """One thread of the pool: its loop, its connections, and their counters.

    Loop thread only, except for the methods that are marked thread-safe.

    Args:
        start_tasks: see `Executors`.

    Attributes:
        calls: what the calls of its connections share.
        sessions: the open connections.
        accepted, closed, timed_out: connections so far; see `ServerStatistics`.
    """

    def __init__(
        self,
        name: str,
        settings: ServerSettings,
        workers: WorkerPool,
        start_tasks: Callable[[list[ServerCall]], bool],
        methods: MethodTable,
        authenticator: Authenticator | None,
        adapters: Sequence[ProtocolAdapter],
        policy: CallPolicy,
        tls: ServerTls | None,
    ) -> None:
        self._settings, self._tls = settings, tls
        self.loop = EventLoop(name)
        self.sessions: dict[Session, None] = {}
        self._sessions_by_table: dict[CallOwner, Session] = {}
        self.accepted = self.closed = self.timed_out = 0
        self._executors = Executors(
            self.loop, workers, start_tasks, self._check_drained, lambda: self.calls.calls
        )
        self.calls: CallHost = CallHost(
            settings, methods, policy, self.loop, self._executors, CallHistory()
        )
        limits = TimerLimits(
            handshake_s=settings.handshake_timeout_s,
            half_request_s=settings.half_request_timeout_s,
            idle_s=settings.idle_timeout_s,
            silence_s=settings.client_timeout_s,
            stalled_write_s=settings.stalled_write_timeout_s,
            age_s=settings.connection_age_max_s,
        )
        self._host = SessionHost(
            self.calls, adapters, authenticator, limits, self._count_timed_out, self._remove
        )
        if authenticator is not None:
            watch = TokenWatch(self.loop, self.sessions, authenticator, settings.drain_s)
            self.loop.post(watch.check)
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
            unsent_bytes_max=self._settings.unsent_bytes_max,
            unsent_pause_bytes=self._settings.unsent_pause_bytes,
            keep_freed_bytes=self._settings.keep_freed_bytes,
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

    def _count_timed_out(self) -> None:
        self.timed_out += 1

    def _remove(self, session: Session, reason: str) -> None:
        self.sessions.pop(session, None)
        self._sessions_by_table.pop(session.calls, None)
        self.closed += 1
        log.debug("connection closed peer=%s reason=%s", session.transport.peer, reason)

    # -- stopping -----------------------------------------------------------------------

    def drain(self, except_call: ServerCall | None = None) -> threading.Event:
        """Refuse new calls and notify the peers; the event is set while no call is left.

        Thread-safe. `except_call` is not waited for.
        """
        drained = threading.Event()

        def begin() -> None:
            self.calls.stopping = True
            for session in self.sessions:
                session.calls.update_shortcut()
                session.lifetime.send_goaway()
            self._drained, self._drain_except = drained, except_call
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
                session.lifetime.abort()

        self.loop.post(abort_all)
        self.loop.stop(timeout_s)

    def abandon(self) -> None:
        """Leave the connections to the parent process. In a forked child."""
        self.loop.abandon()
        self._executors.abandon()
        self.calls.history.after_fork()
        for session in self.sessions:
            session.calls.abandon()
            session.transport.abandon()
        self.sessions.clear()
        self._sessions_by_table.clear()

    def _check_drained(self) -> float | None:
        """Go on with a drain; return when to check again, None if there is no drain."""
        drained, all_closed = self._drained, self._all_closed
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
        if all(lifetime.is_idle(self._drain_except) for lifetime in lifetimes):
            drained.set()
        else:  # protocols without GOAWAY are served until they are closed
            drained.clear()
        if all_closed is not None and not self.sessions:
            all_closed.set()
        return _CHECK_DRAINED_S
