"""The centers that a server or client asks, and the answers and actions common to both. Pure."""

from collections.abc import Iterable
from dataclasses import dataclass

from libevrpc.balancing.backoff import BackoffPolicy, Randomness
from libevrpc.errors import ConfigError

CENTERS_MAX = 64
"""Most centers kept; further ones that a center names are ignored."""
CENTER_BACKOFF = BackoffPolicy(first_s=0.1, max_s=2.0)
"""Delays between tries while centers do not answer or have no leader, without an end."""


@dataclass(frozen=True, slots=True)
class NotReady:
    """Answer of a center that cannot serve now, and why; it still lists the centers."""

    centers: tuple[str, ...] = ()
    text: str = "it has no leader"


@dataclass(frozen=True, slots=True)
class Failed:
    """No answer: the connection was refused or broke, time ran out, or the answer is unreadable.

    Attributes:
        text: the reason in one line.
        auth_error: the center refused our token or identity.
    """

    text: str
    auth_error: bool = False


@dataclass(frozen=True, slots=True)
class PersistRecord:
    """Action: store `record` in place of the last one; a failure costs a warning."""

    record: bytes


@dataclass(frozen=True, slots=True)
class Note:
    """Action: write `text` to the log."""

    text: str


def shuffled(addresses: Iterable[str], rng: Randomness) -> list[str]:
    """Return addresses in random order. Any thread."""
    return sorted(addresses, key=lambda _: rng.random())


class CenterList:
    """Center addresses in the order to ask them: those that a center named, then configured ones.

    Named centers are stored on disk too, so that a process whose configured centers are all gone
    still finds those that replaced them. It asks them last, since a configured address may lead to
    another cluster by then, as a tunnel does. One thread, or under one lock.

    Attributes:
        configured: the addresses in the target.
        named: the addresses that a center named last.
        stored: those that a center named to an earlier process; empty once there are `named` ones.
        addresses: all three, each once.
    """

    __slots__ = ("_at", "addresses", "configured", "named", "stored")

    def __init__(self, configured: Iterable[str], stored: Iterable[str] = ()) -> None:
        """Start at the first address.

        Raises:
            ConfigError: both lists are empty.
        """
        self.configured = tuple(configured)
        self.named: tuple[str, ...] = ()
        self.addresses: tuple[str, ...] = ()
        self._at = 0
        self._join((), tuple(stored))
        if not self.addresses:
            raise ConfigError("no center is configured; write center://host:port,host:port")

    def _join(self, named: tuple[str, ...], stored: tuple[str, ...] = ()) -> None:
        self.named, self.stored = named, stored
        self.addresses = tuple(dict.fromkeys(named + self.configured + stored))[:CENTERS_MAX]

    @property
    def current(self) -> str:
        """The center to ask now."""
        return self.addresses[self._at]

    def advance(self) -> str:
        """Move to the next center, from the last one to the first."""
        self._at = (self._at + 1) % len(self.addresses)
        return self.current

    def set_named(self, addresses: Iterable[str]) -> bool:
        """Move the centers that a center named to the front; return True if they have changed.

        An empty list changes nothing. The present center stays selected if it is still listed.
        """
        named = tuple(dict.fromkeys(addresses))[:CENTERS_MAX]
        if not named or named == self.named:
            return False
        current = self.current
        self._join(named)
        self._at = self.addresses.index(current) if current in self.addresses else 0
        return True

    def prefer(self, address: str) -> None:
        """Move to `address` if it is listed."""
        if address in self.addresses:
            self._at = self.addresses.index(address)
