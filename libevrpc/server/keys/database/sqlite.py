"""The statements for SQLite, where one writer at a time locks the whole file.

Python's module releases the GIL for each row of `executemany`, so one statement has all rows.
"""

import json
import sqlite3
import threading
from collections.abc import Sequence
from itertools import chain
from typing import Any

from libevrpc.clock import monotonic_s
from libevrpc.server.keys.database.rules import (
    FORMAT_VERSION,
    WAIT_S,
    Connection,
    DatabaseError,
    Fences,
    Key,
    Loaded,
    RefusedError,
    Row,
)

_BUSY_S = 0.05
"""SQLite's own wait for a lock is short and repeated, since it cannot be interrupted."""
_ROWS_MAX = 4096
"""Most keys of one SELECT. A statement may have 32,766 parameters (sqlite.org/limits.html)."""
_TABLES = (
    """libevrpc_fences (
    service TEXT, slot INTEGER, fence INTEGER NOT NULL, run INTEGER NOT NULL,
    PRIMARY KEY (service, slot)) WITHOUT ROWID""",
    """libevrpc_values (
    service TEXT NOT NULL, name TEXT NOT NULL, key BLOB NOT NULL, value TEXT NOT NULL,
    PRIMARY KEY (service, name, key))""",
    "libevrpc_store (version INTEGER PRIMARY KEY, id TEXT NOT NULL)",
)
# In each statement, ?1 is the service and ?2 the run. They must come before the rows, as a
# plain ? takes the next number. CROSS JOIN fixes the order of the loops.
_RAISE = """
INSERT INTO libevrpc_fences (service, run, slot, fence)
SELECT ?1, ?2, column1, column2 FROM (VALUES {}) WHERE true
ON CONFLICT (service, slot) DO UPDATE SET fence = excluded.fence, run = excluded.run
WHERE (fence, run) < (excluded.fence, excluded.run)"""
_LOST = """
SELECT key FROM json_each(?3) WHERE value IS NOT
(SELECT fence FROM libevrpc_fences WHERE service = ?1 AND run = ?2 AND slot = key + 0)"""
_READ = """
SELECT name, key, CAST(value AS BLOB) FROM (SELECT ?1, ?2) CROSS JOIN (VALUES {})
CROSS JOIN libevrpc_values ON (service, name, key) = (?1, column1, column2)"""
_WRITE = """
INSERT INTO libevrpc_values (service, name, key, value)
SELECT ?1, column2, column3, CAST(column4 AS TEXT)
FROM (SELECT ?1, ?2) CROSS JOIN (VALUES {}) CROSS JOIN libevrpc_fences
WHERE (service, slot, fence, run) = (?1, column1, column5, ?2)
ON CONFLICT (service, name, key) DO UPDATE SET value = excluded.value"""


class _Sqlite(Connection):
    def __init__(self, path: str, service: str, run: int) -> None:
        self._own = service, run
        self._interrupted = threading.Event()
        try:
            self._file = sqlite3.connect(
                path, timeout=_BUSY_S, autocommit=True, check_same_thread=False
            )
        except sqlite3.Error as exc:
            raise DatabaseError(str(exc)) from None
        try:
            self.query("PRAGMA journal_mode = WAL")
            self.query("PRAGMA synchronous = FULL")
            self.query("PRAGMA fullfsync = ON")  # On macOS, fsync leaves data in the drive's cache.
            if self.query("PRAGMA encoding") != [("UTF-8",)]:
                raise DatabaseError("its encoding must be UTF-8")
        except DatabaseError:
            self.close()
            raise

    def query(self, statement: str, parameters: Sequence[object] = ()) -> list[Any]:
        end_s = monotonic_s() + WAIT_S
        while True:
            try:
                return self._file.execute(statement, parameters).fetchall()
            except sqlite3.IntegrityError as exc:
                # The message of a trigger may quote the value.
                is_trigger = exc.sqlite_errorcode == sqlite3.SQLITE_CONSTRAINT_TRIGGER
                raise RefusedError(exc.sqlite_errorname if is_trigger else str(exc)) from None
            except sqlite3.Error as exc:
                is_busy = getattr(exc, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_BUSY
                # The pause is for the cases in which SQLite does not wait, lest it deadlock.
                if not is_busy or monotonic_s() > end_s or self._interrupted.wait(0.001):
                    raise DatabaseError(str(exc)) from None

    def create(self, store_id: str) -> None:
        for table in _TABLES:
            self.query(f"CREATE TABLE IF NOT EXISTS {table}")
        self.query("INSERT OR IGNORE INTO libevrpc_store VALUES (?, ?)", (FORMAT_VERSION, store_id))

    def highest_fence(self) -> int:
        select = "SELECT max(fence) FROM libevrpc_fences WHERE service = ?"
        return self.query(select, self._own[:1])[0][0] or 0

    def raise_fences(self, fences: Sequence[tuple[int, int]]) -> None:
        self._with_rows(_RAISE, fences)

    def load(self, fences: Fences, keys: Sequence[Key]) -> Loaded:
        values = {
            (name, key): value
            for start in range(0, len(keys), _ROWS_MAX)
            for name, key, value in self._with_rows(_READ, keys[start : start + _ROWS_MAX])
        }
        lost = self.query(_LOST, (*self._own, json.dumps(dict(fences))))
        return {int(slot) for (slot,) in lost}, values

    def commit(self, fences: Fences, rows: Sequence[Row]) -> set[int]:
        self._with_rows(_WRITE, [(*row, fences[row[0]]) for row in rows])
        return self.load(fences, ())[0]

    def interrupt(self) -> None:
        self._interrupted.set()
        self._file.interrupt()

    def was_closed(self) -> bool:
        return self._interrupted.is_set()

    def close(self) -> None:
        self._file.close()

    def _with_rows(self, statement: str, rows: Sequence[Sequence[object]]) -> list[Any]:
        marks = ",".join([f"({','.join('?' * len(rows[0]))})"] * len(rows))
        return self.query(statement.format(marks), (*self._own, *chain.from_iterable(rows)))


connect = _Sqlite
