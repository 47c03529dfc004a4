"""`Outbox`: the unfinished one-way calls of one service, which a close and the exit wait for."""

import atexit
import threading
import weakref
from collections import OrderedDict
from typing import TYPE_CHECKING

from libevrpc.channel.closing import wait_for
from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError, StatusCode
from libevrpc.net import background_loop
from libevrpc.net.eventloop import on_any_loop
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import one_line
from libevrpc.observe.throttle import Throttle

if TYPE_CHECKING:
    from libevrpc.client.drivers import OnewayDriver

log = get_logger("libevrpc.client.drivers")  # Programs may configure the logger by this name.

_FAILED = "one-way calls failed count=%d last=%s"
_FLUSH_S = 1.0
"""How long the exit waits until the servers have read the requests that they have received."""
_used: dict[int, weakref.WeakSet[Outbox]] = {}
"""The outboxes that each process has used. A forked child leaves those of its parent alone."""


class Outbox:
    """Bounds the one-way calls that have not ended, and logs their failures. Thread-safe.

    Attributes:
        lock: guards `placed`, `waiting` and `paused`.
        placed: the calls that count against the limits.
        waiting: the calls whose callers wait for a place, the oldest first.
        paused: the placed calls that wait for their next try, the oldest first.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()  # reentrant for signal handlers that make calls
        self.placed: dict[OnewayDriver, None] = {}
        self.waiting: OrderedDict[OnewayDriver, None] = OrderedDict()
        self.paused: OrderedDict[OnewayDriver, None] = OrderedDict()
        self._bytes = 0
        self._timeout_s = 0.0
        self._ended_s = 0.0
        self._failures = Throttle(1.0)
        self._last_failure = ""
        self._delays = Throttle()

    def enter(self, call: OnewayDriver) -> bool:
        """Give a new call a place, or else add it to `waiting` and return False. Under `lock`."""
        options = call.options
        self._timeout_s = options.settings.close_s if options.has_own_timeout else options.timeout_s
        if not self.placed:
            if background_loop.process not in _used:  # a child may lack its parent's exit functions
                atexit.register(drain_all)
            _used.setdefault(background_loop.process, weakref.WeakSet()).add(self)
        if not self.waiting and self._place(call):
            return True
        self.waiting[call] = None
        return False

    def _place(self, call: OnewayDriver) -> bool:
        settings = call.options.settings
        total_bytes = self._bytes + call.size
        is_full = len(self.placed) >= settings.oneway_max or total_bytes > settings.oneway_bytes_max
        if is_full and self.placed:
            return False
        self.placed[call] = None
        self._bytes = total_bytes
        return True

    def leave(self, call: OnewayDriver) -> None:
        """Remove a call that has ended, and resume those for which it has made room."""
        with self.lock:
            self.waiting.pop(call, None)
            self.paused.pop(call, None)
            if self.placed.pop(call, self) is None:
                self._bytes -= call.size
                self._ended_s = monotonic_s()
                if self.paused:  # its server has room for one more, too
                    self.paused.popitem(last=False)[0].resume()
            while self.waiting and self._place(next(iter(self.waiting))):
                self.waiting.popitem(last=False)[0].resume()

    def note_pause(self, call: OnewayDriver, error: RpcError | None) -> None:
        """Note that a call waits for its next try; log if no server could be reached."""
        with self.lock:
            self.paused[call] = None
        if error and error.code is StatusCode.UNAVAILABLE and self._delays.due(monotonic_s()):
            log.warning("one-way calls wait for a server last=%s", _described(call, error))

    def note_failure(self, call: OnewayDriver, error: RpcError) -> None:
        """Log that a call has failed whose caller has gone on."""
        self._last_failure = _described(call, error)
        if count := self._failures.due(monotonic_s()):
            log.warning(_FAILED, count, self._last_failure)

    def drain(self, began_s: float) -> list[OnewayDriver]:
        """Wait for the calls until one timeout after `began_s`; log and return those that are left.

        Only this process has the calls that a server has refused. For those, the wait goes on for
        as long as calls end. On a loop, there is no wait.
        """
        until_s = began_s + self._timeout_s
        while not wait_for(lambda: not self.placed, until_s - monotonic_s()):
            until_s = self._ended_s + self._timeout_s
            was_refused = self.paused or any(call.tries().last_error for call in self.placed.copy())
            if on_any_loop() or not was_refused or monotonic_s() >= until_s:
                break
        with self.lock:
            left = list(self.placed)
            waiting, self.waiting = self.waiting, OrderedDict()
        for call in waiting:
            call.cancel()
        lost = [call for call in left if not call.let_go()]
        if count := self._failures.count:
            self._failures.count = 0
            log.warning(_FAILED, count, self._last_failure)
        if lost:
            text = "one-way calls lost count=%d: no server has taken them; last=%s"
            log.warning(text, len(lost), _described(lost[-1], lost[-1].tries().last_error))
        if count := len(left) - len(lost):
            text = "one-way calls unfinished count=%d: they are left to their servers; first=%s"
            log.warning(text, count, left[0].options.spec.label)
        return left


def _described(call: OnewayDriver, error: RpcError | None) -> str:
    return call.options.spec.label + (f": {one_line(error.text)}" if error else "")


def drain_all() -> None:
    """Wait for the one-way calls of all clients, as their `close` would. At the exit."""
    began_s = monotonic_s()
    outboxes = list(_used.get(background_loop.process, ()))
    left = [call for outbox in outboxes for call in outbox.drain(began_s)]
    until_s = monotonic_s() + _FLUSH_S
    for router in {call.options.router for call in left}:
        router.drain_oneway(until_s)
