"""Write several files and folders, so that either all or none of them change."""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
import tempfile
from pathlib import Path

from libevrpc.errors import ConfigError
from libevrpc.system import system

FOLDER_MODE = 0o700
SECRET_MODE = 0o600
PUBLIC_MODE = 0o644


class Changes:
    """Collects what a command writes. Nothing reaches the disk before `apply`.

    Attributes:
        folders: the new folders, each after its parent.
        files: the content and the mode of each file.
    """

    def __init__(self) -> None:
        self.folders: list[Path] = []
        self.files: dict[Path, tuple[bytes, int]] = {}

    def add_folder(self, folder: Path) -> None:
        """Plan a new folder that only its owner can open.

        Raises:
            ConfigError: the name is in use.
        """
        if os.path.lexists(folder):
            raise ConfigError(f"{folder} exists already, and is never overwritten")
        self.folders.append(folder)

    def put(self, path: Path, content: bytes | str, mode: int = PUBLIC_MODE) -> None:
        """Plan to write a file. One that exists keeps its mode."""
        self.files[path] = (content.encode() if isinstance(content, str) else content), mode

    def apply(self) -> None:
        """Write everything. A reader sees the old or the new content of a file, never a part.

        Raises:
            ConfigError: something cannot be written; all is as it was before.
        """
        path = Path()
        try:
            with contextlib.ExitStack() as drafts, contextlib.ExitStack() as undo:
                for path in self.folders:
                    path.mkdir(FOLDER_MODE)
                    undo.callback(shutil.rmtree, path, ignore_errors=True)
                    path.chmod(FOLDER_MODE)  # The umask may have removed the owner's rights.
                for path, (content, mode) in self.files.items():
                    _replace(Path(os.path.realpath(path)), content, mode, drafts, undo)
                for path in {each.parent for each in (*self.folders, *self.files)}:
                    system.sync_folder(path)
                undo.pop_all()
        except OSError as exc:
            raise ConfigError(f"{path}: cannot write it: {exc.strerror or exc}") from None


def _replace(
    path: Path, content: bytes, mode: int, drafts: contextlib.ExitStack, undo: contextlib.ExitStack
) -> None:
    """Write a file, and add the step that takes this back to `undo`."""
    if path.exists():
        mode = stat.S_IMODE(path.stat().st_mode)
        # The copy is made now, because a full disk would have no room for it later.
        previous = _draft(path, path.read_bytes(), mode, drafts)
        undo.callback(system.replace_file, previous, path)
    else:
        undo.callback(path.unlink, missing_ok=True)
    system.replace_file(_draft(path, content, mode, drafts), path)


def _draft(path: Path, content: bytes, mode: int, drafts: contextlib.ExitStack) -> Path:
    """Write a temporary file beside `path`, which `drafts` removes unless it was renamed."""
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}-", dir=path.parent)
    draft = Path(name)
    drafts.callback(draft.unlink, missing_ok=True)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        system.sync_file(descriptor)
    draft.chmod(mode)
    return draft
