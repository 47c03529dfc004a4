"""All kinds of settings at once, for tools and tests, and for pickles of releases up to 0.3.0.

The library imports each kind from its own module instead, so that a program loads only those that
it uses. Those modules have the name, default, purpose and range of each setting.

Settings are checked when the object is made, and never change afterwards. Units are part of the
names: `_s` seconds, `_bytes` bytes, `_percent` percent. `loading.py` finds the values;
tools/generate/settings.py writes config/*.ini and docs/reference/configuration.md from `KINDS`.
"""

from libevrpc.config.base import Settings, rules_of
from libevrpc.config.center_settings import VOTE_RETRY_MIN_S, CenterSettings
from libevrpc.config.client_section import ClientSection
from libevrpc.config.client_settings import BALANCER_NAMES, ClientSettings
from libevrpc.config.kinds import KINDS
from libevrpc.config.lars_settings import AgentSettings, ReporterSettings, RoutesSettings
from libevrpc.config.server_settings import ServerSettings

__all__ = [
    "BALANCER_NAMES",
    "KINDS",
    "VOTE_RETRY_MIN_S",
    "AgentSettings",
    "CenterSettings",
    "ClientSection",
    "ClientSettings",
    "ReporterSettings",
    "RoutesSettings",
    "ServerSettings",
    "Settings",
    "rules_of",
]
