"""The two drivers that execute `Attempts`: the caller's thread, and a loop.

`attempts` lists the states of a call. On a loop, a reply, an error and a cancellation can race to
end it. The one that claims `on_end` wins, and stops the other tries and pauses.
"""

import atexit
import threading
import weakref
from collections.abc import Callable, Sized
from functools import partial
from typing import Any

from libevrpc.balancing.retry import Retry
from libevrpc.call.stream import ClientStream
from libevrpc.channel.channel import Channel
from libevrpc.channel.interface import ClientConnection
from libevrpc.channel.pending import CallLoop, ClientCall, new_client_call
from libevrpc.channel.sleeping import sleep_until
from libevrpc.channel.waiting import WAITING_MAX
from libevrpc.client.attempts import Attempts, Step, Wait
from libevrpc.client.future import Completion, cancel_error, waited
from libevrpc.client.options import CallOptions
from libevrpc.client.resources import FLUSH_S
from libevrpc.client.router import Router
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.native import accelerated
from libevrpc.net import background_loop
from libevrpc.net.addresses import Endpoint
from libevrpc.net.pieces import UNSENT
from libevrpc.net.serial_thread import SerialThread
from libevrpc.observe.failures import get_logger
from libevrpc.protocols.events import Reply
from libevrpc.system import system

log = get_logger(__name__)

_DECODED_ON_LOOP_BYTES = 4096
"""A longer reply that must be decompressed, or converted from text, is decoded on a thread of its
own: a loop serves many calls."""

_oneway_routers: dict[int, weakref.WeakSet[Router]] = {}
"""The routers with one-way calls, by process. A forked child leaves those of its parent alone."""

OnEnd = Callable[[Any, RpcError | None], object]
"""Gets the response of a call, or its error."""


@accelerated
def run_blocking(
    options: CallOptions,
    payload: Sized,
    call: ClientCall | None = None,
    parse_error: Exception | None = None,
) -> Any:
    """Make a call in the caller's thread and return the response.

    Args:
        call: its first try, if that is done already.
        parse_error: what the parser has raised for the reply of `call`.

    Raises:
        RpcError: the call failed.
    """
    if options.hedged:
        return waited(start_future(options, payload))
    now_s = monotonic_s() if call is None else call.started_s
    attempts = Attempts(options, payload, now_s)
    step: Step | tuple[Endpoint, Channel]
    while True:
        if call is None:
            step = attempts.route(now_s)
            if not isinstance(step, tuple):
                now_s = _pause_or_fail(attempts, step)
                continue
            endpoint, channel = step
            connection = channel.connection()
            call = ClientCall(connection.next_id(), attempts.deadline_s)
            try:
                frame = attempts.request(call, endpoint, connection.open, now_s)
            except RpcError as error:
                raise attempts.fail(error, now_s) from None
            try:
                connection.run(call, frame)
            except BaseException:  # Ctrl-C, or what another signal handler raises
                attempts.abandon(call, now_s)
                raise
        now_s = monotonic_s()
        step = attempts.after(call, now_s)
        if isinstance(step, Reply):
            return attempts.finish(step, now_s, parse_error)
        call = None
        now_s = _pause_or_fail(attempts, step)


def _pause_or_fail(attempts: Attempts, step: Retry | Wait | RpcError) -> float:
    """Block until the next try is due and return the time, or raise the call's error."""
    if isinstance(step, Wait) and not sleep_until(step.event.wait, step.until_s):
        step = attempts.after_wait(step)
    if isinstance(step, RpcError):
        raise attempts.fail(step, monotonic_s())
    if isinstance(step, Retry) and step.delay_s:
        attempts.options.router.client_closed.wait(step.delay_s)
    return monotonic_s()


def send_oneway(options: CallOptions, payload: Sized) -> None:
    """Wait until a one-way call is accepted; see `start_oneway`."""
    waited(start_oneway(options, payload))


def start_oneway(options: CallOptions, payload: Sized) -> Completion[None]:
    """Start a one-way call. Any thread.

    Returns:
        What is done once the call has a place in its outbox and a server to go to, or has failed
        before that. Later failures are logged.

    Raises:
        RpcError: the request is too long, or no time is left.
    """
    if background_loop.process not in _oneway_routers:  # a child may lack its parent's hook
        atexit.register(_drain_at_exit)
    _oneway_routers.setdefault(background_loop.process, weakref.WeakSet()).add(options.router)
    driver = OnewayDriver(options, payload)
    try:
        driver.start()
    except BaseException:  # such as Ctrl-C
        driver.cancel()
        raise
    main = threading.main_thread()
    if threading.current_thread() is main and not main.is_alive():
        _drain_at_exit()  # This is an exit function, and ours may have run before it.
    return driver.accepted


def _drain_at_exit() -> None:
    """Wait for the one-way calls of all clients, as their `close` would."""
    began_s = monotonic_s()
    routers = list(_oneway_routers.get(background_loop.process, ()))
    left = [router for router in routers if not router.outbox.drain(began_s)]
    until_s = monotonic_s() + FLUSH_S
    for router in left:
        router.drain_oneway(until_s)


def start_future(
    options: CallOptions,
    payload: Sized,
    stream: ClientStream | None = None,
    loop: CallLoop | None = None,
    future: Completion[Any] | None = None,
) -> Completion[Any]:
    """Start a call and return its completion, which is `future` if that is given.

    Call it on `loop`, which then drives the call. Without a loop, call it on any thread.
    """
    if future is None:
        future = Completion()
    driver = LoopDriver(options, payload, loop, future._settle_)
    if stream is not None and not driver.prepare(stream):
        return future
    future._on_cancel_ = driver.cancel
    if stream is not None and stream.closed:  # the handler that makes the call is cancelled
        driver.cancel()
    else:
        driver.start()
    return future


def when_over(
    options: CallOptions,
    deadline_s: float | None,
    future: Completion[Any],
    action: Callable[[Errno], object],
) -> None:
    """Unless `future` is done before, call `action` at the deadline, or when the client closes."""
    router = options.router
    loop = options.settings.loop

    def arm(at_s: float) -> None:
        timer = loop.call_at(at_s, partial(action, Errno.TIMED_OUT))
        future.add_done_callback(lambda _: loop.post(partial(loop.cancel, timer)))

    if deadline_s is not None:
        loop.post(partial(arm, deadline_s))
    on_close = partial(action, Errno.CLOSED)
    router.call_when(router.client_closed, on_close)
    future.add_done_callback(lambda _: router.forget_callback(on_close))


class LoopDriver:
    """Makes the tries of one call without waiting. On its loop, but for `start` and `cancel`.

    Args:
        loop: None: the background loop.
        on_end: called once, on the loop, or within `start`.

    Attributes:
        attempts: None while C makes a first try, which needs them only if it fails; see `tries`.
        parse_error: what the parser has raised for the reply of that try.
        unclaimed: has `on_end`. Popping is atomic, and the thread that pops it ends the call.
        running: the tries that are in flight.
    """

    __slots__ = (
        "__weakref__",
        "attempts",
        "options",
        "own_loop",
        "parse_error",
        "pauses",
        "payload",
        "running",
        "started_s",
        "unclaimed",
    )

    @accelerated
    def __init__(
        self, options: CallOptions, payload: Sized, loop: CallLoop | None, on_end: OnEnd
    ) -> None:
        self.options = options
        self.payload = payload
        self.own_loop = loop
        self.started_s = monotonic_s()
        self.attempts: Attempts | None = None
        self.parse_error: Exception | None = None
        self.unclaimed = [on_end]
        self.running: dict[ClientCall, ClientConnection] = {}
        self.pauses: tuple[_Pause, ...] = ()  # a hedged call can have two

    @property
    def _loop(self) -> CallLoop:
        return self.own_loop or self.options.settings.loop

    def prepare(self, stream: ClientStream | None = None) -> bool:
        """Make `attempts`; return False if the call has ended because they refuse its request."""
        try:
            self.attempts = Attempts(self.options, self.payload, self.started_s, stream)
        except RpcError as error:
            if (on_end := self._claim()) is not None:
                on_end(None, error)
            return False
        return True

    def tries(self) -> Attempts:
        """Return `attempts` of a call that has started. C starts none that they would refuse."""
        if self.attempts is None:
            self.attempts = Attempts(self.options, self.payload, self.started_s)
        return self.attempts

    @accelerated
    def start(self) -> None:
        """Begin the first try. Any thread for the background loop."""
        if self.attempts is None and not self.prepare():
            return
        attempts = self.tries()
        self._try(attempts.started_s)
        if attempts.options.hedged and attempts.stream is None:  # a stream has one server
            self._plan_hedge()

    def cancel(self) -> bool:
        """End the call as cancelled; return False if it ends otherwise. Any thread."""
        if (on_end := self._claim()) is None:
            return False

        def end() -> None:
            on_end(None, self.tries().fail(cancel_error(), monotonic_s()))

        self._cancel_tries()
        if self._loop.on_loop() or not self._loop.post(end):
            end()
        return True

    def _try(self, now_s: float) -> None:
        attempts = self.tries()
        step = attempts.route(now_s)
        if not isinstance(step, tuple):
            self._go_on(step, now_s)
            return
        endpoint, channel = step
        connection = channel.connection()
        call = new_client_call(
            connection.next_id(), attempts.deadline_s, self.on_done, self.own_loop
        )
        try:
            frame = attempts.request(call, endpoint, connection.open, now_s)
        except RpcError as error:
            self._go_on(error, now_s)
            return
        self.running[call] = connection
        connection.start(call, frame)
        if not self.unclaimed:  # `cancel` may have come before there was this try
            connection.cancel(call)

    @accelerated
    def on_done(self, call: ClientCall) -> None:
        """Go on after a try that is done."""
        self.running.pop(call, None)
        try:
            # Also after the call has ended: the balancer learns how long a cancelled try waited.
            now_s = monotonic_s()
            step = self.tries().after(call, now_s)
            if type(step) is Reply:
                self._finish(step, now_s)
            elif self.unclaimed:
                self._go_on(step, now_s)
        except Exception as exc:  # noqa: BLE001 - it is logged
            self.fail_unexpectedly(exc)

    def _go_on(self, step: Step, now_s: float) -> None:
        if isinstance(step, RpcError):
            if self.running:  # the other try of a hedged call may still succeed
                return
            if (on_end := self._claim()) is not None:
                self._cancel_tries()
                on_end(None, self.tries().fail(step, now_s))
        elif isinstance(step, Wait):
            self._retry_at(step.event, step.until_s, partial(self._after_wait, step))
        elif isinstance(step, Retry) and step.delay_s:
            # The loop may stop with the client, and its timers with it.
            closed = self.options.router.client_closed
            self._retry_at(closed, now_s + step.delay_s, self._retry)
        else:
            self._retry()

    def _after_wait(self, wait: Wait) -> None:
        self._go_on(self.tries().after_wait(wait), monotonic_s())

    def _retry(self) -> None:
        try:
            if self.unclaimed:
                self._try(monotonic_s())
        except Exception as exc:  # noqa: BLE001 - it is logged
            self.fail_unexpectedly(exc)

    def _plan_hedge(self) -> None:
        options = self.options
        started_s = self.started_s
        options.router.count_hedged(started_s)
        weak_hedge = weakref.WeakMethod(self._hedge)  # the timer must not keep an answered request

        def hedge_if_alive() -> None:
            if (hedge := weak_hedge()) is not None:
                hedge()

        at_s = started_s + options.settings.hedge_after_s
        self._loop.post(partial(self._loop.call_at, at_s, hedge_if_alive))

    def _hedge(self) -> None:
        if self.unclaimed and self.running and self.tries().may_hedge(monotonic_s()):
            self._retry()

    def _retry_at(self, event: threading.Event, until_s: float, late: Callable[[], object]) -> None:
        """Try again once an event of the router is set; call `late` if `until_s` comes first."""
        pause = _Pause(self.options.router, self._loop)
        self.pauses = (pause, *(each for each in self.pauses if each.lasts))
        pause.begin(event, self._retry, until_s, late)
        if not self.unclaimed:  # `cancel` may have come before there was this pause
            pause.end()

    def _finish(self, reply: Reply, now_s: float) -> None:
        if (on_end := self._claim()) is None:
            return
        if self.running or self.pauses:
            self._cancel_tries()
        converts = reply.content_type and self.options.spec.convert_reply is not None
        needs_work = reply.compress_type or converts
        if needs_work and len(reply.payload) > _DECODED_ON_LOOP_BYTES:
            _decoding.run(partial(self._decode_aside, reply, now_s, on_end))
        else:
            response, error = self._decoded(reply, now_s)
            on_end(response, error)

    def _decode_aside(self, reply: Reply, now_s: float, on_end: OnEnd) -> None:
        """Decode a reply on the decoding thread, and end the call on its loop."""
        end = partial(on_end, *self._decoded(reply, now_s))
        if not self._loop.post(end):
            end()  # the loop has ended

    def _decoded(self, reply: Reply, now_s: float) -> tuple[Any, RpcError | None]:
        try:
            return self.tries().finish(reply, now_s, self.parse_error), None
        except RpcError as error:
            return None, error.with_traceback(None)
        except Exception as exc:  # noqa: BLE001 - it is logged
            return None, self._unexpected(exc)
        finally:
            self.parse_error = None  # its traceback now refers to this object

    def fail_unexpectedly(self, exc: Exception) -> None:
        """End the call after an exception that is no `RpcError`."""
        error = self._unexpected(exc)
        if (on_end := self._claim()) is not None:
            self._cancel_tries()
            on_end(None, error)

    def _unexpected(self, exc: Exception) -> RpcError:
        """Log an exception that is no `RpcError`, such as one of a program's own balancer."""
        label = self.options.spec.label
        log.error("call failed in the client method=%s", label, exc_info=exc)
        text = f"failed in the client: {type(exc).__name__}: {exc}"
        return self.tries().fail(RpcError(StatusCode.INTERNAL, text), monotonic_s())

    def _claim(self) -> OnEnd | None:
        try:
            return self.unclaimed.pop()
        except IndexError:
            return None

    def _cancel_tries(self) -> None:
        for call, connection in list(self.running.items()):
            connection.cancel(call)
        for pause in self.pauses:
            pause.end()


class OnewayDriver(LoopDriver):
    """Makes the tries of a one-way call, which has a place in its `Outbox` until it has ended.

    Attributes:
        accepted: see `start_oneway`.
        size: the bytes that the call keeps for further tries.
    """

    __slots__ = ("_outbox", "accepted", "label", "size")

    def __init__(self, options: CallOptions, payload: Sized) -> None:
        super().__init__(options, payload, None, self._on_end)
        self.attempts = Attempts(options, payload, self.started_s, oneway=True)
        self.size = len(payload) + len(options.controller.attachment if options.controller else b"")
        self.accepted: Completion[None] = Completion()
        self.accepted._on_cancel_ = self.cancel
        self.label = options.spec.label
        self._outbox = outbox = options.router.outbox
        outbox.calls_max, outbox.bytes_max, timeout_s = options.settings.outbox_limits
        # A program may have changed the `timeout_s` of its client.
        outbox.timeout_s = timeout_s if options.has_own_timeout else options.timeout_s

    @property
    def last_error(self) -> RpcError | None:
        """See `OnewayCall`."""
        return self.tries().last_error

    @property
    def is_sent(self) -> bool:
        """See `OnewayCall`."""
        return any(call.offset != UNSENT for call in self.running.copy())

    def start(self) -> None:
        """Begin the first try, or wait for a place until the timeout. Any thread."""
        with self._outbox.lock:  # `resume` must find the pause
            if not self._outbox.enter(self):
                is_crowded = len(self._outbox.waiting) > WAITING_MAX
                until_s = self.started_s if is_crowded else self.tries().deadline_s
                super()._retry_at(self.options.router.client_closed, until_s, self._fail_unplaced)
                return
        self._try(self.started_s)

    def resume(self) -> None:
        """See `OnewayCall`. Any thread."""
        if self.pauses and self.pauses[0].end():
            self._loop.post(self._retry)

    def let_go(self) -> bool:
        """See `OnewayCall`. Any thread."""
        has_ended = self._claim() is None
        is_sent = self.is_sent
        if not is_sent:
            self._cancel_tries()
        self.accepted._settle_(None, None if is_sent else cancel_error())
        self._outbox.leave(self)
        return has_ended or is_sent

    def on_done(self, call: ClientCall) -> None:
        """See `LoopDriver`. This may come before `_try` has returned on the caller's thread."""
        self.accepted._settle_(None, None)
        super().on_done(call)

    def _try(self, now_s: float) -> None:
        with self._outbox.lock:
            self._outbox.paused.pop(self, None)
        super()._try(now_s)
        if self.running:
            self.accepted._settle_(None, None)

    def _retry_at(self, event: threading.Event, until_s: float, late: Callable[[], object]) -> None:
        self._outbox.note_pause(self)
        super()._retry_at(event, until_s, late)

    def _fail_unplaced(self) -> None:
        text = (
            f"{len(self._outbox.placed)} earlier one-way calls have not ended within timeout_s"
            " (calls_per_connection_max, unsent_bytes_max)"
        )
        self._go_on(RpcError.from_errno(Errno.LIMIT, text), monotonic_s())

    def _on_end(self, _: object, error: RpcError | None) -> None:
        if not self.accepted._settle_(None, error) and error is not None:  # Its caller has gone on.
            self._outbox.note_failure(self, error)
        self._outbox.leave(self)


class _Pause:
    """Waits for an event of the router or for a time, whichever comes first. Thread-safe.

    Its end cancels its timer, which keeps the request alive until a deadline that may never come.

    Args:
        loop: has the timer, and runs the step that follows the pause.
    """

    def __init__(self, router: Router, loop: CallLoop) -> None:
        self._router = router
        self._loop = loop
        self._timer: object = None
        self._on_event: list[Callable[[], object]] = []  # the thread that pops it ends the pause

    @property
    def lasts(self) -> bool:
        """True from `begin` until the pause ends."""
        return bool(self._on_event)

    def begin(
        self,
        event: threading.Event,
        early: Callable[[], object],
        until_s: float,
        late: Callable[[], object],
    ) -> None:
        """Run `early` once `event` is set, or else `late` at `until_s`."""
        on_event = partial(self._go_on, early)
        self._on_event.append(on_event)
        self._router.call_when(event, on_event)
        if self.lasts:
            self._loop.post(partial(self._set_timer, until_s, late))
        else:  # `end` may have come before the router had the callback
            self._router.forget_callback(on_event)

    def end(self) -> bool:
        """Stop waiting; return False if the pause has ended already."""
        try:
            on_event = self._on_event.pop()
        except IndexError:
            return False
        self._router.forget_callback(on_event)
        self._loop.post(self._cancel_timer)
        return True

    def _go_on(self, step: Callable[[], object]) -> None:
        if self.end():
            self._loop.post(step)

    def _set_timer(self, until_s: float, late: Callable[[], object]) -> None:
        if self.lasts:
            self._timer = self._loop.call_at(until_s, partial(self._go_on, late))

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._loop.cancel(self._timer)


# Calls in flight bound its jobs. A second thread would only compete for the interpreter.
_decoding = SerialThread("libevrpc-inflate")


def _renew_in_child() -> None:
    """Replace the decoding thread in a forked child, which has none of its parent's threads."""
    global _decoding
    _decoding = SerialThread("libevrpc-inflate")


system.after_fork(_renew_in_child)
