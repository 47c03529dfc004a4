"""`Keys`: all services with a declared key of one server, from their checks to their stop."""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from math import inf
from typing import Any

from libevrpc.balancing.tags import OWN_STATE, key_tag
from libevrpc.call.keys import DeclaredKey
from libevrpc.clock import monotonic_s
from libevrpc.config.derived import tls_mode
from libevrpc.config.server_settings import ServerSettings
from libevrpc.errors import ConfigError, UsageError
from libevrpc.protocols.http.pages import Pages
from libevrpc.registry.targets import parse_targets
from libevrpc.server.calls.call import running_call
from libevrpc.server.calls.policy import CallPolicy
from libevrpc.server.keys.gate import end_visit
from libevrpc.server.keys.handover import LOOK_S, SAVE_PATIENCE_S
from libevrpc.server.keys.monitoring import key_metrics, key_tables
from libevrpc.server.keys.per_key import PerKey, states_of
from libevrpc.server.keys.service import KeyedService, unowned_text
from libevrpc.server.keys.slots import KeyCount
from libevrpc.server.services.methods import MethodEntry
from libevrpc.server.services.stateful import mark_stateful
from libevrpc.server.threads import ServerThreads
from libevrpc.server.waiting import InterruptibleEvent

SERVICES_MAX = 32
"""Most such services of a server. Each has a request open at a center, and a tag in each report."""

LEADER_S = 3.0
"""How long a server that gives up its slots waits for the leader to move them. An election takes
less. After that it saves all the same, since it is still their owner."""


@dataclass(slots=True, eq=False, repr=False)
class _Served:
    """A service with what its start needs."""

    service: KeyedService
    entries: list[MethodEntry]
    target: object
    key_types: set[type]
    is_removed: bool = False

    @property
    def states(self) -> list[PerKey[Any, Any]]:
        """See `states_of`. A start hook may add one."""
        return states_of(self.target, self.service.name, self.service.slots.spill)

    @property
    def stored(self) -> list[PerKey[Any, Any]]:
        return [each for each in self.states if each._name_ is not None]


class Keys:
    """Adds, starts and ends the services. The server's lock or its stop orders the calls.

    Attributes:
        lost: how many values the stop has dropped with unsaved changes. `close` sets it.
    """

    def __init__(
        self, settings: ServerSettings, policy: CallPolicy, threads: ServerThreads
    ) -> None:
        self._settings = settings
        self._policy = policy
        self._threads = threads
        self._served: dict[str, _Served] = {}  # replaced, never changed
        self._address: str | None = None  # set at the start
        self._abandoned_before_stop: int | None = None
        self.lost = 0

    def owners(self) -> tuple[KeyedService, ...]:
        """Return the services whose slots the centers assign. Thread-safe."""
        return tuple(each for each in self._services() if each.owner is not None)

    def tags(self) -> tuple[str, ...]:
        """Return the tags with the types of the keys. Thread-safe."""
        return tuple(
            key_tag(name, each.key_types or {str})
            for name, each in self._served.items()
            if not each.is_removed and (each.service.owner is None or each.key_types - {str})
        )

    def count_unfinished(self, is_drained: bool) -> int:
        """Count the services with slots that should be elsewhere, and are not. Thread-safe."""
        return sum(
            bool(each.is_handing_over or (is_drained and each.owner and each.owner.served_count))
            for each in self._services()
        )

    def show_on(self, pages: Pages) -> None:
        """Add the services to /metrics and /status."""
        pages._metrics_.append(lambda: key_metrics(self._services()))
        pages._tables_.append(lambda is_admin: key_tables(self._services(), is_admin))

    def note_services(self, count: int) -> None:
        """Take the number of services that the server offers, with or without a key."""
        for service in self._services():
            service.note_services(count)

    def _services(self) -> list[KeyedService]:
        return [each.service for each in self._served.values()]

    # -- adding and starting ------------------------------------------------------------

    def add(self, target: object, key: DeclaredKey, entries: list[MethodEntry]) -> None:
        """Put a gate in front of a service's methods, which have their interceptors already.

        Raises:
            UsageError: the service has a feature that cannot work with a key.
            ConfigError: the server has started, and `check` fails.
        """
        name = entries[0].service
        self._forget_removed(name)
        if len(self._served) >= SERVICES_MAX:
            raise UsageError(f"{name}: a server has at most {SERVICES_MAX} services with a key")
        _check_features(key, entries)
        if states_of(target, name, key.spill) and not key.spill:
            mark_stateful(key, entries)
        service = KeyedService(name, key, self._settings, self._policy, self._threads.wait_for)
        types = {kind for each in entries for kind in key.types_in(each.request_type)}
        served = _Served(service, entries, target, types)
        if self._address is not None:
            self._check(served)
            self._start(served, self._address)
        for entry in entries:
            if entry.batcher is None:
                entry.gate = service.gate.in_front_of
                entry.has_owners = not key.spill
                entry.surround(entry.around)
        self._served = {**self._served, name: served}

    def _forget_removed(self, name: str) -> None:
        """Close the removed services that are done; raise UsageError if `name` is not done."""
        for served in list(self._served.values()):
            service = served.service
            if served.is_removed and not service.handover.is_busy:
                self._served = {k: v for k, v in self._served.items() if v is not served}
                service.close()
        if name in self._served:
            raise UsageError(f"service {name!r} is still saving its keys; add it again later")

    def check(self) -> None:
        """Raise ConfigError if the server's settings would break the promise of a service."""
        for served in self._served.values():
            self._check(served)

    def _check(self, served: _Served) -> None:
        settings, name = self._settings, served.service.name
        if served.service.slots.spill or served.is_removed:
            return
        if served.stored and not settings.database:
            text = f"{name} has stored values, so its server needs the setting database"
            raise ConfigError(f"{text}: pass --database with an SQLite file or a postgresql:// URL")
        if reason := self._why_unowned():
            if served.states:
                raise ConfigError(f"{unowned_text(name, reason)}, or declare spill=True")
        elif settings.registry and tls_mode(settings) != "off" and not settings.tls_cert_file:
            text = f"the servers of {name} forward calls to each other, and an ssl_context cannot"
            raise ConfigError(f"{text} dial: set tls_cert_file, tls_key_file and tls_ca_file")

    def _why_unowned(self) -> str:
        """Return why the server can be the only owner of no key; empty if it can."""
        settings = self._settings
        if not settings.registry:
            text = "several processes need centers to share the keys; set registry = center://..."
            return text if settings.processes > 1 else ""
        if sum(each.scheme == "center" for each in parse_targets(settings.registry)) != 1:
            return "only centers assign keys; name one cluster of them in the setting registry"
        return ""

    def start(self, address: str) -> None:
        """Begin to serve; `address` is the registered one, and empty without a registry."""
        self.check()  # A parent process may not know the services of its children.
        self._address = address
        try:
            for served in self._served.values():
                if not served.is_removed:
                    self._start(served, address)
        except BaseException:
            self._address = None
            for service in self._services():
                if service.slots.store is not None:
                    service.slots.store.close()
            raise

    def _start(self, served: _Served, address: str) -> None:
        service = served.service
        slots = service.slots
        if stored := served.stored:
            from libevrpc.server.keys.store import Store
            from libevrpc.server.keys.timer_calls import TimerCalls

            calls = TimerCalls(served.target, service.gate, self._threads)
            with self._settings.located("database"):
                slots.store = Store(slots, self._settings.database, stored, calls)
        elif served.states and not slots.spill:
            slots.state_id = OWN_STATE
        if (reason := self._why_unowned()) or service.slots.spill:
            service.start_unowned(reason)
        elif not address:
            service.start_alone()
        else:
            forwarder = service.start_with_centers(address)
            for entry in served.entries:
                entry.check_forwarder = forwarder.refusal

    # -- ending -------------------------------------------------------------------------

    def remove(self, name: str, may_wait: bool) -> None:
        """Hand over the keys of a service that is no longer announced, if it has any."""
        if (served := self._served.get(name)) is not None and not served.is_removed:
            if may_wait:
                self._hand_over([served.service], self._settings.drain_s, InterruptibleEvent())
            served.service.quit()
            served.is_removed = True

    def hand_over(self, drain_s: float, hurry: InterruptibleEvent) -> None:
        """Give up the slots that centers have assigned. The server no longer wants them."""
        self._note_stop(drain_s)
        self._hand_over(self.owners(), drain_s, hurry, self._policy.stop_notice.set)

    def refuse_waiting(self) -> None:
        """Refuse the calls that wait for an owner or a change: the server has left the centers."""
        for service in self._services():
            service.end_waits()

    def close(self, drain_s: float, hurry: InterruptibleEvent) -> None:
        """Save the remaining values after the last call, and end all threads."""
        services = self._services()
        before = self._note_stop(drain_s)
        self._hand_over(services, drain_s, hurry)
        for service in services:
            service.close()
        self.lost = self._count_abandoned() - before
        self._served = {}

    def _note_stop(self, drain_s: float) -> int:
        """Limit the hand-overs; return how many values were abandoned before the stop began."""
        for service in self._services():
            service.handover.give_up_s = monotonic_s() + drain_s
        if self._abandoned_before_stop is None:
            self._abandoned_before_stop = self._count_abandoned()
        return self._abandoned_before_stop

    def _count_abandoned(self) -> int:
        return sum(each.slots.counts[KeyCount.KEYS_ABANDONED] for each in self._services())

    def _hand_over(
        self,
        services: Collection[KeyedService],
        drain_s: float,
        hurry: InterruptibleEvent,
        once_moved: Callable[[], object] = bool,
    ) -> None:
        began_s = monotonic_s()
        own_call = running_call()  # A handler that stops the server is not waited for.
        for service in services:
            service.handover.drain_s = drain_s
            if own_call is not None and own_call.visit and own_call.visit[0] is service.slots:
                own_call.end_turn()
                with service.slots.lock:
                    end_visit(own_call)
        until_s = began_s + min(drain_s, LEADER_S)
        _wait_while(lambda: any(each.awaits_leader for each in services), until_s, hurry)
        once_moved()
        for service in services:
            service.quit()
        _wait_while(lambda: any(map(_is_worth_waiting_for, services)), inf, hurry)


def _is_worth_waiting_for(service: KeyedService) -> bool:
    """Return whether a hand-over will end. That of a removed service may try its saves for ever."""
    handover = service.handover
    is_stuck = monotonic_s() >= handover.moved_s + handover.drain_s + SAVE_PATIENCE_S
    return handover.is_busy and (handover.give_up_s < inf or not is_stuck)


def _wait_while(condition: Callable[[], bool], until_s: float, hurry: InterruptibleEvent) -> None:
    while condition() and monotonic_s() < until_s and not hurry.wait(LOOK_S):
        pass


def _check_features(key: DeclaredKey, entries: Iterable[MethodEntry]) -> None:
    """Raise UsageError for what cannot work together with a key."""
    for entry in entries:
        if entry.inline:
            raise UsageError(f"{entry.label} may wait for its key, so it cannot be inline")
        if entry.batcher is not None and not key.spill:
            text = f"{entry.label} cannot be batched: a batch has several keys, each with its owner"
            raise UsageError(f"{text}; remove @batched, or declare spill=True")
