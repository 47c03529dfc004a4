"""The durable record of one center on disk: one file with a snapshot and the changes since.

A change is appended and synced. A snapshot goes to a second file, which is synced and renamed over
the first one; then the folder is synced. So after a crash there is either the old record or the new
one, and a copy of the file is valid whenever it is made. The folder is locked while a center runs,
so that no two processes use it.
"""

import contextlib
import errno
import os
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Protocol

from center import record_format
from center.core.record import Record
from libevrpc.errors import ConfigError, ProtocolError
from libevrpc.system import system

RECORD_BYTES_MAX = 64 << 20
"""Length of the largest file that is read."""
CHANGES_BYTES_MAX = 4 << 20
"""Most bytes after one snapshot, as many as the largest map has. All centers reach this limit at
about the same map, and a change then waits for their snapshots, so that must be rare."""
REPLAYED_MAX = 2000
"""Most patches after one snapshot, which limits the time of a start after a crash."""

RECORD_NAME = "record"
SCRATCH_NAME = "record.new"
LOCK_NAME = "lock"


@dataclass(frozen=True, slots=True)
class Loaded:
    """What was on the disk.

    Attributes:
        record: None on an empty disk, and if the file is damaged.
        damaged: what is wrong with the file, "" if nothing is. The center must not vote then until
            it has stored the map of an established leader.
    """

    record: Record | None
    damaged: str = ""


class Files(Protocol):
    """The operations on a data folder, which the simulator replaces. Each may raise `OSError`."""

    def read(self) -> bytes | None:
        """Open the record and return its content; None if there is none."""

    def create(self) -> None:
        """Open an empty scratch file in place of the open file."""

    def append(self, content: bytes) -> None:
        """Write to the end of the open file."""

    def sync(self) -> None:
        """Make the content and the length of the open file durable."""

    def rename(self) -> None:
        """Make the scratch file the record. It stays open."""

    def sync_folder(self) -> None:
        """Make the name of the record durable."""

    def is_record(self, length: int) -> bool:
        """Return whether the open file is still the record, and has this length."""


class Journal:
    """Decides what is written to `files`, and in which order. Its methods block."""

    def __init__(self, files: Files, folder: Path, center_id: int, replayed_max: int) -> None:
        self._files = files
        self._folder = folder
        self._center_id = center_id
        self._replayed_max = replayed_max
        # The record to which a change may be appended. None after a start or a failure, when the
        # file may end with a torn frame. Linux may also drop the pages of a failed sync and let the
        # next sync succeed.
        self._stored: Record | None = None
        self._length = self._length_max = self._patches = 0

    def load(self) -> Loaded:
        """Read the record; see `Store.load`."""
        path = self._folder / RECORD_NAME
        self._stored = None
        try:
            content = self._read_durably()
            if content is None:
                return Loaded(None)
            if len(content) > RECORD_BYTES_MAX:
                return Loaded(None, f"{path}: over {RECORD_BYTES_MAX} bytes")
            center_id, record = record_format.decode(content)
        except ProtocolError as exc:
            return Loaded(None, f"{path}: {exc}")
        except ConfigError as exc:
            raise ConfigError(f"{path}: {exc}") from None
        except OSError as exc:
            raise ConfigError(f"{path}: {exc.strerror}; the center needs its record") from exc
        if center_id != self._center_id:
            raise ConfigError(
                f"data folder {self._folder} belongs to center {center_id}, this is center "
                f"{self._center_id}; set data_dir"
            )
        return Loaded(record)

    def _read_durably(self) -> bytes | None:
        """Read and sync the file, whose writer may have been killed before its own sync."""
        content = self._files.read()
        if content is not None:
            self._files.sync()
            self._files.sync_folder()
        return content

    def write(self, record: Record) -> None:
        """Append the change to `record` if possible, or else write a snapshot."""
        stored, self._stored = self._stored, None
        if stored is None or not self._append_change(stored, record):
            content = record_format.encode_journal(self._center_id, record)
            self._replace(content)
            self._length, self._patches = len(content), 0
            self._length_max = len(content) + CHANGES_BYTES_MAX
        self._stored = record

    def _append_change(self, stored: Record, record: Record) -> bool:
        """Append one frame; return False if a snapshot is needed."""
        patches = record_format.patches_between(stored, record)
        if patches is None:
            return False
        frame = record_format.encode_change(self._length, record, patches)
        self._length += len(frame)
        self._patches += len(patches)
        if self._length > self._length_max or self._patches > self._replayed_max:
            return False
        self._append(frame)
        return self._files.is_record(self._length)  # writes to a deleted file succeed

    def _append(self, frame: bytes) -> None:
        self._files.append(frame)
        self._files.sync()

    def _replace(self, content: bytes) -> None:
        self._files.create()
        self._files.append(content)
        self._files.sync()
        self._files.rename()
        self._files.sync_folder()


class Store:
    """The data folder of center `center_id`. One thread at a time; `write` blocks.

    Raises:
        ConfigError: the folder cannot be created or written, or another process uses it.
    """

    def __init__(self, folder: Path, center_id: int) -> None:
        """Create the folder (0700) if it is missing, and lock it until `close`."""
        self._folder = folder
        self._files = _RealFiles(folder)
        self._journal = Journal(self._files, folder, center_id, REPLAYED_MAX)
        try:
            _create(folder)
            self._lock_fd = os.open(folder / LOCK_NAME, os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as exc:
            raise ConfigError(f"data folder {folder}: {exc.strerror}; set data_dir") from exc
        try:
            system.lock_file(self._lock_fd, wait=False)
        except OSError as exc:
            os.close(self._lock_fd)
            raise ConfigError(
                f"data folder {folder} is in use by another center; "
                "give each center its own id and data_dir"
            ) from exc

    def __enter__(self) -> Store:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Unlock the folder. Any number of times."""
        if self._lock_fd >= 0:
            self._files.close()
            os.close(self._lock_fd)
            self._lock_fd = -1

    def load(self) -> Loaded:
        """Read the record that was written last, and make sure that it is durable.

        Raises:
            ConfigError: the record is of a newer version or of another center, or the file cannot
                be read or synced.
        """
        return self._journal.load()

    def write(self, record: Record) -> None:
        """Write `record` durably. Blocks until the disk has it.

        Raises:
            OSError: the write failed; the disk may have the old record or this one.
        """
        if self._lock_fd < 0:  # Another center may use the folder by now.
            raise OSError(errno.EBADF, "the data folder is closed")
        try:
            self._journal.write(record)
        except OSError as exc:
            if exc.filename:  # the log and the status show only `strerror`
                exc.strerror = f"{exc.strerror}: {exc.filename}"
            raise


class _RealFiles:
    """The `Files` of a folder. The record stays open, since each system call gives up the GIL."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / RECORD_NAME
        self._scratch = folder / SCRATCH_NAME
        self._fd = self._inode = -1

    def read(self) -> bytes | None:
        try:
            self._open(self._path, system.sync_access)
        except FileNotFoundError:
            return None
        with os.fdopen(self._fd, "rb", closefd=False) as file:
            return file.read(RECORD_BYTES_MAX + 1)

    def create(self) -> None:
        self._open(self._scratch, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND)

    def append(self, content: bytes) -> None:
        rest = memoryview(content)
        while rest:
            rest = rest[os.write(self._fd, rest) :]

    def sync(self) -> None:
        system.sync_file(self._fd)

    def rename(self) -> None:
        self.close()  # Windows renames no open file.
        system.replace_file(self._scratch, self._path)
        self._open(self._path, os.O_WRONLY | os.O_APPEND)

    def sync_folder(self) -> None:
        system.sync_folder(self._path.parent)

    def is_record(self, length: int) -> bool:
        try:
            found = self._path.stat()
        except FileNotFoundError:
            return False
        return (found.st_ino, found.st_size) == (self._inode, length)

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            with contextlib.suppress(OSError):  # all that counts was synced
                os.close(fd)

    def _open(self, path: Path, flags: int) -> None:
        self.close()
        self._fd = os.open(path, flags | system.binary_flag, 0o600)
        self._inode = os.fstat(self._fd).st_ino


def _create(folder: Path) -> None:
    """Create the folder and its missing parents, durably: the record needs the whole path.

    Raises:
        OSError: one cannot be created or synced.
    """
    new = [each for each in (folder, *folder.parents) if not each.exists()]
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not (folder / RECORD_NAME).exists():  # its creator may have ended before the sync
        new.append(folder)
    for parent in dict.fromkeys(each.parent for each in new):
        with contextlib.suppress(PermissionError):  # needed to sync a parent
            system.sync_folder(parent)
