"""The loop of a pool thread whose usual requests are served in C; see plane_c/server.c.

**Takeover.** The *polling role* owns the loop, its pipe, its timers and its connections. One of two
threads has it, and also runs the handlers of worker methods that have been fast, which saves two
thread switches. If one takes over a millisecond, the other thread takes the role. The first keeps
only its call, answers it as a worker would, and then stands by. Until then all handlers go to the
workers, so one thread always polls.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from time import monotonic
from typing import TYPE_CHECKING, Any

from libevrpc.call.scope import SCOPE, CallScope
from libevrpc.errors import RpcError
from libevrpc.net.eventloop import EventLoop
from libevrpc.observe.failures import log_failure
from libevrpc.observe.tracebacks import escape_traceback
from libevrpc.protocols.prpc._plane import Poller
from libevrpc.protocols.prpc.codec import META_ROOM_BYTES, encode_reply
from libevrpc.server.calls.call import ServerCall, note_duration, too_long, warn_slow
from libevrpc.server.calls.methods import FAST_HANDLER_S, MethodEntry
from libevrpc.server.executors.workers import WorkerPool
from libevrpc.server.processes.forks import end_child
from libevrpc.server.session import Session

if TYPE_CHECKING:
    from libevrpc.server.thread_pool import PoolThread

__all__ = ["PlaneLoop"]

log = logging.getLogger(__name__)
log.addFilter(escape_traceback)


class _OvertakenError(BaseException):
    """Leaves the turns of a thread that has lost the role; has the outcome of its call."""


class _FailureJob(ServerCall):
    """Has a worker log and answer the exception of a call's handler, since logging may block."""

    __slots__ = ("_failure",)

    def __init__(self, call: ServerCall, error: BaseException, in_reply: bool) -> None:
        super().__init__(call.session, call.decoded, call.entry, call.deadline_s)
        self._failure = call, error, in_reply

    def run(self) -> None:
        _reply(*self._failure)


class PlaneLoop(EventLoop):
    """See the module. The C code calls `_pass_on`, `_answer`, `_note_slow` and `_warn_slow`."""

    def __init__(self, name: str, thread: PoolThread, workers: WorkerPool) -> None:
        super().__init__(name)
        own = thread.settings
        self._pool_thread, self._workers = thread, workers
        self._plane = Poller(
            self,
            thread,
            workers,
            thread.plain_connections,
            self._poller.fileno(),
            (
                own.body_bytes_max,
                own.body_bytes_max - META_ROOM_BYTES,
                own.calls_per_connection_max,
            ),
            (own.call_timeout_max_s, own.inline_warn_s, FAST_HANDLER_S),
            (thread.policy.context, SCOPE, CallScope),
        )
        workers.lent_clocks.append(self._plane.lent_s)
        self._poll = self._serve
        self._other: threading.Thread | None = None  # stands by, or runs `_overtaken`
        self._overtaken: ServerCall | None = None
        self._moved = threading.Event()
        self._ended = threading.Event()
        self._abandoned = False

    def on_loop(self) -> bool:
        """See `EventLoop.on_loop`; a worker's handler may lose the role at any moment."""
        return super().on_loop() and not self._plane.is_lent()

    def give_up_role(self) -> bool:
        """See `EventLoop.give_up_role`."""
        if not self._plane.is_lent():
            return False
        self._plane.give_up()
        return self._moved.wait()

    def stop(self, timeout_s: float | None = None) -> bool:
        """See `EventLoop.stop`. The workers' `stop` waits for an overtaken handler."""
        if self._thread.ident is None:
            return super().stop(timeout_s)
        self.stop_soon()
        return self._ended.wait(timeout_s) and super().stop(timeout_s)

    def abandon(self) -> None:
        """See `EventLoop.abandon`. If a handler has forked, the child ends when that returns."""
        super().abandon()
        self._abandoned = True
        self._plane.abandon()

    def _run(self, has_role: bool = True) -> None:
        while has_role or self._stand_by():
            try:
                super()._run()
            except _OvertakenError as exc:
                if self._abandoned:
                    end_child(None if exc.args[1] else exc.args[0])
                has_role = False
                self._end_overtaken(*exc.args)
            else:
                if self._abandoned:  # a thread of the parent may have held the poller's mutex
                    return
                self._plane.close()
                if self._other is not None:
                    self._workers.join_at_stop(self._other)
                self._ended.set()
                return

    def _serve(self, timeout_s: float, _: int) -> list[tuple[int, int]]:
        found = self._plane.poll(timeout_s)
        if isinstance(found, tuple):
            raise _OvertakenError(*found)
        return found

    def _pass_on(self, connection: tuple[Any, ...], data: bytes, realign: bool) -> None:
        """Give the session what C does not serve. `realign`: let C go on after a cut frame."""
        session, transport, decoder, _ = connection
        try:
            session.on_bytes(data)
        except BaseException:  # noqa: BLE001 - it is logged
            log_failure(log, "loop callback failed loop=%s owner=%r", self.name, session)
        if realign:
            transport.read_only(decoder.missing_bytes)
        batch = self._pool_thread.batch
        if self._other is None and batch and batch[0].entry.direct and batch[0].entry.fast:
            self._start_standby()

    def _start_standby(self) -> None:
        if self._pool_thread.settings.workers > 1:  # handlers of a single one may need its thread
            other = threading.Thread(target=self._run, args=(False,), name=self.name, daemon=True)
            with contextlib.suppress(RuntimeError):  # the system has no more threads
                other.start()
                self._other = other

    def _answer(
        self, session: Session, entry: MethodEntry, meta: bytes, outcome: Any, in_reply: bool
    ) -> None:
        """Send an error or a long reply."""

        def answer() -> None:
            call = session.adopt(entry, meta)
            logged = isinstance(outcome, BaseException) and not isinstance(outcome, RpcError)
            if logged and not entry.inline:
                self.end_turn = self._pool_thread.end_turn  # it wakes a worker if the job stalls
                refused = self._workers.submit([_FailureJob(call, outcome, in_reply)])
                if not refused:
                    return
            _reply(call, outcome, in_reply)

        self._guarded(answer)

    def _warn_slow(self, entry: MethodEntry, started_s: float) -> None:
        self._guarded(lambda: warn_slow(entry, started_s))

    def _note_slow(self, session: Session, entry: MethodEntry, started_s: float) -> None:
        self._guarded(lambda: note_duration(session, entry, started_s))

    def _stand_by(self) -> bool:
        """Wait for the role, and go on where the other thread was; return False at the end."""
        taken = self._plane.stand_by()
        if taken is None:
            return False
        connection, entry, meta, unsent, unread, scope = taken
        self._thread, self._other = threading.current_thread(), self._thread
        self._overtaken = scope.call = call = connection[0].adopt(entry, meta, unsent)
        call.scope, entry.fast = scope, False
        self._moved.set()
        self._enter_thread()
        self.now_s = monotonic()
        if unread:
            self._pass_on(connection, unread, True)
        self.post(int)  # the turn that was cut short has not ended yet
        return True

    def _end_overtaken(self, outcome: Any, in_reply: bool) -> None:
        self._moved.wait()
        self._moved.clear()
        call, self._overtaken = self._overtaken, None
        assert call is not None
        call.scope.call = None
        self._guarded(lambda: _reply(call, outcome, in_reply))


def _reply(call: ServerCall, outcome: bytes | BaseException, in_reply: bool) -> None:
    if isinstance(outcome, BaseException):
        call.fail_with(outcome, in_reply=in_reply)
    elif len(outcome) > call.session.reply_bytes_max:
        call.fail_with(too_long(call.session, len(outcome)))
    else:
        request = call.request
        frame = encode_reply(request.correlation_id, outcome, content_type=request.content_type)
        if call.session.reply(call, frame, None):
            call.note_end(None)
