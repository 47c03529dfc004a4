"""Settings under their documented name; see `libevrpc.config`."""

from libevrpc.config.center_settings import CenterSettings
from libevrpc.config.client_settings import ClientSettings
from libevrpc.config.loading import adjusted, load_settings
from libevrpc.config.server_settings import ServerSettings

__all__ = ["CenterSettings", "ClientSettings", "ServerSettings", "adjusted", "load_settings"]
