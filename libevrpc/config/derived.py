"""Values that follow from the settings of servers, clients and centers alike."""

from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from libevrpc.config.center_settings import CenterSettings
    from libevrpc.config.client_settings import ClientSettings
    from libevrpc.config.server_settings import ServerSettings


def requested_keep_bytes(settings: ServerSettings | ClientSettings) -> int | None:
    """Return `keep_freed_bytes` if the user has set it, even to its default; otherwise None."""
    if "keep_freed_bytes" in settings._given_names_():
        return settings.keep_freed_bytes
    return None


def tls_mode(settings: ServerSettings | ClientSettings | CenterSettings) -> str:
    """Return the setting `tls`, with `auto` decided."""
    if settings.tls != "auto":
        return settings.tls
    asks = getattr(settings, "tls_client_cert", "") in ("required", "optional")
    files = settings.tls_cert_file, settings.tls_key_file, settings.tls_ca_file
    return "required" if any((*files, getattr(settings, "tls_server_name", ""), asks)) else "off"


def registry_tls_mode(settings: ServerSettings | ClientSettings) -> Literal["required", "off"]:
    """Return `required` or `off`: the setting `tls` for the connections to centers."""
    mode = tls_mode(settings) if settings.registry_tls == "auto" else settings.registry_tls
    return "required" if mode == "required" else "off"
