"""The kind of settings of each section.

A kind is imported at its first look-up, because making its dataclass takes milliseconds.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from importlib import import_module

from libevrpc.config.base import Settings, rules_of

_PLACES = {
    "server": ("server_settings", "ServerSettings"),
    "client": ("client_section", "ClientSection"),
    "center": ("center_settings", "CenterSettings"),
    "agent": ("lars_settings", "AgentSettings"),
    "routes": ("lars_settings", "RoutesSettings"),
    "reporter": ("lars_settings", "ReporterSettings"),
}
"""The module and the class of each section."""


class _BySection[Value](Mapping[str, Value]):
    """Maps each section to what `value_of` returns for its kind."""

    def __init__(self, value_of: Callable[[type[Settings]], Value]) -> None:
        self._value_of = value_of

    def __getitem__(self, section: str) -> Value:
        module, name = _PLACES[section]
        return self._value_of(getattr(import_module(f"libevrpc.config.{module}"), name))

    def __iter__(self) -> Iterator[str]:
        return iter(_PLACES)

    def __len__(self) -> int:
        return len(_PLACES)


KINDS: Mapping[str, type[Settings]] = _BySection(lambda kind: kind)
SETTING_NAMES: Mapping[str, Collection[str]] = _BySection(rules_of)
