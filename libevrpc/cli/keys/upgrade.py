"""Bring the ini files that an older `keygen` wrote up to date. Its other files need no change."""

import codecs
import contextlib
import os
from pathlib import Path

from libevrpc.cli.keys.changes import LOCK, Changes, locked
from libevrpc.cli.keys.ini import INI, line_of
from libevrpc.cli.keys.roster import AUTHORITY
from libevrpc.config.inifile import parse_ini
from libevrpc.config.loading import place_in, values_in
from libevrpc.config.textfile import cannot_read, decode_text
from libevrpc.errors import ConfigError

_FORMER_KEY = "reload_rules"
"""The key of the stored format of 0.5.0 that this release refuses."""


def upgrade(path: Path) -> Changes:
    """Upgrade the folder of a cluster or a member, or one file; return what has changed.

    Raises:
        ConfigError: there is no ini file, or one is damaged or cannot be written.
    """
    changes, authority = Changes(), path / AUTHORITY
    with locked(authority) if os.path.exists(authority / LOCK) else contextlib.nullcontext():
        try:
            for file in _files_in(path):
                _plan(file, changes)
        except OSError as exc:
            raise ConfigError(f"{exc.filename}: {cannot_read(path, exc)}") from None
        changes.apply()
    return changes


def _files_in(path: Path) -> list[Path]:
    if not path.is_dir():
        return [path]
    # A glob would silently skip the folders that this user may not read.
    folders = filter(Path.is_dir, (path, *sorted(path.iterdir())))
    if files := [folder / INI for folder in folders if INI in os.listdir(folder)]:
        return files
    raise ConfigError(f"{path} has no {INI}; name the folder of a cluster or a member, or a file")


def _plan(file: Path, changes: Changes) -> None:
    """Drop the line that `keygen` wrote, or turn it into a comment if a user has edited it."""
    data = file.read_bytes()
    text = decode_text(data, str(file))
    lines = text.splitlines(keepends=True)
    former = [name for name, keys in parse_ini(text, str(file)).items() if _FORMER_KEY in keys]
    for section in former:
        index = line_of(lines, section, _FORMER_KEY)
        if (line := lines[index].strip()) == f"{_FORMER_KEY} = true":
            del lines[index]
        else:
            lines[index] = f"# No longer a setting: {lines[index].lstrip()}"
            place = place_in(str(file), section)
            changes.notes.append(f"{place}: `{line}` is now a comment; changed rules always apply")
    text = "".join(lines)
    values_in(parse_ini(text, str(file)), str(file))  # An unknown key may be a misspelt `allow`.
    if former:
        changes.put(file, text.encode("utf-8-sig" if data.startswith(codecs.BOM_UTF8) else "utf-8"))
