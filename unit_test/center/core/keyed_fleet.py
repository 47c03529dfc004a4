"""Servers of a service with a declared key, and the maps that their leader plans."""

from collections import Counter
from dataclasses import replace
from struct import unpack

from center.core.weights import WeightPolicy
from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.balancing.tags import without_ownership
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry
from libevrpc.cluster.ownership import Claim, claims_in, grants_in
from unit_test.center.core.whole import WholePlanner

KEYED, PLAIN = "shop.Quota", "shop.Stock"


class Fleet:
    """Servers that offer KEYED and PLAIN, and the maps of their leader."""

    def __init__(self, names="abc", *, claims=True, slow_start_s=0.0, **options):
        self.map = ClusterMap("c", 0, 0)
        self.now_s, self.unix_us = 0.0, 1000
        self.options = {"weights": WeightPolicy(slow_start_s=slow_start_s), **options}
        self.planner = WholePlanner(unix_us=lambda: self.unix_us, **self.options)
        self.servers, self.unreported = {}, set()
        for name in names:
            self.note(name, Claim(name) if claims else None)
        self.plan()

    def note(self, name, claim, tags=(), **fields):
        tags = (*tags, claim.tag(KEYED)) if claim else tags
        self.servers[name] = ServerEntry(name, (KEYED, PLAIN), tags=tags, **fields)
        self.unreported.discard(name)

    def report(self, name, claim, **fields):
        self.note(name, claim, **fields)
        self.plan()

    def remove(self, name):
        del self.servers[name]
        self.plan()

    def plan(self, weigh=False):
        self.map = self.planner.next_map(
            self.map, self.servers.values(), self.now_s, weigh=weigh, unreported={*self.unreported}
        )

    def wait(self, rounds):
        for _ in range(rounds):
            self.now_s += 1.0
            self.plan(weigh=True)

    def hand_over(self, rounds=1):
        """Let time pass in which each holder releases its slots."""
        for _ in range(rounds):
            for name, grant in self.grants().items():
                if grant.held:
                    entry = self.servers[name]
                    wanted = claims_in(entry.tags).get(KEYED, grant).wanted
                    claim = Claim(grant.session, wanted, grant.hold).tag(KEYED)
                    tags = (*without_ownership(entry.tags), claim)
                    self.servers[name] = replace(entry, tags=tags)
            self.wait(1)

    def elect(self):
        """Go on with a leader that knows the servers only from the map, and whose clock is late."""
        self.planner = WholePlanner(**self.options)
        self.servers = {e.address: replace(e, weight=e.weight or 1.0) for e in self.map.servers}
        self.unreported = set(self.servers)
        self.plan()

    def owners(self, service=KEYED):
        table = self.map.table_of(service)
        seats = unpack(f"<{len(table.owners) // 2}H", table.owners)
        return [self.map.servers[table.members[seat]].address for seat in seats]

    def slots_of(self, name, service=KEYED):
        return [slot for slot, owner in enumerate(self.owners(service)) if owner == name]

    def shares(self):
        return {name: round(count / KEY_SLOTS, 2) for name, count in Counter(self.owners()).items()}

    def grants(self):
        found = {row.address: grants_in(row.tags).get(KEYED) for row in self.map.servers}
        return {name: grant for name, grant in found.items() if grant}

    def stop(self, name):
        """Let a server give up its slots, hand them over, and leave."""
        self.report(name, Claim(self.grants()[name].session, wanted=False))
        self.hand_over()
        self.remove(name)

    def reasons(self):
        return [each.reason for each in self.planner.moves]
