"""Read ini files, with the line of each value, so that errors can name it.

A line is `[section]`, `key = value` (or `key: value`), or a comment that begins with `#` or `;`. A
comment may also follow a value after a blank; a value that contains ` #` or ` ;` needs quotes.
There are no continuation lines and no interpolation. `configparser` keeps no line numbers.
"""

import re
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from libevrpc.config.quotes import plain_value
from libevrpc.config.spelling import nearest
from libevrpc.config.textfile import read_text
from libevrpc.errors import ConfigError

READ_EVENT = "libevrpc.read_ini"
"""The audit event (PEP 578) from which `libevrpc dev` learns which files to watch."""


@dataclass(frozen=True, slots=True)
class IniValue:
    """The unchanged text of one value, and its line, counted from 1."""

    text: str
    line: int


@dataclass(frozen=True, slots=True)
class IniFile:
    """Sections with their keys and values; `path` is for error texts."""

    path: str
    sections: dict[str, dict[str, IniValue]] = field(default_factory=dict)
    section_lines: dict[str, int] = field(default_factory=dict)
    hints: dict[int, str] = field(default_factory=dict)
    """By line: what to add to an error about its key."""

    def require_known(self, known: Mapping[str, Iterable[str]]) -> None:
        """Check that every section and key is known.

        Raises:
            ConfigError: one is not; the text has file, line and the most similar known name.
        """
        for section, values in self.sections.items():
            if section not in known:
                hint = nearest(section, known)
                raise ConfigError(
                    f"{self.path}:{self.section_lines[section]}: unknown section [{section}]{hint}"
                )
            keys = list(known[section])
            for key, value in values.items():
                if key not in keys:
                    hint = self.hints.get(value.line, "") + nearest(key, keys)
                    raise ConfigError(
                        f"{self.path}:{value.line}: unknown key {key!r} in [{section}]{hint}"
                    )


def read_ini(path: str | Path) -> IniFile:
    """Read the file at `path`.

    Raises:
        ConfigError: it cannot be read, or a line has a wrong form.
    """
    sys.audit(READ_EVENT, path)
    return parse_ini(read_text(path), str(path))


def parse_ini(text: str, path: str) -> IniFile:
    """Parse the text of an ini file; `path` is for error texts.

    Raises:
        ConfigError: a line has a wrong form; the text has file, line and the right form.
    """
    ini = IniFile(path)
    values: dict[str, IniValue] | None = None
    previous = ""
    for number, raw_line in enumerate(text.splitlines(), start=1):
        line = raw_line.strip()
        if not line or line[0] in "#;":
            continue
        if line[0] == "[":
            values = _open_section(ini, line, number)
        elif values is None:
            raise ConfigError(f"{path}:{number}: a key before the first [section]: {line!r}")
        else:
            if values and _seems_to_continue(previous, raw_line):
                ini.hints[number] = "; a value cannot continue on the next line"
            _add_value(ini, values, line, number)
        previous = raw_line
    return ini


def _seems_to_continue(previous: str, line: str) -> bool:
    is_deeper = len(line) - len(line.lstrip()) > len(previous) - len(previous.lstrip())
    return is_deeper or plain_value(previous).endswith(",")


def _open_section(ini: IniFile, line: str, number: int) -> dict[str, IniValue]:
    line = plain_value(line)
    name = line[1:-1].strip().lower()
    if line[-1] != "]" or not name:
        raise ConfigError(f"{ini.path}:{number}: a section reads [name], not {line!r}")
    if name in ini.sections:
        first = ini.section_lines[name]
        raise ConfigError(f"{ini.path}:{number}: [{name}] is on line {first} already")
    ini.section_lines[name] = number
    return ini.sections.setdefault(name, {})


def _add_value(ini: IniFile, values: dict[str, IniValue], line: str, number: int) -> None:
    key, *text = re.split("[=:]", line, maxsplit=1)
    key = key.strip().lower()
    if not text or not key:
        hint = ini.hints.get(number, "")
        raise ConfigError(f"{ini.path}:{number}: a line reads key = value, not {line!r}{hint}")
    if key in values:
        raise ConfigError(f"{ini.path}:{number}: {key!r} is on line {values[key].line} already")
    values[key] = IniValue(text[0].strip(), number)
