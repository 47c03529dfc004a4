"""Wrong code for the servers, which the nemesis must find. Each function patches this process."""

from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import patch

from libevrpc.server.keys.database import Database, postgresql
from libevrpc.server.keys.database.rules import Fences, Row
from libevrpc.server.keys.holds import StoredHold

PLANT_VARIABLE = "NEMESIS_PLANT"
_commit = Database.commit


def early_reply() -> None:
    """Answer at once, and write the rows only with the service's next commit."""
    unwritten: dict[Database, tuple[Fences, Sequence[Row]]] = {}

    def commit(database: Database, fences: Fences, rows: Sequence[Row]) -> object:
        if earlier := unwritten.pop(database, None):
            _commit(database, *earlier)
        unwritten[database] = fences, rows
        return _commit(database, fences, [])

    patch.object(Database, "commit", commit).start()


def unfenced_read() -> None:
    """Check only the fences of the values that are written."""

    def commit(database: Database, fences: Fences, rows: Sequence[Row]) -> object:
        return _commit(database, {slot: fences[slot] for slot, *_ in rows}, rows)

    patch.object(Database, "commit", commit).start()


def unfenced_commit() -> None:
    """Write the rows of a former owner too, although its calls fail."""
    statements = vars(postgresql)["_STATEMENTS"]
    statements[b"commit"] = statements[b"commit"].replace("WHERE slot <> ALL", "-- ")


def late_commit() -> None:
    """Let the statement of a connection that was given up land after those of the next one."""
    connect = postgresql.connect
    patch.object(postgresql, "connect", lambda url, service, _: connect(url, service, 0)).start()


def no_undo() -> None:
    """Keep the change of a hold that has raised an exception."""
    end: Any = vars(StoredHold)["_end"]
    patch.object(StoredHold, "_end", lambda hold, _: end(hold, False)).start()


PLANTS: dict[str, Callable[[], None]] = {
    each.__name__: each
    for each in (early_reply, unfenced_read, unfenced_commit, late_commit, no_undo)
}
