"""`KeyedService`: one service with a declared key, in one process."""

import logging
import secrets
import threading
from collections import Counter
from collections.abc import Awaitable, Callable

from libevrpc.balancing.slots import KEY_SLOTS
from libevrpc.balancing.tags import WRONG_STATE
from libevrpc.call.keys import DeclaredKey
from libevrpc.clock import monotonic_s, unix_us
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.cluster.ownership import Change, Claim, Owner, slots_in
from libevrpc.cluster.slot_loads import SlotLoads
from libevrpc.cluster.usage import RECENT_S
from libevrpc.config.server_settings import ServerSettings
from libevrpc.errors import StatusCode
from libevrpc.gen.center_pb2 import KeyFigures
from libevrpc.observe.oneline import counted
from libevrpc.server.calls.call import ServerCall
from libevrpc.server.calls.endings import Moved
from libevrpc.server.calls.policy import CallPolicy
from libevrpc.server.keys.detours import Detours
from libevrpc.server.keys.forwarding import Forwarder
from libevrpc.server.keys.gate import Gate
from libevrpc.server.keys.handover import Handover
from libevrpc.server.keys.slots import UNOWNED, KeyCount, Slots

log = logging.getLogger(__name__)

_JOIN_S = 1.0


class KeyedService:
    """Connects the parts of a service, and applies the rules of ownership to them. Thread-safe.

    After one of the three `start` methods, it is a `SlotOwner` if `owner` is set.

    Attributes:
        state_id, on_change, may_save: see `SlotOwner`.
    """

    def __init__(
        self,
        name: str,
        key: DeclaredKey,
        settings: ServerSettings,
        policy: CallPolicy,
        wait_for: Callable[[Awaitable[object]], object],
    ) -> None:
        self.name = name
        self.owner: Owner | None = None
        self.state_id = ""
        self.on_change: Callable[[], object] = bool
        self.may_save: Callable[[], bool] = lambda: True
        self.slots = slots = Slots(name, key.spill, policy.context, wait_for)
        self.detours = Detours(slots, settings.drain_s)
        self.gate = Gate(slots, key, policy, settings.workers, settings.queue_max, self._detour)
        self.handover = Handover(
            slots,
            settings.drain_s,
            lambda: policy.own_calls.unfinished(),
            self._on_slots_changed,
            self._release,
        )
        self._settings = settings
        self._claim: Claim | None = None  # the owner's, after its last step
        self._meter_lock = threading.Lock()  # for reports and pages
        self._counts: dict[int, Counter[KeyCount]] = {}  # by second, of the last minute

    # -- the start ----------------------------------------------------------------------

    def start_alone(self) -> None:
        """Own all keys. The clock gives a later process, or centers, a larger fence."""
        self.slots.fences = [max(unix_us(), self.slots.fence_min)] * KEY_SLOTS

    def start_unowned(self, reason: str) -> None:
        """Run all calls that arrive; `hold` refuses with the reason, unless the key may spill."""
        self.slots.why_unowned = unowned_text(self.name, reason)
        self.slots.fences = [UNOWNED] * KEY_SLOTS

    def start_with_centers(self, address: str) -> Forwarder:
        """Serve what the map will grant to the server at `address`."""
        self.detours.forwarder = Forwarder(self._settings, address, self._count_forwarded)
        self.owner = self.detours.owner = Owner(self.name, address, lambda: secrets.token_hex(8))
        self.slots.fences = self.owner.fences
        self.slots.may_save = lambda: self.may_save()  # The registrar replaces it.
        self.state_id = self.slots.state_id
        return self.detours.forwarder

    def note_services(self, count: int) -> None:
        """Take the number of services that share the server's workers, including this one."""
        with self.slots.lock:
            self.gate.is_only_service = count == 1
            self.gate.share_workers(self.owner.served_count if self.owner else KEY_SLOTS)

    def _detour(self, call: ServerCall, slot: int) -> None:
        if call.timer is None:
            self.detours.begin(call, slot)
        else:  # The next owner finds it in the database.
            call.owner.finish(call, Moved(StatusCode.UNAVAILABLE, "the key has moved"))

    def _count_forwarded(self) -> None:
        with self.slots.lock:
            self.slots.counts[KeyCount.CALLS_FORWARDED] += 1

    # -- `SlotOwner` --------------------------------------------------------------------

    def claim(self) -> Claim | None:
        """See `Owner.claim`."""
        return self._claim

    def loads(self) -> SlotLoads:
        """Return the load of the slots, the number of values in memory, and the other figures."""
        slots = self.slots
        with self._meter_lock:
            loads = self.gate.meter.last_period(now_s := monotonic_s())
            save_trouble = self._save_trouble(now_s)
        followers = (call for each in slots.followers.copy().values() for call in each.copy())
        figures = KeyFigures(
            open_streams=sum(call.stream is not None for call in followers),
            failed_saves=slots.counts[KeyCount.KEY_FAILED_SAVES],
            save_trouble=save_trouble,
        )
        figures.MergeFrom(slots.timers)
        values = sum(len(each.by_key) for each in slots.values.copy().values())
        return loads._replace(values=values, figures=figures)

    def _save_trouble(self, now_s: float) -> str:
        """Return a sentence if saves have failed or values were abandoned in the last minute."""
        counts = self.slots.counts.copy()
        self._counts = {at_s: e for at_s, e in self._counts.items() if now_s - at_s < RECENT_S}
        self._counts.setdefault(int(now_s), counts)
        recent = counts - self._counts[min(self._counts)]
        failed, lost = recent[KeyCount.KEY_FAILED_SAVES], recent[KeyCount.KEYS_ABANDONED]
        found = (failed, "failed save"), (lost, "abandoned value")
        text = " and ".join(counted(*each) for each in found if each[0])
        return f"It has had {text} in the last minute." if text else ""

    def want(self, wanted: bool) -> None:
        """See `Owner.want`."""
        self._step(lambda owner: owner.want(wanted))

    def take(self, part: ClusterMap) -> None:
        """See `Owner.take`."""
        owner, forwarder = self.owner, self.detours.forwarder
        assert owner is not None
        assert forwarder is not None
        undeclared = owner.undeclared
        # First, since a call may be forwarded to a new server as soon as that has a slot.
        forwarder.keep_only({row.address: row.tags for row in part.servers})
        self._step(lambda owner: owner.take(part))
        if new := sorted({*owner.undeclared}.difference(undeclared)):
            text = "%s: %s does not declare its key, so calls that arrive there miss their owner"
            log.warning(text, self.name, new[0])
        if owner.is_refused and self.state_id != WRONG_STATE:
            text = (
                "%s: this server gets no keys, since its database (id %s) is not that of the"
                " service's other servers; restart it with their setting database"
            )
            log.error(text, self.name, self.state_id)
            self.state_id = WRONG_STATE

    def _step(self, step: Callable[[Owner], Change]) -> None:
        owner, report = self.owner, None
        assert owner is not None
        with self.slots.lock:
            change = step(owner)
            if change.dropped:
                report = self.handover.drop_all("the centers had removed this server")
            self._apply(owner, change)
        if report is not None:
            report()
        self.handover.go_on()

    def _on_slots_changed(self) -> None:
        self.gate.empty_closed_lines()
        self._look_again()

    def _look_again(self) -> None:
        self.detours.look_again()
        if self.slots.store is not None:
            self.slots.store.timers.note_change(0)

    def _release(self, slots: int) -> None:
        if self.owner is not None:
            self._apply(self.owner, self.owner.release(slots))

    def _apply(self, owner: Owner, change: Change) -> None:
        """Let the calls and the centers learn of a step. Under the lock."""
        self.gate.share_workers(owner.served_count)
        self.handover.begin(slots_in(change.closed))
        self._look_again()
        self._claim = owner.claim
        self.on_change()

    # -- the end ------------------------------------------------------------------------

    @property
    def awaits_leader(self) -> bool:
        """Whether the map still shows that this server wants slots."""
        grant = self.owner.grant if self.owner else None
        return grant is not None and grant.wanted

    @property
    def is_handing_over(self) -> bool:
        """Like `handover.is_busy`, but it does not wait for the lock if centers get reports."""
        return self.handover.is_busy if self.owner is None else bool(self.owner.closing)

    def end_waits(self) -> None:
        """End the calls that wait for an owner or for a change, and those that would."""
        self.detours.finish(0.0)
        with self.slots.lock:
            self.slots.is_stopping = True
            entries = (entry for each in self.slots.entries.values() for entry in each)
            calls = [hold.call for entry in entries for hold in entry.watchers.values()]
        for call in calls:
            self.slots.end_follower(call)

    def quit(self) -> None:
        """Give up all slots for good. `handover.is_busy` until they are released."""
        if self.owner is not None:
            self._step(Owner.quit)
        elif self.slots.fences[0] > 0:
            with self.slots.lock:
                self.slots.fences = [0] * KEY_SLOTS
                self.handover.begin(range(KEY_SLOTS))
            self.handover.go_on()

    def close(self) -> None:
        """Drop what is left, and end the threads and connections. Once, after `quit`."""
        if self.handover.is_busy:
            with self.slots.lock:
                report = self.handover.drop_all("the stop was cut short")
            report()
        self.detours.finish(_JOIN_S)
        self.slots.close()
        if self.detours.forwarder is not None:
            self.detours.forwarder.close()


def unowned_text(service: str, reason: str) -> str:
    """Return why a `PerKey` refuses to serve."""
    return f"{service} cannot keep state by key, since no server is a key's only owner: {reason}"
