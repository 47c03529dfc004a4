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
from libevrpc.server.calls.reply_checks import ReplyChecks, is_built_in

log = logging.getLogger(__name__)

_UNCHECKED = (
    "interceptor %s ends before the reply is checked, so its call can still fail afterwards. Mark"
    " it with @libevrpc.converter if it converts results. Otherwise set edition = 0.4, in which it"
    " gets the error"
)
_READS = frozenset({"LOAD_ATTR", "LOAD_METHOD"})
_WRITES = frozenset({"STORE_ATTR", "STORE_SUBSCR", "STORE_SLICE", "DELETE_ATTR", "DELETE_SUBSCR"})
_NO_NEXT = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACK")
"""How the names of the instructions begin after which the following one does not run."""


class CheckPoints(ReplyChecks):
    """What a server guesses of those of its interceptors that are not marked. Any thread.

    Attributes:
        observers: how many of the outermost ones are built in, and so never change a result.
    """

    def __init__(self, chain: Chain) -> None:
        unmarked = chain.interceptors[: chain.first_converter]
        super().__init__(chain, _checked_indexes(unmarked))
        self.observers = len(list(takewhile(is_built_in, unmarked)))
        self._unchecked = self.names.copy()

    def note_unchecked(self, index: int) -> None:
        """See `ReplyChecks`. The log names an unmarked interceptor once."""
        if name := self._unchecked.pop(index, ""):
            log.warning(_UNCHECKED, name)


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
            # One instruction may load two variables.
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
