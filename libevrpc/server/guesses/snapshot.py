"""`Snapshot`: finds out whether a result has changed in place since it was encoded.

Encoding it again would show that too. However, that would run its serializers twice, find its
iterators exhausted, and fail for an ORM row whose session has been closed.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from functools import lru_cache
from itertools import chain, repeat
from operator import is_
from pathlib import PurePath
from types import EllipsisType, NoneType, SimpleNamespace
from typing import Any
from uuid import UUID

from google.protobuf.message import Message

_IMMUTABLE = (NoneType, EllipsisType, Enum, PurePath, UUID, type)
_COLLECTIONS = (list, tuple, set, frozenset, dict, deque)
_RECORD_MARKS = (
    "__dataclass_fields__",
    "__struct_fields__",
    "__attrs_attrs__",
    "model_fields",
    "__mapper__",
)
_ROW_STATE = "_sa_instance_state"
"""The attribute that links a row of SQLAlchemy to its session."""


class _Nature(Enum):
    """How the objects of a class keep their state."""

    IMMUTABLE = auto()
    COLLECTION = auto()
    ATTRIBUTES = auto()
    ITERATOR = auto()
    HIDDEN = auto()


class Snapshot:
    """The objects that a value consists of, which are later compared by identity.

    Attributes:
        has_hidden_state: a part may change unnoticed, as an array or a protobuf message does.
        has_iterator: the value is or contains something that can be read only once.
    """

    def __init__(self, value: object) -> None:
        self.has_hidden_state = False
        self.has_iterator = False
        self._collections: list[Any] = []
        self._dicts: list[dict[Any, Any]] = []
        self._slots: list[tuple[list[Any], str]] = []
        self._rows: list[tuple[dict[str, Any], dict[str, Any]]] = []  # attributes, and their copy
        self._visited: set[int] = set()
        columns = [[value]]
        while columns:
            columns += self._visit(columns.pop())
        self._parts = list(self._read_parts())
        self._layout = self._read_layout()

    def has_changed(self) -> bool:
        """Return True if a part was added, removed or replaced. An expired row is no change."""
        if not self._visited:  # the value has no part that can be compared
            return False
        try:
            if self._read_layout() != self._layout:
                return True
            if not all(map(is_, self._read_parts(), self._parts, strict=False)):
                return True
        except RuntimeError:  # Without the GIL, another thread can resize a part while it is read.
            return True
        return any(
            value is not before.get(name)
            for now, before in self._rows
            for name, value in now.copy().items()
        )

    def has_reloadable_row(self) -> bool:
        """Return True if a commit has expired a row, and its session could read new values."""
        states = (now[_ROW_STATE] for now, _ in self._rows)
        return any(each.expired_attributes and each.persistent for each in states)

    def has_rows(self) -> bool:
        """Return True if the value is or contains a row of SQLAlchemy."""
        return bool(self._rows)

    def _read_parts(self) -> Iterable[object]:
        columns = [_column(group, name) for group, name in self._slots]
        return chain.from_iterable(chain(self._collections, map(dict.values, self._dicts), columns))

    def _read_layout(self) -> list[object]:
        lengths = map(len, self._collections + self._dicts)
        return [*lengths, *chain.from_iterable(self._dicts)]

    def _visit(self, column: list[Any]) -> Iterator[list[Any]]:
        """Note some objects, and yield their parts. Reading by columns keeps the loops in C."""
        kinds = set(map(type, column))
        for kind in kinds:
            nature = _nature_of(kind)
            if nature not in (_Nature.COLLECTION, _Nature.ATTRIBUTES):
                self._skip(kind)
                continue
            group = column if len(kinds) == 1 else [each for each in column if type(each) is kind]
            group = self._unvisited(group)
            if nature is _Nature.ATTRIBUTES:
                yield from self._visit_attributes(kind, group)
            elif issubclass(kind, dict):
                self._dicts += group
                yield list(chain.from_iterable(map(dict.values, group)))
            else:
                self._collections += group
                yield list(chain.from_iterable(group))

    def _unvisited(self, group: list[Any]) -> list[Any]:
        found = dict(zip(map(id, group), group, strict=True))
        for key in self._visited.intersection(found):
            del found[key]
        self._visited.update(found)
        return list(found.values())

    def _visit_attributes(self, kind: type, group: list[Any]) -> Iterator[list[Any]]:
        columns = {name: _column(group, name) for name in _slots_of(kind)}
        self._slots += [(group, name) for name in columns]
        dicts: list[Any] = list(map(vars, group)) if kind.__dictoffset__ else []
        for name in set().union(*dicts) - {_ROW_STATE}:
            columns[name] = map(dict.get, dicts, repeat(name))
        if all(_ROW_STATE in each for each in dicts):
            self._rows += [(each, each.copy()) for each in dicts]
        else:
            self._dicts += dicts
        for name, column in columns.items():
            if name.startswith("_") and name != "__pydantic_extra__":
                for each in set(map(type, column)):  # it may lead to the whole program
                    self._skip(each)
            else:
                yield list(column)

    def _skip(self, kind: type) -> None:
        """Note what is unknown because the objects of a class are not looked into."""
        nature = _nature_of(kind)
        if nature is _Nature.ITERATOR:
            self.has_iterator = True
        elif nature is not _Nature.IMMUTABLE:
            self.has_hidden_state = True


def snapshot_of(value: Any) -> Snapshot:
    """Return a snapshot. Values that show no parts, such as protobuf messages, share one."""
    kind: Any = type(value)
    if _nature_of(kind) is _Nature.HIDDEN:
        return OPAQUE
    try:
        return Snapshot(value)
    except RuntimeError:  # See `has_changed`.
        return OPAQUE


def _column(group: list[Any], name: str) -> Iterable[Any]:
    return map(getattr, group, repeat(name), repeat(...))


@lru_cache(maxsize=1024)
def _nature_of(kind: Any) -> _Nature:
    if issubclass(kind, _IMMUTABLE):
        return _Nature.IMMUTABLE
    if issubclass(kind, _COLLECTIONS):
        return _Nature.COLLECTION
    if kind is SimpleNamespace or any(hasattr(kind, mark) for mark in _RECORD_MARKS):
        return _Nature.ATTRIBUTES
    # A query reads its rows anew each time. A class with equality, such as a network, is a value.
    is_value = hasattr(kind, "__len__") or kind.__eq__ is not object.__eq__
    if hasattr(kind, "__next__") or (hasattr(kind, "__iter__") and not is_value):
        return _Nature.ITERATOR
    if issubclass(kind, Message):  # In pure Python, its attributes include caches.
        return _Nature.HIDDEN
    is_native = any(inspect.isbuiltin(vars(each).get("__new__")) for each in kind.__mro__[:-1])
    if not is_native and (kind.__dictoffset__ or _slots_of(kind)):
        return _Nature.ATTRIBUTES
    # Classes in C are hashed by value only if that never changes. These two raise in `__hash__`.
    is_mutable = kind is memoryview or hasattr(kind, "DESCRIPTOR")
    if is_mutable or kind.__hash__ in (None, object.__hash__):
        return _Nature.HIDDEN
    return _Nature.IMMUTABLE


@lru_cache(maxsize=1024)
def _slots_of(kind: type) -> frozenset[str]:
    members = chain.from_iterable(vars(each).items() for each in kind.__mro__)
    names = frozenset(name for name, member in members if inspect.ismemberdescriptor(member))
    return names - {"__dict__", "__weakref__", "__pydantic_fields_set__"}


OPAQUE = Snapshot(object())
"""The snapshot of all values that show no parts. Only encoding them again finds a change."""
