"""`Hooks`: what a program runs in each process before that serves, and after its last call."""

from __future__ import annotations

import contextlib
import contextvars
import inspect
import threading
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from typing import NamedTuple

from libevrpc.call.hooks import hook_kind
from libevrpc.encoding.hints import signature_of
from libevrpc.errors import UsageError
from libevrpc.observe.failures import get_logger
from libevrpc.server.waiting import InterruptibleEvent, wait_until

log = get_logger(__name__)

Hook = Callable[[], object]
"""A function or a coroutine function without parameters."""
WaitFor = Callable[[Awaitable[object], Callable[[], object]], object]
"""See `ServerThreads.wait_for`."""
_LATE_START_S = 5.0
"""How long a stop waits for a start hook that runs on another thread, to stop its object too."""

IN_STOP_HOOK: contextvars.ContextVar[object] = contextvars.ContextVar("libevrpc_hook", default=None)
"""The `Hooks` whose stop hook runs in this context."""


class StartInterrupted(KeyboardInterrupt):
    """Ends the start hooks after the signal that stops the server; asyncio passes it on."""


class HookOwner(NamedTuple):
    """The server or a served object, with its hooks."""

    target: object
    starts: list[Hook]
    stops: list[Hook]


class Hooks:
    """The hooks of a server and of its objects. Thread-safe.

    Owners start in the order in which they were added, and stop in the reverse one. Only an owner
    whose start hooks have all returned is stopped.

    Attributes:
        have_run: a start hook was called, or a stop hook is due.
        interrupted: `interrupt` was called.
        abandoned: once it is set, no stop hook is begun or waited for.

    Raises:
        UsageError: a hook is no function without parameters.
    """

    def __init__(self, on_start: Hook | None, on_stop: Hook | None) -> None:
        starts, stops = ([each] if each is not None else [] for each in (on_start, on_stop))
        self._waiting = [_checked(HookOwner(None, starts, stops))]
        self._started: list[HookOwner] = []
        self._running: list[HookOwner] = []  # their start hooks
        self._changed = threading.Condition()
        self._stopped = False
        self._in_hook = False
        self.interrupted = False
        self.have_run = False
        self.abandoned = InterruptibleEvent()

    @staticmethod
    def of(target: object) -> HookOwner | None:
        """Return the hooks of an object; None if it has none."""
        classes = reversed(type(target).__mro__)
        spaces = [getattr(each, "__dict__", {}) for each in (*classes, target)]
        names = dict.fromkeys(name for each in spaces for name in each)
        kinds = {name: kind for name in names if (kind := hook_kind(target, name))}
        starts = [getattr(target, name) for name, kind in kinds.items() if kind == "start"]
        stops = [getattr(target, name) for name, kind in kinds.items() if kind == "stop"]
        return _checked(HookOwner(target, starts, stops)) if kinds else None

    @property
    def has_stop_hooks(self) -> bool:
        """True if an owner that waits for the start has one."""
        return any(each.stops for each in self._waiting)

    def add(self, owner: HookOwner) -> None:
        """Add what `of` has returned; the next `start` starts it."""
        self._waiting.append(owner)

    def start(self, wait_for: WaitFor, only: HookOwner | None = None) -> None:
        """Run the start hooks that wait, or those of one owner; raise what one of them raises.

        Raises:
            UsageError: the server was stopped meanwhile.
        """
        with contextlib.closing(self._starting(self._waiting if only is None else [only])) as steps:
            for result in steps:
                wait_for(result, self._check_interrupted if only is None else bool)

    async def start_async(self) -> None:
        """Do `start` on the running loop."""
        with contextlib.closing(self._starting(self._waiting)) as steps:
            for result in steps:
                await result

    def _starting(self, owners: list[HookOwner]) -> Generator[Awaitable[object], None, None]:
        while owners and not self._stopped:
            with self._changed:
                owner = owners.pop(0)
                if any(each.target is owner.target for each in (*self._running, *self._started)):
                    continue  # it is served under several names
                self._running.append(owner)
                self.have_run |= bool(owner.starts or owner.stops)
            try:
                for hook in owner.starts:
                    if inspect.isawaitable(
                        result := self._call(hook) if owners is self._waiting else hook()
                    ):
                        yield result
                self._started.append(owner)
            finally:
                with self._changed:
                    self._running = [each for each in self._running if each is not owner]
                    self._changed.notify_all()
        if self._stopped:
            raise UsageError("the server was stopped while its start hooks ran")

    def _call(self, hook: Hook) -> object:
        """Call a hook of the server's start; those of an object that is added later go on."""
        try:
            self._in_hook = True
            self._check_interrupted()
            return hook()
        finally:
            self._in_hook = False

    def _check_interrupted(self) -> None:
        if self.interrupted:
            raise StartInterrupted

    def interrupt(self, again: bool = False) -> None:
        """End the start hooks; `again`, also one that has ignored that. For a signal handler.

        It raises only into a hook's own code. Anywhere else, the exception could leave one of our
        locks held or a stop half done.
        """
        first = not self.interrupted
        self.interrupted = True
        if (first or again) and self._in_hook:
            raise StartInterrupted

    def stop(self, wait_for: WaitFor) -> None:
        """Run the stop hooks, and log their exceptions. Once."""
        with self._changed:
            self._stopped = True
            self._changed.wait_for(lambda: not self._running, _LATE_START_S)
            left = [hook for each in self._started for hook in each.stops]
            late = [hook for each in self._running for hook in each.stops]

        def run() -> None:
            IN_STOP_HOOK.set(self)
            while left and not self.abandoned.is_set():
                try:
                    if inspect.isawaitable(result := left[-1]()):
                        wait_for(result, bool)
                except BaseException:  # the other hooks must run all the same
                    log.exception("stop hook failed hook=%s", _name_of(left[-1]))
                left.pop()

        if left:
            self._run_aside(partial(contextvars.copy_context().run, run))
        if left or late:
            log.warning("stop hooks are not finished: %s", ", ".join(map(_name_of, left + late)))

    def _run_aside(self, work: Callable[[], None]) -> None:
        """Do work on a thread of its own, so that the wait for it can be `abandoned`."""
        done = InterruptibleEvent()

        def run() -> None:
            try:
                work()
            finally:
                done.set()

        thread = threading.Thread(target=run, name="libevrpc-hooks", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # Python 3.12 starts no thread in an exit function
            work()
            return
        wait_until(lambda: done.is_set() or self.abandoned.is_set(), [done, self.abandoned])
        if done.is_set():
            thread.join()


def _checked(owner: HookOwner) -> HookOwner:
    for hook in (*owner.starts, *owner.stops):
        try:
            if inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook):
                raise TypeError("it yields; write a start hook and a stop hook")
            signature_of(hook).bind()
        except TypeError as exc:
            text = f"the hook {_name_of(hook)} must be a function without parameters: {exc}"
            raise UsageError(text) from None
        except ValueError:  # a builtin that hides its signature
            continue
    return owner


def _name_of(hook: Hook) -> str:
    return str(getattr(hook, "__qualname__", hook))
