"""Count the running servers that a system has removed or suspected."""

EVERYWHERE = "fleet.Everywhere"
"""The service that every server offers beside its own, as with health checks or reflection."""


class Roster:
    """The servers that a system lists, as one more client of each service sees them."""

    def __init__(self) -> None:
        self._suspected: dict[str, bool] = {}  # of each listed server
        self._stopped: set[str] = set()  # until their removal is seen
        self._removals = self._suspicions = 0

    def note_stop(self, address: str) -> None:
        """Note that a server stops on purpose, so that its next removal is no mistake.

        The server must not start again before that removal has been noted.
        """
        self._stopped.add(address)

    def note_listed(self, address: str, suspected: bool = False) -> None:
        """Note that the system lists a server."""
        if suspected and not self._suspected.get(address):
            self._suspicions += address not in self._stopped
        self._suspected[address] = suspected

    def note_removed(self, address: str) -> None:
        """Note that the system no longer lists a server."""
        if self._suspected.pop(address, None) is not None:
            self._removals += address not in self._stopped
            self._stopped.discard(address)

    def counts(self) -> dict[str, int]:
        """Return how many servers are listed now, and the mistakes so far."""
        return {
            "listed": len(self._suspected),
            "false_removals": self._removals,
            "false_suspicions": self._suspicions,
        }
