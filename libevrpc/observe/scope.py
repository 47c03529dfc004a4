"""The call that a handler serves, from which its own calls inherit deadline and metadata."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextvars import ContextVar
from threading import get_ident
from typing import Any

__all__ = ["CallScope", "current_scope"]

_scope: ContextVar[CallScope | None] = ContextVar("libevrpc_scope", default=None)
current_scope = _scope.get
# A child that a handler forks would keep that call's deadline for good.
os.register_at_fork(after_in_child=lambda: _scope.set(None))


class CallScope:
    """Holds the call of a context, or one call after the other of a thread.

    Setting a context variable for each call would cost a short one 3 % of its time.

    Attributes:
        call: a `ServerCall` while its handler runs, else None.
    """

    __slots__ = ("_thread", "call")

    def __init__(self) -> None:
        self.call: Any = None
        self._thread = 0

    def enter(self, *, this_thread_only: bool) -> None:
        """Become the scope of the present context. That of a thread is not for its copies."""
        self._thread = get_ident() if this_thread_only else 0
        _scope.set(self)

    def served(self) -> Any:
        """Return `call`, if the caller of this function is part of its handler."""
        return self.call if self._thread in (0, get_ident()) else None

    def inherited(self, call: Any) -> tuple[float, Mapping[str, str]]:
        """Return deadline and metadata of what `served` has returned."""
        return call.deadline_s, call.request.user_fields or {}
