"""The rules of retries as a table: a failure, a history and terms give one decision."""

from dataclasses import dataclass, field, replace

import pytest

from libevrpc.balancing.retry import GiveUp, Retry
from libevrpc.client.retry_rules import (
    MOVES_MAX,
    Action,
    Decision,
    Failure,
    History,
    Lack,
    Terms,
    decide,
)
from libevrpc.client.status_retries import RetryThrottle, StatusRetries
from libevrpc.errors import Errno, RpcError, StatusCode
from unit_test.client.fakes import ONE, TWO

NOW_S = 100.0
DEADLINE_S = 110.0
REFUSED = GiveUp("no")


@dataclass
class Servers:
    """A router whose policy gives the same answer to every question."""

    listed: tuple = (ONE, TWO)
    cached: bool = False
    closed: bool = False
    retries_max: int = 2
    answer: Retry | GiveUp = REFUSED
    questions: list = field(default_factory=list)

    def endpoints(self):
        return self.listed

    def is_listed(self, endpoint):
        return not self.cached and endpoint in self.listed

    def has_untried(self, tried):
        return bool(set(self.listed) - set(tried))

    def random(self):
        return 0.5

    def next_step(self, error, **question):
        self.questions.append(question)
        return self.answer


def failure(errno, **facts):
    return Failure(RpcError.from_errno(errno, ""), ONE, **facts)


def lacking(is_service, is_proved, others_may_have_it=True):
    return failure(Errno.NO_SERVICE, lack=Lack(is_service, is_proved, others_may_have_it))


def terms(
    deadline_s=DEADLINE_S, idempotent=False, fails_fast=False, ready=False, policy=None, **servers
):
    return Terms(Servers(**servers), deadline_s, idempotent, fails_fast, ready, policy)


def retry(delay_s=0.0, action=Action.RETRY, **changes):
    return action, delay_s, {"retries": 1, "tried": (ONE,), **changes}


def resend(**changes):
    return Action.RESEND, 0.0, changes


def fail(**changes):
    return Action.FAIL, 0.0, changes


RAISED = failure(Errno.INTERNAL)
BUSY = failure(Errno.LIMIT)
MOVED = replace(BUSY, offers_move=True)
BROKEN = failure(Errno.EOF, broken=True)
UNSENT = failure(Errno.FAILED_SOCKET, sent=False, broken=True)
STALE = replace(UNSENT, stale=True)
UNPLACED = replace(UNSENT, unplaced=True)
NO_DIAL = replace(UNSENT, dialled=True)
STOPPING = failure(Errno.STOPPING, broken=True)
RECALLED = replace(STOPPING, drain_ends_s=105.0)
NO_SERVICE = lacking(is_service=True, is_proved=True)
NO_METHOD = lacking(is_service=False, is_proved=True)
UNPROVED = lacking(is_service=True, is_proved=False)

NEW = History()
WAS_RECALLED = History(drain_ends_s=107.0)
ALLOWED = Retry(0.25)
BY_STATUS = StatusRetries(
    frozenset({StatusCode.INTERNAL, StatusCode.UNIMPLEMENTED, StatusCode.UNAVAILABLE}), 2, 1, 2, 60
)
AWAIT = Action.AWAIT_REGISTRY

# fmt: off
TABLE = {
    "no rule applies": (RAISED, NEW, terms(), fail()),

    "1 a move": (MOVED, History(moves=MOVES_MAX - 1), terms(), resend(moves=MOVES_MAX)),
    "1 no move is left": (MOVED, History(moves=MOVES_MAX), terms(), fail()),
    "1 an idle connection": (STALE, NEW, terms(), resend(met_stale=True)),
    "1 a second one": (STALE, History(met_stale=True), terms(), fail()),
    "1 a second one, unplaced":
        (replace(STALE, unplaced=True), History(met_stale=True), terms(), resend()),

    "2 no service": (NO_SERVICE, History(counted=2, refusals=2), terms(), retry(refusals=3)),
    "2 more refusals than servers": (NO_SERVICE, History(refusals=3), terms(), fail()),
    "2 retries are off": (NO_SERVICE, NEW, terms(retries_max=0), fail()),
    "2 too late": (NO_SERVICE, NEW, terms(NOW_S), fail()),
    "2 committed": (replace(NO_SERVICE, committed=True), NEW, terms(), fail()),
    "2 no method": (NO_METHOD, History(counted=1), terms(), retry(counted=2)),
    "2 no retry is left": (NO_METHOD, History(counted=2), terms(), fail()),
    "2 unproved skips rule 6": (UNPROVED, NEW, terms(answer=ALLOWED), fail()),
    "2 unproved but idempotent": (UNPROVED, NEW, terms(idempotent=True), retry(counted=1)),
    "2 no server has it": (lacking(True, True, False), NEW, terms(), fail()),
    "2 no cached server has it":
        (lacking(True, True, False), NEW, terms(cached=True), retry(action=AWAIT, refusals=1)),
    "2 a method awaits no registry": (lacking(False, True, False), NEW, terms(cached=True), fail()),
    "2 leaves it to rule 8": (UNPROVED, NEW, terms(policy=BY_STATUS), retry(1.0, status_retries=1)),

    "3 unlisted": (UNSENT, NEW, terms(listed=(TWO,), answer=ALLOWED), retry()),
    "3 the last cached server":
        (UNSENT, History((TWO,)), terms(cached=True), retry(action=AWAIT, tried=(TWO, ONE))),
    "3 unlisted but sent": (BROKEN, NEW, terms(cached=True), fail()),
    "3 unlisted but not broken": (replace(BUSY, sent=False), NEW, terms(cached=True), fail()),
    "3 unplaced": (UNPLACED, History((ONE,)), terms(answer=ALLOWED), retry()),
    "3 too late": (UNPLACED, NEW, terms(NOW_S), fail()),
    "3 closed": (UNPLACED, NEW, terms(closed=True), fail()),

    "4 recalled": (RECALLED, NEW, terms(answer=ALLOWED), retry(drain_ends_s=105.0)),
    "4 the later drain counts": (RECALLED, WAS_RECALLED, terms(), retry()),
    "4 too late": (RECALLED, NEW, terms(NOW_S), fail()),
    "4 then busy": (BUSY, WAS_RECALLED, terms(), retry(0.2)),
    "4 then perhaps executed": (BROKEN, WAS_RECALLED, terms(), fail()),
    "4 the drain is over": (BUSY, History(drain_ends_s=NOW_S), terms(), fail()),
    "4 no time for the pause": (BUSY, WAS_RECALLED, terms(NOW_S + 0.2), fail()),
    "4 closed": (BUSY, WAS_RECALLED, terms(closed=True), fail()),

    "5 another server": (NO_DIAL, NEW, terms(fails_fast=True), retry()),
    "5 no other": (NO_DIAL, History((TWO,)), terms(fails_fast=True, answer=ALLOWED), fail()),
    "5 the same again": (NO_DIAL, History((ONE,)), terms(fails_fast=True), fail()),
    "5 too late": (NO_DIAL, NEW, terms(NOW_S, fails_fast=True), fail()),
    "5 closed": (NO_DIAL, NEW, terms(fails_fast=True, closed=True), fail()),
    "5 no dial": (UNSENT, NEW, terms(fails_fast=True), fail()),
    "5 sent": (replace(BROKEN, dialled=True), NEW, terms(fails_fast=True), fail()),
    "5 stopping":
        (replace(STOPPING, dialled=True, sent=False), NEW, terms(fails_fast=True), fail()),

    "6 allowed": (NO_DIAL, NEW, terms(answer=ALLOWED, ready=True), retry(0.25, counted=1)),

    "7 waits for ready": (UNSENT, NEW, terms(ready=True, policy=BY_STATUS), retry(0.05)),
    "7 until the deadline": (UNSENT, NEW, terms(NOW_S - 1.0, ready=True), retry()),
    "7 perhaps executed": (BROKEN, NEW, terms(ready=True), fail()),
    "7 closed": (UNSENT, NEW, terms(ready=True, closed=True), fail()),

    "8 a second retry":
        (RAISED, History(status_retries=1), terms(policy=BY_STATUS), retry(2.0, status_retries=2)),
    "8 until the deadline":
        (RAISED, NEW, terms(NOW_S + 0.5, policy=BY_STATUS), retry(0.5, status_retries=1)),
    "8 none is left":
        (RAISED, History(status_retries=2), terms(policy=BY_STATUS), fail(status_retries=3)),
    "8 another status": (BUSY, NEW, terms(policy=BY_STATUS), fail()),
    "8 too late": (RAISED, NEW, terms(NOW_S, policy=BY_STATUS), fail()),
    "8 committed": (replace(RAISED, committed=True), NEW, terms(policy=BY_STATUS), fail()),
}
# fmt: on


@pytest.mark.parametrize("name", TABLE)
def test_the_first_rule_that_allows_a_try_decides(name):
    failed, history, allowed, (action, delay_s, changes) = TABLE[name]
    expected = Decision(action, replace(history, **changes), delay_s)
    assert decide(failed, history, allowed, NOW_S) == expected


def test_the_policy_of_the_client_sees_only_the_counted_retries():
    allowed = terms(idempotent=True)
    decide(BROKEN, History(retries=5, counted=1), allowed, NOW_S)
    assert allowed.servers.questions == [
        {"sent": True, "idempotent": True, "retries": 1, "now_s": NOW_S, "deadline_s": DEADLINE_S}
    ]


def test_a_throttle_counts_a_failure_that_cannot_be_retried():
    allowed = terms(policy=replace(BY_STATUS, throttle=RetryThrottle(6, 0.1)))
    failures = RAISED, replace(RAISED, committed=True), RAISED
    actions = [decide(each, NEW, allowed, NOW_S).action for each in failures]
    assert actions == [Action.RETRY, Action.FAIL, Action.FAIL]
