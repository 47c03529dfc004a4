"""The last slow and failed calls of a pool thread, and its errors by method."""

from __future__ import annotations

from collections import Counter, deque
from time import monotonic
from typing import NamedTuple

from libevrpc.errors import RpcError
from libevrpc.server.calls.methods import MethodEntry

__all__ = ["CallHistory", "PastCall"]

KEPT = 50
TEXT_CHARS_MAX = 300


class PastCall(NamedTuple):
    """A call that has ended; `stages_s` are its times in the queue, the handler and the reply."""

    ended_s: float
    method: str
    peer: str
    stages_s: tuple[float, float, float]
    code: str
    text: str


class CallHistory:
    """See the module. Any thread; without the GIL a count may be lost, as in `MethodEntry`."""

    def __init__(self) -> None:
        self.slow: deque[PastCall] = deque(maxlen=KEPT)
        self.failed: deque[PastCall] = deque(maxlen=KEPT)
        self.errors: Counter[tuple[str, str, str]] = Counter()

    def add(
        self,
        entry: object,
        peer: str,
        error: RpcError | None,
        stages_s: tuple[float, float, float] = (0.0, 0.0, 0.0),
    ) -> None:
        """Keep a call. Unknown methods have no name, or callers could add metrics without end."""
        names = (entry.service, entry.method) if isinstance(entry, MethodEntry) else ("", "")
        code, text = ("OK", "") if error is None else (error.code.name, error.text[:TEXT_CHARS_MAX])
        call = PastCall(monotonic(), "/".join(names).strip("/"), peer, stages_s, code, text)
        (self.slow if error is None else self.failed).append(call)
        if error is not None:
            self.errors.setdefault((*names, code), 0)  # so that `+=` runs no Python code
            self.errors[*names, code] += 1
