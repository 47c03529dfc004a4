"""The oracle of `test_incremental.py`: a planner without indexes, which looks at every server."""

import math
from collections import Counter, defaultdict
from dataclasses import replace
from statistics import fmean, median_high

from center.core.assignment import USUAL_POLICY, Assigned, assign
from center.core.costs import CALM_LOAD, Rating, rate_group
from center.core.loans import updated_loans, without_repaid
from center.core.members import WEIGHT_MIN
from center.core.tables import RELIEF_S, RELIEF_SHARE
from center.core.weights import (
    CROWDED_LOAD,
    INHERITED,
    REST_MIN,
    UNIT,
    USUAL_WEIGHTS,
    ServerWeight,
    ramped_weight,
)
from libevrpc.balancing.tags import FIXED_WEIGHT, share_of
from libevrpc.cluster.clustermap import (
    WEIGHT_MAX,
    ClusterMap,
    ServerState,
    ServiceTable,
)


class FullPlanner:
    def __init__(self, usage_of):
        self._usage_of = usage_of
        self._policy, self._weights = (USUAL_POLICY, USUAL_WEIGHTS)
        self._known, self._loans, self._unreported = ({}, {}, ())

    def next_map(self, previous, servers, now_s, *, weigh=False, unreported=()):
        serving = [entry for entry in servers if entry.services]
        self._shorten_starts(previous, serving, now_s)
        self._update_known(previous, serving, self._unreported, now_s)
        self._unreported = unreported
        self._weigh(serving, now_s, weigh)
        planned = tuple(_weighted(each, self._known.get(each.address)) for each in servers)
        tables = sorted(self._tables(previous, planned, now_s, weigh), key=lambda t: t.services)
        return ClusterMap("c", 1, previous.version + 1, planned, tuple(tables))

    def _weigh(self, servers, now_s, by_load):
        group_of = _groups(servers)
        groups = {}
        for entry in servers:
            known = self._known[entry.address]
            if by_load and known.adapts:
                known.rating.evidence.add(self._usage_of(entry.address), now_s)
            if entry.state is ServerState.UP:
                groups.setdefault(group_of[entry.services], []).append(known)
        if by_load:
            adapting = ([each for each in group if each.adapts] for group in groups.values())
            self._adjust_weights([group for group in adapting if group], now_s)
        if any(known.share for known in self._known.values()):
            self._approximate_shares([each for each in servers if each.state is ServerState.UP])

    def _is_starting(self, known, now_s):
        return now_s - known.since_s < self._weights.slow_start_s

    def _shorten_starts(self, previous, servers, now_s):
        if not any(self._is_starting(known, now_s) for known in self._known.values()):
            return
        staying = {each.address: each for each in servers if each.state is ServerState.UP}
        freed = defaultdict(float)
        for entry in (each for each in previous.servers if each.weight):
            known = self._known.get(entry.address)
            if known and entry.address not in staying and (known.rating.evidence.load >= CALM_LOAD):
                freed[entry.services] += entry.weight
        for services, weight in freed.items():
            successors = [
                known
                for address, known in self._known.items()
                if self._is_starting(known, now_s)
                and address in staying
                and set(services).issubset(staying[address].services)
            ]
            whole = sum(known.weight for known in successors)
            for known in successors:
                known.since_s -= self._weights.slow_start_s * weight / whole
                known.used = self._ramped(known, now_s)

    def _update_known(self, previous, servers, inherited, now_s):
        for address in self._known.keys() - {entry.address for entry in servers}:
            del self._known[address]
        if new := [entry for entry in servers if entry.address not in self._known]:
            self._add_known(previous, servers, new, now_s)
        for entry in servers:
            known = self._known[entry.address]
            if known.rating.configured == entry.weight and known.tags == entry.tags:
                continue
            if entry.address in inherited and entry.state is ServerState.UP:
                known.rating.assume(known.used / entry.weight, INHERITED, now_s)
            known.rating.configured = entry.weight
            known.tags = entry.tags
            known.share = share_of(entry.tags)
            known.adapts = not known.share and FIXED_WEIGHT not in entry.tags
            if not known.adapts:
                known.rating = Rating(entry.weight)
                known.since_s = -math.inf
            known.used = self._ramped(known, now_s)
        for services in dict.fromkeys(entry.services for entry in new):
            offers = ([e for e in servers if name in e.services] for name in services)
            up = (each for each in min(offers, key=len) if each.state is ServerState.UP)
            group = (self._known[each.address] for each in up)
            self._end_starts([known for known in group if known.adapts], now_s)

    def _end_starts(self, group, now_s):
        started_s = now_s - self._weights.slow_start_s
        older = [known.rating.evidence.load for known in group if known.since_s <= started_s]
        for known in group if older and fmean(older) >= CROWDED_LOAD else ():
            if known.since_s > started_s:
                known.since_s, known.factor_s = started_s - 1.0, now_s
                known.used = self._ramped(known, now_s)

    def _add_known(self, previous, servers, new, now_s):
        published = {each.address: each.weight for each in previous.servers if each.weight > 0}
        for entry in new:
            if weight := published.get(entry.address):
                rating = Rating(entry.weight)
                rating.assume(weight / entry.weight, INHERITED, now_s)
                self._known[entry.address] = ServerWeight(
                    entry, rating, -math.inf, used=weight, factor=rating.factor
                )
        speeds = self._usual_speeds(servers, {(entry.services, entry.tags) for entry in new})
        older = {
            service
            for entry in servers
            if entry.state is ServerState.UP and (known := self._known.get(entry.address))
            if now_s - known.joined_s >= self._weights.together_s
            for service in entry.services
        }
        for entry in new:
            if entry.address not in published:
                since_s = now_s if older.issuperset(entry.services) else -math.inf
                rating = Rating(entry.weight)
                speed = min(1.0, speeds.get((entry.services, entry.tags), 1.0))
                rating.assume(speed, "taken from the servers with the same tags", now_s)
                known = ServerWeight(entry, rating, since_s, joined_s=now_s)
                known.used = self._ramped(known, now_s)
                self._known[entry.address] = known

    def _usual_speeds(self, servers, kinds):
        speeds = {}
        for entry in servers:
            kind = (entry.services, entry.tags)
            if kind in kinds and (known := self._known.get(entry.address)):
                speeds.setdefault(kind, []).append(known.rating.speed.value)
        return {kind: median_high(found) for kind, found in speeds.items()}

    def _adjust_weights(self, groups, now_s):
        policy, due = (self._weights, [])
        for group in groups:
            self._end_starts(group, now_s)
            rate_group([known.rating for known in group], now_s)
            if self._is_due(group, now_s):
                due.append(group)
        turns = max(policy.groups_per_round, math.ceil(len(groups) / policy.rounds_max))
        due.sort(key=lambda group: min(known.differs_s for known in group))
        for turn, group in enumerate(due):
            if turn < turns or any(
                each.used_s < each.since_s + policy.slow_start_s for each in group
            ):
                for known in group:
                    if known.factor != known.rating.factor:
                        known.factor = known.rating.factor
                        known.factor_s = now_s
                    known.used, known.used_s = (self._ramped(known, now_s), now_s)
                    known.differs_s = math.inf

    def _is_due(self, group, now_s):
        policy, due = (self._weights, False)
        for known in group:
            if known.weight == known.used and known.used_s >= known.since_s + policy.slow_start_s:
                continue
            ramp_end_s = known.since_s + policy.slow_start_s
            change = abs(self._ramped(known, now_s) - known.used)
            known.differs_s = min(known.differs_s, now_s) if change else math.inf
            due |= change >= policy.change_min * max(
                known.used, known.weight * (now_s < ramp_end_s)
            )
            due |= now_s - known.differs_s >= policy.collect_s
            due |= known.used_s < ramp_end_s <= now_s
        return due

    def _approximate_shares(self, servers):
        shares = defaultdict(float)
        others = defaultdict(float)
        for entry in servers:
            known = self._known[entry.address]
            for service in entry.services:
                shares[service] += known.share
                others[service] += 0.0 if known.share else round(known.used * UNIT) / UNIT
        for entry in servers:
            if (known := self._known[entry.address]).share:
                wholes = (
                    others[each] / max(1.0 - shares[each], REST_MIN) / max(1.0, shares[each])
                    for each in entry.services
                    if others[each]
                )
                known.used = _in_range(known.share * min(wholes, default=1.0))

    def _ramped(self, known, now_s):
        return _in_range(ramped_weight(known.weight, now_s - known.since_s, self._weights))

    def _tables(self, previous, servers, now_s, weigh):
        table_of = {each: table for table in previous.tables for each in table.services}
        groups = {}
        new_services = []
        for service, indexes in sorted(_servers_by_service(servers).items()):
            members, old = (tuple(indexes), table_of.get(service))
            if old is None:
                new_services.append((members, service))
            else:
                groups.setdefault(members, {}).setdefault(old.services, []).append(service)
        for members, service in new_services:
            tables = groups.setdefault(members, {})
            tables.setdefault(next(iter(tables), ()), []).append(service)
        merged = {}
        all_loans = {}
        for members, tables in groups.items():
            for services in tables.values():
                old = next(filter(None, map(table_of.get, services)), None)
                loans = self._loans.get(services[0], {})
                if (
                    weigh
                    or old is None
                    or _at(members, servers) != _at(old.members, previous.servers)
                ):
                    entries = [servers[each] for each in members]
                    before = None if old is None else _assigned(previous, old)
                    owners, loans = self._owners(before, entries, loans, now_s)
                else:
                    owners = old.owners
                merged.setdefault((members, owners), []).extend(services)
                if loans:
                    all_loans.update(dict.fromkeys(services, loans))
        self._loans = all_loans
        return [
            ServiceTable(tuple(sorted(services)), members, owners)
            for (members, owners), services in merged.items()
        ]

    def _owners(self, before, members, loans, now_s):
        known = {entry.address: self._known[entry.address] for entry in members}
        drained = {entry.address for entry in members if entry.state is ServerState.DRAINING}
        weights = {each: 0.0 if each in drained else known[each].used for each in known}
        if before is not None:
            starting = {each for each in known if self._is_starting(known[each], now_s)}
            reduced = [each for each in known if each in drained or known[each].rating.factor < 1.0]
            loans = updated_loans(loans, before, known, dict.fromkeys(reduced), starting)
        policy = self._policy_for(list(known.values()), now_s)
        after = assign(before, weights, policy, loans)
        if after.repaid:
            loans = without_repaid(loans)
        return (after.owners, loans)

    def _policy_for(self, servers, now_s):
        if all(now_s - each.joined_s < self._weights.together_s for each in servers):
            return replace(self._policy, moved_share_max=1.0)
        if any(now_s - each.factor_s < RELIEF_S for each in servers):
            return replace(self._policy, moved_share_max=RELIEF_SHARE)
        return self._policy


def _assigned(holder, table):
    return Assigned(tuple(holder.servers[each].address for each in table.members), table.owners)


def _at(members, servers):
    return [(servers[each].address, servers[each].state) for each in members]


def _in_range(weight):
    return min(WEIGHT_MAX, max(WEIGHT_MIN, weight))


def _weighted(entry, known):
    return replace(entry, weight=known.used if known and entry.state is ServerState.UP else 0.0)


def _groups(servers):
    offered = Counter[str]()
    sets = Counter(entry.services for entry in servers)
    for services, count in sets.items():
        for service in services:
            offered[service] += count

    def rank(service):
        return (offered[service] < 2, offered[service], service)

    return {services: min(services, key=rank, default="") for services in sets}


def _servers_by_service(servers):
    found = {}
    for index, entry in enumerate(servers):
        for service in entry.services:
            found.setdefault(service, []).append(index)
    return found
