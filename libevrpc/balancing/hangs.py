"""Tell a server that hangs from callers that leave it too little time.

A call that a handler makes inherits the deadline of that handler's caller, which may be shorter
than a healthy server needs. Its time-out alone is therefore no evidence against the server.
"""

from collections.abc import Container
from math import inf

NEARLY_ALL = 0.9
"""A call that has had this share of its own time-out counts as if it had had all of it."""
SLOW_SLACK_S = 0.003
"""A wait is evidence of a hang if it exceeds its method's usual latency by more than this."""
SLOW_FACTOR = 1.5
"""The evidence is strong if the wait exceeds the usual latency by this factor."""
SILENCE_S = 1.0
"""A server hangs once such waits cover this time, or the call's own time-out, without an answer."""
WEAK_SILENCE_S = 10.0
"""Replaces SILENCE_S where the evidence is not strong."""
RISE = 1 / 4
FALL = 1 / 16
"""Weights of a higher and of a lower latency. The usual latency thus follows the slower calls."""
METHODS_MAX = 1024


class HangDetector:
    """Judges the time-outs that an inherited deadline has shortened. Under the client's lock."""

    def __init__(self) -> None:
        self._usual_s: dict[str, float] = {}  # by method, over all servers
        # By address: how long calls have waited since the last answer, and until when.
        self._silences: dict[str, tuple[float, float]] = {}

    def answered(
        self, address: str, now_s: float, method: str = "", latency_s: float = 0.0
    ) -> None:
        """Note an answer of a server; a latency of 0 was not measured."""
        self._silences[address] = 0.0, now_s
        if latency_s and (method in self._usual_s or len(self._usual_s) < METHODS_MAX):
            usual_s = self._usual_s.get(method, latency_s)
            weight = RISE if latency_s > usual_s else FALL
            self._usual_s[method] = usual_s + (latency_s - usual_s) * weight

    def timed_out(
        self, address: str, method: str, waited_s: float, own_timeout_s: float, now_s: float
    ) -> bool:
        """Note a shortened time-out; return True if it counts against the server.

        While no server has answered this method, all evidence is weak.
        """
        if waited_s >= NEARLY_ALL * own_timeout_s:
            return True
        usual_s = self._usual_s.get(method, 0.0)
        if waited_s <= usual_s + SLOW_SLACK_S:
            return False
        silent_s, until_s = self._silences.get(address, (0.0, -inf))
        silent_s += min(waited_s, now_s - until_s)  # waits that overlap count once
        self._silences[address] = silent_s, now_s
        evidence_is_strong = 0.0 < SLOW_FACTOR * usual_s < waited_s
        needed_s = SILENCE_S if evidence_is_strong else WEAK_SILENCE_S
        return silent_s >= min(own_timeout_s, needed_s)

    def keep_only(self, addresses: Container[str]) -> None:
        """Forget the servers that are no longer listed."""
        self._silences = {key: each for key, each in self._silences.items() if key in addresses}
