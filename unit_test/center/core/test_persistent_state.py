import pytest

from center.core import lease as lease_module
from center.core import persistent_state as persistent_state_module
from center.core.events import Action, Log, Persist, Timing
from center.core.lease import Lease
from center.core.persistent_state import PersistentState
from center.core.record import MapRecord, Record, Voters
from libevrpc.errors import ConfigError

NEW = MapRecord(2, 7, (2, 6), b"map")
VOTERS = Voters(((1, "127.0.0.1:9001"),), "d", 1)


def saying(text: str, into: list[str]) -> persistent_state_module.OnDurable:
    def then(now_s: float) -> list[Action]:
        into.append(text)
        return []

    return then


def test_changes_during_a_write_share_the_next_one_in_order() -> None:
    ledger, done = PersistentState(None, VOTERS), list[str]()
    (first,) = ledger.promise(1, saying("accept 1", done))
    assert isinstance(first, Persist)
    assert ledger.promise(2, saying("accept 2", done)) == []
    assert ledger.store_map("c", NEW, False, saying("store", done)) == []
    assert (ledger.promised_epoch, ledger.durable.accepted_epoch) == (2, 0)
    (second,) = ledger.on_persisted(first.token, 0.0)
    assert isinstance(second, Persist)
    assert second.record == Record("c", 2, NEW, False, "d", 1)
    assert done == ["accept 1"]
    assert ledger.on_persisted(second.token, 0.0) == []
    assert done == ["accept 1", "accept 2", "store"]
    assert ledger.durable == second.record


@pytest.mark.parametrize("fails", [False, True])
def test_a_write_that_has_not_begun_takes_the_later_changes_along(fails):
    ledger, done = PersistentState(None, VOTERS), []
    (requested,) = ledger.promise(2, saying("accept", done))
    assert ledger.extend_write() == requested
    ledger.store_map("c", NEW, False, saying("store", done))
    write = ledger.extend_write()
    assert (write.record, done) == (Record("c", 2, NEW, False, "d", 1), [])
    if fails:
        ledger.on_failed(write.token, "no space left", 0.0)
        assert (ledger.newest, done) == (Record(), [])
    else:
        assert ledger.on_persisted(write.token, 0.0) == []
        assert (ledger.durable, done) == (write.record, ["accept", "store"])


def test_a_promise_never_goes_back() -> None:
    ledger = PersistentState(Record(accepted_epoch=9), VOTERS)
    (write,) = ledger.promise(3, lambda now_s: [])
    assert isinstance(write, Persist)
    assert write.record.accepted_epoch == 9


def test_an_ordinary_promise_stays_one_when_the_next_shows_lost_state() -> None:
    ledger = PersistentState(None, VOTERS)
    (first,) = ledger.promise(1, lambda now_s: [])
    assert isinstance(first, Persist)
    assert not first.record.lost_state
    assert ledger.promise(2, lambda now_s: [], lost_state=True) == []
    (second,) = ledger.on_persisted(first.token, 0.0)
    assert isinstance(second, Persist)
    assert not second.record.lost_state


def test_a_slow_disk_is_logged_once_for_each_write(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A flood of requests would fill the log."""
    monkeypatch.setattr(persistent_state_module, "WAITING_MAX", 1)
    ledger = PersistentState(None, VOTERS)

    def flood() -> int:
        return sum(isinstance(each, Log) for _ in range(99) for each in ledger.promise(1, _nothing))

    (write,) = ledger.promise(1, _nothing)
    assert flood() == 1
    assert flood() == 0
    assert isinstance(write, Persist)
    ledger.on_persisted(write.token, 0.0)
    assert flood() == 1


def _nothing(now_s: float) -> list[Action]:
    return []


def test_a_failed_write_drops_the_changes_based_on_it() -> None:
    ledger, done = PersistentState(Record(accepted_epoch=1), VOTERS), list[str]()
    (first,) = ledger.promise(2, saying("2", done))
    ledger.promise(3, saying("3", done))
    assert isinstance(first, Persist)
    (line,) = ledger.on_failed(first.token, "no space", 0.0)
    assert isinstance(line, Log)
    assert (ledger.promised_epoch, done) == (1, [])
    assert ledger.on_persisted(first.token, 0.0) == []
    assert ledger.durable.accepted_epoch == 1


def test_changes_that_wait_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(persistent_state_module, "WAITING_MAX", 1)
    ledger = PersistentState(None, VOTERS)
    for epoch in (1, 2):
        ledger.promise(epoch, lambda now_s: [])
    (line,) = ledger.promise(3, lambda now_s: [])
    assert isinstance(line, Log)
    assert ledger.promised_epoch == 2


def test_a_commit_is_noted_once_and_for_the_kept_map_only() -> None:
    ledger = PersistentState(Record(map=NEW), VOTERS)
    assert ledger.mark_committed((2, 6)) == []
    (write,) = ledger.mark_committed(NEW.stamp)
    assert isinstance(write, Persist)
    assert ledger.mark_committed(NEW.stamp) == []
    assert ledger.on_persisted(write.token, 0.0) == []
    assert ledger.durable.committed


def test_a_lease_counts_from_the_sending_of_what_was_answered() -> None:
    timing = Timing()
    lease = Lease(1, 3, timing, 10.0)
    assert lease.until_s(10.0) == 10.0
    assert lease.overdue_s(10.3) == pytest.approx(0.0)
    sequence = lease.next_ping(10.1)
    lease.next_ping(10.2)
    lease.add_answer(2, sequence, 10.2)
    assert lease.until_s(10.25) == pytest.approx(10.4)
    lease.add_answer(3, 99, 10.2)
    lease.add_contact(2, 10.0)
    assert lease.until_s(10.25) == pytest.approx(10.4)
    assert lease.live_centers(10.25, 1.0) == (1, 2)
    assert lease.live_centers(10.35, 0.1) == (1,)


def test_a_lone_leaders_lease_never_ends() -> None:
    lease = Lease(1, 1, Timing(), 0.0)
    assert lease.until_s(50.0) > 50.0
    assert lease.overdue_s(50.0) < 0


def test_pings_are_remembered_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_module, "PINGS_KEPT_MAX", 1)
    lease = Lease(1, 3, Timing(), 0.0)
    first = lease.next_ping(1.0)
    lease.next_ping(2.0)
    lease.add_answer(2, first, 2.0)
    assert lease.until_s(2.0) == 0.0


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        ({"heartbeat_s": 0.0}, "heartbeat_s must be"),
        ({"patience_s": 0.25}, "below patience_s"),
        ({"heartbeat_s": 0.2}, "at least 2"),
        ({"retry_min_s": 2.0}, "retry_max_s"),
        ({"expire_s": 1.0}, "over round_s"),
        ({"suspect_ratio": 1.01}, "suspect_ratio"),
    ],
)
def test_spans_that_contradict_each_other_are_refused(wrong: dict[str, float], why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        Timing(**wrong)
