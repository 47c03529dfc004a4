"""`RollingRestart`: decides which child is replaced next. It has no clock and does no I/O."""

from collections.abc import Mapping
from typing import NamedTuple

SETTLE_S = 1.0
"""How long a new child serves before the next one stops, so that clients have found it."""


class ChildState(NamedTuple):
    """A child process; `listens_s` is how long it has listened, or None if it does not."""

    pid: int
    listens_s: float | None
    is_ready: bool


class _Replaced(NamedTuple):
    number: int
    pid: int
    was_ready: bool


class RollingRestart:
    """Replaces the children one by one. A child that does not start holds up the others."""

    def __init__(self) -> None:
        self._outdated: dict[int, int] = {}  # process ids by number, in the order of replacement
        self._current: _Replaced | None = None

    @property
    def is_running(self) -> bool:
        """True until the last replacement serves."""
        return bool(self._outdated) or self._current is not None

    def begin(self, children: Mapping[int, ChildState]) -> None:
        """Replace all of these children, even if a restart is running."""
        self._outdated = {number: children[number].pid for number in sorted(children)}

    def add(self, number: int, pid: int) -> None:
        """Replace one more child."""
        self._outdated[number] = pid

    def next_to_stop(self, children: Mapping[int, ChildState]) -> int | None:
        """Return the number of the child that is to stop now, if any."""
        current = self._current
        if current is not None:
            new = children.get(current.number)
            if new is None or new.pid == current.pid:
                return None
            # A further restart does not wait for the replacement, which may never become ready.
            if self._outdated.get(current.number) == new.pid:
                return self._stop(current.number, new.pid, current.was_ready)
            has_settled = new.listens_s is not None and new.listens_s >= SETTLE_S
            if not has_settled or (current.was_ready and not new.is_ready):
                return None
            self._current = None
        for number, pid in list(self._outdated.items()):
            child = children.get(number)
            others = [each for key, each in children.items() if key != number]
            if child is None or child.pid != pid:
                del self._outdated[number]
            elif child.listens_s is None or any(_stands_in(each, child) for each in others):
                return self._stop(number, pid, child.is_ready)
        return None

    def _stop(self, number: int, pid: int, was_ready: bool) -> int:
        del self._outdated[number]
        self._current = _Replaced(number, pid, was_ready)
        return number


def _stands_in(other: ChildState, leaving: ChildState) -> bool:
    return other.listens_s is not None and (other.is_ready or not leaving.is_ready)
