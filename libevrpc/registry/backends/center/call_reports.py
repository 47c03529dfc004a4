"""What a client reports of its own calls, in the requests that it sends to a center anyway."""

import os
import sys
from math import inf
from typing import TYPE_CHECKING

from libevrpc.call.nested import Dependencies
from libevrpc.clock import IMPORTED_S
from libevrpc.cluster.findings import CLIENT_DIGEST_BYTES_MAX, FAILURES_MIN
from libevrpc.registry.backends.center.digest import Counts, Digester, encode
from libevrpc.registry.backends.center.symptoms import wire_text

if TYPE_CHECKING:
    import asyncio

CHECK_S = 2.0
"""How often the counts are read while calls are made, or while they have a symptom."""
CHANGE_S, REPEAT_S = 4.0, 10.0
"""The pauses before a further request: if the symptoms have changed, and while they last."""
_SPAN_MIN_S = 0.1


class CallReports:
    """The reports about the calls that go through one resolver. For its thread.

    Attributes:
        calls: counts them. Any thread.
        loop: the last asyncio loop on which calls were seen. Any thread.
        check_s: when to call `check`.
    """

    def __init__(self, now_s: float) -> None:
        self.calls = Dependencies()
        self.check_s = inf
        self.loop: asyncio.AbstractEventLoop | None = None
        self._digester = Digester(now_s)
        self._made_s = self._sent_s = now_s
        self._started_s = IMPORTED_S
        self._encoded = b""
        self._sent_calls = 0
        self._symptoms: set[tuple[str, str]] = set()
        self._sent_symptoms = self._symptoms

    def plan_check(self, now_s: float) -> None:
        """Note that calls have begun or failed."""
        self.check_s = min(self.check_s, now_s + CHECK_S)

    def check(self, now_s: float) -> bool:
        """Read the counts; return True if a report should not wait for the next request."""
        self._update(now_s)
        has_changed = self._symptoms != self._sent_symptoms
        is_pending = self._symptoms or has_changed or self._digester.holds_back
        self.check_s = now_s + CHECK_S if is_pending else inf
        pause_s = CHANGE_S if has_changed else REPEAT_S if self._symptoms else inf
        return now_s - self._sent_s >= pause_s

    def owes_report(self) -> bool:
        """Return True if the last report lacks enough calls for a symptom. Any thread."""
        return self._count_calls() - self._sent_calls >= FAILURES_MIN

    def _count_calls(self) -> int:
        return sum(sum(e.latency.counts) + e.untimed for e in self.calls.copy().values())

    def report(self, now_s: float, is_last: bool = False) -> bytes:
        """Return the encoded `Digest` for a request; it is empty without recent calls."""
        self._sent_calls = self._count_calls()
        if is_last and not self._symptoms:  # No later report could have a finding that waits.
            self.loop = None
        self._update(now_s + _SPAN_MIN_S * is_last)  # The last one cannot wait for a new span.
        self._sent_s, self._sent_symptoms = now_s, self._symptoms
        return self._encoded

    def _update(self, now_s: float) -> None:
        if now_s - self._made_s < _SPAN_MIN_S or not self.calls:
            return
        counts = Counts(now_s)
        counts.add_calls("client", self.calls)
        digest = self._digester.digest(counts, lambda _: self.loop)
        digest.program, digest.uptime_s = wire_text(_program_name()), now_s - self._started_s
        self._made_s = now_s
        self._symptoms = {(each.target, each.cause) for each in digest.findings}
        self._encoded = encode(digest, CLIENT_DIGEST_BYTES_MAX) if digest.dependencies else b""


def _program_name() -> str:
    """Return the name of the module or script. Its arguments may be secret."""
    module = getattr(getattr(sys.modules.get("__main__"), "__spec__", None), "name", "")
    name = os.path.basename(sys.argv[0]) if sys.argv else ""
    return module.removesuffix("__main__").rstrip(".") or name.removeprefix("-c") or "python"
