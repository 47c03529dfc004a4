"""Write config/*.ini and the manual's tables of settings and editions from their sources.

python tools/generate/settings.py           write the files
python tools/generate/settings.py --check   exit 1 where a file differs
"""

from __future__ import annotations

import argparse
import dataclasses
import re
import sys
import textwrap
import tomllib
from collections.abc import Iterator
from pathlib import Path

from libevrpc import compat
from libevrpc.config.loading import RULES_BY_METHOD
from libevrpc.config.rules import CENTER_SPAN_MAX_S, FRAME_BYTES_MAX, KIB, MIB, SPAN_MAX_S, Rule
from libevrpc.config.settings import KINDS

ROOT = Path(__file__).resolve().parents[2]
CONFIG = ROOT / "config"
PAGE = ROOT / "docs/reference/configuration.md"
TOPICS = ROOT / "tools/generate/setting_topics.toml"
TABLE = re.compile(r"(<!-- settings of (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
"""A part of the page that is generated."""
EDITIONS_PAGE = ROOT / "docs/reference/editions.md"
RULES = re.compile(r"(<!-- rules of ([0-9.]+) -->\n).*?(<!-- end -->)", re.DOTALL)
UNITS = {"_s": "seconds", "_bytes": "bytes", "_bytes_max": "bytes", "_percent": "percent"}
SPANS = {SPAN_MAX_S: "a week", CENTER_SPAN_MAX_S: "an hour"}
WIDTH = 98
NAMED = {
    "server": "listen threads workers client_timeout_s registry advertise processes",
    "client": "target wire balancer timeout_s",
}
"""Settings that have a parameter of their own."""


def unit_of(name: str) -> str:
    """Return the unit that a setting's name ends in; "" for a count or a word."""
    return next((unit for suffix, unit in UNITS.items() if name.endswith(suffix)), "")


def size_text(size: int) -> str:
    for unit, factor in (("MiB", MIB), ("KiB", KIB)):
        if size and size % factor == 0:
            return f"{size // factor} {unit}"
    return str(size)


def value_text(name: str, value: object) -> str:
    """Write a value as an ini file has it."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int) and unit_of(name) == "bytes":
        return size_text(value)
    if isinstance(value, float):
        return f"{value:g}"
    return ", ".join(value) if isinstance(value, tuple) else str(value)


def range_text(name: str, low: float | None, high: float | None) -> str:
    if low is None or high is None:
        return ""
    if unit_of(name) == "bytes":
        top = "2 GiB - 1" if high == FRAME_BYTES_MAX else size_text(int(high))
        return f"{size_text(int(low))} to {top}"
    if unit_of(name) == "seconds":
        return f"{low:g} s to {SPANS.get(high, f'{high:,.10g} s')}"
    return f"{low:g} to {high:,.10g}"


def values_text(name: str, rule: Rule) -> str:
    """Return a sentence with the choices or the range of a setting; "" if it has neither."""
    if rule.choices:
        return f"Choices: {', '.join(f'`{each}`' for each in rule.choices)}."
    limits = range_text(name, rule.at_least, rule.at_most)
    return f"Range: {limits}." if limits else ""


def description_of(rule: Rule) -> str:
    """Return a description, which is written for `--help`, with a capital and a full stop."""
    return f"{rule.about[0].upper()}{rule.about[1:]}."


def topics_of(section: str) -> dict[str, list[dataclasses.Field[object]]]:
    """Return the settings of a section by topic; exit unless each has exactly one topic."""
    topics = tomllib.loads(TOPICS.read_text())[section]
    fields = {each.name: each for each in dataclasses.fields(KINDS[section])}
    listed = [name for names in topics.values() for name in names]
    wrong = [name for name in fields if listed.count(name) != 1]
    wrong += [name for name in listed if name not in fields]
    if wrong:
        sys.exit(f"{TOPICS} must list each setting of [{section}] once: check {', '.join(wrong)}")
    return {topic: [fields[name] for name in names] for topic, names in topics.items()}


def entry_of(setting: dataclasses.Field[object]) -> Iterator[str]:
    """Yield the lines of one setting in an ini file."""
    rule = setting.metadata["rule"]
    yield from textwrap.wrap(
        description_of(rule), WIDTH, initial_indent="# ", subsequent_indent="# "
    )
    if values := values_text(setting.name, rule):
        yield f"# {values}"
    # A value that is given wins over the defaults of an edition and of a grpcio server or channel,
    # even if it is the usual default. Copying a file must not cause that.
    yield f"#{setting.name} = {value_text(setting.name, setting.default)}".rstrip()


def lines_of(section: str) -> Iterator[str]:
    """Yield the lines of one ini file."""
    yield f"# Every setting of [{section}], with its default. Remove the # to give a value."
    yield f"# Arguments and variables (LIBEVRPC_{section.upper()}_...) win over this file."
    yield "# A comment may follow a value; ~ at the beginning of a path is the home folder. Put a"
    yield "# value that contains ` #` or ` ;` in quotes."
    yield ""
    yield f"[{section}]"
    for topic, settings in topics_of(section).items():
        yield ""
        yield f"# --- {topic} ".ljust(WIDTH, "-")
        for setting in settings:
            yield ""
            yield from entry_of(setting)


def row_of(setting: dataclasses.Field[object]) -> str:
    """Return the row of one setting on the page, in two columns to fit a narrow window."""
    rule = setting.metadata["rule"]
    default = value_text(setting.name, setting.default)
    shown = f"`{default}`" if default else "empty"
    facts = f"Default: {shown}. {values_text(setting.name, rule)}".rstrip()
    return f"| `{setting.name}` | {description_of(rule)}<br>{facts} |"


def tables_of(section: str) -> str:
    """Return a heading and a table for each topic of a section."""
    lines = []
    for topic, settings in topics_of(section).items():
        lines += ["", f"### {topic}", "", "| Setting | Description |", "| --- | --- |"]
        lines += map(row_of, settings)
    return "\n".join(lines) + "\n\n"


def rules_table(version: str) -> str:
    """Return the table of an edition's rules, or of those that only a release has."""
    rows = [each.value for each in compat.Rule]
    rows = [each for each in rows if (each.edition or each.release) == version]
    is_edition = version in compat.EDITIONS
    holds = f"In edition {version}" if is_edition else "With the variable"
    advice = "To adopt it" if version > compat.DEFAULT_EDITION else "To do without it"
    lines = ["", f"| Case | Set it for | {holds} | By default | {advice} |", "| --- " * 5 + "|"]
    for row in rows:
        case = f"**Silent.** {row.case}" if row.is_silent else row.case
        rule = f"{row.rule} (also with the variable)" if is_edition and row.release else row.rule
        lines.append(f"| {case} | {row.side} | {rule} | {row.otherwise} | {row.advice} |")
    return "\n".join(lines) + "\n\n"


def arguments_module() -> str:
    """Return the settings of server and client as the types of keyword arguments."""
    lines = [
        '"""Written by tools/generate/settings.py: the settings as typed keyword arguments."""',
        "",
    ]
    lines += ["from collections.abc import Mapping, Sequence", "from os import PathLike"]
    lines += ["from typing import TypedDict"]
    for section, named in NAMED.items():
        lines += ["", "", f"class {section.title()}Arguments(TypedDict, total=False):"]
        for each in dataclasses.fields(KINDS[section]):
            kind = str(each.type).replace("tuple[str, ...]", "str | Sequence[str]")
            kind += " | PathLike[str]" * each.name.endswith(("_file", "_dir"))
            kind += " | int | Mapping[str, object]" * (each.name in RULES_BY_METHOD)
            if each.name not in named.split():
                lines += [
                    f"    {each.name}: {kind} | None",
                    f'    """{description_of(each.metadata["rule"])}"""',
                ]
    return "\n".join(lines) + "\n"


def wanted_files() -> Iterator[tuple[Path, str]]:
    """Yield each generated file with the text that it must have."""
    for section in KINDS:
        yield CONFIG / f"{section}.ini", "\n".join(lines_of(section)) + "\n"
    yield ROOT / "libevrpc/gen/arguments.py", arguments_module()
    yield PAGE, TABLE.sub(lambda part: part[1] + tables_of(part[2]) + part[3], PAGE.read_text())
    editions = EDITIONS_PAGE.read_text()
    yield EDITIONS_PAGE, RULES.sub(lambda part: part[1] + rules_table(part[2]) + part[3], editions)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--check", action="store_true", help="only compare; exit 1 on a difference")
    check = parser.parse_args().check
    stale = [(path, text) for path, text in wanted_files() if path.read_text() != text]
    for path, text in stale:
        name = path.relative_to(ROOT)
        if check:
            print(f"{name} differs from the settings: run python tools/generate/settings.py")
        else:
            path.write_text(text)
            print(f"written: {name}")
    return 1 if check and stale else 0


if __name__ == "__main__":
    sys.exit(main())
