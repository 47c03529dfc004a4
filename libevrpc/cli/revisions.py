"""Copies a revision of a Git repository to a folder, and lets a process import from that copy."""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from importlib.metadata import distributions
from pathlib import Path
from types import ModuleType
from urllib.request import url2pathname

from libevrpc.errors import UsageError

_INSTALLED = {"site-packages", "dist-packages"}
_LIBRARIES = Path(os.__file__).resolve().parent, Path(__file__).resolve().parents[1]
"""Python's and libevrpc's own modules. Like installed ones, they may lie within a work tree."""
_NO_SIDE_EFFECTS = ("core.splitIndex=false", "core.fsmonitor=", f"core.hooksPath={os.devnull}")
"""Writing any index could otherwise add a file to .git, or run a hook (git-config, githooks)."""


def export(revision: str, folder: Path) -> Copy:
    """Write the files of a revision below an empty folder, without changing the repository.

    Raises:
        UsageError: Git is missing, or the working folder is in no repository with that revision.
    """
    variables = dict(os.environ)

    def git(*words: str, problem: str = "") -> str:
        options = [word for each in _NO_SIDE_EFFECTS for word in ("-c", each)]
        environment = {**variables, "GIT_INDEX_FILE": str(folder / "index")}
        try:
            done = subprocess.run(
                ["git", *options, *words], env=environment, capture_output=True, check=False
            )
        except OSError as exc:
            raise UsageError(f"cannot run git ({exc.strerror}); install it") from None
        if done.returncode:
            raise UsageError(problem or " ".join(done.stderr.decode(errors="replace").split()))
        return os.fsdecode(done.stdout).removesuffix("\n")

    # A hook's variables may be wrong in another folder (githooks). Those of `git -c` still apply.
    for name in git("rev-parse", "--local-env-vars").split():
        if not name.startswith("GIT_CONFIG"):
            variables.pop(name, None)
    try:
        top = git("rev-parse", "--show-toplevel")
    except UsageError:  # Only the variables lead from a work tree without .git to its repository.
        variables |= os.environ
        top = git("rev-parse", "--show-toplevel")
        variables |= {"GIT_DIR": git("rev-parse", "--absolute-git-dir"), "GIT_WORK_TREE": top}
    copy = Copy(Path(top).resolve(), folder.resolve() / "tree")
    if revision.startswith("-"):  # Git would take it for an option.
        raise UsageError("a revision cannot begin with '-'")
    unknown = "no such revision; in a shallow clone, `git fetch origin BRANCH` gives git:FETCH_HEAD"
    # Unlike `git archive`, this also writes files with export-ignore (gitattributes).
    git("read-tree", git("rev-parse", "--verify", f"{revision}^{{commit}}", problem=unknown))
    git("-C", str(copy.original), "checkout-index", "--all", f"--prefix={copy.root.as_posix()}/")
    here = Path.cwd().resolve().relative_to(copy.original)
    (copy.root / here).mkdir(parents=True, exist_ok=True)
    for settings in (each / ".env" for each in (here, *here.parents)):
        if (copy.original / settings).is_file() and not os.path.lexists(copy.root / settings):
            shutil.copy(copy.original / settings, copy.root / settings)
    return copy


@dataclass(frozen=True)
class Copy:
    """The files of a revision at `root`, which stand in for those of the work tree `original`."""

    original: Path
    root: Path

    def place_of(self, path: str) -> str:
        """Return the counterpart of a path in the work tree, and any other path as it is."""
        real = Path(path).resolve()
        is_kept = any(map(real.is_relative_to, (self.root, *_LIBRARIES)))
        if is_kept or _INSTALLED & {*real.parts} or not real.is_relative_to(self.original):
            return path
        return str(self.root / real.relative_to(self.original))

    def enter(self) -> None:
        """Make this process import and read from the copy in place of the work tree."""
        # An editable install of setuptools may have a finder, which is asked after `sys.path`.
        sys.path[:] = map(self.place_of, [*sys.path, *self._installs()])
        os.chdir(self.place_of(os.curdir))

    def check(self, named: ModuleType) -> None:
        """Raise UsageError if the work tree was imported: it would be compared with itself."""
        own = [named.__file__] if named.__file__ else named.__path__
        strays = [each for each in own if not Path(each).resolve().is_relative_to(self.root)]
        installed = {file for files in self._installs().values() for file in files}
        for module in list(sys.modules.values()):
            file = getattr(module, "__dict__", {}).get("__file__")
            if isinstance(file, str) and (file in installed or self.place_of(file) != file):
                strays.append(file)
        if strays:
            raise UsageError(f"it imports {strays[0]}; put the folder of its source on PYTHONPATH")

    def _installs(self) -> dict[str, list[str]]:
        """Return the installed folders of the work tree, each with its copied files (PEP 610)."""
        found = {}
        for each in distributions():
            origin = json.loads(each.read_text("direct_url.json") or "{}")
            folder = url2pathname(origin.get("url", "").removeprefix("file://"))
            if "dir_info" in origin and each.name != "libevrpc" and self.place_of(folder) != folder:
                files = None if origin["dir_info"].get("editable") else each.files
                found[folder] = [str(file.locate()) for file in files or ()]
        return found
