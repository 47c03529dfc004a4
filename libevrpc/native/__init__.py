"""The optional data plane: types in C that replace their Python counterparts.

A class that is marked `replaceable` is the reference. The C type of the same name has the same
attributes and methods and owns its state. Both are base classes: what is not needed for each call
is a method of the Python subclass, and so is written once.

Without the GIL, the extension has only the codecs of frames and headers; native.h says why.

A function that is marked `accelerated` has a C twin for its common case, which passes all others to
Python. It saves calls of Python functions, which are expensive when a context switch has left the
CPU's caches cold. A twin stays only if it saves 5 % of some realistic call. Measure one call
at a time, and concurrent calls too.

The C code reads no attribute that is private to one module, and decides nothing about errors or
retries. If memory runs out during a read or a reply, only that connection ends. `make test-plane`
compares the two implementations.
"""

import os
import threading
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from types import ModuleType
from typing import Any, cast

from libevrpc.gil import IS_FREE_THREADED
from libevrpc.system import system


def _load() -> tuple[ModuleType | None, str]:
    if os.environ.get("LIBEVRPC_PURE", "").strip().lower() not in ("", "0", "false", "no", "off"):
        return None, "Python, by LIBEVRPC_PURE"
    if not system.is_linux:
        return None, "Python, since the extension needs Linux"
    parts = "C for frames and headers" if IS_FREE_THREADED else "C"
    try:
        return import_module("libevrpc.native._native"), parts
    except ModuleNotFoundError:
        return None, "Python; for C, install again with a C compiler and Python's headers"
    except ImportError as error:
        return None, f"Python, since C cannot be loaded: {error}"


_module, DESCRIPTION = _load()
IN_USE = _module is not None
Lock: Callable[[], threading.Lock] = getattr(_module, "Lock", threading.Lock)
"""Makes a lock that each call takes. It has no time-outs."""


def replaceable[Class: type](reference: Class) -> Class:
    """Return the C type with the name of this class, or the class if C is not in use for it."""
    if _module is None or (IS_FREE_THREADED and not hasattr(_module, reference.__name__)):
        return reference
    return cast(Class, getattr(_module, reference.__name__))


def accelerated[Function: Callable[..., Any]](reference: Function) -> Function:
    """Put the C function of the same name before a function, which gets all that C leaves."""
    if _module is None:
        return reference
    try:
        in_c = _module.accelerate(reference.__qualname__, reference)
    except LookupError:
        if IS_FREE_THREADED:
            return reference
        raise
    return cast(Function, wraps(reference)(in_c))


def replace_time(
    clock: Callable[[], float] | None, wait_readable: Callable[[int, float], object] | None
) -> None:
    """Make C read this clock and wait for descriptors by this function; None restores the system's.

    Tests in virtual time need this, because they cannot patch C.
    """
    if _module is not None:
        _module.replace_time(clock, wait_readable)
