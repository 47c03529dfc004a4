"""`Hooks`: what a program runs in each process before that serves, and after its last call."""

from __future__ import annotations

import contextvars
import inspect
import threading
from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple

from libevrpc.call.hooks import hook_kind
from libevrpc.errors import UsageError
from libevrpc.observe.failures import get_logger

log = get_logger(__name__)

Hook = Callable[[], object]
"""A function or a coroutine function without parameters."""
WaitFor = Callable[[Awaitable[object]], object]
"""Awaits something on the loop of the async handlers."""
_CHECK_S = 0.1


class _Owner(NamedTuple):
    """The server or a served object, with its hooks."""

    target: object
    starts: list[Hook]
    stops: list[Hook]


class Hooks:
    """The hooks of a server and of its objects. Thread-safe.

    Owners start in the order in which they were added, and stop in the reverse one. Only an owner
    whose start hooks have all returned is stopped.

    Raises:
        UsageError: a hook is no function without parameters.
    """

    def __init__(self, on_start: Hook | None, on_stop: Hook | None) -> None:
        starts, stops = ([each] if each is not None else [] for each in (on_start, on_stop))
        self._waiting = [_checked(_Owner(None, starts, stops))]
        self._started: list[_Owner] = []
        self.have_run = False
        """A start hook was called, or a stop hook is due."""

    def of(self, target: object) -> _Owner | None:
        """Return the hooks of an object; None if it has none, or they were added before."""
        if any(each.target is target for each in (*self._waiting, *self._started)):
            return None
        classes = reversed(type(target).__mro__)
        spaces = [getattr(each, "__dict__", {}) for each in (*classes, target)]
        names = dict.fromkeys(name for each in spaces for name in each)
        kinds = {name: kind for name in names if (kind := hook_kind(target, name))}
        starts = [getattr(target, name) for name, kind in kinds.items() if kind == "start"]
        stops = [getattr(target, name) for name, kind in kinds.items() if kind == "stop"]
        return _checked(_Owner(target, starts, stops)) if kinds else None

    def add(self, owner: _Owner) -> None:
        """Add what `of` has returned; the next `start` starts it."""
        self._waiting.append(owner)

    def start(self, wait_for: WaitFor, only: _Owner | None = None) -> None:
        """Run the start hooks that wait, or those of one owner; raise what one of them raises."""
        for result in self._starting(self._waiting if only is None else [only]):
            wait_for(result)

    async def start_async(self) -> None:
        """Do `start` on the running loop."""
        for result in self._starting(self._waiting):
            await result

    def _starting(self, owners: list[_Owner]) -> Iterator[Awaitable[object]]:
        while owners:  # a hook may add further objects
            owner = owners.pop(0)
            self.have_run |= bool(owner.starts or owner.stops)
            for hook in owner.starts:
                if inspect.isawaitable(result := hook()):
                    yield result
            self._started.append(owner)

    def stop(self, wait_for: WaitFor, hurry: threading.Event) -> None:
        """Run the stop hooks, and log their exceptions. Once `hurry` is set, none is waited for."""
        hooks = [hook for each in self._started for hook in each.stops][::-1]
        self._started = []

        def run() -> None:
            for hook in hooks:
                try:
                    if inspect.isawaitable(result := hook()):
                        wait_for(result)
                except BaseException:  # the other hooks must run all the same
                    log.exception("stop hook failed hook=%s", _name_of(hook))

        if hooks and not hurry.is_set():
            context = contextvars.copy_context()
            thread = threading.Thread(target=context.run, args=[run], name="libevrpc-hooks")
            thread.daemon = True
            thread.start()
            while thread.is_alive() and not hurry.is_set():
                thread.join(_CHECK_S)


def _checked(owner: _Owner) -> _Owner:
    for hook in (*owner.starts, *owner.stops):
        try:
            if inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook):
                raise TypeError("it yields; write a start hook and a stop hook")
            inspect.signature(hook).bind()
        except TypeError as exc:
            text = f"the hook {_name_of(hook)} must be a function without parameters: {exc}"
            raise UsageError(text) from None
        except ValueError:  # a builtin that hides its signature
            continue
    return owner


def _name_of(hook: Hook) -> str:
    return str(getattr(hook, "__qualname__", hook))
