"""`Gate`: lets a call of a service with a key start only while this server serves its slot."""

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any
from zlib import crc32

from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.call.keys import DeclaredKey, bytes_of
from libevrpc.clock import monotonic_s
from libevrpc.cluster.slot_loads import SlotMeter
from libevrpc.errors import STATUS_ERRNO_BASE, Errno, RpcError
from libevrpc.native import accelerated
from libevrpc.server.calls.call import ServerCall, SetAside
from libevrpc.server.calls.endings import Refusal
from libevrpc.server.calls.policy import CallPolicy
from libevrpc.server.keys.slots import Slots
from libevrpc.server.services.methods import MethodEntry

_NO_KEY = LookupError, AttributeError, TypeError, ValueError

_Around = Callable[[ServerCall, Any], Any]


class Gate:
    """Counts the visits of one service's slots, and keeps slow keys from taking all workers.

    A key always gets one worker. The further calls of all keys together get fewer than half of the
    workers. The rest wait in the *line* of their key, without a thread, until one of its calls
    returns. A key's streams have a second line, since they may never return. A hot slot that has
    its server to itself gets all workers, unless other services need them. Thread-safe.

    Args:
        workers, line_max: the settings `workers` and `queue_max`.
        detour: takes a call whose slot is not served here, and that slot.

    Attributes:
        workers: by line, how many its calls have. A line is named by its key, or by `(key,)`.
        lines: the waiting calls of each, with their slot.
        meter: counts the load of the slots.
        is_only_service: whether the server offers no other; `share_workers` applies a change.
    """

    __slots__ = ("__dict__", "lines", "slots", "workers")  # C reads only slots

    def __init__(
        self,
        slots: Slots,
        key: DeclaredKey,
        policy: CallPolicy,
        workers: int,
        line_max: int,
        detour: Callable[[ServerCall, int], None],
    ) -> None:
        self.slots = slots
        self._key = key
        self._policy = policy
        self._line_max = line_max
        self._detour = detour
        self._workers_max = workers
        self._spare_workers = self._spare_max = (workers - 1) // 2
        self.meter = SlotMeter(monotonic_s())
        self.is_only_service = False
        self.workers: dict[object, int] = {}
        self.lines: dict[object, OrderedDict[ServerCall, int]] = {}

    def in_front_of(self, entry: MethodEntry, composed: _Around | None) -> _Around:
        """Return what runs the gate, and then a method's interceptors and handler."""
        is_typed = entry.shape is not None
        find = self._key.typed_finder() if is_typed else self._key.finder()
        inner: _Around = composed or ServerCall.invoke
        streams_requests = entry.streams.requests
        is_stream = any(entry.streams)
        enter, leave, count = self.enter, self.leave, self.meter.count

        def around(call: ServerCall, arguments: Any) -> Any:
            request = arguments
            if streams_requests:
                assert call.stream is not None
                request = _decoded(call, call.stream.peek())
            try:
                key = find(request[1] if is_typed else request)
            except _NO_KEY as exc:
                raise self._error_of(exc) from None
            line = (key,) if is_stream else key
            enter(call, key, line)
            try:
                if call.stream is not None:
                    self._follow(call)
                if entry.limiter is not None and entry.has_owners:
                    self._acquire(call)
                return inner(call, arguments)
            finally:
                if visit := call.visit:
                    is_held_back = line in self.lines and self.lacks_workers(key)
                    count(visit[2], key, monotonic_s() - call.started_s, is_held_back)
                leave(call, line)

        async def around_async(call: ServerCall, arguments: Any) -> Any:
            request = arguments
            if streams_requests:
                assert call.stream is not None
                request = _decoded(call, await call.stream.peek_async())
            try:
                key = find(request[1] if is_typed else request)
            except _NO_KEY as exc:
                raise self._error_of(exc) from None
            enter(call, key, None)
            try:
                if call.stream is not None:
                    self._follow(call)
                if entry.limiter is not None and entry.has_owners:
                    self._acquire(call)
                return await inner(call, arguments)
            finally:
                if visit := call.visit:  # An async stream mostly waits, and keeps no worker.
                    count(visit[2], key, 0.0 if is_stream else monotonic_s() - call.started_s)
                leave(call, None)

        return around_async if entry.is_async else around

    def _error_of(self, exc: Exception) -> RpcError:
        text = f"the request lacks a valid key {self._key.path}: {exc}"
        return RpcError.from_errno(Errno.BAD_REQUEST, text)

    @accelerated
    def enter(self, call: ServerCall, key: object, line: object) -> None:
        """Begin the visit of a call, which waits in `line` for a worker unless that is None.

        Raises:
            RpcError: the key is invalid.
            SetAside: the call has to wait, or belongs to another server.
        """
        try:
            slot = crc32(bytes_of(key)) & (KEY_SLOTS - 1)
        except _NO_KEY as exc:
            raise self._error_of(exc) from None
        slots = self.slots
        with slots.lock:
            if not (fence := slots.fences[slot]):
                raise SetAside(partial(self._detour, call, slot))
            if line is not None:
                if workers := self.workers.get(line, 0):
                    if self._spare_workers <= 0:
                        raise SetAside(partial(self._join_line, call, line, slot))
                    self._spare_workers -= 1
                self.workers[line] = workers + 1
            slots.visits[slot] += 1
            call.visit = slots, key, slot, fence

    def _follow(self, call: ServerCall) -> None:
        """Let a stream end when its key moves; raise SetAside if that move has begun."""
        with self.slots.lock:
            if (visit := call.visit) is not None and not self.slots.follow(call):
                raise SetAside(partial(self._detour, call, visit[2]))

    def _acquire(self, call: ServerCall) -> None:
        """Give a call its place in its method's limiter, which applies only at the owner."""
        if (limiter := call.entry.limiter) is not None:
            if error := self._policy.acquire(limiter, call.entry, call.request):
                raise SetAside(partial(refuse, call, Refusal.from_errno(Errno.LIMIT, error.text)))
            call.on_release = partial(self._policy.release, limiter)
            call.update_shortcut()

    @accelerated
    def leave(self, call: ServerCall, line: object) -> None:
        """Free the worker of a call whose handler is done. A deferred reply prolongs the visit."""
        controller = call.controller
        goes_on = (
            controller is not None
            and controller._deferred_
            and call.add_end_hook(partial(self._leave_deferred, call))
        )
        slots = self.slots
        with slots.lock:
            if not goes_on:
                end_visit(call)
            if line is not None and (workers := self.workers.pop(line)) > 1:
                self.workers[line] = workers - 1
                self._spare_workers += 1
            if line is not None and self.lines:
                self._start_next(line)

    def _leave_deferred(self, call: ServerCall) -> None:
        with self.slots.lock:
            end_visit(call)

    # -- lines --------------------------------------------------------------------------

    def share_workers(self, slots_served: int) -> None:
        """Set how many workers the further calls of keys may have. Under the lock."""
        is_alone = self.is_only_service and slots_served == 1
        spare_max = (self._workers_max - 1) // (1 if is_alone else 2)
        self._spare_workers += spare_max - self._spare_max
        self._spare_max = spare_max

    def lacks_workers(self, key: object) -> bool:
        """Return whether a key with a line would do more work if it had the server to itself."""
        with self.slots.lock:
            entries = (each.by_key.get(key) for each in self.slots.values.values())
            # Further workers would only wait in `hold` too.
            return self.is_only_service and not any(each and each.waiters for each in entries)

    def _join_line(self, call: ServerCall, name: object, slot: int) -> None:
        has_waited = call.was_postponed
        call.was_postponed = True
        with self.slots.lock:
            if name not in self.workers or not self.slots.fences[slot]:  # This has just changed.
                call.owner.host.restart(call)
                return
            line = self.lines.setdefault(name, OrderedDict())
            if has_room := has_waited or len(line) < self._line_max:
                line[call] = slot
                line.move_to_end(call, last=not has_waited)
        if not has_room:
            text = f"{len(line)} calls of {self.slots.name} wait for this key already"
            refuse(call, Refusal.from_errno(Errno.LIMIT, text))
        elif not call.add_end_hook(partial(self._on_end, call, name)):
            self._on_end(call, name)

    def _on_end(self, call: ServerCall, name: object) -> None:
        """Take an ended call out of its line. If it had its turn and never ran, pass that on."""
        with self.slots.lock:
            line = self.lines.get(name)
            if line is not None:
                line.pop(call, None)
                if not line or name not in self.workers:
                    self._start_next(name)

    def _start_next(self, name: object) -> None:
        line = self.lines.get(name)
        if line:
            call, _ = line.popitem(last=False)
            call.owner.host.restart(call)
        if not line:
            self.lines.pop(name, None)

    def empty_closed_lines(self) -> None:
        """Let the calls that wait for a key follow its slot to the next owner. Under the lock."""
        for name, line in list(self.lines.items()):
            while line and not self.slots.fences[next(iter(line.values()))]:
                self._start_next(name)


def end_visit(call: ServerCall) -> None:
    """Let a call count no longer for its slot, and hold no further value. Under the lock."""
    if call.visit is not None:
        slots, _, slot, _ = call.visit
        call.visit = None
        slots.visits[slot] -= 1
        if slots.followers:
            slots.unfollow(call, slot)


def refuse(call: ServerCall, error: RpcError) -> None:
    """End a call that has not run. Its client may repeat it, unless it has sent messages."""
    if call.entry.streams.requests:  # The gate has accepted the stream, to read its key.
        error.errno = STATUS_ERRNO_BASE + error.code
    call.owner.finish(call, error)


def _decoded(call: ServerCall, message: bytes | None) -> object:
    if message is None:
        text = "the stream has ended before its first message, which must have the key"
        raise RpcError.from_errno(Errno.BAD_REQUEST, text)
    return call.entry.decode(message, call.request.head.content_type)
