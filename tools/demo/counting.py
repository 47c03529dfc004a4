"""Call the counters for each user in turn, and check every count that they return or save."""

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from launch.process import wait_until

from libevrpc import EvrpcError

__all__ = ["USERS", "Counting", "Tally"]

USERS = 120
CALLERS = 4
PAUSE_S = 0.005
PROBLEMS_KEPT_MAX = 20


@dataclass(slots=True)
class Tally:
    """The calls by key, those that failed, and the wrong counts; `problems` describes the first."""

    calls: int = 0
    failed: int = 0
    wrong: int = 0
    problems: list[str] = field(default_factory=list)


class Counting:
    """Keeps calling within `with`. Each user has one caller, which knows what the count must be.

    Args:
        add: counts a call of a user, and returns the count.
        tally: receives the results.
    """

    def __init__(self, add: Callable[[int], int], tally: Tally) -> None:
        self._add = add
        self._tally = tally
        self._counts = [0] * USERS
        self._rounds = [0] * CALLERS
        self._lock = threading.Lock()
        self._ending = threading.Event()
        self._callers = [
            threading.Thread(target=self._run, args=[number], daemon=True)
            for number in range(CALLERS)
        ]

    def __enter__(self) -> Counting:
        for caller in self._callers:
            caller.start()
        return self

    def __exit__(self, *failure: object) -> None:
        self._ending.set()
        for caller in self._callers:
            caller.join()

    def await_every_user(self) -> None:
        """Wait until a call that begins after this moment has ended for each user.

        Raises:
            ServiceError: that takes too long.
        """
        wanted = [each + 2 for each in self._rounds]  # The present round has begun already.
        wait_until(
            lambda: all(done >= least for done, least in zip(self._rounds, wanted, strict=True)),
            what="a call for each user",
        )

    def check_saved(self, folder: Path) -> None:
        """Compare the file of each user with its count, after all counters have stopped."""
        for user, count in enumerate(self._counts):
            file = folder / str(user)
            saved = file.read_text() if file.exists() else "nothing"
            if saved != str(count):
                self._tally.wrong += 1
                self._note(f"user {user}: the counters saved {saved}, not {count}")

    def _run(self, caller: int) -> None:
        while True:
            for user in range(caller, USERS, CALLERS):
                if self._ending.wait(PAUSE_S):
                    return
                self._call(user)
            self._rounds[caller] += 1

    def _call(self, user: int) -> None:
        try:
            count: int | EvrpcError = self._add(user)
        except EvrpcError as exc:
            count = exc
        with self._lock:
            self._tally.calls += 1
            if isinstance(count, EvrpcError):
                self._tally.failed += 1
                self._note(f"user {user}: {count}")
                return
            if count != self._counts[user] + 1:
                self._tally.wrong += 1
                self._note(f"user {user}: the count went from {self._counts[user]} to {count}")
            self._counts[user] = count

    def _note(self, text: str) -> None:
        if len(self._tally.problems) < PROBLEMS_KEPT_MAX:
            self._tally.problems.append(text)
