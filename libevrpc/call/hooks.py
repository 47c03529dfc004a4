"""Marks for the methods of a served object that run when a process starts or stops serving."""

import inspect
from collections.abc import Callable
from typing import Any

from libevrpc.errors import UsageError

_MARK = "__evrpc_hook__"


def on_start[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a service's method to run in each server process before it starts serving.

    The method may be plain or async. Clients cannot call it.
    """
    return _marked(method, "start")


def on_stop[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a service's method to run in each server process after its last call.

    The method may be plain or async. Clients cannot call it.
    """
    return _marked(method, "stop")


def lifespan[Method: Callable[..., Any]](method: Method) -> Method:
    """Mark a service's method to be entered before each process serves, and left after that.

    The method is a generator that yields once, or returns a context manager. It may be plain or
    async, and clients cannot call it.
    """
    return _marked(method, "lifespan")


def _marked[Method: Callable[..., Any]](method: Method, kind: str) -> Method:
    if getattr(method, _MARK, kind) != kind:
        raise UsageError(
            f"{getattr(method, '__name__', method)} cannot be both hooks: write two methods"
        )
    setattr(method, _MARK, kind)
    return method


def hook_kind(owner: object, name: str) -> str:
    """Return "start", "stop" or "lifespan" if an attribute is a hook, else an empty text.

    A method that overrides a hook is one too: otherwise it would be served to every caller.
    """
    classes = (owner if isinstance(owner, type) else type(owner)).__mro__
    for each in (owner, *classes):
        found = getattr(each, "__dict__", {}).get(name)
        if found is None or each is object:  # neither can have a mark, and looking for one is slow
            continue
        for marked in (found, _wrapped(found)):
            if kind := inspect.getattr_static(marked, _MARK, ""):
                return str(kind)
    return ""


def _wrapped(found: Any) -> object:
    # Not `isinstance`, which would make a lazy proxy load its object.
    is_wrapper = issubclass(type(found), staticmethod | classmethod)
    return found.__func__ if is_wrapper else None
