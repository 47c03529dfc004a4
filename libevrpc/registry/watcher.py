"""The client's end of every registry but the centers: keep a list of servers.

`WatchMachine` decides when to ask and which list to use, and is pure. `SessionResolver` carries
the steps out, on a thread of its own.
"""

import os
import random
import threading
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from libevrpc.balancing.backoff import Backoff, BackoffPolicy, Randomness
from libevrpc.balancing.endpoints import EndpointSet, second_transports
from libevrpc.clock import monotonic_s
from libevrpc.errors import Errno, RpcError, StatusCode
from libevrpc.net.addresses import Endpoint
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import counted, one_line
from libevrpc.registry.base import list_services
from libevrpc.registry.record import decode_list, encode_list
from libevrpc.registry.session import (
    FailureFilter,
    RegistryError,
    RetryDelay,
    SessionLost,
    WatchSession,
)
from libevrpc.registry.state_file import PATIENCE_MAX_S, PATIENCE_MIN_S, StateFile

log = get_logger(__name__)

WATCH_BACKOFF = BackoffPolicy(first_s=0.1, max_s=3.0)
"""Delays before a failed step is repeated."""
ENDPOINTS_MAX = 10_000
"""Most servers of one list; of a longer one the first by address are used."""
REFRESH_MIN_S = 1.0
"""Shortest time between two fetches that failing calls cause."""
_JOIN_S = 5.0
_FLUSH_S = 1.0
"""How long `close` waits for the cached endpoints to be written."""


class WatchStep(Enum):
    """What the watcher does next."""

    OPEN = auto()
    """Open a session."""
    FETCH = auto()
    """Ask for the list."""
    AWAIT_CHANGE = auto()
    """Wait until the list changes."""
    WAIT = auto()
    """Wait until the next step is due."""


@dataclass(frozen=True, slots=True)
class WatchPlan:
    """A step and, for AWAIT_CHANGE and WAIT, its longest time in seconds."""

    step: WatchStep
    wait_s: float = 0.0


@dataclass(frozen=True, slots=True)
class WatchPolicy:
    """When to ask a registry. Immutable, any thread.

    Attributes:
        refresh_s: the list is fetched after this time even without a change, up to a tenth sooner.
        window_s: shortest time between two fetches.
        settle_s: how long after an error missing servers are kept; 0: not at all.
        backoff: of failed steps.
    """

    refresh_s: float = 30.0
    window_s: float = 0.1
    settle_s: float = 3.0
    backoff: BackoffPolicy = WATCH_BACKOFF


class WatchMachine:
    """Decides the watcher's next step and which list to use. Pure; one thread.

    * A burst of changes costs two fetches: one at once, and one a window later for all the rest.
    * While the registry cannot be reached, the last list stays.
    * Cached endpoints are used only after `fall_back`, and never once the registry has answered.
    * A registry that was unreachable may have restarted empty, with its servers about to announce
      themselves again. So for `settle_s` after an error new servers are added and missing ones are
      kept: clients would else send all calls to the first server that returns. Cached endpoints may
      be old, so the first list that is not empty replaces them; an empty one does after `settle_s`.

    Args:
        rng: jitter.
        policy: when to ask.
        cached: servers that an earlier process stored.
    """

    def __init__(
        self, rng: Randomness, policy: WatchPolicy, cached: Sequence[Endpoint] = ()
    ) -> None:
        self._rng = rng
        self._policy = policy
        self._backoff = Backoff(policy.backoff, rng)
        self._open = False
        self._changed = True
        self._due_s = 0.0
        self._fetched_s = 0.0
        self._refresh_s = 0.0
        self._stable_since_s: float | None = None
        """When the first fetch after the last error succeeded; None: none has yet."""
        self._unsettled = False
        """There was an error since a list was last taken without adding missing servers to it."""
        self.current: EndpointSet | None = None
        """The set that the client has."""
        self.cached = tuple(cached)
        self.error = ""
        """Why the last step failed; empty: it succeeded."""
        self.excess = 0
        """Servers of the last list beyond ENDPOINTS_MAX."""

    @property
    def confirmed(self) -> bool:
        """True if the present set comes from the registry, not from an earlier process."""
        return self.current is not None and not self.current.remembered

    def fall_back(self) -> EndpointSet | None:
        """Use the cached endpoints if the client has no set yet; return its new set, if any."""
        if self.current is not None or not self.cached:
            return None
        self.current = EndpointSet(self.cached, remembered=True)
        return self.current

    def next_step(self, now_s: float) -> WatchPlan:
        """Return the next step."""
        if not self._open or self.error:
            if now_s < self._due_s:
                return WatchPlan(WatchStep.WAIT, self._due_s - now_s)
            return WatchPlan(WatchStep.FETCH if self._open else WatchStep.OPEN)
        if not self._changed and now_s < self._refresh_s:
            return WatchPlan(WatchStep.AWAIT_CHANGE, self._refresh_s - now_s)
        if now_s < self._due_s:
            return WatchPlan(WatchStep.WAIT, self._due_s - now_s)
        return WatchPlan(WatchStep.FETCH)

    def opened(self) -> None:
        """Note that a session is open."""
        self._open = True
        self._changed = True

    def changed(self) -> None:
        """Note that the list may have changed."""
        self._changed = True

    def refresh(self) -> None:
        """Fetch soon: calls fail at every server, so the list may be out of date."""
        self._refresh_s = min(self._refresh_s, self._fetched_s + REFRESH_MIN_S)

    def fetching(self, now_s: float) -> None:
        """Note that a fetch begins: the list that it returns may lack later changes."""
        self._changed = False
        self._fetched_s = now_s
        self._due_s = now_s + self._policy.window_s

    def failed(self, reason: str, lost: bool, now_s: float) -> bool:
        """Note that a step failed; return True if the step before it had succeeded.

        Args:
            reason: one line, not empty.
            lost: the session is gone.
            now_s: the present time.
        """
        first = not self.error
        self.error = reason
        self._due_s = now_s + self._backoff.failed()
        self._stable_since_s = None
        self._unsettled = True
        self._changed = True
        if lost:
            self._open = False
        return first

    def fetched(self, endpoints: Sequence[Endpoint], now_s: float) -> EndpointSet | None:
        """Take the registry's list; return the client's new set, None if it has not changed."""
        self.error = ""
        self._backoff.succeeded()
        if self._stable_since_s is None:
            self._stable_since_s = now_s
        self._refresh_s = now_s + self._policy.refresh_s * (1.0 - 0.1 * self._rng.random())
        found = self._ordered(endpoints)
        settled_s = self._stable_since_s + self._policy.settle_s
        current = self.current
        if current is not None and now_s < settled_s:
            if current.remembered and not found:
                self._refresh_s = min(self._refresh_s, settled_s)
                return None
            if self._unsettled and not current.remembered:
                found = self._ordered((*found, *current.endpoints))
                self._refresh_s = min(self._refresh_s, settled_s)
        else:
            self._unsettled = False
        fresh = EndpointSet(found)
        if fresh == current:
            return None
        self.current = fresh
        return fresh

    def _ordered(self, endpoints: Sequence[Endpoint]) -> tuple[Endpoint, ...]:
        """Return the first entry of each address, sorted, so that all clients have one order."""
        by_address: dict[str, Endpoint] = {}
        for each in endpoints:
            by_address.setdefault(each.address, each)
        ordered = sorted(by_address.values(), key=lambda each: each.address)
        self.excess = max(0, len(ordered) - ENDPOINTS_MAX)
        return tuple(ordered[:ENDPOINTS_MAX])


class SessionResolver:
    """Follows one service through the sessions of an adapter. See `Resolver`.

    Runs one thread, `libevrpc-watch`, and a second one while it holds cached endpoints back. In a
    forked child `close` does nothing.

    Args:
        registry: the target, for log and errors.
        service: full name of the service.
        make_session: makes a session; an exception counts as a failed `open`.
        folder: where endpoints are cached (`state_folder`); None: nowhere.
        policy: when to ask, and how long missing servers are kept after an error.

    Attributes:
        patience_s: see `patience_of`. It is read at the start.
    """

    def __init__(
        self,
        registry: str,
        service: str,
        make_session: Callable[[], WatchSession],
        folder: Path | None,
        policy: WatchPolicy | None = None,
    ) -> None:
        self._registry = registry
        self._service = service
        self._make_session = make_session
        self._file = StateFile(folder, "list", f"{service} {registry}")
        self._machine = WatchMachine(random.Random(), policy or WatchPolicy(), self._cached())
        self._on_update: Callable[[EndpointSet], object] | None = None
        self._session: WatchSession | None = None
        self._others: Collection[str] = ()
        self._follows_services = False
        self._started_s = 0.0
        self.patience_s = PATIENCE_MAX_S
        self._first_outcome = threading.Event()
        self._update_lock = threading.Lock()  # A cached set must not overtake the registry's.
        self._wait_lock = threading.Lock()
        self._waiting = False
        self._refresh = False
        self._ending = False
        self._too_long = False
        self._failures = FailureFilter()
        self._doubled: tuple[Endpoint, ...] = ()
        self._retry_delay = RetryDelay()
        self._process = os.getpid()
        self._thread = threading.Thread(target=self._run, name="libevrpc-watch", daemon=True)

    def _cached(self) -> tuple[Endpoint, ...]:
        record = self._file.read()
        try:
            return () if record is None else decode_list(record)
        except RegistryError as exc:
            log.warning("cached endpoints of %s are unreadable: %s", self._registry, exc)
            return ()

    def follow_services(self, every_s: float) -> None:
        """Keep `other_services` up to date, also while this one has servers. Before `start`."""
        self._follows_services = True
        self._machine = WatchMachine(random.Random(), WatchPolicy(refresh_s=every_s))

    def start(self, on_update: Callable[[EndpointSet], object]) -> None:
        """See `Resolver.start`."""
        self._on_update = on_update
        self._started_s = monotonic_s()
        self._thread.start()
        if self._machine.cached:
            threading.Thread(target=self._await_answer, name="libevrpc-cache", daemon=True).start()

    def _await_answer(self) -> None:
        """Fall back if the first request takes too long, or a session knows that it will."""
        if self._first_outcome.wait(PATIENCE_MIN_S):
            return
        session = self._session
        if session is None or not session.pending_error():
            self._first_outcome.wait(self.patience_s - PATIENCE_MIN_S)
        self._fall_back()

    def _fall_back(self) -> None:
        assert self._on_update is not None
        with self._update_lock:
            if not self._ending and (cached := self._machine.fall_back()):
                self._on_update(cached)

    def error_state(self) -> RpcError | None:
        """See `Resolver.error_state`."""
        machine = self._machine
        error, current, session = machine.error, machine.current, self._session
        if current is None and not error and session is not None:
            error = session.pending_error()
        registry = f"registry {self._registry}"
        if error:
            text = f"{registry} cannot list the servers of service {self._service} ({error})"
            return RpcError(StatusCode.UNAVAILABLE, text, errno=Errno.FAILED_SOCKET)
        if current is None:
            waited_s = monotonic_s() - self._started_s
            text = (
                f"{registry} has not answered within {waited_s:.1f} s: the servers of service"
                f" {self._service} are not known yet"
            )
            return RpcError(StatusCode.UNAVAILABLE, text)
        if not current.endpoints:
            text = f"service {self._service} has no server in {registry}"
            if self._others:
                text = f"{text}; known there: {list_services(self._others, self._service)}"
            return RpcError(StatusCode.UNAVAILABLE, text)
        return None

    @property
    def last_error(self) -> str:
        """Return why the registry cannot list the servers; empty: it can. Any thread."""
        return self._machine.error

    @property
    def current(self) -> EndpointSet | None:
        """Return the servers in use; None: they are not known yet. Any thread."""
        return self._machine.current

    @property
    def other_services(self) -> Collection[str]:
        """Return the registry's other services while this one has no server. Any thread."""
        return self._others

    def refresh(self) -> None:
        """See `Resolver.refresh`."""
        session = self._session
        with self._wait_lock:  # a wake after the wait has ended would end the next fetch
            self._refresh = True
            if self._waiting and session is not None and session.polled:
                session.wake()

    def close(self) -> None:
        """See `Resolver.close`. A session that blocks ends with its own time-out."""
        if self._process != os.getpid():
            return
        self._ending = True
        self._first_outcome.set()
        session = self._session
        self._retry_delay.wake()
        if session is not None:
            session.wake()
        if self._thread.ident is not None and threading.current_thread() is not self._thread:
            self._thread.join(_JOIN_S)
        self._file.flush(_FLUSH_S)

    # -- on the thread ------------------------------------------------------------------

    def _run(self) -> None:
        while not self._ending:
            plan = self._machine.next_step(monotonic_s())
            if plan.step is WatchStep.WAIT:
                self._retry_delay.wait(plan.wait_s)
            else:
                self._try(plan.step, plan.wait_s)
        self._drop_session()

    def _try(self, step: WatchStep, wait_s: float) -> None:
        """Carry out a step and report its result to the machine."""
        try:
            self._carry_out(step, wait_s)
        except RegistryError as exc:
            self._failed(step, str(exc), isinstance(exc, SessionLost))
        except Exception as exc:
            log.debug("%s failed", step.name, exc_info=True)
            self._failed(step, f"{type(exc).__name__}: {exc}", lost=True)

    def _carry_out(self, step: WatchStep, wait_s: float) -> None:
        if step is WatchStep.OPEN:
            self._session = self._make_session()
            if self._ending:
                return  # `close` came before there was a session to wake
            self._session.open()
            self._machine.opened()
            return
        session = self._session
        assert session is not None
        if step is WatchStep.AWAIT_CHANGE:
            self._await_change(session, wait_s)
        else:
            self._fetch(session)

    def _await_change(self, session: WatchSession, wait_s: float) -> None:
        """Wait for a change, or for a `refresh` of a registry that sends no notifications."""
        with self._wait_lock:
            refresh, self._refresh = self._refresh, False
            self._waiting = not refresh
        if refresh:
            if session.polled:
                self._machine.refresh()
            return
        try:
            if session.wait(wait_s):
                self._machine.changed()
        finally:
            with self._wait_lock:
                self._waiting = False

    def _fetch(self, session: WatchSession) -> None:
        """Ask for the list and pass it on if it has changed."""
        machine = self._machine
        machine.fetching(monotonic_s())
        found = session.fetch()
        if self._follows_services:
            self._others = session.others()
        else:  # one more request, but only without servers: the error can name a similar service
            self._others = () if found else _others_of(session)
        failed_before = machine.error
        with self._update_lock:
            fresh = machine.fetched(found, monotonic_s())
        self._first_outcome.set()
        if failed_before:
            log.info("registry answers again: %s service=%s", self._registry, self._service)
        self._warn_of_length(machine.excess)
        self._warn_of_doubles(second_transports(found))
        if fresh is not None:
            self._pass_on(fresh)

    def _warn_of_length(self, excess: int) -> None:
        """Warn when a list begins to be too long."""
        if excess and not self._too_long:
            log.warning(
                "registry %s lists %d servers of %s: only the first %d are used",
                self._registry,
                ENDPOINTS_MAX + excess,
                self._service,
                ENDPOINTS_MAX,
            )
        self._too_long = bool(excess)

    def _warn_of_doubles(self, doubles: tuple[Endpoint, ...]) -> None:
        """Warn of addresses that are listed with two transports, when they are new."""
        if doubles and doubles != self._doubled:
            log.warning(
                "registry %s lists %s of %s with two transports, such as %s with %s:"
                " an address is one server, only its first entry is used",
                self._registry,
                counted(len(doubles), "address", "addresses"),
                self._service,
                doubles[0],
                doubles[0].transport or "none",
            )
        self._doubled = doubles

    def _pass_on(self, fresh: EndpointSet) -> None:
        if self._ending:
            return
        assert self._on_update is not None
        log.debug("servers of %s: %d", self._service, len(fresh.endpoints))
        self._on_update(fresh)
        if fresh.endpoints:  # an empty list is of no use at the next start
            self._file.write_soon(encode_list(fresh.endpoints))

    def _failed(self, step: WatchStep, reason: str, lost: bool) -> None:
        lost = lost or step is WatchStep.OPEN
        if lost:
            self._drop_session()
        self._fall_back()
        self._first_outcome.set()
        current = self._machine.current
        first = self._machine.failed(reason or "no reason given", lost, monotonic_s())
        is_new = self._failures.must_log(reason, is_first=first)
        if is_new and not self._ending:  # `close` interrupts requests: that is no error
            log.warning(
                "no answer from registry %s service=%s: %s; %s",
                self._registry,
                self._service,
                one_line(reason),
                "using the last known servers"
                if current and current.endpoints
                else "calls wait until it answers",
            )

    def _drop_session(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            try:
                session.close()
            except Exception:
                log.debug("closing a session failed", exc_info=True)


def _others_of(session: WatchSession) -> Collection[str]:
    """Return the registry's other services; none if that request fails."""
    try:
        return session.others()
    except RegistryError as exc:
        log.debug("cannot list the other services: %s", exc)
        return ()
