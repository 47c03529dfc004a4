"""`StuckWatch`: finds handlers that long outlive their deadlines, and a blocked asyncio loop.

It runs on the dispatch thread, which no handler can block, and only while there is work: the first
call after each check asks for the next one. So an idle server does not wake for it.
"""

import contextlib
import os
from collections import Counter
from collections.abc import Callable, Sequence
from contextvars import Context
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from libevrpc.clock import monotonic_s
from libevrpc.config.server_settings import ServerSettings
from libevrpc.net.eventloop import EventLoop
from libevrpc.net.timers import Timer
from libevrpc.observe.failures import get_logger
from libevrpc.observe.throttle import KeyedThrottle
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.table import CallHost
from libevrpc.server.executors.executors import runs_inline
from libevrpc.server.monitoring import running
from libevrpc.server.monitoring.stacks import Stack, has_thread_in_debugger, thread_stacks

if TYPE_CHECKING:
    import asyncio

    from libevrpc.server.executors.coroutines import CoroutineRunner

log = get_logger(__name__)

STUCK_AFTER_S = 5.0
"""A handler is stuck so long after its deadline, or after `stuck_s` if that is shorter."""
_CHECK_S = 1.0
_OPEN_TASKS_S = 10.0
"""Without new calls, how often `look` has the loop of open async calls checked, at most."""
_ANSWER_S = 0.5
_BLOCKED_CHECKS = 4
"""The asyncio loop is blocked if so many checks, `_ANSWER_S` apart, find a ping unanswered. The
time alone would not do: after a pause of the whole process, a check may be the first to wake."""
_LOG_EVERY_S = 60.0
_READ_MAX = 256
"""The new stuck calls whose stacks one check reads."""


class Stuck(NamedTuple):
    """What the latest check has found.

    Attributes:
        calls: the number of stuck handlers.
        service, method, late_s: of the one whose deadline is longest past.
        blocked_s: for how long the asyncio loop has been blocked; 0: it is not.
    """

    calls: int = 0
    service: str = ""
    method: str = ""
    late_s: float = 0.0
    blocked_s: float = 0.0

    @property
    def total(self) -> int:
        """The stuck handlers, and one for a blocked loop."""
        return self.calls + bool(self.blocked_s)


@dataclass(slots=True)
class _Ping:
    loop: asyncio.AbstractEventLoop
    sent_s: float
    missed_checks: int = 0
    is_answered: bool = False

    def answer(self) -> None:
        self.is_answered = True


class StuckWatch:
    """See the module. Its public methods are thread-safe.

    Args:
        find_runner: returns what runs the async handlers, if the server has any.

    Attributes:
        stuck: replaced by each check.
        failure: why the process cannot serve, by `stuck_s`; empty if it can.
        on_change: called on the dispatch thread when `failure` has changed.
    """

    def __init__(
        self, settings: ServerSettings, find_runner: Callable[[], CoroutineRunner | None]
    ) -> None:
        self.stuck = Stuck()
        self.on_change: Callable[[str], object] = bool
        self._settings = settings
        self._after_s = min(STUCK_AFTER_S, settings.stuck_s or inf)
        self._find_runner = find_runner
        self._hosts: Sequence[CallHost] = ()
        self._loop: EventLoop | None = None
        self._timer: Timer | None = None
        self._check_at_s = inf
        self._begun_s = -inf
        self._debugger_left_s = -inf  # It is inf while the checks find a debugger.
        self._ping: _Ping | None = None
        self._calls: set[ServerCall] = set()  # the stuck ones
        self.failure = ""
        self._lines = KeyedThrottle(_LOG_EVERY_S)

    def start(self, loop: EventLoop, hosts: Sequence[CallHost]) -> None:
        """Watch the calls of these pool threads from this loop. Once, before the first call."""
        self._loop = loop
        self._hosts = hosts
        for host in hosts:
            host.begin_watch = self.begin

    def begin(self) -> None:
        """Have a check follow soon."""
        for host in self._hosts:
            host.is_watched = True
        if self._loop is not None:
            self._loop.post(self._begin)

    def why_stuck(self) -> str:
        """Return `failure` for a probe."""
        # A task of the program can block the asyncio loop while no call comes.
        if self._settings.stuck_s and self._runner() and not self._hosts[0].is_watched:
            self.begin()
        return self.failure

    def look(self) -> Stuck:
        """Return `stuck` for a report or a page. An open stream may block the loop at any time."""
        runner = self._find_runner()
        if runner is not None and runner.tasks and monotonic_s() - self._begun_s >= _OPEN_TASKS_S:
            self.begin()
        return self.stuck

    def list_running(self, wanted: str = "") -> list[running.RunningCall]:
        """Return the rows of /rpcz, that of a blocked loop first."""
        runner = self._runner()
        calls = running.running_calls(self._hosts)
        now_s = monotonic_s()  # It is read after the calls, so that no age is negative.
        pid = os.getpid()
        rows = running.list_running(calls, self._calls, runner, now_s, pid, wanted)
        if runner is not None and (blocked_s := round(self.look().blocked_s, 1)):
            name = running.ASYNCIO_LOOP
            stack = _stack_of_loop(runner)
            rows.insert(0, running.RunningCall("STUCK", blocked_s, name, "", "", "", pid, stack))
        return rows

    def _runner(self) -> CoroutineRunner | None:
        """Return the runner if handlers use it. Otherwise a program may well block its own loop."""
        runner = self._find_runner()
        entries = self._hosts[0].methods.by_name.values() if runner and self._hosts else ()
        return runner if any(each.is_async for each in entries) else None

    # -- on the dispatch thread ---------------------------------------------------------

    def _begin(self) -> None:
        self._begun_s = monotonic_s()
        self._plan(self._begun_s + _CHECK_S)

    def _plan(self, at_s: float) -> None:
        assert self._loop is not None
        if at_s < self._check_at_s:
            if self._timer is not None:
                self._loop.cancel(self._timer)
            self._check_at_s = at_s
            self._timer = self._loop.call_at(at_s, self._check)

    def _check(self) -> None:
        self._timer = None
        self._check_at_s = inf
        for host in self._hosts:
            host.is_watched = False  # before the calls are read: a new call does the reverse
        now_s = monotonic_s()
        calls = [call for host in self._hosts for call in host.unfinished.copy()]
        calls = [call for call in calls if not call.returned_s]
        blocked_s = self._check_loop(now_s)
        late = [call for call in calls if call.due_s + self._after_s <= now_s]
        # A task on a blocked loop cannot even be cancelled, which is no fault of its handler.
        stuck = [
            call
            for call in late
            if call.started_s
            and running.must_return(call)
            and not (blocked_s and call.entry.is_async)
        ]
        self._plan(self._next_check_s(calls, bool(stuck), now_s))
        if (stuck or blocked_s) and has_thread_in_debugger():  # Other calls may wait for that one.
            self._debugger_left_s = inf
        else:  # The last check that saw the debugger may precede a pause of the whole process.
            self._debugger_left_s = min(self._debugger_left_s, monotonic_s())
        if now_s < self._debugger_left_s + STUCK_AFTER_S:  # The paused calls need time to end.
            stuck, blocked_s = [], 0.0
        self._note(stuck, blocked_s, now_s)

    def _check_loop(self, now_s: float) -> float:
        """Return for how long the asyncio loop has been blocked, or 0; ping it if that is due."""
        ping = self._ping
        if ping is not None and not (ping.is_answered or ping.loop.is_closed()):
            ping.missed_checks += 1
            return now_s - ping.sent_s if ping.missed_checks >= _BLOCKED_CHECKS else 0.0
        self._ping = None
        is_due = ping is None or self._begun_s >= ping.sent_s
        if is_due and (runner := self._runner()):
            ping = _Ping(runner.loop, now_s)
            with contextlib.suppress(RuntimeError):  # the program has closed its loop
                runner.loop.call_soon_threadsafe(ping.answer, context=Context())
                self._ping = ping
        return 0.0

    def _next_check_s(self, calls: list[ServerCall], has_stuck: bool, now_s: float) -> float:
        """Return when to check again if no new call comes."""
        if self._ping is not None:
            return now_s + _ANSWER_S
        instants_s = (call.due_s + self._after_s for call in calls)
        next_s = min((each for each in instants_s if each > now_s), default=inf)
        return now_s + _CHECK_S if has_stuck else max(next_s, now_s + _CHECK_S)

    def _note(self, calls: list[ServerCall], blocked_s: float, now_s: float) -> None:
        """Publish and log what a check has found."""
        new = [call for call in calls if call not in self._calls]
        was_blocked = self.stuck.blocked_s
        self._calls = set(calls)
        self.stuck = Stuck(blocked_s=blocked_s)
        if calls:
            first = min(calls, key=lambda call: call.due_s)
            names = first.entry.service, first.entry.method
            self.stuck = Stuck(len(calls), *names, now_s - first.due_s, blocked_s)
        if new:
            self._log_handlers(new[:_READ_MAX], now_s)
        if blocked_s and not was_blocked and (runner := self._runner()):
            stack = _stack_of_loop(runner)
            if self._lines.due(stack, now_s):
                log.warning("asyncio loop is blocked s=%.0f stack: %s", blocked_s, _line(stack))
        failure = self._failure_of(calls, blocked_s, now_s)
        if failure != self.failure:
            self.failure = failure
            log.warning(f"probes fail: {failure}" if failure else "no longer stuck: probes pass")
            self.on_change(failure)

    def _log_handlers(self, calls: list[ServerCall], now_s: float) -> None:
        """Log one entry for each place in which handlers of a method are stuck."""
        stacks = running.stacks_of(calls, self._find_runner())
        counts = Counter((call.entry.label, stacks[call]) for call in calls if not call.returned_s)
        for (method, stack), count in counts.items():
            if self._lines.due((method, stack), now_s):
                text = "handler is stuck %g s after its deadline method=%s count=%d stack: %s"
                log.warning(text, self._after_s, method, count, _line(stack))

    def _failure_of(self, calls: list[ServerCall], blocked_s: float, now_s: float) -> str:
        """Return why the process cannot serve, by `stuck_s`."""
        stuck_s = self._settings.stuck_s or inf
        if blocked_s >= stuck_s:
            return f"the asyncio loop is blocked (stuck_s = {stuck_s:g})"
        workers = {
            call.thread  # the calls of a batch share their worker
            for call in calls
            if call.due_s + stuck_s <= now_s
            and not (call.entry.is_async or runs_inline(call.entry, call.request))
        }
        if len(workers) >= self._settings.workers:
            return f"all {len(workers)} workers are stuck (stuck_s = {stuck_s:g})"
        return ""


def _stack_of_loop(runner: CoroutineRunner) -> Stack:
    return thread_stacks([runner.thread]).get(runner.thread, ())


def _line(stack: Stack) -> str:
    return " < ".join(stack)
