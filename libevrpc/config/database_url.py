"""Read the server setting `database`: the path of an SQLite file, or the URL of a server."""

import os
import re
from typing import Literal

from libevrpc.config.rules import require

type System = Literal["sqlite", "postgresql", "mysql"]

_SYSTEMS: dict[str, System] = {
    "postgresql": "postgresql",
    "postgres": "postgresql",
    "mysql": "mysql",
    "mariadb": "mysql",
}
_HOST = r"(\[[^]@]*\]|[^][@/?#:,]*)(:[0-9]*)?"
_AFTER_SCHEME = rf"([^@/?#]*@)?{_HOST}(,{_HOST})*([/?][^@#]*)?"
_NO_PATH = r"^(?![A-Za-z]:[/\\])[^/\\]*[:=]|:[^/\\]*@"
"""Matches a mistyped URL, `:memory:` and libpq's `host=...`, which must not name a file."""


def parse_database(text: str) -> tuple[System, str]:
    """Return the system, and the path of the file or the URL with the system as its scheme.

    Raises:
        ConfigError: the text is neither. The message does not repeat it, as it may have a password.
    """
    # SQLAlchemy's URLs name a driver after the scheme.
    url = re.fullmatch(r"(\w+)(?:\+\w+)?://(.*)", text)
    scheme, rest = (url[1].lower(), url[2]) if url else ("", "")
    if system := _SYSTEMS.get(scheme):
        # Otherwise a part of the password would be taken for the host, which errors name.
        require(
            bool(re.fullmatch(_AFTER_SCHEME, rest)),
            f"database: a URL reads {scheme}://USER:PASSWORD@HOST:PORT/NAME; within its parts,"
            " write @ / ? # as %40 %2F %3F %23",
            "database",
        )
        return system, f"{system}://{rest}"
    path = rest[1:] if scheme == "sqlite" and rest.startswith("/") and "?" not in rest else text
    require(
        bool(path) and not re.search(_NO_PATH, path),
        "database: must be the path of an SQLite file (not :memory:), or a URL that begins with"
        " postgresql://, mysql:// or mariadb://",
        "database",
    )
    return "sqlite", os.path.expanduser(path)
