"""Read `LIBEVRPC_COMPAT`, which restores the behaviour of 0.1.0 where the releases conflict.

The upgrade guide lists what the switch changes. The callers of `like_0_1` are the same list.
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
    text = os.environ.get(VARIABLE, "")
    release = text.strip().strip("\"'").strip()  # Docker's --env-file keeps quotes
    if release not in ("", "0.1", "0.1.0"):
        raise ConfigError(f"environment variable {VARIABLE} = {text}: must be 0.1, or empty")
    return bool(release)
