"""`Database`: connects, raises fences and sets refused rows apart, alike for each system."""

import os
import secrets
import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import CancelledError, Future, InvalidStateError
from contextlib import suppress
from importlib import import_module

from libevrpc.clock import monotonic_s, unix_us
from libevrpc.config.database_url import parse_database
from libevrpc.errors import ConfigError

FORMAT_VERSION = 1
KEY_BYTES_MAX = 1024
VALUE_BYTES_MAX = 4 * 1024 * 1024
WAIT_S = 15
"""Longest wait for a connection or a lock."""
_IDLE_S = 0.001
"""After a shorter pause, the connection is taken to be open: to look would release the GIL."""

type Fences = Mapping[int, int]
"""The fence of each slot."""
type Key = tuple[str, bytes]
"""The name of a `PerKey`, and a key."""
type Row = tuple[int, str, bytes, bytes]
"""A slot, the name of a `PerKey`, a key, and its value as JSON."""
type Loaded = tuple[set[int], dict[Key, bytes]]
"""The lost slots, and the JSON of the keys that have a row."""


class DatabaseError(Exception):
    """The database has failed. The text has no password and no stored value."""


class RefusedError(DatabaseError):
    """A statement was undone because of one of its rows."""


class Connection(ABC):
    """One connection for one service. A subclass connects in `__init__(address, service, run)`.

    Every statement commits by itself, so that a frozen client keeps no lock.

    Attributes:
        twin: a non-blocking duplicate of the driver's socket. Other threads may shut it down,
            since the driver cannot close it and so free its number for another socket.
    """

    twin: socket.socket

    @abstractmethod
    def query(self, statement: str) -> Sequence[Sequence[int | str | bytes]]:
        """Run a statement without parameters, and return its rows."""

    @abstractmethod
    def create(self, store_id: str) -> None:
        """Make the missing tables, and last the row of `libevrpc_store`; others may do so too."""

    @abstractmethod
    def highest_fence(self) -> int:
        """See `Database.highest_fence`."""

    @abstractmethod
    def raise_fences(self, fences: Sequence[tuple[int, int]]) -> None:
        """Store these fences and our run where the stored pair is lower, in the given order."""

    @abstractmethod
    def load(self, fences: Fences, keys: Sequence[Key]) -> Loaded:
        """Read the keys, and at that moment or later the fences, without locks."""

    @abstractmethod
    def commit(self, fences: Fences, rows: Sequence[Row]) -> set[int]:
        """Write those of one or more rows whose slot is ours, and return the lost slots."""

    def interrupt(self) -> None:
        """Make the running statement fail. Any thread."""
        with suppress(OSError):
            self.twin.shutdown(socket.SHUT_RDWR)

    def was_closed(self) -> bool:
        """Return True if the idle connection has ended, or has a message, which announces that."""
        try:
            self.twin.recv(1, socket.MSG_PEEK)
        except OSError as exc:
            return not isinstance(exc, BlockingIOError)
        return True

    def close(self) -> None:
        """Close the connection without waiting for the database."""
        self.twin.close()


class Database:
    """The stored values and the fences of one service. One thread, except for `interrupt`.

    A method that fails raises `DatabaseError`, and the next one connects again.

    Attributes:
        id: 32 hex digits, which were drawn when the tables were made.
    """

    def __init__(
        self, connect: Callable[[int], Connection], served: Callable[[], Sequence[int]]
    ) -> None:
        self.id = ""
        self._connect = connect
        self._served = served
        # Counting from the time tells two objects apart even if they were given the same fence.
        self._run = 1000 * unix_us()
        self._raised: dict[int, int] = {}
        self._used_s = 0.0
        self._lock = threading.Lock()  # keeps `interrupt` from a connection that is being closed
        self._connection: Connection | None = None
        self._connecting: Future[tuple[Connection, str]] = Future()
        self._reconnect()

    def highest_fence(self) -> int:
        """Return the highest stored fence of the service; 0 if it has none."""
        return self._use({}, lambda connection: connection.highest_fence())

    def load(self, fences: Fences, keys: Sequence[Key]) -> Loaded:
        """Return the slots whose stored fence is not ours, and the JSON of the rows that exist."""
        lost, values = self._use(fences, lambda connection: connection.load(fences, keys))
        return self._forget(lost), values

    def commit(self, fences: Fences, rows: Sequence[Row]) -> tuple[set[int], dict[int, str]]:
        """Write rows, and check the fences of their slots and of the slots that were only read.

        After a DatabaseError, and for a lost slot, it is unknown whether rows were written. Either
        way, they cannot land after the next load of their slot.

        Returns:
            The lost slots, and for the index of each refused row the reason.
        """
        refused: dict[int, str] = {}

        def write(connection: Connection) -> set[int]:
            if rows:
                try:
                    return connection.commit(fences, rows)
                except RefusedError as exc:
                    _write_halves(connection, fences, rows, 0, str(exc), refused)
            return connection.load(fences, ())[0]

        return self._forget(self._use(fences, write)), refused

    def interrupt(self) -> None:
        """Make a hanging attempt to connect, or a hanging statement, fail soon. Any thread."""
        with self._lock:
            self._connecting.cancel()
            if self._connection is not None:
                self._connection.interrupt()

    def close(self) -> None:
        """Close the connection."""
        with self._lock:
            connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _use[Result](self, fences: Fences, action: Callable[[Connection], Result]) -> Result:
        """Run `action` on an open connection that has raised `fences`."""
        connection = self._connection
        try:
            is_idle = monotonic_s() - self._used_s > _IDLE_S
            if connection is None or (is_idle and connection.was_closed()):
                connection = self._reconnect()
            if not fences.items() <= self._raised.items():
                served = {slot: fence for slot, fence in enumerate(self._served()) if fence > 0}
                # With one order of locks, two servers cannot deadlock.
                missing = sorted({**served, **fences}.items() - self._raised.items())
                connection.raise_fences(missing)
                self._raised.update(missing)
            result = action(connection)
        except BaseException:
            self.close()
            raise
        self._used_s = monotonic_s()
        return result

    def _forget(self, lost: set[int]) -> set[int]:
        """Have the lost slots raised again at their next use, and return them."""
        for slot in lost:
            del self._raised[slot]
        return lost

    def _reconnect(self) -> Connection:
        """Connect in another thread, since nothing can interrupt a driver's look-up of a name."""
        self.close()
        self._raised.clear()
        self._run += 1
        future = self._connecting = Future()
        name, arguments = "libevrpc-database-connect", (future, self._run)
        threading.Thread(target=self._open, name=name, args=arguments, daemon=True).start()
        with suppress(CancelledError, TimeoutError):
            future.exception(WAIT_S)
        if future.cancel():
            raise DatabaseError("the database does not answer")
        self._connection, self.id = future.result()
        return self._connection

    def _open(self, future: Future[tuple[Connection, str]], run: int) -> None:
        connection = None
        try:
            connection = self._connect(run)
            # This fails if nobody waits any more.
            future.set_result((connection, _checked_id(connection, self.id)))
        except Exception as exc:  # noqa: BLE001 - the waiting thread raises it
            if connection is not None:
                connection.close()
            with suppress(InvalidStateError):
                future.set_exception(exc)


def _checked_id(connection: Connection, known_id: str) -> str:
    """Return the id of the database, which must be `known_id`; without one, make missing tables."""
    select = "SELECT version, id FROM libevrpc_store ORDER BY version DESC"
    found: Sequence[Sequence[int | str | bytes]] = ()
    try:
        found = connection.query(select)
    except DatabaseError:
        if known_id:
            raise
    if not found and not known_id:  # Even CREATE TABLE IF NOT EXISTS needs the right to create.
        connection.create(secrets.token_hex(16))
        found = connection.query(select)
    if not found or known_id not in ("", found[0][1]):
        raise DatabaseError(f"the database is no longer the one with the id {known_id}")
    if (version := int(found[0][0])) != FORMAT_VERSION:
        raise DatabaseError(
            f"its tables have the format {version}, and this version of libevrpc knows only"
            f" {FORMAT_VERSION}; upgrade libevrpc"
        )
    return str(found[0][1])


def _write_halves(
    connection: Connection,
    fences: Fences,
    rows: Sequence[Row],
    first: int,
    reason: str,
    refused: dict[int, str],
) -> None:
    """Write what the database accepts of refused `rows`, whose first has the index `first`."""
    if len(rows) == 1:
        refused[first] = reason
        return
    half = len(rows) // 2
    for start, part in (first, rows[:half]), (first + half, rows[half:]):
        try:
            connection.commit({row[0]: fences[row[0]] for row in part}, part)
        except RefusedError as exc:
            _write_halves(connection, fences, part, start, str(exc), refused)


def open_database(url: str, service: str, served: Callable[[], Sequence[int]]) -> Database:
    """Connect, make the missing tables, and check their format.

    Args:
        url: the setting `database`.
        service: the name of the service.
        served: returns the fence of each slot; 0 or less where this server does not serve it.

    Raises:
        ConfigError: the database cannot be used, or its driver is not installed.
    """
    system, address = parse_database(url)
    if system == "sqlite":
        address = os.path.abspath(address)  # The program may change its working folder.
    try:
        connect = import_module(f"{__package__}.{system}").connect
    except ImportError as exc:
        cure = "use a Python with" if system == "sqlite" else "pip install"
        package = "the module sqlite3" if system == "sqlite" else f"'libevrpc[{system}]'"
        raise ConfigError(f"database: its driver is missing: {cure} {package}") from exc
    try:
        return Database(lambda run: connect(address, service, run), served)
    except DatabaseError as exc:
        place = address if system == "sqlite" else f"the {system}:// URL"
        raise ConfigError(f"database: cannot use {place}: {exc}") from None
