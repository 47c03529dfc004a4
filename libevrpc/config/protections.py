"""Refuse settings that would remove a protection which something else has asked for."""

from collections.abc import Mapping

from libevrpc.config.patterns import ACCESS_SETTINGS
from libevrpc.config.rules import require

_TLS_FILES = ("tls_cert_file", "tls_key_file", "tls_ca_file")
_OF_PORTS = (*ACCESS_SETTINGS, "token_file", "tls_cert_file", "tls_ca_file")
PROTECTIONS: Mapping[str, tuple[str, ...]] = {
    "server": _OF_PORTS,
    "center": _OF_PORTS,
    "client": ("tls_cert_file", "tls_ca_file", "tls_server_name"),
}
"""The settings of each section whose empty value admits more callers, or may turn TLS off."""


def require_value(name: str, value: object, place: str = "") -> None:
    """Raise ConfigError if a protection is empty, as after a template has lacked its value."""
    other = ", or write *=* to admit everyone or *= for nobody" * (name in ACCESS_SETTINGS)
    text = f"{place}{name} is empty, which would remove a protection; leave it out{other}"
    require(bool(value), text)


def merged(
    outside: Mapping[str, object], arguments: Mapping[str, object], has_context: bool
) -> dict[str, object]:
    """Return the values of the arguments, above those of the variables and the ini file.

    Raises:
        ConfigError: they contradict each other about TLS.
    """
    values = {**outside, **arguments}
    own = ["ssl_context"] * has_context + [each for each in _TLS_FILES if arguments.get(each)]
    for name, asker in (("tls", own), ("tls_client_cert", {"tls_ca_file"}.intersection(own))):
        if asker and name not in arguments and values.get(name) in ("off", "optional"):
            cause = f"a variable or file cannot weaken the argument {min(asker)}"
            require(False, f"{name} = {values[name]}: {cause}; remove it, or pass it too", name)
    if has_context and values.get("tls", "auto") == "auto":
        values["tls"] = "required"
    if values.get("tls") == "off":
        require(not has_context, "an ssl_context or credentials ask for TLS: remove tls = off")
        # With this value, the files serve for the registries.
        for name in _TLS_FILES if values.get("registry_tls") != "required" else ():
            if "tls" in arguments and name not in arguments:  # The program opts out.
                values.pop(name, None)
            require(not values.get(name), f"tls = off contradicts {name}; remove one", "tls", name)
    return values
