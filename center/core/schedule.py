"""When a leader plans: at once for changes of the servers, and in between for the weights."""

import math

from center.core.events import Timing
from center.core.planning import STEP_WORK

PAUSE_MAX_S, ROUND_SHARE = 0.04, 0.25
"""The steps of a round are this far apart, or closer where reading all reports would otherwise take
more than this share of `round_s`."""
OVERDUE_PAUSES = 3
"""A step gives way to changes for this many pauses. Then it joins one, or weights would never move
while servers come and go."""


class PlanSchedule:
    """Decides when the next plan is due, and whether it includes a step of a round.

    Attributes:
        in_round: see `Planner`.
    """

    def __init__(self, timing: Timing) -> None:
        self.in_round = False
        self._timing = timing
        self._change_s = math.inf  # when the waiting changes are due
        self._batch_end_s = -math.inf
        self._round_s = -math.inf
        self._step_s = -math.inf
        self._quiet_s = -math.inf  # until then, clients are being sent the last map
        self._pause_s = 0.0

    @property
    def due_s(self) -> float:
        """When to plan next."""
        return min(self._change_s, max(self._weighing_s(), self._quiet_s))

    def note_change(self, now_s: float) -> None:
        """Plan at once, but no earlier than `batch_s` after the last plan for a change."""
        self._change_s = min(self._change_s, max(now_s, self._batch_end_s))

    def note_departure(self, now_s: float) -> None:
        """Plan at once, since calls to the server fail until clients know."""
        self._change_s = now_s

    def note_commit(self, now_s: float) -> None:
        """Pause the round, which would compete with the answers to clients."""
        self._quiet_s = now_s + self._pause_s

    def begin_plan(self, servers: int, now_s: float) -> bool:
        """Note that the plan that was due begins; return whether it includes a step."""
        timing = self._timing
        if self._change_s < math.inf:
            self._change_s = math.inf
            self._batch_end_s = now_s + timing.batch_s
            if now_s < self._weighing_s() + OVERDUE_PAUSES * self._pause_s:
                return False
        steps = 1 + servers / STEP_WORK
        self._pause_s = min(PAUSE_MAX_S, ROUND_SHARE * timing.round_s / steps)
        self._step_s = now_s + self._pause_s
        if not self.in_round:
            self._round_s = now_s + timing.round_s
        return True

    def _weighing_s(self) -> float:
        return self._step_s if self.in_round else self._round_s
