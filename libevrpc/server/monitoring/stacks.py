"""Read where threads and tasks are: functions, file names and lines, never source or values."""

from __future__ import annotations

import gc
import inspect
import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from itertools import dropwhile
from threading import get_ident
from types import FrameType

FRAMES_MAX = 30
"""Of one stack, the innermost ones."""
_FRAMEWORKS = "libevrpc", "threading", "asyncio", "uvloop"

Stack = tuple[str, ...]
"""The frames as `function (folder/file.py:LINE)`, the innermost first."""


def thread_frames() -> Mapping[int, FrameType]:
    """Return the innermost frame of each other thread, by its id."""
    frames = sys._current_frames()  # noqa: SLF001 - it is documented
    del frames[get_ident()]  # a cycle with the caller would keep the locals of all handlers alive
    return frames


def thread_stack(innermost: FrameType | None) -> Stack:
    """Return the stack of a thread."""
    frames = []
    while innermost is not None:
        frames.append(innermost)
        innermost = innermost.f_back
    return _shown(frames[::-1])


def awaiting_stack(coroutine: object) -> Stack:
    """Return the stack of a suspended coroutine. `Task.get_stack` has only its outermost frame."""
    return _shown(list(_awaiting_frames(coroutine)))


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


def _shown(outermost_first: list[FrameType]) -> Stack:
    """Return the frames from the program's first one on, or all if it has none."""
    frames = list(dropwhile(_is_framework, outermost_first)) or outermost_first
    return tuple(map(_line_of, _without_inner_steps(frames)))[::-1][:FRAMES_MAX]


def _is_framework(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in _FRAMEWORKS


def _without_inner_steps(frames: Iterable[FrameType]) -> Iterator[FrameType]:
    """Yield the frames, but of each call into a framework only the first, which names the wait."""
    was_framework = False
    is_in_program = False
    for frame in frames:
        is_framework = _is_framework(frame)
        is_in_program |= not is_framework
        if not (is_in_program and is_framework and was_framework):
            yield frame
        was_framework = is_framework


def _line_of(frame: FrameType) -> str:
    folder, file = os.path.split(frame.f_code.co_filename)
    name = os.path.join(os.path.basename(folder), file)
    return f"{frame.f_code.co_qualname} ({name}:{frame.f_lineno})"
