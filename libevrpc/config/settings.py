"""The classes of settings, under the names that pickles of releases up to 0.3.0 contain."""

from libevrpc.config.center_settings import CenterSettings
from libevrpc.config.client_settings import ClientSettings
from libevrpc.config.lars_settings import AgentSettings, ReporterSettings, RoutesSettings
from libevrpc.config.server_settings import ServerSettings

__all__ = [
    "AgentSettings",
    "CenterSettings",
    "ClientSettings",
    "ReporterSettings",
    "RoutesSettings",
    "ServerSettings",
]
