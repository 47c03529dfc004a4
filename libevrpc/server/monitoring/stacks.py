"""Read where threads and tasks are: functions, file names and lines, never source or values.

Without the GIL, reading a frame that another thread may be running can crash the interpreter
(python/cpython#152355). Threads are then read by `faulthandler`, which stops them meanwhile, and
coroutines on the thread of their loop.
"""

import faulthandler
import gc
import inspect
import os
import re
import sys
import threading
from collections.abc import Collection, Iterable, Iterator
from itertools import dropwhile
from traceback import walk_tb
from types import FrameType
from typing import NamedTuple

from libevrpc import gil
from libevrpc.system import system

FRAMES_MAX = 30
"""Of one stack, the innermost ones."""
_FRAMEWORKS = "libevrpc", "threading", "asyncio", "uvloop"
_LIBRARIES = os.path.dirname(os.__file__), "site-packages", "dist-packages"
# The format is that of Python/traceback.c, which writes at most 100 threads and 100 frames of each.
_DUMPED_THREAD = re.compile(r"^Thread 0x(\w+).*\n((?:  .*\n)*)", re.MULTILINE)
_DUMPED_FRAME = re.compile(r'  File "(.*)", line (\S+) in (.*)')
_ESCAPE = re.compile(r"\\(?:x[89a-f][0-9a-f]|u[0-9a-f]{4}|U[0-9a-f]{8})")

Stack = tuple[str, ...]
"""The frames as `function (folder/file.py:LINE)`, the innermost first."""


class _Place(NamedTuple):
    function: str
    file: str
    line: object
    is_framework: bool


class Raised(NamedTuple):
    """The class and the stack of an exception.

    Attributes:
        place: its innermost frame that is not in an installed library, or else the innermost one.
    """

    name: str = ""
    place: str = ""
    stack: Stack = ()

    @classmethod
    def of(cls, error: BaseException) -> Raised:
        """Read an exception. A group stands for its first member, which has the failing line."""
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        places = [_place_of(each)._replace(line=at) for each, at in walk_tb(error.__traceback__)]
        outer = [each for each in places if not each.is_framework] or places
        own = [e for e in outer if not any(library in e.file for library in _LIBRARIES)] or outer
        return cls(type(error).__name__, "".join(map(_line_of, own[-1:])), _shown(places))


def thread_stacks(threads: Collection[int]) -> dict[int, Stack]:
    """Return the stacks of other threads, by their ids. One that cannot be read is left out."""
    if not threads:
        return {}
    if not gil.is_enabled():
        return _dumped_stacks(threads)
    frames = sys._current_frames()  # noqa: SLF001 - it is documented
    # A cycle with this frame would keep the locals of all handlers alive.
    del frames[threading.get_ident()]
    return {each: _stack_from(frames[each]) for each in threads if each in frames}


def has_thread_in_debugger() -> bool:
    """Return True if another thread waits in pdb, or in any debugger that is built on `bdb`."""
    if "bdb" not in sys.modules:
        return False
    stacks = thread_stacks([each.ident or 0 for each in threading.enumerate()])
    return any(f"{os.sep}bdb.py:" in line for stack in stacks.values() for line in stack)


def _stack_from(innermost: FrameType | None) -> Stack:
    places = []
    while innermost is not None:
        places.append(_place_of(innermost))
        innermost = innermost.f_back
    return _shown(places[::-1])


def _dumped_stacks(threads: Collection[int]) -> dict[int, Stack]:
    try:
        with system.nameless_file() as file:  # A full pipe would block while all threads stand.
            faulthandler.dump_traceback(file.fileno())
            file.seek(0)
            dump = file.read().decode(errors="replace").replace("\r\n", "\n")
    except OSError:  # The process has no descriptor left, or no folder that it may write to.
        return {}
    files = (getattr(sys.modules.get(name), "__file__", None) for name in _FRAMEWORKS)
    frameworks = tuple(file.removesuffix("__init__.py") for file in files if file)
    stacks = {}
    for thread, lines in _DUMPED_THREAD.findall(dump):
        if int(thread, 16) in threads:
            frames = _DUMPED_FRAME.findall(_ESCAPE.sub(_unescaped, lines))[::-1]
            places = [_Place(name, at, n, at.startswith(frameworks)) for at, n, name in frames]
            stacks[int(thread, 16)] = _shown(places)
    return stacks


def _unescaped(escape: re.Match[str]) -> str:
    return escape[0].encode().decode("unicode_escape", "replace")


def awaiting_stack(coroutine: object) -> Stack:
    """Return the stack of a suspended coroutine. `Task.get_stack` has only its outermost frame."""
    return _shown(list(map(_place_of, _awaiting_frames(coroutine))))


def _awaiting_frames(awaited: object) -> Iterator[FrameType]:
    while awaited is not None:
        frame = None
        if inspect.iscoroutine(awaited):
            frame, awaited = awaited.cr_frame, awaited.cr_await
        elif inspect.isasyncgen(awaited):
            frame, awaited = awaited.ag_frame, awaited.ag_await
        elif inspect.isgenerator(awaited):
            frame, awaited = awaited.gi_frame, awaited.gi_yieldfrom
        else:  # The step of an async generator has no attribute that leads to its generator.
            awaited = next(filter(inspect.isasyncgen, gc.get_referents(awaited)), None)
        if frame is not None:
            yield frame


def _place_of(frame: FrameType) -> _Place:
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    code = frame.f_code
    return _Place(code.co_qualname, code.co_filename, frame.f_lineno, package in _FRAMEWORKS)


def _shown(outermost_first: list[_Place]) -> Stack:
    """Return the frames from the program's first one on, or all if it has none."""
    places = list(dropwhile(lambda each: each.is_framework, outermost_first)) or outermost_first
    return tuple(map(_line_of, _without_inner_steps(places)))[::-1][:FRAMES_MAX]


def _without_inner_steps(places: Iterable[_Place]) -> Iterator[_Place]:
    """Yield the frames, but of each call into a framework only the first, which names the wait."""
    was_framework = False
    is_in_program = False
    for place in places:
        is_in_program |= not place.is_framework
        if not (is_in_program and place.is_framework and was_framework):
            yield place
        was_framework = place.is_framework


def _line_of(place: _Place) -> str:
    folder, file = os.path.split(place.file)
    return f"{place.function} ({os.path.join(os.path.basename(folder), file)}:{place.line})"
