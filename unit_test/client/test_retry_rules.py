"""The rules of retries as a table: a failure, a history and terms give one decision."""

from dataclasses import dataclass, replace

import pytest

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


@dataclass(frozen=True)
class Servers:
    """What the rules read from a router. Without a `retries_max`, rule 6 allows no retry."""

    listed: tuple = (ONE, TWO)
    cached: bool = False
    closed: bool = False
    retries_max: int = 0

    def endpoints(self):
        return self.listed

    def is_listed(self, endpoint):
        return not self.cached and endpoint in self.listed

    def has_untried(self, tried):
        return bool(set(self.listed) - set(tried))


def failure(errno, **facts):
    return Failure(RpcError.from_errno(errno, ""), ONE, **facts)


def lacking(is_service, is_proved, others_may_have_it=True):
    return failure(Errno.NO_SERVICE, lack=Lack(is_service, is_proved, others_may_have_it))


def terms(
    deadline_s=DEADLINE_S, idempotent=False, fails_fast=False, ready=False, policy=None, **servers
):
    return Terms(Servers(**servers), deadline_s, 0.5, idempotent, fails_fast, ready, policy)


def retrying(*arguments, has_credit=True, **given):
    return replace(terms(*arguments, retries_max=2, **given), has_credit=has_credit)


def retry(delay_s=0.0, action=Action.RETRY, takes=(), **changes):
    return action, delay_s, takes, {"retries": 1, "tried": (ONE,), **changes}


def resend(**changes):
    return Action.RESEND, 0.0, (), changes


def fail(takes=(), **changes):
    return Action.FAIL, 0.0, takes, changes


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
BY_STATUS = StatusRetries(
    frozenset({StatusCode.INTERNAL, StatusCode.UNIMPLEMENTED, StatusCode.UNAVAILABLE}), 2, 1, 2, 60
)
AWAIT = Action.AWAIT_REGISTRY
CREDIT = ("takes_credit",)
TOKEN = ("counts_in_throttle",)

# fmt: off
TABLE = {
    "no rule applies": (RAISED, NEW, terms(), fail()),

    "1 a move": (MOVED, History(moves=MOVES_MAX - 1), terms(), resend(moves=MOVES_MAX)),
    "1 no move is left": (MOVED, History(moves=MOVES_MAX), terms(), fail()),
    "1 too many moves": (MOVED, History(moves=MOVES_MAX + 1), terms(), fail()),
    "1 an idle connection": (STALE, NEW, terms(), resend(met_stale=True)),
    "1 a second one": (STALE, History(met_stale=True), terms(), fail()),
    "1 a second one, unplaced":
        (replace(STALE, unplaced=True), History(met_stale=True), terms(), resend()),

    "2 no service": (NO_SERVICE, History(counted=2, refusals=2), retrying(), retry(refusals=3)),
    "2 more refusals than servers": (NO_SERVICE, History(refusals=3), retrying(), fail()),
    "2 retries are off": (NO_SERVICE, NEW, terms(), fail()),
    "2 too late": (NO_SERVICE, NEW, retrying(NOW_S), fail()),
    "2 committed": (replace(NO_SERVICE, committed=True), NEW, retrying(), fail()),
    "2 no method": (NO_METHOD, History(counted=1), retrying(), retry(counted=2)),
    "2 no retry is left": (NO_METHOD, History(counted=2), retrying(), fail()),
    "2 too many retries": (NO_METHOD, History(counted=3), retrying(), fail()),
    "2 one retry allows a search": (NO_SERVICE, NEW, terms(retries_max=1), retry(refusals=1)),
    "2 unproved skips rule 6": (UNPROVED, NEW, retrying(), fail()),
    "2 unproved but idempotent": (UNPROVED, NEW, retrying(idempotent=True), retry(counted=1)),
    "2 no server has it": (lacking(True, True, False), NEW, retrying(), fail()),
    "2 no cached server has it":
        (lacking(True, True, False), NEW, retrying(cached=True), retry(action=AWAIT, refusals=1)),
    "2 a method awaits no registry":
        (lacking(False, True, False), NEW, retrying(cached=True), fail()),
    "2 leaves it to rule 8":
        (UNPROVED, NEW, retrying(policy=BY_STATUS), retry(1.0, takes=TOKEN, status_retries=1)),

    "3 unlisted": (UNSENT, NEW, retrying(listed=(TWO,)), retry()),
    "3 the last cached server":
        (UNSENT, History((TWO,)), terms(cached=True), retry(action=AWAIT, tried=(TWO, ONE))),
    "3 unlisted but sent": (BROKEN, NEW, terms(cached=True), fail()),
    "3 unlisted but not broken": (replace(BUSY, sent=False), NEW, terms(cached=True), fail()),
    "3 unplaced": (UNPLACED, History((ONE,)), retrying(), retry()),
    "3 too late": (UNPLACED, NEW, terms(NOW_S), fail()),
    "3 closed": (UNPLACED, NEW, terms(closed=True), fail()),

    "4 recalled": (RECALLED, NEW, retrying(), retry(drain_ends_s=105.0)),
    "4 the later drain counts": (RECALLED, WAS_RECALLED, terms(), retry()),
    "4 too late": (RECALLED, NEW, terms(NOW_S), fail()),
    "4 then busy": (BUSY, WAS_RECALLED, terms(), retry(0.2)),
    "4 then perhaps executed": (BROKEN, WAS_RECALLED, terms(), fail()),
    "4 the drain is long over": (BUSY, History(drain_ends_s=NOW_S - 1), terms(), fail()),
    "4 time for the pause": (BUSY, WAS_RECALLED, terms(NOW_S + 0.21), retry(0.2)),
    "4 the drain is over": (BUSY, History(drain_ends_s=NOW_S), terms(), fail()),
    "4 no time for the pause": (BUSY, WAS_RECALLED, terms(NOW_S + 0.2), fail()),
    "4 closed": (BUSY, WAS_RECALLED, terms(closed=True), fail()),

    "5 another server": (NO_DIAL, NEW, terms(fails_fast=True), retry()),
    "5 no other": (NO_DIAL, History((TWO,)), retrying(fails_fast=True), fail(CREDIT)),
    "5 the same again": (NO_DIAL, History((ONE,)), terms(fails_fast=True), fail()),
    "5 too late": (NO_DIAL, NEW, terms(NOW_S, fails_fast=True), fail()),
    "5 closed": (NO_DIAL, NEW, terms(fails_fast=True, closed=True), fail()),
    "5 no dial": (UNSENT, NEW, terms(fails_fast=True), fail()),
    "5 sent": (replace(BROKEN, dialled=True), NEW, terms(fails_fast=True), fail()),
    "5 stopping":
        (replace(STOPPING, dialled=True, sent=False), NEW, terms(fails_fast=True), fail()),

    "6 allowed": (NO_DIAL, NEW, retrying(ready=True), retry(takes=CREDIT, counted=1)),
    "6 only counted retries limit it":
        (UNSENT, History(retries=5), retrying(), retry(takes=CREDIT, retries=6, counted=1)),
    "6 no retry is left": (UNSENT, History(counted=2), retrying(), fail()),
    "6 too many retries": (UNSENT, History(counted=3), retrying(), fail()),
    "6 no time for the pause": (BUSY, NEW, retrying(NOW_S + 0.003), fail()),
    "6 idempotent": (BROKEN, NEW, retrying(idempotent=True), retry(takes=CREDIT, counted=1)),
    "6 perhaps executed": (BROKEN, NEW, retrying(), fail()),
    "6 no credit": (BUSY, NEW, retrying(has_credit=False), fail()),
    "6 never executed needs no credit": (UNSENT, NEW, retrying(has_credit=False), retry(counted=1)),
    "6 too late": (UNSENT, NEW, retrying(NOW_S), fail()),
    "6 closed": (UNSENT, NEW, retrying(closed=True), fail()),
    "6 leaves a failed dial to rule 8":
        (NO_DIAL, History((ONE,)), retrying(fails_fast=True, policy=BY_STATUS),
         retry(1.0, takes=CREDIT + TOKEN, status_retries=1)),

    "7 waits for ready": (UNSENT, NEW, terms(ready=True, policy=BY_STATUS), retry(0.05)),
    "7 until the deadline": (UNSENT, NEW, terms(NOW_S - 1.0, ready=True), retry()),
    "7 perhaps executed": (BROKEN, NEW, terms(ready=True), fail()),
    "7 closed": (UNSENT, NEW, terms(ready=True, closed=True), fail()),

    "8 a second retry":
        (RAISED, History(status_retries=1), terms(policy=BY_STATUS),
         retry(2.0, takes=TOKEN, status_retries=2)),
    "8 until the deadline":
        (RAISED, NEW, terms(NOW_S + 0.5, policy=BY_STATUS),
         retry(0.5, takes=TOKEN, status_retries=1)),
    "8 none is left":
        (RAISED, History(status_retries=2), terms(policy=BY_STATUS), fail(TOKEN, status_retries=3)),
    "8 another status": (BUSY, NEW, terms(policy=BY_STATUS), fail()),
    "8 too late": (RAISED, NEW, terms(NOW_S, policy=BY_STATUS), fail(TOKEN)),
    "8 committed": (replace(RAISED, committed=True), NEW, terms(policy=BY_STATUS), fail(TOKEN)),
    "8 throttled": (RAISED, NEW, replace(terms(policy=BY_STATUS), throttled=True), fail()),
}
# fmt: on


@pytest.mark.slow
@pytest.mark.parametrize("name", TABLE)
def test_the_first_rule_that_allows_a_try_decides(name):
    failed, history, allowed, (action, delay_s, takes, changes) = TABLE[name]
    expected = Decision(action, replace(history, **changes), delay_s, **dict.fromkeys(takes, True))
    assert decide(failed, history, allowed, NOW_S) == expected


@pytest.mark.parametrize("name", [name for name in TABLE if name.endswith("too late")])
def test_a_deadline_that_has_passed_counts_like_one_that_has_just_come(name):
    failed, history, allowed, _ = TABLE[name]
    assert decide(failed, history, allowed, NOW_S + 1) == decide(failed, history, allowed, NOW_S)


@pytest.mark.parametrize(("random", "delay_s"), [(0.0, 0.1), (0.25, 0.15), (1.0, 0.3)])
def test_a_recalled_call_pauses_for_100_to_300_ms(random, delay_s):
    decision = decide(BUSY, WAS_RECALLED, replace(terms(), random=random), NOW_S)
    assert decision.delay_s == pytest.approx(delay_s)


def test_a_call_moves_four_times_at_most():
    history, actions = NEW, []
    for _ in range(5):
        decision = decide(MOVED, history, terms(), NOW_S)
        history = decision.history
        actions.append(decision.action)
    assert actions == [Action.RESEND] * 4 + [Action.FAIL]


@pytest.mark.parametrize(
    ("failed", "tried"), [(BUSY, ()), (UNSENT, (ONE,)), (STOPPING, (ONE,)), (NO_SERVICE, (ONE,))]
)
def test_an_owned_key_leaves_its_server_only_if_that_is_gone_or_lacks_the_service(failed, tried):
    decision = decide(failed, NEW, replace(retrying(), keeps_server=True), NOW_S)
    assert (decision.action, decision.history.tried) == (Action.RETRY, tried)


@pytest.mark.parametrize(("counted", "delay_s"), [(0, 0.005), (1, 0.01), (2, 0.02), (6, 0.2)])
def test_the_delay_of_a_retry_doubles_from_5_to_200_ms(counted, delay_s):
    history = History(counted=counted)
    for random, share in ((0.0, 1.0), (1.0, 0.5)):
        allowed = replace(terms(retries_max=9), random=random)
        assert decide(BUSY, history, allowed, NOW_S).delay_s == share * delay_s


def test_a_decision_leaves_the_throttle_alone():
    throttle = RetryThrottle(4, 0.1)
    decide(RAISED, NEW, terms(policy=replace(BY_STATUS, throttle=throttle)), NOW_S)
    assert [throttle.count_failure(), throttle.count_failure()] == [True, False]


@pytest.mark.parametrize(
    ("failed", "retries", "given", "delay_s"),
    [
        (failure(Errno.LIMIT), 1000, {}, pytest.approx(1.5, abs=0.5)),
        (failure(Errno.LIMIT), 1000, {"deadline_s": NOW_S + 0.25}, 0.25),
        (failure(Errno.LIMIT), 0, {"deadline_s": NOW_S}, None),
        (failure(Errno.LIMIT), 0, {"closed": True}, None),
        (failure(Errno.STOPPING), 0, {"retries_max": 1}, 0.0),
        (failure(Errno.STOPPING), 1000, {"retries_max": 1}, pytest.approx(1.5, abs=0.5)),
        (failure(Errno.STOPPING), 0, {}, None),
        (failure(Errno.EOF), 0, {"retries_max": 1}, None),
    ],
)
def test_a_one_way_call_is_repeated_until_a_server_takes_it(failed, retries, given, delay_s):
    history = History(retries=retries, counted=retries)
    decision = decide(failed, history, replace(terms(**given), oneway=True), NOW_S)
    assert (None if decision.action is Action.FAIL else decision.delay_s) == delay_s
    assert not decision.takes_credit
