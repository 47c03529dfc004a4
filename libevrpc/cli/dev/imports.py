"""Find out on which files a service depends, and whether one of them has changed since.

The service appends a line to a file for each import, and `libevrpc dev` reads these lines. It polls
the files, since notifications do not cross the mounts of containers and virtual machines.
"""

import contextlib
import json
import os
import re
import stat
import sys
from collections.abc import Callable, Iterable, Sequence
from importlib.machinery import ModuleSpec, all_suffixes
from pathlib import Path
from types import ModuleType
from typing import Any

from libevrpc.config.inifile import READ_EVENT

_ENV_FILE = re.compile(r"\.env(\.(?!sw.$).*)?|[^#]*\.env")
"""Other files that a service opens may be its data, whose changes must not restart it. Editors make
.env.swp and .#.env before anything is saved."""


def stamp_of(path: str) -> str:
    """Return a text that changes with each edit of a file; empty if the file is missing."""
    try:
        status = os.stat(path)
    except OSError, ValueError:
        return ""
    if not stat.S_ISREG(status.st_mode):  # Feeding a pipe to the service changes the pipe's time.
        return "special"
    return f"{status.st_mtime_ns} {status.st_size}"


class ImportRecorder:
    """Notes the file of each module before it is loaded, so that even a failed import is known.

    It is a finder of `sys.meta_path` that only asks the finders behind it. A thread that
    watched `sys.modules` would miss quick edits, and would keep a server from forking.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._folders: set[str] = set()

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return what the other finders find; see `importlib.abc.MetaPathFinder`."""
        finders = list(sys.meta_path)
        for finder in finders[finders.index(self) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)):
                if spec.has_location and spec.origin:
                    self._record([(spec.origin, spec.cached)])
                    self._record_absent_env(os.path.abspath(spec.origin))
                else:  # A namespace package may still get its first file.
                    self._record_absent(spec.submodule_search_locations or (), "__init__")
                return spec
        self._record_absent(sys.path if path is None else path, name.rpartition(".")[2])
        return None

    def _record_absent(self, folders: Iterable[str], name: str) -> None:
        """Record the places in which a missing module or package may appear."""
        places = (os.path.join(str(each), name + end) for each in folders for end in (".py", ""))
        self._record((each, None) for each in places if not os.path.exists(each))

    def _record_absent_env(self, path: str) -> None:
        """Record the places in which python-dotenv's `find_dotenv` looks for a module's .env."""
        while (path := os.path.dirname(path)) not in self._folders:
            self._folders.add(path)
            if not os.path.exists(place := os.path.join(path, ".env")):
                self._record([(place, None)])

    def record_settings_file(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Record an ini file of libevrpc or a .env file as it is opened; for `sys.addaudithook`."""
        # The first argument of "open" is a path or a descriptor (Python's "Audit events table").
        if event in ("open", READ_EVENT) and isinstance(arguments[0], str | os.PathLike):
            path = os.fsdecode(arguments[0])
            if event == READ_EVENT or _ENV_FILE.fullmatch(os.path.basename(path)):
                self._record([(path, None)])

    def record_loaded(self) -> None:
        """Record all modules, including those that a program has loaded from a path itself."""
        modules = (each for each in list(sys.modules.values()) if type(each) is ModuleType)
        files = (vars(each).get("__file__") for each in modules)
        self._record((each, None) for each in files if isinstance(each, str))

    def _record(self, files: Iterable[tuple[str, str | None]]) -> None:
        """Append a line for each source file and its bytecode."""
        rows = ([os.path.abspath(each), stamp_of(each), cached] for each, cached in files)
        lines = (f"{json.dumps(each)}\n" for each in rows)
        # The processes of a server share the file, so their lines go in one unbuffered write.
        with contextlib.suppress(OSError), open(self._path, "ab", buffering=0) as record:
            record.write("".join(lines).encode())


def record_loaded_modules() -> None:
    """Do `record_loaded` if this process has an `ImportRecorder`."""
    for finder in sys.meta_path:
        if isinstance(finder, ImportRecorder):
            finder.record_loaded()


class ImportedFiles:
    """The files that one service has imported since its last start.

    Args:
        record: the file that its `ImportRecorder` writes.
        folders: where its own module may lie.
    """

    def __init__(self, record: Path, folders: Iterable[str]) -> None:
        self.record = record
        self._read_bytes = 0
        self._stamps: dict[str, str] = {}
        self._bytecode: dict[str, str] = {}
        self._own_folders = list(folders)
        self._modules: dict[str, set[str]] = {each: set() for each in self._own_folders}

    def reset(self) -> None:
        """Prepare for a start of the service."""
        for path in self._bytecode.keys() & self.changed(stamp_of):
            # Python trusts bytecode whose source has the same size and the same second (PEP 552).
            with contextlib.suppress(OSError):
                os.unlink(self._bytecode[path])
        self.record.write_bytes(b"")
        self._read_bytes = 0
        # The service may leave this file to a program that it starts, and so never record it.
        self._stamps = {os.path.abspath(".env"): stamp_of(".env")}
        self._modules = {folder: _modules_in(folder) for folder in self._modules}

    def changed(self, stamp: Callable[[str], str]) -> list[str]:
        """Return the files whose stamps are no longer those of their import."""
        self._read_new_lines()
        return [path for path, imported in self._stamps.items() if stamp(path) != imported]

    def added(self, is_running: bool) -> list[str]:
        """Return the files that are new since the start, and that the service may have missed.

        A library does not open a missing .env.local, so no service records it. A service that has
        failed may also have missed any module beside its files.
        """
        return [
            os.path.join(folder, name)
            for folder in (self._own_folders if is_running else self._modules)
            for name in _modules_in(folder) - self._modules[folder]
            if not is_running or _ENV_FILE.fullmatch(name)
        ]

    def _read_new_lines(self) -> None:
        with contextlib.suppress(FileNotFoundError), self.record.open("rb") as record:
            record.seek(self._read_bytes)
            whole_lines, end, _ = record.read().rpartition(b"\n")
            self._read_bytes += len(whole_lines) + len(end)
            for line in whole_lines.splitlines():
                with contextlib.suppress(ValueError):  # A killed process may have cut a line off.
                    self._add(*json.loads(line))

    def _add(self, path: str, stamp: str, bytecode: str | None) -> None:
        self._stamps.setdefault(path, stamp)
        if bytecode and bytecode != path:
            self._bytecode[path] = bytecode
        if stamp and (folder := os.path.dirname(path)) not in self._modules:
            self._modules[folder] = _modules_in(folder)


def _modules_in(folder: str) -> set[str]:
    """Return the entries of a folder that could be imported, and its .env files."""
    try:
        with os.scandir(folder) as entries:
            return {each.name for each in entries if _may_be_read(each)}
    except OSError:
        return set()


def _may_be_read(entry: os.DirEntry[str]) -> bool:
    name = entry.name
    if entry.is_dir():
        return name.isidentifier() and name != "__pycache__"
    is_module = name.endswith(tuple(all_suffixes())) and not name.startswith(".")
    return is_module or bool(_ENV_FILE.fullmatch(name))
