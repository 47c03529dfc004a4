"""`Outbox`: the unfinished one-way calls of one service, which a close and the exit wait for."""

import threading
from collections import OrderedDict
from typing import Protocol

from libevrpc.channel.closing import wait_for
from libevrpc.clock import monotonic_s
from libevrpc.errors import RpcError, StatusCode
from libevrpc.net.eventloop import on_any_loop
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import one_line
from libevrpc.observe.throttle import Throttle

log = get_logger("libevrpc.client.drivers")  # Programs may configure the logger by this name.

_FAILED = "one-way calls failed count=%d last=%s"


class OnewayCall(Protocol):
    """A call of an outbox; see `OnewayDriver`."""

    label: str
    size: int

    @property
    def last_error(self) -> RpcError | None:
        """The error of its latest try that has failed."""

    @property
    def is_sent(self) -> bool:
        """True while a server may have the request."""

    def resume(self) -> None:
        """End the call's pause early."""

    def let_go(self) -> bool:
        """Make no further try and log nothing; return False if no server has got the request."""


class Outbox:
    """Bounds the one-way calls that have not ended, and logs their failures. Thread-safe.

    Attributes:
        calls_max, bytes_max: the limits of `placed`. One call always fits.
        timeout_s: how long `drain` waits.
        lock: guards `placed`, `waiting` and `paused`.
        placed: the calls that count against the limits.
        waiting: the calls whose callers wait for a place, the oldest first.
        paused: the placed calls that wait for their next try, the oldest first.
    """

    def __init__(self) -> None:
        self.calls_max = self.bytes_max = 0
        self.timeout_s = 0.0
        self.lock = threading.RLock()  # reentrant for signal handlers that make calls
        self.placed: dict[OnewayCall, None] = {}
        self.waiting: OrderedDict[OnewayCall, None] = OrderedDict()
        self.paused: OrderedDict[OnewayCall, None] = OrderedDict()
        self._bytes = 0
        self._ended_s = 0.0
        self._failures = Throttle(1.0)
        self._last_failure = ""
        self._delays = Throttle()

    def enter(self, call: OnewayCall) -> bool:
        """Give a new call a place, or else add it to `waiting` and return False. Under `lock`."""
        if not self.waiting and self._place(call):
            return True
        self.waiting[call] = None
        return False

    def _place(self, call: OnewayCall) -> bool:
        total_bytes = self._bytes + call.size
        if self.placed and (len(self.placed) >= self.calls_max or total_bytes > self.bytes_max):
            return False
        self.placed[call] = None
        self._bytes = total_bytes
        return True

    def leave(self, call: OnewayCall) -> None:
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

    def note_pause(self, call: OnewayCall) -> None:
        """Note that a call waits for its next try; log if no server could be reached."""
        with self.lock:
            self.paused[call] = None
        error = call.last_error
        if error and error.code is StatusCode.UNAVAILABLE and self._delays.due(monotonic_s()):
            log.warning("one-way calls wait for a server last=%s", _described(call, error))

    def note_failure(self, call: OnewayCall, error: RpcError) -> None:
        """Log that a call has failed whose caller has gone on."""
        self._last_failure = _described(call, error)
        if count := self._failures.due(monotonic_s()):
            log.warning(_FAILED, count, self._last_failure)

    def drain(self, began_s: float) -> bool:
        """Wait for the calls until one timeout after `began_s`; return False if any are left.

        A call that is unsent or was refused would be lost. For those, the wait goes on for
        as long as calls end. On a loop, there is no wait. The calls that are left are logged.
        """
        with self.lock:  # Later calls do not prolong the wait: a daemon thread may never stop.
            own = [*self.placed, *self.waiting]

        def unfinished() -> list[OnewayCall]:
            with self.lock:
                return [call for call in own if call in self.placed or call in self.waiting]

        until_s = began_s + self.timeout_s
        while not wait_for(lambda: not unfinished(), until_s - monotonic_s()):
            earlier, own = own, unfinished()
            until_s = self._ended_s + self.timeout_s
            holds_calls = any(call.last_error or not call.is_sent for call in own)
            if on_any_loop() or not holds_calls or own == earlier or monotonic_s() >= until_s:
                break
        with self.lock:
            left = list(self.placed)
            waiting, self.waiting = self.waiting, OrderedDict()
        for call in waiting:
            call.let_go()
        lost = [call for call in left if not call.let_go()]
        if count := self._failures.count:
            self._failures.count = 0
            log.warning(_FAILED, count, self._last_failure)
        if lost:
            text = "one-way calls lost count=%d: no server has taken them; last=%s"
            log.warning(text, len(lost), _described(lost[-1], lost[-1].last_error))
        if count := len(left) - len(lost):
            text = "one-way calls unfinished count=%d: they are left to their servers; first=%s"
            log.warning(text, count, left[0].label)
        return not left


def _described(call: OnewayCall, error: RpcError | None) -> str:
    return call.label + (f": {one_line(error.text)}" if error else "")
