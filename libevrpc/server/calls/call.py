"""`ServerCall`: decode a request, run its handler, encode the result, on any executor's thread.

A call has two states that change independently, often on different threads.

Its *run* belongs to the thread that the executor has chosen:

    waiting --(`started_s` is set)--> running --(`returned_s` is set)--> returned

Its *outcome* belongs to the first thread that calls `owner.finish`:

    in flight --(it is removed from `owner.in_flight`)--> ended

These are the combinations:

    run       in flight                      ended
    waiting   it is queued or postponed      it is released, and its handler never runs
    running   the handler works              the handler goes on, and its result is dropped
    returned  the reply is being encoded,    it is released
              or waits for its commit,
              or is deferred

A call that is `SetAside` counts as returned, until it ends or its host restarts it.

A call that is *released* leaves the account of work, gives back its place in a limiter, and drops
its controller.

Usually the run ends the call, and sets no flag. The flags record the other ways:

- `failed`: the outcome is an error of the handler or of its reply.
- `cancelled`: a deadline, the caller, a revoked token or a stop has ended the call.
- `replied_early`: a deferred reply has ended the call, perhaps while the handler was running.
  Behind a program's interceptors it is *held* instead, and takes the place of the handler's result.
- `run_over`: the run has not ended the call, and its thread has nothing left to do for it.

The code depends on these rules. In the first three, each of two threads writes before it reads, so
at least one of them notices the other without a lock.

1. The run sets `started_s`, then looks whether the call has ended. A thread that ends the call
   reads `started_s` afterwards. So a call that is answered as not started never runs its handler.
2. The run sets `returned_s`, then looks whether the call has ended. A thread that ends the call
   reads `returned_s` afterwards. So one of them releases the call, or both do.
3. `add_end_hook` sets `needs_recording`, then looks whether the call has ended. A thread that ends
   the call reads that flag afterwards. So a hook is either run or refused.
4. `owner.lock` guards what few calls have: `on_release`, `end_hooks`, and the step that waits for a
   deferred reply. They are taken under the lock, so each runs once, and are run outside of it.
"""

import contextlib
import threading
from collections.abc import Callable, Mapping
from contextvars import Context
from functools import partial
from math import inf
from threading import get_ident
from typing import Any, NamedTuple, Protocol, cast

from libevrpc.call.nested import Hop
from libevrpc.call.scope import SCOPE, CallScope, current_scope
from libevrpc.call.stream import ServerStream
from libevrpc.clock import monotonic_s
from libevrpc.config.server_settings import ServerSettings
from libevrpc.errors import (
    ORIGIN_CHARS_MAX,
    STATUS_ERRNO_BASE,
    Errno,
    RpcError,
    StatusCode,
    UsageError,
)
from libevrpc.native import replaceable
from libevrpc.observe.call_log import ServerCallLog
from libevrpc.observe.failures import get_logger, log_failure
from libevrpc.protocols.engine import EXPIRED, Callee, NotServedError, Outcome, ServerEngine
from libevrpc.protocols.events import Request
from libevrpc.server.calls import shortcuts
from libevrpc.server.calls.authentication import PeerCredentials
from libevrpc.server.calls.commits import Commit, check_not_changing
from libevrpc.server.calls.controller import EndHooks, ServerController, controlled_by
from libevrpc.server.calls.escapes import Escapes, hop_of
from libevrpc.server.calls.overload import Ticket
from libevrpc.server.calls.stop_notice import StopNotice
from libevrpc.server.monitoring.stacks import Raised
from libevrpc.server.processes.forks import end_child
from libevrpc.server.services.methods import MethodEntry

log = get_logger(__name__)

DEFERRED = object()
"""In place of a result: the handler has deferred its reply."""
_EARLY_S = 0.005
"""A cancel this near the deadline is due to the client's own, which is a little earlier."""
_ERRNO_MAX = 0x7FFFFFFF
"""Error numbers are positive int32 values."""
_SYSTEM_ERRNO_MAX = 133
_REPEATABLE_ERRNOS = frozenset(
    {
        Errno.STOPPING,
        Errno.LIMIT,
        Errno.OVERCROWDED,
        Errno.FAILED_SOCKET,
        Errno.EOF,
        Errno.CLOSED,
        Errno.TLS,
        1007,  # "send a backup request": brpc's Controller::OnVersionedRPCReturned sends another
        1017,  # no HTTP/2 stream left
        Errno.REJECTED,
    }
)
"""Numbers after which a client may repeat a call: it was not executed, or its connection was lost.
With the system's numbers they include all after which brpc's clients repeat a call by default
(RpcRetryPolicy::DoRetry)."""


class DeferredOutcome(NamedTuple):
    """What a deferred reply has sent or holds. Both are None if the call was cancelled instead."""

    result: object
    error: RpcError | None


class SetAside(Exception):  # noqa: N818 - it is no error
    """Ends a run before the interceptors, without ending its call; see `keys/gate.py`.

    Args:
        go_on: called once the thread has left the call. It finishes the call, or restarts it.
    """

    def __init__(self, go_on: Callable[[], object]) -> None:
        self.go_on = go_on


class CallOwner(Protocol):
    """What a call knows of the server: the `CallTable` of its connection. Thread-safe.

    Attributes:
        in_flight: the calls that have not ended, by their numbers.
        context: the context variables at the server's start; each call runs in a copy.
        abandoned: this is a forked child, and the call is its parent's.
        lock: see rule 4 above.
        postponed: None unless the connection is full of replies; see `postpone`.
    """

    in_flight: dict[int, ServerCall]
    context: Context
    settings: ServerSettings
    escapes: Escapes
    peer: str
    abandoned: bool
    lock: threading.Lock
    postponed: Any
    credentials: PeerCredentials

    @property
    def host(self) -> Any:
        """The `CallHost` of its pool thread."""

    @property
    def end_hooks(self) -> EndHooks:
        """What runs when the connection ends."""

    @property
    def stop_notice(self) -> StopNotice:
        """What is set once the server stops."""

    def finish(self, call: Any, outcome: Outcome, /) -> bool:
        """End a call with its outcome; return False if it has ended before."""

    def postpone(self, call: Any, /) -> bool:
        """Keep a call until the peer has read more replies; return False if it is to run now."""

    def note_waiter(self, call: ServerCall) -> None:
        """Let a call that waits for a change count towards no limit of concurrent calls. Once."""

    def fail_connection(self, error: BaseException) -> None:
        """See `TableCore`."""

    def remove_work(self, call: Any, /) -> None:
        """See `TableCore`."""

    def within_limit(self, request: Request, outcome: Outcome) -> Outcome:
        """Return the outcome, or an error in place of a reply that is longer than peers accept."""

    def identities(self, call: ServerCall) -> tuple[str, ...]:
        """Return the names of a call's caller."""

    def send_headers(self, request: Request, fields: Mapping[str, str], compress_type: int) -> bool:
        """See `ServerEngine.send_headers`."""

    def auth_properties(self, call: ServerCall) -> dict[str, list[bytes]]:
        """Return gRPC's `auth_context` of a call's connection."""

    def run_callback(self, callback: Callable[[], object]) -> None:
        """Run a program's callback soon, on a thread where it may block."""

    def cancel_call(self, call: ServerCall) -> bool:
        """End a call as cancelled, and answer it so; return False if it has ended before."""

    def skip(self, call: ServerCall) -> None:
        """Dispose of a call that its queue has dropped under overload."""

    def count_inline(self, call: ServerCall, took_s: float) -> None:
        """Count a slow run of an inline handler as load: it may have waited, which takes no CPU."""


@replaceable
class CallCore:
    """What every call does. Its table sets the attributes.

    Attributes:
        number: its key in `owner.in_flight`.
        deadline_s: monotonic instant at which the caller stops waiting.
        arrived_s, started_s, returned_s: when its stages began; 0: not yet.
        thread: the id of the thread on which its run began.
        scope: links the handler's own calls to this one.
        controller: the handler's; None until it is needed, and once the call is released.
        on_cancel: cancels its task, or its request to the owner of its key.
        visit: its service's `Slots`, its key, slot and fence, while it may hold that key's value.
        turn: the `Hold` that it keeps after its block, until its result is encoded or it waits.
        commits: the last `Commit` of each `PerKey` whose value it has seen; None: there is none.
        encoded_reply: the outcome of its result, if that was encoded for the interceptors.
        needs_recording: its end cannot skip `CallTable.record`; see `shortcuts`.
    """

    __slots__ = (
        "arrived_s",
        "commits",
        "controller",
        "deadline_s",
        "encoded_reply",
        "entry",
        "needs_recording",
        "number",
        "on_cancel",
        "owner",
        "request",
        "returned_s",
        "scope",
        "started_s",
        "thread",
        "turn",
        "visit",
    )

    owner: CallOwner
    request: Request
    entry: MethodEntry
    scope: CallScope
    controller: ServerController | None
    encoded_reply: Outcome | None
    on_cancel: Callable[[ServerCall], object] | None
    visit: tuple[Any, Any, int, int] | None
    turn: Any
    commits: dict[object, Commit] | None
    number: int
    thread: int
    arrived_s: float
    deadline_s: float
    started_s: float
    returned_s: float
    needs_recording: bool

    # What the subclass does for the other cases:
    decode: Callable[[], object]
    new_controller: Callable[[], ServerController]
    note_duration: Callable[[float], None]
    finish_run: Callable[[object, BaseException | None], bool]
    answer: Callable[[Outcome], bool]
    error_of: Callable[[BaseException, ServerController | None, bool], RpcError]
    after_run: Callable[[Context | None], None]
    within_limit: Callable[[Outcome], Outcome]

    def run(self) -> None:
        """Run the call in a context of its own, and finish it; or postpone it. Never raises."""
        try:
            if self.owner.postponed is not None and self.owner.postpone(self):
                return
            context = self.owner.context.copy()
            if not context.run(self._run):
                self.after_run(context)
        except BaseException as exc:  # noqa: BLE001 - it is logged
            self.owner.fail_connection(exc)
            self.after_run(None)

    def _run(self) -> bool:
        """Do the run; return False if the call has ended before, or its reply is deferred."""
        if not self.begin_run():
            return False
        around = self.entry.around
        try:
            arguments = self.prepare_handler()
            result = self.invoke(arguments) if around is None else around(self, arguments)
        except BaseException as exc:  # noqa: BLE001 - sys.exit() must not end the thread
            return self.finish_run(None, exc)
        return self.end_run(result)

    def begin_run(self) -> bool:
        """Note the start of the run; return False if the call has ended before."""
        self.thread = get_ident()
        self.started_s = monotonic_s()  # before `in_flight` is read: rule 1
        return self.number in self.owner.in_flight

    def prepare_handler(self) -> object:
        """Link the handler's own calls to this one, and return its arguments."""
        SCOPE.set(self.scope)
        request = self.request
        if request.allows_shortcuts:
            return self.entry.decode(request.payload, request.head.content_type)
        return self.decode()

    def end_run(self, result: object, /) -> bool:
        """Do `finish_run` for a handler that has returned."""
        controller_is_changed = self.controller is not None and vars(self.controller)
        if controller_is_changed or not self.request.allows_shortcuts:
            return self.finish_run(result, None)
        self.note_return()
        outcome = self.encoded_reply
        self.encoded_reply = None
        try:
            if outcome is None:
                outcome = self.entry.encode(result, self.request.head.content_type)
        except BaseException as exc:  # noqa: BLE001 - it is logged
            outcome = self.error_of(exc, None, True)
        if self.commits is not None:
            return self.answer(outcome)
        if (turn := self.turn) is not None:
            turn.release()
        return self.owner.finish(self, outcome)

    def encode_body(self, result: object, /) -> Outcome:
        """Do `encode_reply` without a controller, for a request that `allows_shortcuts`."""
        body = self.entry.encode(result, self.request.head.content_type)
        return self.within_limit(body)

    def invoke(self, arguments: object, /) -> Any:
        """Call the handler; for an async one, this only makes its coroutine or generator."""
        entry = self.entry
        handler = entry.handler
        if self.started_s >= entry.times.due_s:  # the processor time of this run is sampled
            handler = entry.times.run
        if not entry.takes_controller:
            return handler(arguments)
        return handler(arguments, self.controller or self.new_controller())

    def note_return(self) -> None:
        """Note that the handler is done, and measure it unless it stays fast by a wide margin."""
        self.returned_s = monotonic_s()  # before `in_flight` is read: rule 2
        took_s = self.returned_s - self.started_s
        if took_s >= self.entry.unremarkable_s:
            self.note_duration(took_s)


class ServerCall(CallCore):
    """One call of a method. The top of this file explains its states and flags.

    The defaults are attributes of the class, since most calls set none of them.

    Attributes:
        failure_replaced: an interceptor has replaced the controller's failure by a response.
        was_postponed: it has waited for its caller to read, or for its key, which is no load.
        is_forwarded: it has gone to the owner of its key, whose outcome it passes on.
        is_waiter: it has waited for a change.
        has_held: it is a stream that has held a value, and so may have to clean up.
        timer: the `Run` of a timer, if that has made the call.
        expired_at_caller: its caller has reported that its deadline has passed.
        missed_deadline: it has ended because of its deadline.
        abandoned_s: when it was cancelled, if it has no deadline of its caller's; see `due_s`.
        offered_s, offer_pause_s: see `Moves`.
        hop: the handler's own call whose error it has failed with, or that it was waiting for
            shortly before its deadline.
        exception: the undeclared one that its handler has raised, if any.
        token_name: the name of the request's own token.
        on_release: called once when the call has ended and its handler is done.
        end_hooks: see `add_end_hook`; None if none was ever added.
        leave_interceptors: runs the rest of the interceptors, once there is a deferred reply.
        deferral_over: a held reply has become the result, so the call ends like any other.
        seen: its `InterceptedCall` while that may get messages of a stream or a held reply.
    """

    cancelled = False
    failed = False
    replied_early = False
    deferral_over = False
    failure_replaced = False
    run_over = False
    was_postponed = False
    is_forwarded = False
    is_waiter = has_held = False
    timer: Any = None
    expired_at_caller = False
    missed_deadline = False
    abandoned_s = inf
    offered_s = 0.0
    offer_pause_s = 0.0
    exception = Raised()
    token_name = ""
    hop: Hop | None = None
    stream: ServerStream | None = None
    call_log: ServerCallLog | None = None
    on_release: Callable[[ServerCall], object] | None = None
    leave_interceptors: Callable[[], object] | None = None
    seen: Any = None
    end_hooks: list[Callable[[], object]] | None = None
    deferred_outcome: DeferredOutcome | None = None
    _is_answered = False
    _deferred_step: Callable[[], object] | None = None
    _go_on: Callable[[], object] | None = None

    @property
    def fast(self) -> bool:
        """True if its method usually takes less time than waking another worker."""
        return self.entry.fast

    @property
    def may_block(self) -> bool:
        """See `workers.Job`. Until the call is released, encoding and logging may take long too.

        If its own run has not ended the call, it may be released while that run goes on.
        """
        goes_on = self.scope.call is not None or self.cancelled or self.replied_early
        return goes_on and not self.run_over

    @property
    def awaited(self) -> bool:
        """True while a caller waits for the reply, or is on the raw stream that followed it."""
        has_raw_stream = self.deadline_s == inf  # see `ServerController.accept_stream`
        return not self.request.oneway and (has_raw_stream or not self.replied_early)

    @property
    def returnable(self) -> bool:
        """True if its client may recall it while it waits: it is neither one-way nor a stream."""
        return not self.request.oneway and self.stream is None

    @property
    def ended(self) -> bool:
        """True once it has its outcome. Thread-safe."""
        return self.number not in self.owner.in_flight

    @property
    def due_s(self) -> float:
        """When its handler should have returned: by the deadline, or else when its caller left."""
        return min(self.deadline_s, self.abandoned_s)

    def ticket(self) -> Ticket[Any]:
        """Return its place in a queue. Overload drops only a call that its client could repeat."""
        may_be_dropped = not (self.request.oneway or self.stream is not None or self.was_postponed)
        deadline_s = self.deadline_s if may_be_dropped else inf
        return Ticket(self, self.entry.queue, self.owner, self.arrived_s, deadline_s)

    def update_shortcut(self) -> None:
        """Decide whether its end may skip `CallTable.record`."""
        self.needs_recording = shortcuts.call_needs_recording(self)

    # -- running ------------------------------------------------------------------------

    async def run_async(self) -> bool:
        """Do `run` as a task; return False if the call is postponed."""
        if self.owner.postponed is not None and self.owner.postpone(self):
            return False
        finished = False
        if self.begin_run():
            around: Any = self.entry.around
            try:
                result = await around(self, self.prepare_handler())
            except BaseException as exc:  # noqa: BLE001 - sys.exit() must not end the loop
                finished = self.finish_run(None, self.in_place_of(exc))
            else:
                finished = self.end_run(result)
        if not finished:
            self.after_run(None)
        return True

    def decode(self) -> object:
        """Return the handler's arguments, for any request."""
        if self.entry.streams.requests:  # see `decode_message`
            return None
        return self.request.engine.decode(self.entry, self.request)

    def new_controller(self) -> ServerController:
        """Make the controller."""
        controller = ServerController(self)
        self.controller = controller
        return controller

    def note_duration(self, took_s: float) -> None:
        """Measure a run for the choice of an executor, or warn about a slow inline handler."""
        entry = self.entry
        if not entry.inline:
            entry.measured(took_s)
            return
        self.owner.count_inline(self, took_s)
        if took_s > self.owner.settings.inline_warn_s and entry.warnings.due(self.returned_s):
            text = "inline handler blocked its pool thread method=%s ms=%.1f"
            with contextlib.suppress(Exception):  # logging runs the program's filters
                log.warning(text, entry.label, took_s * 1000.0)

    def finish_run(self, result: object, error: BaseException | None) -> bool:
        """Finish a call whose handler is done; return False if it has ended before or goes on."""
        controller = self.controller  # first: from the next line on, the call may be released
        self.note_return()
        if self.owner.abandoned:
            end_child(error)
        if type(error) is SetAside:
            self._go_on = error.go_on
            return False
        return self.finish_with(result, error, controller)

    def finish_with(
        self, result: object, error: BaseException | None, controller: ServerController | None
    ) -> bool:
        """Finish a call whose interceptors have ended; return as `finish_run` does."""
        reply = self.encoded_reply
        self.encoded_reply = None  # a program may keep the controller, and with it this call
        if error is None and controller is not None and not self.failure_replaced:
            error = controller.failure
            if error is None and controller._deferred_ and not self.deferral_over:
                return False
        if error is not None:
            return self.answer(self.error_of(error, controller, in_reply=False))
        return self.answer(self.outcome_of(result, controller) if reply is None else reply)

    def answer(self, outcome: Outcome) -> bool:
        """Finish the call, once all that it has seen is committed; return False if it has ended.

        It keeps no thread meanwhile. An error waits too, since it may tell of a change.
        """
        self.end_turn()
        for commit in list(self.commits.values()) if self.commits else ():
            if not (commit.is_over or self.ended) and commit.keeps(self, outcome):
                self.run_over = bool(self.returned_s)
                return True
            if commit.failure is not None:
                outcome = _sendable(RpcError(*commit.failure), {})
        return self.owner.finish(self, outcome)

    def end_turn(self) -> None:
        """Let other calls have the values whose blocks are over. Thread-safe."""
        if (turn := self.turn) is not None:
            turn.release()

    def after_run(self, context: Context | None) -> None:
        """Release a call that its run has not finished, or wait for its deferred reply."""
        if self.owner.abandoned:
            end_child(None)
        self.end_turn()
        self.returned_s = self.returned_s or monotonic_s()
        if self.number not in self.owner.in_flight:
            self.release()
        leave = self.leave_interceptors
        if context is not None and leave is not None:
            # The run had to leave the context first, since only one thread at a time may enter it.
            self.leave_interceptors = None
            self.after_deferred(lambda: context.run(leave))
        elif self._holds_reply and (controller := self.controller) and controller._deferred_:
            self.after_deferred(partial(self._send_held, controller))  # The interceptors are over.
        self.run_over = True
        if (go_on := self._go_on) is not None:
            self._go_on = None
            go_on()

    def release(self) -> None:
        """Give back what an ended call holds, unless it is running (rules 1, 2). Thread-safe."""
        if self.started_s and not self.returned_s:
            return
        # Each of these three references is part of a cycle.
        self.scope.call = None
        self.controller = None
        self.seen = None
        self.owner.remove_work(self)
        if self.on_release is None:
            return
        with self.owner.lock:
            on_release = self.on_release
            self.on_release = None
        if on_release is not None:
            on_release(self)

    def add_end_hook(self, hook: Callable[[], object]) -> bool:
        """Have the thread that ends the call run `hook`; return False if it has ended. Thread-safe.

        The hook must neither block nor raise.
        """
        with self.owner.lock:
            if self.end_hooks is None:
                self.end_hooks = []
            self.update_shortcut()  # before `in_flight` is read: rule 3
            if self.ended:
                return False
            self.end_hooks.append(hook)
            return True

    def run_end_hooks(self) -> None:
        """Run each hook once. For the thread that has ended the call."""
        if self.end_hooks is None:  # by rule 3, a hook that is being added now is refused
            return
        with self.owner.lock:
            hooks = self.end_hooks
            self.end_hooks = []
        for hook in hooks:
            hook()

    # -- messages of streams ------------------------------------------------------------

    def decode_message(self, data: bytes) -> Any:
        """Decode a request of the stream, and show it to the interceptors."""
        message = self.entry.decode(data, self.request.head.content_type)
        if (seen := self.seen) is not None:
            for hook in seen.on_request:
                hook(message)
        return message

    def commits_before(self, what: str) -> list[Commit]:
        """Return what a message or a deferred reply that the handler sends must wait for.

        Raises:
            UsageError: see `check_not_changing`.
        """
        check_not_changing(what)
        if not self.commits:
            return []
        return [each for each in list(self.commits.values()) if not each.is_over or each.failure]

    def encode_message(self, message: object) -> bytes:
        """Show a response of the stream to the interceptors, and encode it."""
        controller = self.controller
        if controller is not None and controller._aborted_:  # the handler has caught the exception
            raise controller.failure or self.cancel_error()
        if (seen := self.seen) is not None:
            for hook in seen.on_response:
                hook(message)
        assert self.stream is not None
        try:
            data = self.entry.encode(message, self.request.head.content_type)
        except RpcError as error:  # any other exception is logged as one of the handler
            raise self._error_for(error, None, in_reply=True) from None
        try:
            self.stream._check_length_(data)
        except RpcError as error:
            self.log_unsendable(error)
            raise
        return data

    # -- outcomes -----------------------------------------------------------------------

    def outcome_of(
        self, result: object, controller: ServerController | None, callee: Callee | None = None
    ) -> Outcome:
        """Encode a result, with what the controller adds; one that cannot be sent is an error."""
        try:
            return self.encode_reply(result, controller, callee)
        except BaseException as exc:  # noqa: BLE001 - it is logged
            return self.error_of(exc, controller, in_reply=True)

    def encode_reply(
        self, result: object, controller: ServerController | None, callee: Callee | None
    ) -> Outcome:
        """Do `outcome_of`, but raise what the encoder raises."""
        request = self.request
        engine: ServerEngine = request.engine
        extras = None
        if controller is not None:
            attachment = controller.response_attachment
            if attachment and not engine.features.attachments:
                text = "the reply has an attachment, which only PRPC can carry"
                self.log_unsendable(error := RpcError.from_errno(Errno.BAD_RESPONSE, text))
                return error
            if attachment or controller.response_fields or controller.compress_type:
                extras = controller
        reply = engine.encode(callee or self.entry, request, result, extras)
        return self.within_limit(reply)

    def within_limit(self, outcome: Outcome) -> Outcome:
        """Return the outcome, or log and return the error of a reply that is too long."""
        if (checked := self.owner.within_limit(self.request, outcome)) is not outcome:
            self.log_unsendable(cast(RpcError, checked))
        return checked

    def log_unsendable(self, error: RpcError) -> None:
        """Log that a limit or the protocol refuses a reply, unless the call needs none.

        The caller gets such a text too, since it has nothing of the reply's content.
        """
        error._reason_ = error.text
        if not self.request.oneway:
            with contextlib.suppress(Exception):  # logging runs the program's filters
                log.error("reply cannot be sent method=%s: %s", self.entry.label, error.text)

    def error_of(
        self, exc: BaseException, controller: ServerController | None, in_reply: bool
    ) -> RpcError:
        """Return the error to send for an exception of the handler, or of encoding its reply.

        It is logged, unless it is an `RpcError` that the handler has made.
        """
        if self.owner.abandoned:
            end_child(None if in_reply else exc)
        failure = None if controller is None else controller.failure
        try:
            if self.stream is not None:
                self.stream.on_handler_error()
            error = self._error_for(exc, controller, in_reply)
            fields = dict(error.details)
            if controller is not None and self.request.engine.features.streams:
                with contextlib.suppress(TypeError, ValueError):  # the handler may set anything
                    fields.update(controller.response_fields)
            sendable = _sendable(error, fields)
            if (hop := hop_of(exc)) is not None:
                self.hop = hop
                sendable.origin = self.origin
            return sendable
        except BaseException:  # noqa: BLE001 - it is logged
            log_failure(log, "error cannot be sent method=%s", self.entry.label)
            return RpcError.from_errno(Errno.INTERNAL, "the handler's error cannot be sent")
        finally:
            if failure is not None:  # its frames refer to the controller, which makes a cycle
                failure.__traceback__ = None

    def _error_for(
        self, exc: BaseException, controller: ServerController | None, in_reply: bool
    ) -> RpcError:
        """Return an error that the handler has made on purpose, or else log it and hide it."""
        escapes, label = self.owner.escapes, self.entry.label
        sent = exc if in_reply else self.entry.sent_for(exc)
        if isinstance(sent, RpcError):
            has_lost_caller = self.cancelled and not self.missed_deadline  # as have its own calls
            if sent._reason_ or has_lost_caller:
                return sent  # It has been logged, or nobody gets it.
            if in_reply and self.request.oneway:  # It needs no result, so nothing is logged.
                return RpcError.from_errno(Errno.BAD_RESPONSE, "the result cannot be sent")
            if sent._hop_ is not None:
                return escapes.of_nested_call(self.entry, sent)
            if in_reply:  # Its text names the field, and its frames are only those of an encoder.
                return escapes.of_reply(label, sent.with_traceback(None))
            is_invalid = sent.errno == Errno.BAD_RESPONSE  # as a declared exception may be
            return escapes.of_reply(label, sent) if is_invalid else sent
        if controller is not None and controller.failure is not None and controller._code_is_set_:
            return controller.failure  # grpcio's base classes set a code and then raise
        if in_reply and isinstance(exc, Exception):
            return escapes.of_reply(label, exc)
        self.exception = Raised.of(exc)
        error = escapes.of_exception(label, exc)
        error.text = (controller.details() if controller else "") or error.text
        return error

    @property
    def origin(self) -> str:
        """The `RpcError.origin` for its caller."""
        return "" if self.hop is None else self.hop.origin[:ORIGIN_CHARS_MAX]

    def finish_deferred(
        self, result: object, error: RpcError | None, controller: ServerController
    ) -> bool:
        """Send or hold a deferred result or error; return False if it is late. Thread-safe."""
        if (sender := running_call()) is not None:  # Another call may tell of its own change.
            for commit in sender.commits_before("a deferred reply"):
                if sender is not self:
                    self.commits = {**(self.commits or {}), commit: commit}
        if self._holds_reply and not self.ended:
            with self.owner.lock:
                is_first, self._is_answered = not self._is_answered, True
            if is_first and error is None and (seen := self.seen) is not None:
                seen.hold(result, controller)
            return is_first and self._settle(result, error)
        return self._send_deferred(result, error, controller)

    @property
    def _holds_reply(self) -> bool:
        """See `MethodEntry.holds_deferred`. A raw stream needs its reply while the handler runs."""
        return self.entry.holds_deferred and (self.stream is None or any(self.entry.streams))

    def _send_held(self, controller: ServerController) -> None:
        assert self.deferred_outcome is not None
        self._send_deferred(*self.deferred_outcome, controller)

    def deferred_result(self) -> object:
        """Return the result of a deferred reply for the interceptors, or raise its error."""
        assert self.deferred_outcome is not None
        self.deferral_over = self._holds_reply
        if self.controller is not None:
            self.controller._drop_cancel_hooks_()
        result, error = self.deferred_outcome
        if error is not None:
            raise error
        return result

    def _send_deferred(
        self, result: object, error: RpcError | None, controller: ServerController
    ) -> bool:
        # A late error still passes `error_of`, which resets a raw stream, unless a reply was sent.
        if self.replied_early or (self.ended and error is None):
            return False
        if error is None:
            outcome = self.outcome_of(result, controller)
            if isinstance(outcome, RpcError) and not self.request.oneway:
                error = outcome
        else:
            outcome = self.error_of(error, controller, in_reply=False)
        if sent := self.answer(outcome):
            self.replied_early = True
            controller._drop_cancel_hooks_()
            self._settle(result, error)
        return sent

    def after_deferred(self, step: Callable[[], object]) -> None:
        """Run `step` on the thread that sets `deferred_outcome`, or now if that is set."""
        with self.owner.lock:
            if self.deferred_outcome is None:
                self._deferred_step = step
                return
        step()

    def _settle(self, result: object, error: RpcError | None) -> bool:
        """Set `deferred_outcome`, and run the step that waits for it; return False if it is set."""
        with self.owner.lock:
            if self.deferred_outcome is not None:
                return False
            self.deferred_outcome = DeferredOutcome(result, error)
            step = self._deferred_step
            self._deferred_step = None
        if step is not None:
            step()
        return True

    # -- cancellation -------------------------------------------------------------------

    def cancel(self, error: RpcError) -> None:
        """Let the handler know that its call has ended. For the thread that has ended it."""
        self.cancelled = True
        if self.on_cancel is not None:
            self.on_cancel(self)
        self.scope.cancel(error)
        if (controller := self.controller) is not None:
            controller._run_cancel_hooks_()
        if self.stream is not None:
            self.stream._end_(error, drop=True)
        self._settle(None, None)

    def cancel_error(self) -> RpcError:
        """Return why a cancelled call has ended."""
        if self.expired_at_caller or monotonic_s() >= self.deadline_s - _EARLY_S:
            return RpcError.from_errno(Errno.TIMED_OUT, EXPIRED)
        return RpcError(StatusCode.CANCELLED, "the call was cancelled, or its connection closed")

    def in_place_of(self, exc: BaseException) -> BaseException:
        """Return why the task was cancelled instead of asyncio's CancelledError."""
        if self.cancelled and not isinstance(exc, Exception):
            return self.cancel_error()
        return exc


def running_call() -> ServerCall | None:
    """Return the call whose handler is the caller of this function; None outside of handlers."""
    scope = current_scope()
    call: ServerCall | None = None if scope is None else scope.call
    return call


def current_controller() -> ServerController:
    """Return the controller of the call that the current handler is serving.

    Raises:
        UsageError: the caller is not a handler, or its call has ended.
    """
    if (call := running_call()) is None:
        raise UsageError("current_controller() is for a handler, while it serves its call")
    return call.controller or call.new_controller()


def call_of(controller: ServerController) -> ServerCall:
    """Return the call of a controller, also after it has ended."""
    return cast(ServerCall, controlled_by(controller))


def _sendable(error: RpcError, fields: Mapping[Any, object]) -> RpcError:
    """Return the error without what cannot be sent: the caller waits for an answer.

    The handler was executed. If it failed with a number that means the contrary, as when it passes
    on the error of another server, the number is replaced: the client would repeat the call.
    """
    errno = error.errno
    code = error.code
    if code is StatusCode.OK or not 0 < errno <= _ERRNO_MAX:
        errno = Errno.INTERNAL
        code = StatusCode.INTERNAL
    cancelled = errno == Errno.CANCELLED and code is StatusCode.CANCELLED
    invites_repeat = errno in _REPEATABLE_ERRNOS or errno <= _SYSTEM_ERRNO_MAX
    if invites_repeat and not cancelled:
        errno = STATUS_ERRNO_BASE + code
    details = {
        key: value
        for key, value in fields.items()
        if isinstance(key, str) and isinstance(value, str)
    }
    kind = NotServedError if type(error) is NotServedError else RpcError  # No handler has run then.
    sendable = kind(code, str(error.text), errno=errno, details=details)
    sendable._reason_ = error._reason_
    sendable._grpc_code_ = error._grpc_code_
    return sendable
