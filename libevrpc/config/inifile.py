"""Read ini files. The values keep their quotes and comments, as those of variables do."""

import configparser
import re
import sys
from pathlib import Path

from libevrpc.config.quotes import plain_value
from libevrpc.config.textfile import read_text
from libevrpc.errors import ConfigError

READ_EVENT = "libevrpc.read_ini"
"""The audit event (PEP 578) from which `libevrpc dev` learns which files to watch."""
_HEADER = re.compile(r"\[\s*(?P<header>[^\]\s]+)\s*\]\s*([#;].*)?$")
"""The pattern of configparser would silently drop a rule that follows a header on its line."""

type Sections = dict[str, dict[str, str]]


def read_ini(path: str | Path) -> Sections:
    """Read the file at `path`.

    Raises:
        ConfigError: it cannot be read, or a line has a wrong form.
    """
    sys.audit(READ_EVENT, path)
    return parse_ini(read_text(path), str(path))


def salvage_list(text: str, section: str, key: str) -> list[str]:
    """Return the items of a list in a text that `parse_ini` may refuse; the last line counts."""
    current, value = "", ""
    for line in map(str.strip, text.splitlines()):
        if header := _HEADER.match(line):
            current = header["header"].lower()
        elif current == section and (found := re.fullmatch(rf"(?i){key}\s*[=:](.*)", line)):
            value = found[1]
    return [each.strip(" \t\"'") for each in plain_value(value).split(",")]


def parse_ini(text: str, path: str) -> Sections:
    """Return the values by section and key, which are in lower case; `path` is for error texts.

    Raises:
        ConfigError: a line has a wrong form, or repeats a section or a key.
    """
    # No header is empty, so [DEFAULT] is a section like any other, and gives no rules to the rest.
    parser = configparser.ConfigParser(interpolation=None, default_section="")
    parser.SECTCRE = _HEADER
    lines = map(str.strip, text.splitlines())  # An indented key must not continue a value.
    try:
        parser.read_file((line.lower() if line[:1] == "[" else line for line in lines), path)
    except (configparser.DuplicateSectionError, configparser.DuplicateOptionError) as exc:
        name = getattr(exc, "option", f"[{exc.section}]")
        raise ConfigError(f"{path}:{exc.lineno}: {name} is there already") from None
    except configparser.MissingSectionHeaderError as exc:
        raise ConfigError(f"{path}:{exc.lineno}: the file must begin with a [section]") from None
    except configparser.ParsingError as exc:
        right = "a line reads [section] or key = value, and cannot continue on the next"
        raise ConfigError(f"{path}:{exc.errors[0][0]}: {right}") from None
    return {section: dict(parser[section]) for section in parser.sections()}
