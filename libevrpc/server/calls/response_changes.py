"""Find out whether interceptors change a response, which decides when it is encoded."""

from __future__ import annotations

import dis
import inspect
from collections import deque
from collections.abc import Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from itertools import chain
from operator import is_
from pathlib import PurePath
from types import CodeType, EllipsisType, NoneType, SimpleNamespace
from typing import Any

_WRITES = frozenset({"STORE_ATTR", "STORE_SUBSCR", "STORE_SLICE", "DELETE_ATTR", "DELETE_SUBSCR"})
_NO_NEXT = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACK")
"""How the names of the instructions begin after which the following one does not run."""
_UNSET = ...
_ATOMS = (
    str, int, float, NoneType, bytes, date, time, timedelta, Decimal, Enum, PurePath, type,
    EllipsisType,
)  # fmt: skip
_COLLECTIONS = (list, tuple, set, frozenset, dict, deque)
_PYDANTIC_DATA = ("__pydantic_extra__", "__pydantic_fields_set__")


def assigns_response(interceptor: Any) -> bool:
    """Return True if an interceptor assigns to `call.response`, or to a part, after a success.

    Such an interceptor may make a response of a result that could not be sent as it is. That must
    be known before it is resumed, because a generator gets either the result or the error.
    """
    while isinstance(interceptor := inspect.unwrap(interceptor), partial):
        interceptor = interceptor.func
    function = interceptor if inspect.isroutine(interceptor) else type(interceptor).__call__
    code = getattr(inspect.unwrap(function), "__code__", None)
    return type(code) is CodeType and _assigns_response(code)


@lru_cache(maxsize=256)
def _assigns_response(code: CodeType) -> bool:
    # The target `call.response.id` begins at the same place in the source as `call.response`.
    responses, targets = set(), set()
    for each in _after_yield(code):
        place = each.positions and (each.positions.lineno, each.positions.col_offset)
        if each.opname.endswith("_ATTR") and each.argval == "response":
            responses.add(place)
        if each.opname in _WRITES:
            targets.add(place)
    return not responses.isdisjoint(targets)


def _after_yield(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the instructions that can follow a `yield` while no exception is raised."""
    listed = list(dis.get_instructions(code))
    unvisited = {each.offset: index for index, each in enumerate(listed)}
    # The low bits of RESUME's argument are 1 after `yield`, and 2 after `yield from`; see `dis`.
    left = [each.offset for each in listed if each.opname == "RESUME" and each.argval & 3 in (1, 2)]
    while left:
        if (index := unvisited.pop(left.pop(), None)) is not None:
            yield (each := listed[index])
            if each.opcode in dis.hasjrel:
                left.append(each.argval)
            if not each.opname.startswith(_NO_NEXT):
                left.append(listed[index + 1].offset)


class Snapshot:
    """The objects that a value consists of, to find a later change in place.

    Encoding the value again would not do: that finds its iterators exhausted, and fails for an ORM
    row whose session has been closed.

    Attributes:
        parts: the objects, which are compared by identity.
        layout: the lengths of the collections, and the names of the attributes.
        is_complete: no part has state that is hidden, as an array's is.
        has_iterator: the value is or contains an iterator.
    """

    def __init__(self, value: object) -> None:
        self.parts: list[object] = []
        self.layout: list[int | str] = []
        self.is_complete, self.has_iterator = True, False
        # The objects of one class are read together, which keeps the work for each row small.
        columns, visited = [[value]], set[int]()
        for column in columns:
            self.parts += column
            for kind in dict.fromkeys(map(type, column)):
                if not issubclass(kind, _ATOMS):
                    found = {id(each): each for each in column if type(each) is kind}
                    if group := [each for key, each in found.items() if key not in visited]:
                        visited.update(found)
                        columns += self._columns_in(kind, group)

    def matches(self, value: object) -> bool:
        """Return True if the value is known to be as it was."""
        if not self.is_complete:
            return False
        now = Snapshot(value)
        return (
            now.is_complete and now.layout == self.layout and all(map(is_, now.parts, self.parts))
        )

    def _columns_in(self, kind: type, group: list[Any]) -> Iterator[list[Any]]:
        if hasattr(kind, "__next__"):
            self.has_iterator = True
            return
        if (slots := _slots_of(kind)) is None:
            self.is_complete = False
            return
        if issubclass(kind, _COLLECTIONS):
            self.layout += map(len, group)
            yield list(chain.from_iterable(group))
        if issubclass(kind, dict):
            yield list(chain.from_iterable(map(dict.values, group)))
        columns = {name: [getattr(each, name, _UNSET) for each in group] for name in slots}
        held = list(map(vars, group)) if kind.__dictoffset__ else []
        for name in dict.fromkeys(chain.from_iterable(held)):
            columns[name] = [each.get(name, _UNSET) for each in held]
        self.layout += columns
        for name, column in columns.items():
            is_data = not name.startswith("_") or name in _PYDANTIC_DATA
            if is_data or all(issubclass(each, _ATOMS) for each in set(map(type, column))):
                yield column
            elif not name.startswith("_sa_"):  # SQLAlchemy's link to the session holds no data
                self.is_complete = False  # a private attribute may lead to the whole program


@lru_cache(maxsize=1024)
def _slots_of(kind: type) -> tuple[str, ...] | None:
    """Return the slots of a class; None if its objects may have state that only C can read."""
    if hasattr(kind, "__struct_fields__"):
        return tuple(kind.__struct_fields__)
    bases = [each for each in kind.__mro__ if each not in (object, SimpleNamespace, *_COLLECTIONS)]
    if any(inspect.isbuiltin(vars(each).get("__new__")) for each in bases):
        return None
    members = chain.from_iterable(vars(each).items() for each in bases)
    slots = tuple(name for name, member in members if inspect.ismemberdescriptor(member))
    return slots if slots or kind.__dictoffset__ or issubclass(kind, _COLLECTIONS) else None
