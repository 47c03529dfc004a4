"""The rules of retries: `decide` turns a failed try into the next step of its call.

The first rule that allows another try decides. If none does, the call fails.

    rule                                                  counts in `retries_max`
    1. the server has returned the call                   no, it is not a retry at all
    2. the server lacks the service or the method         yes, but see `_after_lack`
    3. the request has not reached a server that is gone  no
    4. the call was recalled from a stopping server       no
    5. the dial has failed, and the call `fails_fast`     no
    6. the `FailureKind` and the budget allow a retry     yes, but not for a one-way call
    7. the call waits for a ready server                  no
    8. the method's `StatusRetries` allow a retry         no, they have their own limit

A call whose server lacks the service or method skips rules 3 to 6.

`decide` is pure: it changes nothing, reads no clock and draws no random number. All calls share the
retry budget and the throttle, so a `Decision` only says what it takes from them. `Attempts` carries
that out. If one of them refuses, `Attempts` notes that in the `Terms` and calls `decide` again.
"""

from collections.abc import Collection, Sized
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Protocol

from libevrpc.balancing.backoff import BackoffPolicy
from libevrpc.balancing.retry import FailureKind, Retry, kind_of
from libevrpc.errors import Errno, RpcError
from libevrpc.net.addresses import Endpoint

MOVES_MAX = 4
"""How often a call goes to an idle process, which another call may reach first each time."""
_BACKOFF = BackoffPolicy(first_s=0.005, max_s=0.2)
"""The pauses of rule 6. The first retry of a call has none, except after an overload."""
_ONEWAY_BACKOFF = BackoffPolicy(first_s=0.005, max_s=2.0)
"""The pauses of a one-way call. Its `Outbox` ends one early whenever another call has ended."""
_READY_RETRY_S = 0.05
"""The pause of a call that waits for a ready server, after a try that no server has taken."""
_RECALLED_RETRY_S = 0.2
"""The mean pause of a recalled call after a try that no server has taken."""


@dataclass(frozen=True, slots=True)
class Lack:
    """A server's report that it lacks the service, or else the method; see `not_served`."""

    is_service: bool
    is_proved: bool  # the server itself has refused the call, so no handler has run
    others_may_have_it: bool


@dataclass(slots=True)
class Failure:
    """How one try has failed."""

    error: RpcError
    endpoint: Endpoint
    sent: bool = True  # the request may have reached the server
    broken: bool = False  # the connection has failed, or the server is stopping
    stale: bool = False  # the server had closed the connection as idle, so nothing was sent
    offers_move: bool = False  # the server has named an idle process for the call
    dialled: bool = False  # the try had to wait for a socket
    unplaced: bool = False  # it has ended while it waited for a place on its connection
    committed: bool = False  # the server has begun to answer, after which gRPC allows no retry
    drain_ends_s: float = 0.0  # if it was recalled: when the drain of its server ends
    lack: Lack | None = None

    @property
    def undelivered(self) -> bool:
        """True if the server could not be reached, or has stopped before it took the request."""
        return self.broken and not self.sent


@dataclass(frozen=True, slots=True)
class History:
    """What the earlier tries of a call have used up."""

    tried: tuple[Endpoint, ...] = ()  # the next try avoids these
    retries: int = 0  # by all rules but the first
    counted: int = 0  # those of them that `retries_max` limits
    moves: int = 0  # rule 1
    met_stale: bool = False  # rule 1
    refusals: int = 0  # rule 2: by servers that have proved to lack the service
    drain_ends_s: float = 0.0  # rule 4: the latest of its failures
    status_retries: int = 0  # rule 8

    def avoiding(self, endpoint: Endpoint) -> History:
        """Return this history with an endpoint among the tried ones."""
        if endpoint in self.tried:
            return self
        return replace(self, tried=(*self.tried, endpoint))


class Servers(Protocol):
    """What the rules read from a `Router`."""

    closed: bool
    retries_max: int

    def endpoints(self) -> Sized:
        """Return the listed endpoints."""

    def is_listed(self, endpoint: Endpoint) -> bool:
        """Return whether the registry itself lists an endpoint."""

    def has_untried(self, tried: Collection[Endpoint]) -> bool:
        """Return whether another endpoint is listed."""


class StatusPolicy(Protocol):
    """What the rules read from `StatusRetries`."""

    def covers(self, error: RpcError) -> bool:
        """Return whether a status allows a retry."""

    def delay_s(self, error: RpcError, retries: int, random: float) -> float | None:
        """Return the pause before the next try, or None if there is no further try."""


@dataclass(slots=True)
class Terms:
    """What the client, the method and the caller allow a call; see `CallOptions`."""

    servers: Servers
    deadline_s: float
    random: float  # from 0 to 1, for the jitter of a pause
    idempotent: bool
    fails_fast: bool
    waits_for_ready: bool
    status_policy: StatusPolicy | None
    has_credit: bool = True  # False once the budget has refused a credit for this failure
    throttled: bool = False  # True once the throttle has refused a retry for this failure
    keeps_server: bool = False  # the call has an `OwnedKey`
    oneway: bool = False


class Action(Enum):
    """What a call does after a failed try."""

    FAIL = auto()
    RESEND = auto()  # at once, and without a line in the log
    RETRY = auto()  # after `Decision.delay_s`
    AWAIT_REGISTRY = auto()  # retry once the registry itself has sent a list


@dataclass(slots=True)
class Decision:
    """The next step of a call, and its history from now on."""

    action: Action
    history: History
    delay_s: float = 0.0
    takes_credit: bool = False  # from the retry budget
    counts_in_throttle: bool = False  # as a failure, if the method has a throttle


def decide(failure: Failure, history: History, terms: Terms, now_s: float) -> Decision:
    """Return what follows from a failed try."""
    if is_returned(failure, history):
        if failure.offers_move:
            return Decision(Action.RESEND, replace(history, moves=history.moves + 1))
        return Decision(Action.RESEND, replace(history, met_stale=True))
    if failure.lack is not None:
        decision = _after_lack(failure, failure.lack, history, terms, now_s)
    else:
        decision = (
            _after_undelivered(failure, history, terms, now_s)
            or _after_recall(failure, history, terms, now_s)
            or _after_failed_dial(failure, history, terms, now_s)
            or _until_taken(failure, history, terms, now_s)
            or _by_budget(failure, history, terms, now_s)
        )
    decision = decision or _by_call_or_method(failure, history, terms, now_s)
    if terms.keeps_server and not (failure.broken or failure.lack):
        decision.history = replace(decision.history, tried=history.tried)
    return decision


def is_returned(failure: Failure, history: History) -> bool:
    """Apply rule 1: return True if the call has only waited so far, through no server's fault."""
    if failure.offers_move:
        return history.moves < MOVES_MAX
    return failure.stale and (failure.unplaced or not history.met_stale)


def _after_lack(
    failure: Failure, lack: Lack, history: History, terms: Terms, now_s: float
) -> Decision | None:
    """Apply rule 2: look for a server that has the service or the method."""
    servers = terms.servers
    # A program may ask for a method to learn whether it exists, so that search is short, and does
    # not wait for a registry.
    may_wait = lack.is_service and not servers.is_listed(failure.endpoint)  # as in a cached list
    if lack.is_proved and (lack.is_service or terms.oneway):
        # It costs no retry, so the number of servers has to end the search.
        may_repeat = servers.retries_max > 0 and history.refusals <= len(servers.endpoints())
        history = replace(history, refusals=history.refusals + 1)
    else:
        is_harmless = lack.is_proved or terms.idempotent
        may_repeat = is_harmless and history.counted < servers.retries_max
        history = replace(history, counted=history.counted + 1)
    if not may_repeat or now_s >= terms.deadline_s or failure.committed:
        return None
    if lack.others_may_have_it:
        return _retry(failure, history)
    if may_wait:
        return _retry(failure, history, action=Action.AWAIT_REGISTRY)
    return None


def _after_undelivered(
    failure: Failure, history: History, terms: Terms, now_s: float
) -> Decision | None:
    """Apply rule 3: leave a server or a connection that was gone before the request was sent."""
    servers = terms.servers
    if not failure.undelivered:
        return None
    if not servers.is_listed(failure.endpoint):  # It is from the cache, or has left the list.
        if servers.has_untried(history.avoiding(failure.endpoint).tried):
            return _retry(failure, history)
        return _retry(failure, history, action=Action.AWAIT_REGISTRY)
    if failure.unplaced and now_s < terms.deadline_s and not servers.closed:
        return _retry(failure, history)
    return None


def _after_recall(
    failure: Failure, history: History, terms: Terms, now_s: float
) -> Decision | None:
    """Apply rule 4: find another server for a call that was queued at a stopping one."""
    kind = kind_of(failure.error, failure.sent)
    if kind not in (FailureKind.NEVER_EXECUTED, FailureKind.OVERLOAD):
        return None
    if failure.drain_ends_s and now_s < terms.deadline_s:
        drain_ends_s = max(history.drain_ends_s, failure.drain_ends_s)
        return _retry(failure, replace(history, drain_ends_s=drain_ends_s))
    if pause := recalled_pause(history, terms, now_s):
        return _retry(failure, history, pause.delay_s)
    return None


def recalled_pause(history: History, terms: Terms, now_s: float) -> Retry | None:
    """Let a recalled call wait for a server, as long as it could have waited in its queue."""
    if now_s >= history.drain_ends_s or terms.servers.closed:
        return None
    delay_s = _RECALLED_RETRY_S * (0.5 + terms.random)
    if now_s + delay_s >= terms.deadline_s:
        return None
    return Retry(delay_s)


def _fails_fast(failure: Failure, terms: Terms) -> bool:
    """Return True if the dial has failed, and the call is not to wait for another one."""
    dial_failed = failure.dialled and not failure.sent and failure.error.errno != Errno.STOPPING
    return dial_failed and terms.fails_fast


def _after_failed_dial(
    failure: Failure, history: History, terms: Terms, now_s: float
) -> Decision | None:
    """Apply rule 5: try each server once, as grpcio's programs expect any that can be connected."""
    servers = terms.servers
    # An endpoint that comes again ends the search, since the balancer may choose no other.
    if _fails_fast(failure, terms) and failure.endpoint not in history.tried:
        may_go_on = now_s < terms.deadline_s and not servers.closed
        if may_go_on and servers.has_untried((*history.tried, failure.endpoint)):
            return _retry(failure, history)
    return None


def _until_taken(failure: Failure, history: History, terms: Terms, now_s: float) -> Decision | None:
    """Apply rule 6 to a one-way call that has not run: no caller is left who could repeat it."""
    if not terms.oneway or terms.servers.closed or now_s >= terms.deadline_s:
        return None
    kind = kind_of(failure.error, failure.sent)
    has_missed_server = kind is FailureKind.NEVER_EXECUTED and terms.servers.retries_max > 0
    if has_missed_server and not history.retries:
        return _retry(failure, history)
    if has_missed_server or kind is FailureKind.OVERLOAD:
        delay_s = _ONEWAY_BACKOFF.delay_s(history.retries + 1, terms.random)
        return _retry(failure, history, min(delay_s, terms.deadline_s - now_s))
    return None


def _by_budget(failure: Failure, history: History, terms: Terms, now_s: float) -> Decision | None:
    """Apply rule 6: repeat a call if that is harmless; see `libevrpc.balancing.retry`."""
    kind = kind_of(failure.error, failure.sent)
    if kind is FailureKind.FINAL or (kind is FailureKind.MAYBE_EXECUTED and not terms.idempotent):
        return None
    if terms.servers.closed or history.counted >= terms.servers.retries_max:
        return None
    if not terms.has_credit and kind is not FailureKind.NEVER_EXECUTED:
        return None
    delay_s = 0.0
    if history.counted or kind is FailureKind.OVERLOAD:
        delay_s = _BACKOFF.delay_s(history.counted + 1, terms.random)
    if now_s + delay_s >= terms.deadline_s:
        return None
    if _fails_fast(failure, terms):  # It takes the credit, but only rules 7 and 8 may repeat it.
        decision = _by_call_or_method(failure, history, terms, now_s)
    else:
        decision = _retry(failure, replace(history, counted=history.counted + 1), delay_s)
    return replace(decision, takes_credit=terms.has_credit)


def _by_call_or_method(failure: Failure, history: History, terms: Terms, now_s: float) -> Decision:
    """Apply rules 7 and 8, which the call or its method asks for, or else fail the call."""
    policy = terms.status_policy
    left_s = max(0.0, terms.deadline_s - now_s)
    may_retry = not (terms.servers.closed or failure.committed)
    if terms.waits_for_ready and kind_of(failure.error, failure.sent) is FailureKind.NEVER_EXECUTED:
        if may_retry:
            return _retry(failure, history, min(_READY_RETRY_S, left_s))
    elif policy is not None and policy.covers(failure.error) and not terms.throttled:
        if may_retry and left_s > 0.0:
            delay_s = policy.delay_s(failure.error, history.status_retries, terms.random)
            history = replace(history, status_retries=history.status_retries + 1)
            if delay_s is not None:
                decision = _retry(failure, history, min(delay_s, left_s))
                return replace(decision, counts_in_throttle=True)
        # A throttle also counts a failure that cannot be retried.
        return Decision(Action.FAIL, history, counts_in_throttle=True)
    return Decision(Action.FAIL, history)


def _retry(
    failure: Failure, history: History, delay_s: float = 0.0, action: Action = Action.RETRY
) -> Decision:
    """Count a retry, which avoids the server that has failed."""
    history = replace(history.avoiding(failure.endpoint), retries=history.retries + 1)
    return Decision(action, history, delay_s)
