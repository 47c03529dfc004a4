"""The server's end of every registry but the centers: keep one server announced.

`AnnounceMachine` decides the next step and is pure. `SessionRegistrar` carries the steps out, on a
thread of its own.
"""

import os
import random
import threading
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum, auto
from math import inf

from libevrpc.balancing.backoff import Backoff, BackoffPolicy, Randomness
from libevrpc.clock import monotonic_s
from libevrpc.observe.failures import get_logger
from libevrpc.observe.oneline import one_line
from libevrpc.registry.announcement import Announcement, LoadSample
from libevrpc.registry.session import (
    AnnounceSession,
    EntryRefusedError,
    FailureFilter,
    RegistryError,
    RetryDelay,
    SessionLost,
)

log = get_logger(__name__)

ANNOUNCE_BACKOFF = BackoffPolicy(first_s=0.1, max_s=3.0)
"""Delays before a failed step is repeated."""
HEARTBEAT_S = 5.0
"""Longest wait in one heartbeat; after it the announcer checks for work."""
WITHHOLD_S = 5.0
"""How long a server that is not ready tries to remove its entries; then they expire."""
_JOIN_S = 5.0


class AnnounceStep(Enum):
    """What the announcer does next."""

    OPEN = auto()
    """Open a session."""
    PUT = auto()
    """Write the server's entries."""
    HEARTBEAT = auto()
    """Keep the entries alive."""
    REMOVE = auto()
    """Delete the entries."""
    WAIT = auto()
    """Wait until a failed step may be repeated."""
    END = auto()
    """Stop: everything is done."""


class Change(Enum):
    """What the result of a step changed, for the log."""

    NONE = auto()
    FAILING = auto()
    """The server is not announced any more, or the first attempt failed."""
    ANNOUNCED = auto()
    """The server is announced, for the first time or again."""


@dataclass(frozen=True, slots=True)
class AnnouncePlan:
    """A step and, for WAIT, its longest time in seconds."""

    step: AnnounceStep
    wait_s: float = 0.0


class AnnounceMachine:
    """Decides the announcer's next step. Pure: its owner reports results and the time. One thread.

    A failed step is repeated after a back-off, in the same session unless that is lost. Only a
    successful heartbeat resets the back-off, and counts as announced again after a failure. Else
    sessions that accept entries and then end would be opened without a pause and fill the log.

    Args:
        rng: jitter.
        policy: back-off of failed steps.
    """

    def __init__(self, rng: Randomness, policy: BackoffPolicy = ANNOUNCE_BACKOFF) -> None:
        self._backoff = Backoff(policy, rng)
        self._open = False
        self._put = False
        self._due_s = 0.0
        self._remove_by_s: float | None = None
        self._failing = False
        self._heartbeat_needed = False
        """A step failed after entries were written: the server counts as announced again only after
        a heartbeat."""
        self.announced = False
        """The entries are in the registry, as far as is known."""
        self.may_have_entries = False
        """Entries may be in the registry: writing them was tried in the present session."""
        self.put_again_s = inf
        """When refused entries are written again; until then heartbeats keep the others alive."""

    def leave(self, by_s: float) -> None:
        """Do nothing from now on but delete the entries, until `by_s` at the latest."""
        if self._remove_by_s is None:
            self._remove_by_s = by_s
            self._due_s = 0.0  # the back-off of earlier failures does not delay the first attempt

    def next_step(self, now_s: float, current: bool) -> AnnouncePlan:
        """Return the next step.

        Args:
            now_s: the present time.
            current: the entries match the server's present announcement.
        """
        if self._remove_by_s is not None:
            return self._next_removal(now_s, self._remove_by_s)
        if now_s < self._due_s:
            return AnnouncePlan(AnnounceStep.WAIT, self._due_s - now_s)
        if not self._open:
            return AnnouncePlan(AnnounceStep.OPEN)
        if not self._put or not current or now_s >= self.put_again_s:
            return AnnouncePlan(AnnounceStep.PUT)
        return AnnouncePlan(AnnounceStep.HEARTBEAT)

    def _next_removal(self, now_s: float, by_s: float) -> AnnouncePlan:
        if not self.may_have_entries or now_s >= by_s:
            return AnnouncePlan(AnnounceStep.END)
        if now_s < self._due_s:
            return AnnouncePlan(AnnounceStep.WAIT, min(self._due_s, by_s) - now_s)
        return AnnouncePlan(AnnounceStep.REMOVE)

    def started(self, step: AnnounceStep) -> None:
        """Note that a step begins: a PUT may take effect even if it is reported as failed."""
        if step is AnnounceStep.PUT:
            self.may_have_entries = True
            self.put_again_s = inf

    def succeeded(self, step: AnnounceStep) -> Change:
        """Note that a step succeeded."""
        if step is AnnounceStep.OPEN:
            self._open = True
            return Change.NONE
        if step is AnnounceStep.REMOVE:
            self.may_have_entries = False
            return Change.NONE
        self._put = True
        if self.put_again_s < inf:
            return Change.NONE
        if step is AnnounceStep.HEARTBEAT:
            self._backoff.succeeded()
            self._heartbeat_needed = False
        if self._heartbeat_needed:
            return Change.NONE
        change = Change.NONE if self.announced else Change.ANNOUNCED
        self.announced, self._failing = True, False
        return change

    def failed(self, lost: bool, now_s: float) -> Change:
        """Note that a step failed.

        Args:
            lost: the session is gone with its entries.
            now_s: the present time.
        """
        self._due_s = now_s + self._backoff.failed()
        self._heartbeat_needed = self._heartbeat_needed or self._put
        if lost:
            self._open = self._put = self.may_have_entries = False
        return self._not_announced()

    def refused(self, now_s: float) -> Change:
        """Note that a PUT or a HEARTBEAT succeeded except for entries that the registry refuses."""
        self._put = self._heartbeat_needed = True
        self.put_again_s = min(self.put_again_s, now_s + self._backoff.failed())
        return self._not_announced()

    def _not_announced(self) -> Change:
        change = Change.NONE if self._failing else Change.FAILING
        self.announced, self._failing = False, True
        return change


def _as_record(announcement: Announcement) -> Announcement:
    """Return what is written for a server: a record has no state, so a drained one has weight 0."""
    return replace(announcement, weight=0.0) if announcement.drained else announcement


class SessionRegistrar:
    """Announces one server through the sessions of an adapter. See `Registrar`.

    Runs one thread, `libevrpc-announce`. In a forked child all methods do nothing: the server
    belongs to the parent process. A server that is not ready has no entries and no session.

    Args:
        registry: the target, for the log.
        make_session: makes a session; an exception counts as a failed `open`.
        heartbeat_s: longest wait in one heartbeat.
        backoff: of failed steps.
        noticed_s: how long clients take to notice a withdrawal. The server serves them meanwhile.
    """

    def __init__(
        self,
        registry: str,
        make_session: Callable[[], AnnounceSession],
        *,
        heartbeat_s: float = HEARTBEAT_S,
        backoff: BackoffPolicy = ANNOUNCE_BACKOFF,
        noticed_s: float = 0.0,
    ) -> None:
        self.was_accepted = self.was_listed = False
        self._noticed_s = noticed_s
        self._registry = registry
        self._make_session = make_session
        self._heartbeat_s = heartbeat_s
        self._backoff = backoff
        self._machine = AnnounceMachine(random.Random(), backoff)
        self._wanted: Announcement | None = None
        self._put: Announcement | None = None
        self._session: AnnounceSession | None = None
        self._standby_for = ""
        self._failures = FailureFilter()
        self._opened = False
        self._leave_by_s: float | None = None
        self._ending = False
        self._retry_delay = RetryDelay()
        self._left = threading.Event()
        self._process = os.getpid()
        self._thread = threading.Thread(target=self._run, name="libevrpc-announce", daemon=True)

    def start(self, announcement: Announcement, sample: Callable[[], LoadSample]) -> None:
        """See `Registrar.start`; these registries do not use `sample`."""
        self._wanted = _as_record(announcement)
        self._thread.start()

    def update(self, announcement: Announcement) -> None:
        """See `Registrar.update`."""
        before, self._wanted = self._wanted, _as_record(announcement)
        # Otherwise a wake would end an `open` that writes this announcement anyway.
        if self._opened or (before is not None and before.ready != announcement.ready):
            self._wake()

    def withdraw(self, timeout_s: float) -> bool:
        """See `Registrar.withdraw`."""
        if self._inactive():
            return False
        if self._leave_by_s is None:
            self._leave_by_s = monotonic_s() + timeout_s
        self._wake()
        has_left = self._left.wait(timeout_s) and not self._machine.may_have_entries
        if has_left and self.was_listed and self._noticed_s:
            threading.Event().wait(self._noticed_s)
        return has_left

    def close(self) -> None:
        """See `Registrar.close`. A session that blocks ends with its own time-out."""
        if self._inactive():
            return
        self._ending = True
        self._wake()
        if threading.current_thread() is not self._thread:
            self._thread.join(_JOIN_S)

    def _inactive(self) -> bool:
        """Return True before `start`, and in a forked child."""
        return self._process != os.getpid() or self._thread.ident is None

    def _wake(self) -> None:
        if self._inactive():
            return
        session = self._session
        self._retry_delay.wake()
        if session is not None:
            session.wake()

    # -- on the thread ------------------------------------------------------------------

    def _run(self) -> None:
        while not self._ending:
            machine, wanted, leave_by_s = self._machine, self._wanted, self._leave_by_s
            assert wanted is not None
            if leave_by_s is not None or not wanted.ready:
                machine.leave(monotonic_s() + WITHHOLD_S if leave_by_s is None else leave_by_s)
            plan = machine.next_step(monotonic_s(), wanted is self._put)
            if plan.step is AnnounceStep.END and leave_by_s is not None:
                self._left.set()  # before the session is closed, which may take long
                break
            if plan.step is AnnounceStep.END:
                self._drop_session()
                if wanted.ready:
                    self._machine = AnnounceMachine(random.Random(), self._backoff)
                else:
                    self._retry_delay.wait(self._heartbeat_s)
            elif plan.step is AnnounceStep.WAIT:
                self._retry_delay.wait(plan.wait_s)
            else:
                self._try(plan.step, wanted)
        self._drop_session()
        self._left.set()

    def _try(self, step: AnnounceStep, wanted: Announcement | None) -> None:
        """Carry out a step and report its result to the machine."""
        self._machine.started(step)
        announcing = step in (AnnounceStep.PUT, AnnounceStep.HEARTBEAT)
        try:
            self._carry_out(step, wanted)
        except RegistryError as exc:
            if announcing and isinstance(exc, EntryRefusedError):
                self._put = wanted
                self._log_failure(self._machine.refused(monotonic_s()), str(exc))
            else:
                self._failed(step, str(exc), isinstance(exc, SessionLost))
        except Exception as exc:
            log.debug("%s failed", step.name, exc_info=True)
            self._failed(step, f"{type(exc).__name__}: {exc}", lost=True)
        else:
            change = self._machine.succeeded(step)
            if announcing:
                if self._machine.announced:  # These registries list what they accept.
                    self.was_accepted = self.was_listed = True
                self._log_success(change)

    def _carry_out(self, step: AnnounceStep, wanted: Announcement | None) -> None:
        if step is AnnounceStep.OPEN:
            self._session = self._make_session()
            if self._ending or self._leave_by_s is not None:
                return  # `close` or `withdraw` came before there was a session to wake
            self._session.open()
            self._opened = True
            return
        session = self._session
        assert session is not None
        assert wanted is not None
        if step is AnnounceStep.PUT:
            self._put = None
            session.put(wanted)
            self._put = wanted
        elif step is AnnounceStep.HEARTBEAT:
            left_s = max(0.0, self._machine.put_again_s - monotonic_s())
            session.heartbeat(min(self._heartbeat_s, left_s))
        else:
            session.remove()

    def _failed(self, step: AnnounceStep, reason: str, lost: bool) -> None:
        lost = lost or step is AnnounceStep.OPEN
        if lost:
            self._drop_session()
        self._log_failure(self._machine.failed(lost, monotonic_s()), reason)

    def _log_failure(self, change: Change, reason: str) -> None:
        is_new = self._failures.must_log(reason, is_first=change is Change.FAILING)
        if is_new and not self._ending and self._leave_by_s is None:
            assert self._wanted is not None
            log.warning(
                "not announced address=%s registry=%s: %s; retrying",
                self._wanted.address,
                self._registry,
                one_line(reason),
            )

    def _drop_session(self) -> None:
        session, self._session = self._session, None
        self._put = None
        self._opened = False
        if session is not None:
            try:
                session.close()
            except Exception:
                log.debug("closing a session failed", exc_info=True)

    def _log_success(self, change: Change) -> None:
        """Log that clients can find the server now, or which servers it is on standby for."""
        session = self._session
        assert session is not None
        assert self._wanted is not None
        standby_for = session.standby_for()
        unchanged = standby_for == self._standby_for or not self._machine.announced
        if change is not Change.ANNOUNCED and unchanged:
            return
        self._standby_for = standby_for
        if standby_for:
            state, standby_for = "stands by", f": {standby_for}"
        else:
            state = "announced"
        log.info(
            "%s address=%s registry=%s%s",
            state,
            self._wanted.address,
            self._registry,
            standby_for,
        )
