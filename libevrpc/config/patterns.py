"""Read and match rules of the form ``pattern=value``, which servers and centers share."""

import contextlib
import re
from collections.abc import Iterable

from libevrpc.errors import ConfigError

ANY = "*"
ACCESS_SETTINGS = ("allow", "register")
"""The settings whose rules name callers."""
SIMILARITY_MIN = 0.75
"""Of a misspelt name, by difflib: one wrong letter in four."""


def patterns_of_service(service: str) -> tuple[str, str, str]:
    """Return what a rule may call a service, the most exact first."""
    return service, service.rpartition(".")[2], ANY


def patterns_of(service: str, method: str) -> tuple[str, ...]:
    """Return what a rule may call a method, the most exact first."""
    _, short, _ = wider = patterns_of_service(service)
    return f"{service}.{method}", f"{short}.{method}", *wider


def read_rules(name: str, items: Iterable[str], example: str) -> dict[str, str]:
    """Return the value of each pattern in the setting `name`.

    Raises:
        ConfigError: a rule has a wrong form, or a pattern has two.
    """
    rules = {}
    names_callers = name in ACCESS_SETTINGS
    subject = "service" if name == "register" else "service or method"
    for item in items:
        # A comma between two callers must not mean ``*=``.
        rule = item if "=" in item or names_callers else f"*={item}"
        pattern, mark, value = rule.partition("=")
        pattern = pattern.strip(" /").replace("/", ".").removesuffix(".*")
        if pattern in rules:
            raise ConfigError(f"{name}: {pattern} has two rules; write one, such as {example}")
        if not (mark and pattern) or "=" in value:
            raise ConfigError(
                f"{name}: {item!r} is not one rule; write one rule for each {subject}, such as"
                f" {example}, with commas only between rules"
            )
        rules[pattern] = value.strip()
        if names_callers:
            _check_access_rule(name, pattern, rules[pattern])
    return rules


def common_rules(name: str, old: Iterable[str], new: Iterable[str]) -> tuple[str, ...]:
    """Return rules for the callers whom both the `old` and the valid `new` access rules admit."""
    one, other = read_rules(name, old, ""), dict[str, str]()
    for rule in new:
        with contextlib.suppress(ConfigError):
            other |= read_rules(name, [rule], "")
    common = []
    for pattern in one | other:
        service, _, last = pattern.rpartition(".")  # The last word is a method or a service.
        wider = pattern, *patterns_of(service, last)[:-1], last, ANY
        first, second = (
            set(next((rules[each] for each in wider if each in rules), "").split())
            for rules in (one, other)
        )
        names = second if ANY in first else first if ANY in second else first & second
        common.append(f"{pattern}={' '.join(sorted(names))}")
    return tuple(common)


def _check_access_rule(name: str, pattern: str, callers: str) -> None:
    if pattern != ANY and re.search(r"[*?\[]", pattern):
        subject = "one service" if name == "register" else "one service, one method"
        raise ConfigError(
            f"{name}: {pattern}: a rule names {subject} or *; it cannot name a package or a pattern"
        )
    # Comments are removed only from files and variables. Each word here admits a caller.
    if re.search(r"(^|\s)[#;]|[#;](\s|$)", callers):
        raise ConfigError(f"{name}: {pattern}={callers}: an argument cannot have a comment")
