"""Refuse the servers that would break the state that a service keeps by key.

A server with a `PerKey` reports where it keeps the values (`tags.STATE`), also while it is not
ready. As long as a service has such a server, the leader refuses two kinds of other servers:

* One that does not declare the key would run calls beside their owner. It is left out of the
  service, so no client finds it.
* One with another database would answer from other values. It stays in the service, where it
  forwards calls and reads why it has no keys. Its row lacks the tag of its database, so a new
  leader finds only the service's own database in the map. It stays refused until its restart.
"""

from collections.abc import Iterable
from dataclasses import replace

from center.core.assignment import Assigned
from center.core.events import PlanRequest
from center.core.map_state import MapState
from libevrpc.balancing.tags import (
    OWN_STATE,
    REFUSED,
    WRONG_STATE,
    state_tag,
    states_in,
    withheld_services,
)
from libevrpc.cluster.clustermap import ServerEntry
from libevrpc.cluster.ownership import known_claims


class Admission:
    """Rewrites the entries of refused servers, before a `SlotPlanner` sees them."""

    def __init__(self) -> None:
        self._entries: dict[str, ServerEntry] = {}  # as they were reported
        self._unreported: set[str] = set()
        self._states: dict[str, dict[str, str]] = {}  # by service and address
        self._chosen: dict[str, str] = {}  # the database of each of those services, or OWN_STATE

    def apply(self, previous: MapState, request: PlanRequest) -> PlanRequest:
        """Return the request as it is admitted, with the servers that are judged anew."""
        self._unreported.difference_update(request.changes)
        self._unreported.update(request.unreported)
        changed = self._take(request.changes.items())
        decided = {name for name in changed if self._choose(previous, name)}
        if not (self._chosen or decided):
            return request
        known = self._entries.values() if decided else ()
        anew = {each.address: each for each in known if not decided.isdisjoint(_services_of(each))}
        changes = {**request.changes, **anew}
        return replace(
            request,
            changes={address: each and self._admitted(each) for address, each in changes.items()},
            unreported=self._unreported.intersection(changes),
        )

    def _take(self, changes: Iterable[tuple[str, ServerEntry | None]]) -> set[str]:
        """Keep the entries, and return the services whose states they change."""
        changed: set[tuple[str, str]] = set()
        for address, entry in changes:
            before, after = _states_of(self._entries.pop(address, None)), _states_of(entry)
            if entry is not None:
                self._entries[address] = entry
            for name in before:
                del self._states[name][address]
            for name, state_id in after.items():
                self._states.setdefault(name, {})[address] = state_id
            changed |= before.items() ^ after.items()
        return {name for name, _ in changed}

    def _choose(self, previous: MapState, name: str) -> bool:
        """Decide where a service keeps its values, and return whether that has changed."""
        states, before = self._states[name], self._chosen.pop(name, "")
        databases = {
            address: each
            for address, each in states.items()
            if each not in (OWN_STATE, WRONG_STATE)
        }
        if not states:
            del self._states[name]
        elif before in databases.values():
            self._chosen[name] = before
        else:
            self._chosen[name] = _established(previous, name, databases) if databases else OWN_STATE
        return self._chosen.get(name, "") != before

    def _admitted(self, entry: ServerEntry) -> ServerEntry:
        """Return an entry without what the server may not do, and with the tags that say so."""
        if self._chosen.keys().isdisjoint(_services_of(entry)):
            return entry
        claims, tags = known_claims(entry.tags), list(entry.tags)
        keyless = [name for name in entry.services if name in self._chosen and name not in claims]
        tags += [REFUSED + name for name in keyless]
        for name, state_id in _states_of(entry).items():
            if state_id not in (OWN_STATE, self._chosen[name]):
                tags.remove(state_tag(name, state_id))
                if name in claims:  # Of two claims for a service, the later one counts.
                    tags += REFUSED + name, replace(claims[name], wanted=False).tag(name)
        services = tuple(name for name in entry.services if name not in keyless)
        return replace(entry, services=services, tags=tuple(tags))


def _services_of(entry: ServerEntry) -> tuple[str, ...]:
    return (*entry.services, *withheld_services(entry.tags))


def _states_of(entry: ServerEntry | None) -> dict[str, str]:
    """Return the states of the services for which the access rules have checked a server."""
    if entry is None or not entry.tags:
        return {}
    services = _services_of(entry)
    return {name: each for name, each in states_in(entry.tags).items() if name in services}


def _established(previous: MapState, name: str, databases: dict[str, str]) -> str:
    """Return the database that the map has for a service, or else one of these.

    A leader of an earlier release may have admitted several. Then the one with most slots wins.
    """
    table = previous.tables.get(name)
    owned = Assigned(table.members, table.owners).count_by_owner() if table else {}
    ranks: dict[str, tuple[bool, int]] = {}
    for address, database in sorted(databases.items()):
        is_listed = _states_of(previous.rows.get(address)).get(name) == database
        was_listed, slots = ranks.get(database, (False, 0))
        ranks[database] = is_listed or was_listed, slots + owned.get(address, 0)
    return max(ranks, key=ranks.__getitem__)
