"""Decide before which interceptors a server checks that its reply can be sent.

A transaction needs the error of a result that cannot be sent, but an interceptor that converts
results needs the result. A generator can be resumed with only one of the two, and both kinds behave
alike until then. Only their code tells them apart.
"""

from __future__ import annotations

import dis
import inspect
import logging
from collections.abc import Sequence
from functools import lru_cache, partial
from itertools import pairwise, takewhile
from types import CodeType
from typing import Any

from libevrpc.call.interception import Chain, Interceptor

log = logging.getLogger(__name__)

_UNCHECKED = (
    "interceptor %s ends before the reply is checked, so its call can still fail afterwards. Mark"
    " it with @libevrpc.converter if it converts results. Otherwise set edition = 0.4, in which it"
    " gets the error"
)
_DENIED = (
    "interceptor %s gets an error in place of a result that cannot be sent. If it is to convert"
    " such results, mark it with @libevrpc.converter"
)
_READS = frozenset({"LOAD_ATTR", "LOAD_METHOD"})
_WRITES = frozenset({"STORE_ATTR", "STORE_SUBSCR", "STORE_SLICE", "DELETE_ATTR", "DELETE_SUBSCR"})
_NO_NEXT = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACK")
"""How the names of the instructions begin after which the following one does not run."""


class CheckPoints:
    """What a server guesses of those of its interceptors that are not marked. Any thread.

    Attributes:
        indexes: of those that are resumed only after a check of the reply.
        observers: how many of the outermost ones are built in, and so never change a result.
    """

    def __init__(self, chain: Chain) -> None:
        unmarked = chain.interceptors[: chain.first_converter]
        self.indexes = _checked_indexes(unmarked)
        self.observers = len(list(takewhile(_is_built_in, unmarked)))
        # A name leaves these when it is logged, and only one thread can take it.
        self._unchecked = {
            index: _name_of(each) for index, each in enumerate(unmarked) if not _is_built_in(each)
        }
        self._denied = self._unchecked.copy()

    def log_unchecked(self, index: int) -> None:
        """Log once that an unmarked interceptor has ended before the check of a reply."""
        if name := self._unchecked.pop(index, ""):
            log.warning(_UNCHECKED, name)

    def log_denied(self, entered: Sequence[object]) -> None:
        """Log once for each of these unmarked interceptors that it is denied a result."""
        for index, each in enumerate(entered):
            if each is not None and (name := self._denied.pop(index, "")):
                log.warning(_DENIED, name)


def _name_of(interceptor: Any) -> str:
    while isinstance(interceptor, partial):
        interceptor = interceptor.func
    return str(getattr(interceptor, "__qualname__", type(interceptor).__qualname__))


def _is_built_in(interceptor: Interceptor) -> bool:
    is_ours = getattr(interceptor, "__module__", "") == "libevrpc.interceptors"
    return is_ours and not hasattr(interceptor, "__wrapped__")


def _checked_indexes(interceptors: Sequence[Interceptor]) -> frozenset[int]:
    points = set()
    for index, code in enumerate(map(_code_of, interceptors)):
        if code is not None and _assigns_response(code):
            break  # the inner ones must not fail a call that this one would repair
        if code is None or not _only_processes_response(code):
            points.add(index)
    return frozenset(points)


def _code_of(interceptor: Any) -> CodeType | None:
    while isinstance(interceptor := inspect.unwrap(interceptor), partial):
        interceptor = interceptor.func
    function = interceptor if inspect.isroutine(interceptor) else type(interceptor).__call__
    code = getattr(inspect.unwrap(function), "__code__", None)
    return code if type(code) is CodeType else None


@lru_cache(maxsize=256)
def _assigns_response(code: CodeType) -> bool:
    """Return True if the code assigns to `call.response`, or to a part of it, after a success."""
    responses = set()
    targets = set()
    for each in _after_yield(code):
        # The target `call.response.id` begins at the same place in the source as `call.response`.
        place = each.positions and (each.positions.lineno, each.positions.col_offset)
        if each.opname.endswith("_ATTR") and each.argval == "response":
            responses.add(place)
        if each.opname in _WRITES:
            targets.add(place)
    return not responses.isdisjoint(targets)


@lru_cache(maxsize=256)
def _only_processes_response(code: CodeType) -> bool:
    """Return True for code without `try` or `with` that reads the response or passes `call` on."""
    if any(each.opname == "PUSH_EXC_INFO" for each in dis.get_instructions(code)):
        return False
    parameters = set(code.co_varnames[: code.co_argcount])
    for each, following in pairwise(_after_yield(code)):
        if "LOAD_FAST" in each.opname or each.opname == "LOAD_DEREF":
            # Since Python 3.13, one instruction may load two variables.
            names = list(each.argval) if isinstance(each.argval, tuple) else [each.argval]
            if following.opname in _READS | _WRITES and following.argval != "response":
                names.pop()
            if parameters.intersection(names):
                return True
    return False


def _after_yield(code: CodeType) -> list[dis.Instruction]:
    """Return the instructions that can follow a `yield` while no exception is raised, in order."""
    listed = list(dis.get_instructions(code))
    unvisited = {each.offset: index for index, each in enumerate(listed)}
    # The low bits of RESUME's argument are 1 after `yield`, and 2 after `yield from`; see `dis`.
    left = [each.offset for each in listed if each.opname == "RESUME" and each.argval & 3 in (1, 2)]
    while left:
        if (index := unvisited.pop(left.pop(), None)) is not None:
            each = listed[index]
            if each.opcode in dis.hasjrel:
                left.append(each.argval)
            if not each.opname.startswith(_NO_NEXT):
                left.append(listed[index + 1].offset)
    return [each for each in listed if each.offset not in unvisited]
