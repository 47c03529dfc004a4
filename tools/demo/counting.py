"""Call the counters for each user in turn, and check every count that they return or store."""

import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from launch.process import WAIT_S, wait_until

from libevrpc import EvrpcError, RpcError, StatusCode

__all__ = ["USERS", "Counting", "Tally"]

USERS = 120
CALLERS = 4
PAUSE_S = 0.005
PROBLEMS_KEPT_MAX = 20


@dataclass(slots=True)
class Tally:
    """The results of the calls by key.

    Attributes:
        repeated: the calls that were sent again after a kill. Each counts once in `calls`.
        wrong: the counts that were too low or too high.
        problems: describes the first failed calls and wrong counts.
    """

    calls: int = 0
    repeated: int = 0
    failed: int = 0
    wrong: int = 0
    problems: list[str] = field(default_factory=list)


class Counting:
    """Keeps calling within `with`. Each user has one caller, which knows what the count must be.

    Args:
        add: takes a user and the id of a call, counts that call once, and returns the count.
        tally: receives the results.
    """

    def __init__(self, add: Callable[[int, int], int], tally: Tally) -> None:
        self._add = add
        self._tally = tally
        self._counts = [0] * USERS
        self._rounds = [0] * CALLERS
        self._repeats_until_s = 0.0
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

    @contextmanager
    def repeating(self) -> Iterator[None]:
        """Repeat the calls that end with UNAVAILABLE, while the block kills a counter.

        Such a call may or may not have been counted. With the same id, it counts exactly once.
        """
        self._repeats_until_s = time.monotonic() + WAIT_S
        try:
            yield
        finally:
            self._repeats_until_s = 0.0

    def check_stored(self, database: Path) -> None:
        """Compare the row of each user with its count, after all calls have ended."""
        select = "SELECT CAST(key AS TEXT), json_extract(value, '$.calls') FROM libevrpc_values"
        with closing(sqlite3.connect(database)) as connection:
            rows = dict(connection.execute(select))
        for user, count in enumerate(self._counts):
            if (stored := rows.get(str(user), "nothing")) != count:
                self._tally.wrong += 1
                self._note(f"user {user}: the database has {stored}, not {count}")

    def _run(self, caller: int) -> None:
        while True:
            for user in range(caller, USERS, CALLERS):
                if self._ending.wait(PAUSE_S):
                    return
                self._call(user, call_id=self._rounds[caller] + 1)
            self._rounds[caller] += 1

    def _send(self, user: int, call_id: int) -> int | EvrpcError:
        try:
            return self._add(user, call_id)
        except EvrpcError as exc:
            return exc

    def _may_repeat(self, result: int | EvrpcError) -> bool:
        is_unavailable = isinstance(result, RpcError) and result.code is StatusCode.UNAVAILABLE
        return is_unavailable and time.monotonic() < self._repeats_until_s

    def _call(self, user: int, call_id: int) -> None:
        count, is_repeated = self._send(user, call_id), False
        while self._may_repeat(count):
            time.sleep(PAUSE_S)
            count, is_repeated = self._send(user, call_id), True
        with self._lock:
            self._tally.calls += 1
            self._tally.repeated += is_repeated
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
