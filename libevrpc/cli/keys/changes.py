"""Write several files and folders, so that either all or none of them change."""

import contextlib
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

from libevrpc.errors import ConfigError
from libevrpc.system import system

FOLDER_MODE = 0o700
SECRET_MODE = 0o600
PUBLIC_MODE = 0o644
LOCK = "lock"


@contextlib.contextmanager
def locked(authority: Path) -> Iterator[None]:
    """Make other commands wait, since each would overwrite the changes of the other.

    Raises:
        ConfigError: the folder of the cluster's authority cannot be opened.
    """
    with contextlib.ExitStack() as stack:
        try:
            descriptor = os.open(authority / LOCK, os.O_RDWR | os.O_CREAT, SECRET_MODE)
            stack.callback(os.close, descriptor)
            system.lock_file(descriptor, wait=True)
        except OSError as exc:
            raise ConfigError(
                f"{authority}: cannot open it: {exc.strerror or exc}; `keygen cluster FOLDER` makes"
                " a cluster, and `keygen identity FOLDER/NAME` adds to it"
            ) from None
        yield


class Changes:
    """Collects what a command writes. Nothing reaches the disk before `apply`.

    Attributes:
        folders: the new folders, each after its parent.
        files: the content and the mode of each file.
        notes: name the files that `apply` could not give to their owners.
    """

    def __init__(self) -> None:
        self.folders: list[Path] = []
        self.files: dict[Path, tuple[bytes, int]] = {}
        self.notes: list[str] = []

    def add_folder(self, folder: Path) -> None:
        """Plan a new folder that only its owner can open.

        Raises:
            ConfigError: the name is in use.
        """
        if os.path.lexists(folder):
            raise ConfigError(f"{folder} exists already, and is never overwritten")
        self.folders.append(folder)

    def put(self, path: Path, content: bytes | str, mode: int = PUBLIC_MODE) -> None:
        """Plan to write a file. It keeps its mode and owner, or gets the owner of its folder."""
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
                    if owner := _replace(Path(os.path.realpath(path)), content, mode, drafts, undo):
                        self.notes.append(f"{path} has the wrong owner; run chown {owner} on it")
                for path in {each.parent for each in (*self.folders, *self.files)}:
                    system.sync_folder(path)
                undo.pop_all()
        except OSError as exc:
            raise ConfigError(f"{path}: cannot write it: {exc.strerror or exc}") from None


def _replace(
    path: Path, content: bytes, mode: int, drafts: contextlib.ExitStack, undo: contextlib.ExitStack
) -> str:
    """Write a file, and add the step that takes this back to `undo`.

    Return USER:GROUP if it should have that owner, and this user may not set it.
    """
    exists = path.exists()
    model = (path if exists else path.parent).stat()
    if exists:
        mode = stat.S_IMODE(model.st_mode)
        # The copy is made now, because a full disk would have no room for it later.
        previous, _ = _draft(path, path.read_bytes(), mode, model, drafts)
        undo.callback(system.replace_file, previous, path)
    else:
        undo.callback(path.unlink, missing_ok=True)
    draft, has_owner = _draft(path, content, mode, model, drafts)
    system.replace_file(draft, path)
    return "" if has_owner else f"{model.st_uid}:{model.st_gid}"


def _draft(
    path: Path, content: bytes, mode: int, model: os.stat_result, drafts: contextlib.ExitStack
) -> tuple[Path, bool]:
    """Write a temporary file beside `path`, which `drafts` removes unless it was renamed.

    Return it, and whether it has the owner and the group of `model`.
    """
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}-", dir=path.parent)
    draft = Path(name)
    drafts.callback(draft.unlink, missing_ok=True)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        # By descriptor, since the folder's owner could put a link in the place of the name.
        has_owner = system.set_owner(descriptor, model.st_uid, model.st_gid)
        os.chmod(descriptor if os.chmod in os.supports_fd else draft, mode)
        system.sync_file(descriptor)
    return draft, has_owner
