"""The invariants K1 to K5 of a service with a declared key."""

from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from center.core.record import MapRecord
from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.cluster.ownership import Change, Owner, grants_in
from sim.checker import Checker, Violation, decoded_map
from sim.scenario import Restore
from sim.world import SERVICE, World

__all__ = ["KeyOwners", "Tenant"]

SERVED_S = 8.0
"""K4: this long after the faults, one server serves each slot, and the slow starts have ended."""
CALM_S = 4.0
"""K4: then the servers are watched for this long."""


@dataclass(eq=False)
class Tenant:
    """A server's process from its start or its last dropped state.

    Attributes:
        part: the map that it has taken last.
        slots: those that it has ever served, and has neither released nor abandoned since.
    """

    address: str
    owner: Owner
    part: ClusterMap | None = None
    slots: int = 0


class _Served(NamedTuple):
    """Slots that a tenant served with one fence, by the map that was committed at `map_s`."""

    map_s: float
    fence: int
    slots: int
    tenant: Tenant


def _stamps_in(part: ClusterMap) -> dict[str, int]:
    """Return the joining stamps by address."""
    grants = {row.address: grants_in(row.tags).get(SERVICE) for row in part.servers}
    return {address: grant.joined for address, grant in grants.items() if grant}


def _slots_by_fence(fences: list[int]) -> dict[int, int]:
    """Return the served slots by their fence. A loop over the slots would double a seed's time."""
    codes = {fence: chr(code) for code, fence in enumerate(set(fences))}
    coded = "".join(map(codes.__getitem__, reversed(fences)))
    digits = {fence: ["01"[each == fence] for each in codes] for fence in codes if fence}
    return {fence: int(coded.translate(digits[fence]), 2) for fence in digits}


class KeyOwners(Checker):
    """Checks each step of each server against the other servers and the committed maps.

    K1: no two servers have a slot, unless one was removed and has not taken a newer map yet.
    K2: in the order of the maps, a slot's fence never falls, and rises with each new tenant. The
        exceptions are a late clock after a map without grants, and a removal that a restore undoes.
    K3: a forwarded call takes no step twice.
    K4: soon after the faults, one server serves each slot, and no slot moves any more.
    K5: if all changes are planned, no server drops its state, and K1 has no exception.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = Random(f"{world.scenario.seed} calls")
        self._restores_s = [e.at_s for e in world.scenario.faults if isinstance(e, Restore)]
        self._tenants: dict[str, Tenant] = {}
        self._committed_s: dict[ClusterMap, float] = {}
        self._stamps: dict[str, int] = {}  # of the newest map
        self._removed: set[tuple[str, int]] = set()  # the stamps that some map has lacked
        self._blanks_s: list[float] = []
        self._opened: list[_Served] = []
        self._is_calm = False

    def map_created(self, center: int, record: MapRecord, now_s: float) -> None:
        """Note a map without grants, after which a new leader has only its clock for the fences."""
        is_blank = not _stamps_in(decoded_map(record.payload))
        if is_blank and not self._world.scenario.has_right_clocks:
            self._blanks_s.append(now_s)

    def map_served(self, center: int, record: MapRecord, now_s: float) -> None:
        """Note when a map was committed. After a restore, its stamp would not tell the order."""
        part = decoded_map(record.payload).part(SERVICE)
        if part not in self._committed_s:
            self._committed_s[part] = now_s
            before, self._stamps = self._stamps, _stamps_in(part)
            self._removed |= before.items() - self._stamps.items()

    def forget(self, tenant: Tenant) -> None:
        """Note that a server has no state any more."""
        del self._tenants[tenant.address]

    def check(self, tenant: Tenant, change: Change) -> None:
        """Check the state after a step of a server's `Owner`."""
        self._tenants[tenant.address] = tenant
        if change.dropped and self._world.scenario.is_planned:
            raise Violation("K5", f"{tenant.address} drops its state in a planned change")
        by_fence = _slots_by_fence(tenant.owner.fences)
        opened = sum(by_fence.values()) & ~tenant.slots
        tenant.slots |= opened
        counts = f"opens {opened.bit_count()}, closes {change.closed.bit_count()}"
        text = f"{counts}, has {tenant.slots.bit_count()}, dropped={change.dropped}"
        self._world.log(tenant.address, f"{text} by {tenant.part and tenant.part.stamp}")
        if self._is_calm and (opened or change.closed or change.dropped):
            raise Violation("K4", f"slots of {tenant.address} move long after the faults")
        for other in self._tenants.values():
            is_shared = other is not tenant and other.slots & tenant.slots
            if is_shared and not (self._is_removed(tenant) or self._is_removed(other)):
                raise Violation("K1", f"{tenant.address} and {other.address} have the same slots")
        if by_fence:
            self._check_fences(tenant, by_fence, opened)
        self._forward(tenant, self._rng.randrange(KEY_SLOTS))

    def _is_removed(self, tenant: Tenant) -> bool:
        assert tenant.part is not None
        if self._world.scenario.is_planned:
            return False
        map_s, now_s = self._committed_s[tenant.part], self._world.now_s
        stamp = _stamps_in(tenant.part).get(tenant.address, 0)
        is_restored = any(map_s < at_s <= now_s for at_s in self._restores_s)
        return is_restored or stamp not in (0, self._stamps.get(tenant.address))

    def _check_fences(self, tenant: Tenant, by_fence: dict[int, int], opened: int) -> None:
        assert tenant.part is not None
        map_s, stamp = self._committed_s[tenant.part], _stamps_in(tenant.part).get(tenant.address)
        if (tenant.address, stamp) in self._removed and any(s < map_s for s in self._restores_s):
            return
        for fence, slots in by_fence.items():
            served = _Served(map_s, fence, slots, tenant)
            self._check_fence(served)
            if slots & opened:
                self._opened.append(served)

    def _check_fence(self, new: _Served) -> None:
        for old in self._opened:
            if old.slots & new.slots:
                first, last = (old, new) if old.map_s <= new.map_s else (new, old)
                is_right = last.fence >= first.fence + (first.tenant is not last.tenant)
                if not (is_right or any(first.map_s <= s < last.map_s for s in self._blanks_s)):
                    text = f"{last.tenant.address} has the fence {last.fence}"
                    raise Violation("K2", f"{text} after {first.fence} of {first.tenant.address}")

    def _forward(self, tenant: Tenant | None, slot: int) -> Tenant | None:
        """Follow a call; return the server that runs it, or None if it waits or fails."""
        steps: list[tuple[str, int]] = []
        while tenant is not None and not tenant.owner.fences[slot]:
            step = tenant.owner.other_owner(slot, steps[-1][1] if steps else 0)
            if step is None:
                return None
            if step in steps:
                raise Violation("K3", f"a call for slot {slot} circles: {steps}")
            steps.append(step)
            tenant = self._tenants.get(step[0])
        return tenant

    def await_calm(self) -> None:
        """Run on after the end of the faults, and check K4."""
        world, tenants = self._world, self._tenants.values()
        world.scheduler.run(world.now_s + SERVED_S)
        for slot, fences in enumerate(zip(*(each.owner.fences for each in tenants), strict=True)):
            if (count := len(fences) - fences.count(0)) != 1:
                raise Violation("K4", f"{count} servers serve slot {slot} after {SERVED_S} s")
        for tenant in tenants:
            if self._forward(tenant, self._rng.randrange(KEY_SLOTS)) is None:
                raise Violation("K4", f"a call at {tenant.address} does not reach its owner")
        self._is_calm = True
        world.scheduler.run(world.now_s + CALM_S)
