"""`Hooks`: what a program runs in each process before that serves, and after its last call."""

import contextlib
import contextvars
import inspect
import threading
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from typing import TYPE_CHECKING

from libevrpc.errors import UsageError
from libevrpc.observe.failures import get_logger
from libevrpc.server.hook_owner import IN_STOP_HOOK, Hook, HookOwner
from libevrpc.server.slow_start import StartWatch
from libevrpc.server.waiting import InterruptibleEvent, wait_until

if TYPE_CHECKING:
    import asyncio

log = get_logger(__name__)

GetLoop = Callable[[], "asyncio.AbstractEventLoop"]
"""See `ServerThreads.loop_to_wait_for`."""
_Steps = Generator[tuple[HookOwner, Awaitable[object]]]
_LATE_START_S = 5.0
"""How long a stop waits for a start hook that runs on another thread, to stop its object too."""


class StartInterrupted(KeyboardInterrupt):
    """Ends the start hooks after the signal that stops the server; asyncio passes it on."""


class Hooks:
    """The hooks of a server and of its objects. Thread-safe.

    Owners start in the order in which they were added, and stop in the reverse one. Only an owner
    whose start hooks have all returned is stopped.

    Attributes:
        have_run: a start hook was called, or a stop hook is due.
        interrupted: `interrupt` was called.
        abandoned: once it is set, no stop hook is begun or waited for.
        watch: logs a slow start of the server.
        on_early_end: see `HookOwner`.
    """

    def __init__(self, owners: list[HookOwner]) -> None:
        self._waiting = owners
        self._started: list[HookOwner] = []
        self._running: list[HookOwner] = []  # their start hooks
        self._changed = threading.Condition()
        self._stopped = False
        self._in_hook = False
        self.interrupted = False
        self.have_run = False
        self.abandoned = InterruptibleEvent()
        self.watch = StartWatch()
        self.on_early_end: Callable[[str], object] = bool

    @property
    def has_stop_hooks(self) -> bool:
        """True if an owner that waits for the start has one."""
        return any(each.stops for each in self._waiting)

    def add(self, owners: list[HookOwner]) -> None:
        """Add the owners of an object's hooks; the next `start` starts them."""
        self._waiting += owners

    def start(self, get_loop: GetLoop, only: list[HookOwner] | None = None) -> None:
        """Run the start hooks that wait, or `only` these; raise what one of them raises.

        Raises:
            UsageError: the server was stopped meanwhile.
        """
        owners = self._waiting if only is None else only
        check = self._check_interrupted if only is None else bool
        with contextlib.closing(self._starting(owners, on_this_loop=False)) as steps:
            for owner, result in steps:
                owner.task_on(get_loop()).wait_for(result, check)

    async def start_async(self) -> None:
        """Do `start` on the running loop."""
        import asyncio

        with contextlib.closing(self._starting(self._waiting, on_this_loop=True)) as steps:
            for owner, result in steps:
                await owner.task_on(asyncio.get_running_loop()).run(result)

    def _starting(self, owners: list[HookOwner], on_this_loop: bool) -> _Steps:
        watch = self.watch if owners is self._waiting else StartWatch()
        while owners and not self._stopped:
            with self._changed:
                owner = owners.pop(0)
                if any(each.key == owner.key for each in (*self._running, *self._started)):
                    continue  # it is served under several names
                self._running.append(owner)
                self.have_run = True
            try:
                owner.on_early_end = self.on_early_end
                owner.inherit_variables()
                for hook in owner.starts:
                    with watch.step(f"the hook {owner.name_of(hook)} has not returned"):
                        yield from self._steps(owner, hook, owners is self._waiting, on_this_loop)
                self._started.append(owner)
            finally:
                if not (owner.stops and owner in self._started):
                    owner.close()
                with self._changed:
                    self._running.remove(owner)
                    self._changed.notify_all()
        if self._stopped:
            raise UsageError("the server was stopped while its start hooks ran")

    def _steps(
        self, owner: HookOwner, hook: Hook, is_interruptible: bool, on_this_loop: bool
    ) -> _Steps:
        """Call a start hook, and yield what to await if it is async."""
        with owner.sharing_variables():
            result = owner.call(partial(self._call, hook) if is_interruptible else hook)
        if inspect.isawaitable(result):
            shares = on_this_loop or owner.shares_variables
            with owner.sharing_variables() if shares else contextlib.nullcontext():
                try:
                    yield owner, result
                except GeneratorExit:  # It has failed, or could not be awaited.
                    _close_unless_begun(result)
                    raise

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

    def stop(self, get_loop: GetLoop) -> None:
        """Run the stop hooks, and log their exceptions. Once."""
        with self._changed:
            self._stopped = True
            self._changed.wait_for(lambda: not self._running, _LATE_START_S)
            left = [(each, hook) for each in self._started for hook in each.stops]
            late = [(each, hook) for each in self._running for hook in each.stops]

        def run() -> None:
            IN_STOP_HOOK.set(self)
            for owner in self._started:
                owner.begin_stop()
            while left and not self.abandoned.is_set():
                owner, hook = left[-1]
                _run_stop_hook(owner, hook, get_loop)
                left.pop()
                if left and left[-1][0] is not owner:
                    owner.close()

        if left:
            self._run_aside(partial(contextvars.copy_context().run, run))
        for owner in self._started:
            owner.close()
        if names := [owner.name_of(hook) for owner, hook in left + late]:
            log.warning("stop hooks are not finished: %s", ", ".join(names))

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
        except RuntimeError:  # The system has no thread left, or Python is about to exit.
            work()
            return
        wait_until(lambda: done.is_set() or self.abandoned.is_set(), [done, self.abandoned])
        if done.is_set():
            thread.join()


def _run_stop_hook(owner: HookOwner, hook: Hook, get_loop: GetLoop) -> None:
    """Run a stop hook to its end, and log its exception."""
    result = None
    try:
        if inspect.isawaitable(result := owner.call(hook)):
            owner.task_on(get_loop()).wait_for(result, bool)
    except BaseException:  # the other hooks must run all the same
        log.exception("stop hook failed hook=%s", owner.name_of(hook))
        _close_unless_begun(result)


def _close_unless_begun(result: object) -> None:
    """Close a coroutine that will never run, or Python would warn that it was never awaited."""
    if inspect.iscoroutine(result) and inspect.getcoroutinestate(result) == inspect.CORO_CREATED:
        result.close()
