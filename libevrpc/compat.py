"""Read `LIBEVRPC_COMPAT`, which restores the behaviour of a release where today's conflicts.

The upgrade guide lists what the switch changes. The callers of this module are the same list.
"""

import os

from libevrpc.errors import ConfigError

__all__: list[str] = []  # programs set the variable, and import nothing

VARIABLE = "LIBEVRPC_COMPAT"


def like_0_1() -> bool:
    """Return whether the environment asks for the behaviour of 0.1.0.

    Raises:
        ConfigError: the variable has an unknown value.
    """
    return _release().startswith("0.1")


def like_0_2() -> bool:
    """Return whether it asks for a behaviour that 0.1.0 and 0.2.0 share. Raises as `like_0_1`."""
    return bool(_release())


def _release() -> str:
    text = os.environ.get(VARIABLE, "")
    release = text.strip().strip("\"'").strip()  # Docker's --env-file keeps quotes
    if release not in ("", "0.1", "0.1.0", "0.2", "0.2.0"):
        raise ConfigError(f"environment variable {VARIABLE} = {text}: must be 0.1, 0.2 or empty")
    return release
