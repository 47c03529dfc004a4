"""Reserved tags: what a server announces beside its weight and its own tags. Pure; any thread.

Clients refuse a map with another column, but ignore a tag that they do not know.
"""

import re
from collections.abc import Iterable, Sequence

from libevrpc.net.addresses import IDENTITY

LIMIT = "evrpc-limit="
"""Precedes the most calls that one client may have in flight at the server."""
SHARE = "evrpc-share="
"""Precedes the percentage of the calls without a key that the server gets."""
FIXED_WEIGHT = "evrpc-fixed-weight"
"""The leader of the centers publishes the server's weight as it is announced."""
NOT_READY = "evrpc-not-ready="
"""Precedes the name of each service that the server withholds until it is ready."""

CLAIM, GRANT = "evrpc-claim=", "evrpc-grant="
"""Precede a server's claim for a service with a declared key, and the leader's answer to it; see
`libevrpc/cluster/ownership.py`."""
STATE = "evrpc-state="
"""Precedes where a server keeps the values of such a service, a colon, and the service."""
WRONG_STATE = "wrong"
"""In place of the id of a refused database, so that it cannot take over when the others stop."""

OWN_STATE = "own"
"""In place of the id of a database: the program itself loads and saves the values."""
REFUSED = "evrpc-refused="
"""Precedes each service that the leader does not let the server serve."""
KEY = "evrpc-key="
"""Precedes the types of a service's declared key, a colon, and the service. A service that has a
grant and a key of type str needs none."""
WOKE = "evrpc-woke="
"""Precedes the time of the server's last long pause; see `libevrpc/cluster/pauses.py`."""

_RESERVED = LIMIT, SHARE, FIXED_WEIGHT, NOT_READY, IDENTITY, CLAIM, GRANT, STATE, REFUSED, KEY, WOKE
_PERCENT = re.compile(r"[0-9]{1,3}(\.[0-9]{1,9})?")


def share_tag(percent: float) -> str:
    """Return the tag for a share of the calls."""
    return SHARE + f"{percent:.9f}".rstrip("0").rstrip(".")


def share_of(tags: Iterable[str]) -> float:
    """Return the share, 0..1, that the last valid tag names; 0 without one."""
    percent = 0.0
    for tag in tags:
        if tag.startswith(SHARE) and _PERCENT.fullmatch(tag, len(SHARE)):
            percent = float(tag.removeprefix(SHARE))
    return min(1.0, percent / 100.0)


def withheld_services(tags: Iterable[str]) -> list[str]:
    """Return the services of a server that is not ready; none for any other server."""
    return [tag.removeprefix(NOT_READY) for tag in tags if tag.startswith(NOT_READY)]


def refused_services(tags: Iterable[str]) -> list[str]:
    """Return the services that the leader does not let a server serve."""
    return [tag.removeprefix(REFUSED) for tag in tags if tag.startswith(REFUSED)]


def state_tag(service: str, state_id: str) -> str:
    """Return the tag that says where a server keeps the values of a service."""
    return f"{STATE}{state_id}:{service}"


def states_in(tags: Iterable[str]) -> dict[str, str]:
    """Return where a server keeps its values, by service."""
    found = (tag.removeprefix(STATE).partition(":") for tag in tags if tag.startswith(STATE))
    return {service: state_id for state_id, _, service in found}


def key_tag(service: str, types: Iterable[type]) -> str:
    """Return the tag that lets operators' tools read a service's keys."""
    return f"{KEY}{'|'.join(sorted(each.__name__ for each in types))}:{service}"


def key_types_in(tags: Sequence[str], service: str) -> list[str]:
    """Return the names of the types of a service's key; none if it declares no key."""
    found = (tag.removeprefix(KEY).partition(":") for tag in tags if tag.startswith(KEY))
    types = [each for names, _, its in found if its == service for each in names.split("|")]
    return types or ["str"] * owns_keys(tags, service)


def own_tags(tags: Iterable[str]) -> tuple[str, ...]:
    """Return the tags that are not reserved."""
    return tuple(tag for tag in tags if not tag.startswith(_RESERVED))


def has_ownership(tags: tuple[str, ...]) -> bool:
    """Return whether there is a claim or a grant among the tags."""
    return bool(tags) and any(tag.startswith((CLAIM, GRANT)) for tag in tags)


def owns_keys(tags: Iterable[str], service: str) -> bool:
    """Return whether a server has a grant for this service."""
    return any(tag.startswith(GRANT) and tag.endswith(f":{service}") for tag in tags)


def without_ownership(tags: Iterable[str]) -> tuple[str, ...]:
    """Return the tags that are neither claims nor grants."""
    return tuple(tag for tag in tags if not tag.startswith((CLAIM, GRANT)))
