"""A simulated server whose service has a declared key, driven by the production `Owner`."""

from collections.abc import Callable, Mapping
from copy import deepcopy
from functools import partial
from typing import Any

from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.cluster.ownership import Change, Claim, Owner
from libevrpc.gen.center_pb2 import PullRequest, ReportRequest
from sim.centers import CenterHost
from sim.key_invariants import KeyOwners, Tenant
from sim.scenario import PULL_POLICY, ServerSpell, Spell
from sim.servers_and_clients import AccessNetwork, ServerHost
from sim.world import SERVICE, World

__all__ = ["KeyedServer"]

SAVE_S, SLOW_SAVE_S = 0.02, 1.2
"""The longest time in which the calls of a slot end and its keys are saved."""
DRAIN_S = 2.0
"""After this time, a slot whose saves still fail is abandoned."""
LEADER_WAIT_S = 3.0
"""A stopping server waits this long for the leader to take its slots."""
LATE_MAP_S = 1.5
LATE_REPORT_S = 2.0
RETRY_S = 0.1


class KeyedServer(ServerHost):
    """A server that claims the slots of SERVICE, serves them and hands them over."""

    def __init__(
        self,
        number: int,
        world: World,
        access: AccessNetwork,
        centers: Mapping[int, CenterHost],
        checker: KeyOwners,
    ) -> None:
        super().__init__(number, world, access, centers)
        self._checker = checker
        self._until_s = dict.fromkeys(Spell, 0.0)
        self._is_stopping = self._restarts = False
        self._claim: Claim | None = None
        self._reported: Claim | None = None
        self._polls = 0

    def _is(self, spell: Spell) -> bool:
        return self.world.now_s < self._until_s[spell]

    def _after(self, span_s: float, job: Callable[..., object], *given: Any) -> None:
        self.world.scheduler.after(span_s, self.unless_ended(job), *given)

    def when_awake(self, job: Callable[..., object], *given: Any) -> None:
        """Run a job now, or when the process is thawed."""
        if self._is(Spell.FROZEN):
            self.world.scheduler.at(self._until_s[Spell.FROZEN], self.unless_ended(job), *given)
        else:
            job(*given)

    def undergo(self, fault: ServerSpell) -> None:
        """Begin a spell, which ends with the other faults at the latest."""
        end_s = min(fault.at_s + fault.span_s, self.world.scenario.safety_s)
        self._until_s[fault.spell] = max(end_s, self._until_s[fault.spell])
        if fault.spell in (Spell.NOT_READY, Spell.DRAINED, Spell.HEAVY):
            for at_s in (fault.at_s, end_s):
                self.world.scheduler.at(at_s, lambda: self.unless_ended(self._announce)())

    # The process ----------------------------------------------------------------------------

    def start(self) -> None:
        """Start the process if it is down, or once it has stopped."""
        if self.running:
            self._restarts = self._is_stopping
            return
        if self._is(Spell.NEW_ADDRESS):
            self.name = f"{self.name.partition(':')[0]}:{7001 + self.starts}"
        self._until_s[Spell.FROZEN] = 0.0
        self._owner = Owner(SERVICE, self.name, lambda: f"{self.rng.getrandbits(48):x}")
        self._tenant = Tenant(self.name, self._owner)
        self._step(self._owner.want(not self._is(Spell.NOT_READY)))
        super().start()
        self._poll()

    def leave(self) -> None:
        """Give up the slots, save them, and only then deregister."""
        if self.running and not self._is_stopping:
            self._is_stopping = True
            self._after(0.0, self._announce)
            self._after(LEADER_WAIT_S, lambda: self._step(self._owner.quit()))

    def end(self) -> None:
        """End the process, and with it all its state."""
        super().end()
        self._checker.forget(self._tenant)
        if self._restarts:
            self.world.scheduler.after(0.0, self.start)
        self._is_stopping = self._restarts = False

    # Slots ----------------------------------------------------------------------------------

    def _announce(self) -> None:
        self._step(self._owner.want(not (self._is_stopping or self._is(Spell.NOT_READY))))
        self.report_now()

    def _step(self, change: Change) -> None:
        """Do what the `Owner` asks for."""
        if change.dropped:
            self._checker.forget(self._tenant)
            self._tenant = Tenant(self.name, self._owner, self._tenant.part)
        self._checker.check(self._tenant, change)
        first = change.closed & self.rng.getrandbits(KEY_SLOTS)
        for slots in filter(None, (first, change.closed ^ first)):
            took_s = self.rng.uniform(0, SLOW_SAVE_S if self._is(Spell.SLOW_SAVES) else SAVE_S)
            self._after(took_s, self._save, self._tenant, slots, self.world.now_s + DRAIN_S)
        if self.running and self._owner.claim != self._claim:
            self._claim = self._owner.claim
            self._report_claim(self._claim)
        if self._is_stopping and self._owner.claim is None:
            super().leave()

    def _save(self, tenant: Tenant, slots: int, abandon_s: float) -> None:
        if tenant is not self._tenant:
            return  # the keys were dropped, and the slots may have been closed again since
        if self._is(Spell.FAILING_SAVES) and self.world.now_s < abandon_s:
            self._after(RETRY_S, self._save, tenant, slots, abandon_s)
        else:
            tenant.slots &= ~slots
            self._step(self._owner.release(slots))

    # Reports and maps -----------------------------------------------------------------------

    def _report_claim(self, claim: Claim | None) -> None:
        """Report a changed claim now, or after the report that is under way."""
        if self._owner.claim == claim != self._reported:
            self._after(0.0, self.report_now)
            self._after(RETRY_S, self._report_claim, claim)

    def report(self) -> ReportRequest:
        """Return a report that offers the service only while there is a claim."""
        request = super().report()
        request.draining = self._is(Spell.DRAINED)
        request.weight = 3.0 if self._is(Spell.HEAVY) else 1.0
        self._reported = claim = self._owner.claim
        if claim is None:
            request.services.remove(SERVICE)
        else:
            request.tags.append(claim.tag(SERVICE))
        assert self.reporter is not None
        self.reporter.add_serial(request)
        if self._is(Spell.LATE_REPORTS):
            center = self.rng.choice(self.reporter.centers.addresses)
            # A center clears the names of the request that it takes.
            send = partial(self.access.call, self.name, center, "report", deepcopy(request))
            self._after(self.rng.uniform(0, LATE_REPORT_S), send, lambda *answer: None)
        return request

    def _poll(self, ended: int = 0) -> None:
        """Ask for the next map, unless another poll has followed the one that has `ended`."""
        if ended not in (0, self._polls):
            return
        assert self.reporter is not None
        self._polls += 1
        held, wait_s = self._tenant.part, PULL_POLICY.long_poll_s
        request = PullRequest(service=SERVICE, wait_ms=int(wait_s * 1000), is_owner=True)
        if held is not None:
            request.cluster_id, (request.epoch, request.version) = held.cluster_id, held.stamp
        late_s = self.rng.uniform(0, LATE_MAP_S) if self._is(Spell.LATE_MAPS) else 0.0
        take = self.unless_ended(partial(self._after, late_s, self._take, self._polls))
        self.access.call(self.name, self.reporter.centers.current, "pull", request, take)
        self._after(wait_s + PULL_POLICY.pull_timeout_s, self._poll, self._polls)

    def _take(self, poll: int, response: Any, error: str) -> None:
        assert self.reporter is not None
        part = ClusterMap.decode(response.map) if response and response.map else None
        if poll != self._polls or part is None or part.cluster_id != self.reporter.cluster_id:
            self._after(RETRY_S, self._poll, poll)
            return
        self._tenant.part = part
        self._step(self._owner.take(part))
        self._poll()
