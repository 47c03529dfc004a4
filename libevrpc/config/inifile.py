"""Read ini files, with the line of each value, so that errors can name it.

A line is `[section]`, `key = value` (or `key: value`), or a comment that begins with `#` or `;`. A
comment may also follow a value after a blank; a value that contains ` #` or ` ;` needs quotes.
There are no continuation lines and no interpolation. `configparser` keeps no line numbers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from libevrpc.config.spelling import closest
from libevrpc.config.textfile import read_text
from libevrpc.errors import ConfigError

_OTHER_WORDS_FOR_LISTEN = ("addr", "address", "bind", "host", "port")
"""Other frameworks use these, and their spelling gives no hint."""
_QUOTED = "\"[^\"]*\"|'[^']*'|\u201c[^\u201c\u201d]*\u201d|\u2018[^\u2018\u2019]*\u2019"
"""Text in straight quotes, or in the typographic quotes of word processors."""
_COMMENT = re.compile(rf"(?:(?<![^\s,])(?:{_QUOTED})|[^#;]|(?<=\S)[#;])*")
"""The part of a line before its comment: `#` and `;` count only after a blank, outside quotes."""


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


def nearest(word: str, known: Iterable[str]) -> str:
    """Return "; did you mean ...?" for the known word most like `word`, or the list of all."""
    words = sorted(known)
    spelled = {each.lower(): each for each in words}
    if word in _OTHER_WORDS_FOR_LISTEN and "listen" in words:
        word = "listen"
    close = closest(word.lower(), spelled, similarity_min=0.5)
    if close:
        return f"; did you mean {spelled[close[0]]!r}?"
    return f"; known: {', '.join(words)}"


def read_ini(path: str | Path) -> IniFile:
    """Read the file at `path`.

    Raises:
        ConfigError: it cannot be read, or a line has a wrong form.
    """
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


def plain_value(text: str) -> str:
    """Return a value without the comment after it, but with its quotes."""
    found = _COMMENT.match(text.strip())
    return found.group().strip() if found else ""


def unquoted(text: str) -> str:
    """Return a text without the quotes around it.

    Raises:
        ValueError: it begins with a quote that does not end where the text ends.
    """
    if re.fullmatch(_QUOTED, text):
        return text[1:-1]
    if text[:1] in tuple("\"'\u201c\u2018"):
        raise ValueError(f"the {text[0]} at its start must end it too")
    return text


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
