"""Small files that survive a restart, such as cached endpoints.

A program runs without them too: one that cannot be read or written costs a warning.
"""

import contextlib
import errno
import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from libevrpc.clock import monotonic_s
from libevrpc.system import system

if TYPE_CHECKING:
    from libevrpc.config.client_settings import ClientSettings
    from libevrpc.config.server_settings import ServerSettings

log = logging.getLogger(__name__)

RECORD_BYTES_MAX = 16 << 20
"""A longer file is not read."""

RECORDS_MAX = 256
"""Most records of one kind in a folder. Each service and each address of a server makes one, and a
server that listens on any free port has a new address after each start."""

PATIENCE_MIN_S, PATIENCE_MAX_S = 0.5, 2.0
"""The range of `patience_of`. A registry behind a tunnel needs several round trips to answer."""


def patience_of(settings: ClientSettings) -> float:
    """Return how long a new client waits for a silent registry before it calls stored servers.

    The first call keeps half of its time.
    """
    return min(max(settings.timeout_s / 2, PATIENCE_MIN_S), PATIENCE_MAX_S)


def state_folder(configured: str) -> Path | None:
    """Return the configured folder, else the one in the user's state folder.

    None: there is no home folder, as in some containers.
    """
    if configured:
        return Path(configured).absolute()  # the program may change its working folder
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return Path(state) / "libevrpc" if os.path.isabs(state) else None


def fixed_address(settings: ServerSettings) -> str:
    """Return the address that a server has after each start; empty if its port is any free one."""
    address = settings.advertise or settings.listen[0]
    return "" if address.endswith(":0") else address


class StateFile:
    """One record on disk. One thread at a time; processes with the same file take turns.

    Args:
        folder: created with mode 0700; files get 0600. None: nothing is stored.
        kind: first part of the file's name.
        identity: what the record belongs to; its hash is the rest of the name.
        may_replace: returns whether a new record may replace the stored one; None: always.
        durable: a record is synced to the disk, so that it outlasts a loss of power.
    """

    def __init__(
        self,
        folder: Path | None,
        kind: str,
        identity: str,
        may_replace: Callable[[bytes, bytes], bool] | None = None,
        *,
        durable: bool = False,
    ) -> None:
        import hashlib  # loads OpenSSL, 4 MB, which a server without state saves

        self._durable = durable
        digest = hashlib.blake2b(identity.encode(), digest_size=8).hexdigest()
        if folder is None:
            log.warning("no state folder to store the state of %s in; set state_dir", identity)
            folder = Path(os.devnull)  # nothing can be read or written below it
        self.path = folder / f"{kind}-{digest}"
        self._may_replace = may_replace
        self._warned = folder == Path(os.devnull)
        self._newest: deque[bytes] = deque(maxlen=1)
        self._idle = deque[None]([None])
        """Has an item while no thread writes. To take it out is atomic, so one thread writes."""
        self._writer: threading.Thread | None = None

    @staticmethod
    def any_of(folder: Path | None, kind: str) -> bool:
        """Return whether a folder has records of this kind."""
        try:
            return folder is not None and any(folder.glob(f"{kind}-*"))
        except OSError:
            return False

    @staticmethod
    def read_all(folder: Path | None, kind: str) -> Iterator[bytes]:
        """Yield the readable records of this kind in a folder."""
        paths: list[Path] = []
        with contextlib.suppress(OSError):
            paths += folder.glob(f"{kind}-*") if folder else ()
        for path in paths:
            with contextlib.suppress(OSError):
                if not path.suffix and path.stat().st_size <= RECORD_BYTES_MAX:
                    yield path.read_bytes()

    def read(self) -> bytes | None:
        """Return the record; None if there is none or it cannot be read."""
        try:
            with self.path.open("rb") as file:
                record = file.read(RECORD_BYTES_MAX + 1)
        except FileNotFoundError:
            return None
        except OSError as exc:
            self._warn("read", exc)
            return None
        return record if len(record) <= RECORD_BYTES_MAX else None

    def write_soon(self, record: bytes) -> None:
        """Replace the record on a short-lived thread. Of several waiting records the last wins."""
        self._newest.append(record)
        if not self._claim_writing():
            return
        writer = threading.Thread(target=self._work, name="libevrpc-state", daemon=True)
        try:
            writer.start()
            self._writer = writer  # not sooner: `flush` cannot join a thread before its start
        except RuntimeError as exc:
            self._newest.clear()
            self._idle.append(None)
            self._warn("write", OSError(errno.EAGAIN, str(exc)))

    def flush(self, timeout_s: float) -> None:
        """Wait for at most `timeout_s` until waiting records are written."""
        by_s = monotonic_s() + timeout_s
        while self._newest or not self._idle:
            left_s = by_s - monotonic_s()
            if left_s <= 0.0 or self._writer is None:
                return
            self._writer.join(left_s)

    def _claim_writing(self) -> bool:
        """Return True if no other thread writes: the caller has to do it now."""
        with contextlib.suppress(IndexError):
            self._idle.pop()
            return True
        return False

    def _work(self) -> None:
        while True:
            try:
                self._write_waiting()
            finally:
                self._idle.append(None)
            # a record that came before the line above has no other thread to write it
            if not self._newest or not self._claim_writing():
                return
            self._writer = threading.current_thread()

    def _write_waiting(self) -> None:
        while True:
            try:
                record = self._newest.pop()
            except IndexError:
                return
            self.write(record)

    def write(self, record: bytes) -> bool:
        """Replace the record atomically; return False if that fails. Blocks for the disk."""
        try:
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with _locked(self.path):
                self._replace(record)
        except OSError as exc:
            self._warn("write", exc)
            return False
        return True

    def _replace(self, record: bytes) -> None:
        stored = self.read()
        if stored is not None and self._may_replace and not self._may_replace(stored, record):
            return
        scratch = self.path.with_name(f"{self.path.name}.new")
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
        try:
            with os.fdopen(os.open(scratch, flags, 0o600), "wb") as file:
                file.write(record)
                if self._durable:
                    file.flush()
                    system.sync_file(file.fileno())
            system.replace_file(scratch, self.path)
            if self._durable:
                system.sync_folder(self.path.parent)
        except OSError:
            with contextlib.suppress(OSError):
                scratch.unlink()
            raise
        if stored is None:
            self._remove_oldest()

    def _remove_oldest(self) -> None:
        """Remove the records of this kind with the oldest change, beyond RECORDS_MAX."""
        kind = self.path.name.partition("-")[0]
        records = [each for each in self.path.parent.glob(f"{kind}-*") if not each.suffix]
        written: dict[Path, float] = {}
        for record in records if len(records) > RECORDS_MAX else ():
            with contextlib.suppress(FileNotFoundError):  # another process removed it
                written[record] = record.stat().st_mtime
        for record in sorted(written, key=written.__getitem__)[: len(records) - RECORDS_MAX]:
            # a locked record is being written, so it is not old any more
            with contextlib.suppress(BlockingIOError):
                _remove(record)

    def _warn(self, what: str, exc: OSError) -> None:
        """Warn of the first failure."""
        if not self._warned:
            self._warned = True
            log.warning("cannot %s %s: %s; continuing without it", what, self.path, exc.strerror)


def _lock_of(record: Path) -> Path:
    return record.with_name(f"{record.name}.lock")


def _remove(record: Path) -> None:
    """Remove a record and its lock; raise BlockingIOError if another process holds that."""
    with _locked(record, wait=False):
        record.unlink(missing_ok=True)
        with contextlib.suppress(PermissionError):
            _lock_of(record).unlink()
            return
    with contextlib.suppress(OSError):  # Windows removes a file only once no process has it open.
        _lock_of(record).unlink()


@contextlib.contextmanager
def _locked(record: Path, *, wait: bool = True) -> Iterator[None]:
    """Keep other processes from writing or removing a record.

    Raises:
        BlockingIOError: another process holds the lock, and `wait` is False.
    """
    path, locked = _lock_of(record), False
    while not locked:
        lock = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            system.lock_file(lock, wait=wait)
            # the file may have been removed with its record during the wait: its lock is void then
            with contextlib.suppress(FileNotFoundError):
                locked = os.path.samestat(os.fstat(lock), os.stat(path))
            if locked:
                yield
        finally:
            os.close(lock)
