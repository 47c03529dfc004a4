"""Clients that wait for a newer map: when they are answered, and with what."""

import math
import queue
from collections.abc import Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from center.core.messages import State
from center.core.record import MapRecord
from center.serving import long_polls
from center.serving import service as service_module
from center.serving.long_polls import LongPoll, LongPolls, WaitingClients, pull_response
from center.serving.served_snapshot import ServedSnapshot
from center.serving.service import CenterService
from libevrpc.clock import monotonic_s
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServiceTable
from libevrpc.cluster.ownership import Grant
from libevrpc.gen.center_pb2 import PullRequest

WAIT_S = 10.0
LONG_S = 3600.0
"""Longer than any test waits: a poll that ends has another reason than its time-out."""
ADDRESSES = {1: "a:1", 2: "b:1"}


def snapshot_of(
    version: int, state: State = State.FOLLOWING, services: tuple[str, ...] = ("x.Y", "x.W")
) -> ServedSnapshot:
    servers = (ServerEntry("10.0.0.1:1", services),)
    table = ServiceTable(services, (0,), b"\x00\x00" * 64)
    found = ClusterMap("c", 1, version, servers, (table,), (1, 2))
    return ServedSnapshot(ADDRESSES, state, 1).with_map(
        MapRecord(1, version, (0, 0), found.encode())
    )


class Waiting:
    """A deferred reply that keeps its response."""

    def __init__(self) -> None:
        self.replies: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def reply(self, response: Any) -> bool:
        self.replies.put(response)
        return True

    def answer(self) -> Any:
        return self.replies.get(timeout=WAIT_S)


class PolledCenter:
    """Holds the snapshot that a test puts there."""

    def __init__(self, clients_max: int = 1000) -> None:
        self.snapshot = snapshot_of(1)
        self.polls = LongPolls(lambda: self.snapshot, clients_max)

    def publish(self, snapshot: ServedSnapshot) -> None:
        self.snapshot = snapshot
        self.polls.snapshot_changed()

    def ask(self, version: int, wait_s: float = WAIT_S) -> tuple[Waiting, LongPoll]:
        waiting = Waiting()
        poll = LongPoll(waiting, "x.Y", (1, version), monotonic_s() + wait_s)  # type: ignore[arg-type]
        self.polls.add(poll)
        return waiting, poll

    def settle(self) -> None:
        """Wait until everything that was put in has been looked at."""
        done: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self.polls.post(lambda: done.put(True))
        assert done.get(timeout=WAIT_S)


@pytest.fixture
def center() -> Iterator[PolledCenter]:
    made = PolledCenter()
    made.polls.start()
    yield made
    made.polls.stop()


def test_a_newer_map_answers_all_waiting_clients(center: PolledCenter) -> None:
    waiting = [center.ask(1, wait_s=LONG_S)[0] for _ in range(100)]
    center.settle()
    assert all(each.replies.empty() for each in waiting)
    center.publish(snapshot_of(2))
    answers = [each.answer() for each in waiting]
    assert {ClusterMap.decode(each.map).version for each in answers} == {2}
    assert all(list(each.centers) == ["a:1", "b:1"] for each in answers)


def test_a_map_that_came_before_the_question_was_seen_answers_it(center: PolledCenter) -> None:
    center.snapshot = snapshot_of(2)
    assert ClusterMap.decode(center.ask(1)[0].answer().map).version == 2


def test_a_request_without_news_ends_after_its_time(center: PolledCenter) -> None:
    answer = center.ask(1, wait_s=0.01)[0].answer()
    assert (answer.map, answer.not_ready) == (b"", False)


def test_a_cancelled_request_is_not_answered(center: PolledCenter) -> None:
    waiting, poll = center.ask(1)
    center.settle()
    center.polls.remove(poll)
    center.polls.remove(poll)
    center.publish(snapshot_of(2))
    center.settle()
    assert waiting.replies.empty()


def test_without_a_leader_clients_are_answered_soon(
    center: PolledCenter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(long_polls, "LEADERLESS_S", 0.02)
    waiting, _ = center.ask(1)
    center.settle()
    center.publish(snapshot_of(1, State.LOOKING))
    assert waiting.answer().not_ready
    assert center.ask(1, wait_s=LONG_S)[0].answer().not_ready


def test_a_short_election_answers_no_client(
    center: PolledCenter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(long_polls, "LEADERLESS_S", LONG_S)
    waiting, _ = center.ask(1)
    center.settle()
    for state in (State.LOOKING, State.OBSERVING, State.FOLLOWING):
        center.publish(snapshot_of(1, state))
        center.settle()
    assert waiting.replies.empty()
    center.publish(snapshot_of(2))
    assert waiting.answer().map


def test_a_new_leader_makes_the_client_with_the_newest_map_ask_again(center, monkeypatch) -> None:
    """Only a request to a center with a leader shows that the disks of all centers are old."""
    monkeypatch.setattr(long_polls, "LEADERLESS_S", LONG_S)
    center.publish(snapshot_of(1, State.LOOKING))
    center.settle()
    waiting = {version: center.ask(version, wait_s=LONG_S)[0] for version in (1, 7, 5)}
    for state in (State.OBSERVING, State.LEADING, State.LEADING):
        center.publish(snapshot_of(1, state))
        center.settle()
        answered = [version for version, each in waiting.items() if not each.replies.empty()]
        assert answered == [7] * (state is State.LEADING)
    answer = waiting[7].answer()
    assert (answer.map, answer.not_ready) == (b"", False)


def test_too_many_are_asked_to_back_off_and_the_log_says_so(
    caplog: pytest.LogCaptureFixture,
) -> None:
    center = PolledCenter(clients_max=1)
    first, second, third = (center.ask(1)[0] for _ in range(3))
    for each in (second.answer(), third.answer()):
        assert (each.map, each.retry_after_ms) == (b"", long_polls.RETRY_AFTER_MS)
    assert first.replies.empty()
    assert (center.polls.clients.refused, caplog.text.count("raise clients_max")) == (2, 1)
    center.snapshot = snapshot_of(2)
    assert center.ask(1)[0].answer().map, "a client without a place still learns of a change"


def test_a_failing_job_does_not_end_the_thread(
    center: PolledCenter, caplog: pytest.LogCaptureFixture
) -> None:
    def fail() -> None:
        raise OSError("broken")

    center.polls.post(fail)
    assert center.ask(1, wait_s=0.01)[0].answer().map == b""
    assert "broken" in caplog.text


def test_stopping_answers_waiting_clients() -> None:
    center = PolledCenter()
    center.polls.start()
    waiting, _ = center.ask(1)
    center.polls.stop()
    assert waiting.answer().map == b""


def test_the_response_depends_on_leader_and_map() -> None:
    led, alone = snapshot_of(2), snapshot_of(2, State.LOOKING)
    assert pull_response(led, "x.Y", True).map == led.part("x.Y")
    assert pull_response(led, "", True).map == led.record.payload  # type: ignore[union-attr]
    assert not pull_response(led, "x.Y", False).not_ready
    older = pull_response(alone, "x.Y", True)
    assert older.map == alone.part("x.Y")
    assert older.stale
    assert pull_response(alone, "x.Y", False).not_ready
    empty = ServedSnapshot(ADDRESSES, State.FOLLOWING, 1)
    assert pull_response(empty, "x.Y", False).not_ready
    assert (empty.part("x.Y"), empty.places("h:1"), empty.stamp) == (b"", [], (0, 0))


def test_only_immediate_responses_with_a_leader_name_the_clients_centers() -> None:
    unused = Mock()

    def places(state: State = State.FOLLOWING, client: str = "c", wait_ms: int = 0) -> list[str]:
        snapshot = snapshot_of(2, state)
        service = CenterService(lambda: snapshot, LongPolls(lambda: snapshot), unused, unused)
        request = PullRequest(client_id=client, service="x.Y", wait_ms=wait_ms)
        response = service.pull(request, unused)
        assert response is not None
        assert response.map
        return list(response.places)

    assert places() == snapshot_of(2).places("c") != []
    assert places(State.LOOKING) == []
    assert places(client="") == []
    assert places(wait_ms=1000) == [], "news reach all at once, and so would they a center"


def test_a_response_for_an_unknown_service_lists_the_known_ones() -> None:
    snapshot = snapshot_of(2)
    for with_map in (True, False):
        assert list(pull_response(snapshot, "x.Z", with_map).services) == ["x.W", "x.Y"]
        assert not pull_response(snapshot, "x.Y", with_map).services
        assert not pull_response(snapshot, "", with_map).services
    assert not pull_response(ServedSnapshot(ADDRESSES), "x.Z", False).services


def test_a_snapshot_finds_the_servers_of_its_map() -> None:
    snapshot = snapshot_of(1)
    for _ in range(2):
        assert snapshot.has_server("10.0.0.1:1")
        assert not snapshot.has_server("10.0.0.2:1")
    assert not ServedSnapshot(ADDRESSES).has_server("10.0.0.1:1")


def test_a_client_cannot_wait_longer_than_the_limit() -> None:
    polls = Mock()
    service = CenterService(lambda: snapshot_of(1), polls, Mock(), Mock(), clock=lambda: 0.0)
    request = PullRequest(service="x.Y", cluster_id="c", epoch=1, version=1, wait_ms=2**31 - 1)
    assert service.pull(request, Mock()) is None
    (poll,) = polls.add.call_args.args
    assert poll.until_s == service_module.WAIT_MAX_S


class Fleet:
    """Waiting clients of the services A and B, with a clock that the test sets."""

    def __init__(self, clients_max: int = long_polls.CLIENTS_MAX) -> None:
        self.now_s = 0.0
        self.servers = {name: ServerEntry(f"{name.lower()}:1", (name,)) for name in "AB"}
        self.snapshot = ServedSnapshot(ADDRESSES, State.FOLLOWING, 1)
        self.clients = WaitingClients(lambda: self.snapshot, clients_max)
        self.publish()

    def publish(self, name: str = "A", step: int = 1, epoch: int = 1, **fields: Any) -> None:
        self.servers[name] = replace(self.servers[name], **fields)
        tables = tuple(ServiceTable((each,), (at,), bytes(2)) for at, each in enumerate("AB"))
        version = self.snapshot.stamp[1] + step
        found = ClusterMap("c", epoch, version, tuple(self.servers.values()), tables)
        record = MapRecord(epoch, version, (0, 0), found.encode())
        self.snapshot = self.snapshot.with_map(record)
        self.clients.snapshot_changed(self.now_s)

    def wait(self, service: str, version: int = 1, count: int = 1) -> Waiting:
        waiting = Waiting()
        for _ in range(count):
            self.clients.add(LongPoll(waiting, service, (1, version), LONG_S))  # type: ignore[arg-type]
        return waiting


def test_a_client_is_answered_for_its_own_service_only() -> None:
    fleet = Fleet()
    of_a, of_b, of_all, of_none = (fleet.wait(each) for each in ("A", "B", "", "C"))
    fleet.publish(load=0.9)
    assert [each.replies.qsize() for each in (of_a, of_b, of_all)] == [0, 0, 1]
    fleet.publish(tags=("red",))
    assert ClusterMap.decode(of_a.answer().map).servers[0].tags == ("red",)
    assert fleet.wait("B").replies.empty(), "also if it asks with the older version"
    assert fleet.wait("A").answer().map
    fleet.clients.tick(LONG_S)
    assert of_b.answer().map == of_none.answer().map == b""
    assert fleet.clients.polls() == []


def test_a_pull_that_does_not_wait_gets_the_loads() -> None:
    fleet = Fleet()
    fleet.publish(load=0.9)
    service = CenterService(lambda: fleet.snapshot, fleet.clients, Mock(), Mock())
    request = PullRequest(service="A", cluster_id="c", epoch=1, version=1)
    assert ClusterMap.decode(service.pull(request, Mock()).map).servers[0].load == 0.9
    request.wait_ms = 1000
    assert service.pull(request, Mock()) is None


def test_a_client_whose_version_this_center_skips_is_answered() -> None:
    fleet = Fleet()
    skipped, served = fleet.wait("B", version=3), fleet.wait("B", version=4)
    fleet.publish(load=0.1)
    assert skipped.replies.empty()
    fleet.publish(step=2, load=0.2)
    assert skipped.answer().map
    fleet.publish(load=0.3)
    assert served.replies.empty()


def lose_leader(fleet: Fleet) -> None:
    fleet.snapshot = replace(fleet.snapshot, state=State.LOOKING)
    fleet.clients.snapshot_changed(fleet.now_s)


def answered_s(fleet: Fleet) -> float:
    """Return when the last client has had its turn."""
    while (due_s := fleet.clients.next_deadline_s()) < math.inf:
        fleet.clients.tick(now_s := due_s)
    assert not fleet.clients.polls()
    return now_s


def regain_leader(fleet: Fleet, epoch: int = 1, **fields: Any) -> None:
    fleet.snapshot = replace(fleet.snapshot, state=State.FOLLOWING)
    fleet.publish(epoch=epoch, **fields)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("elections", "apart_s", "spread_s"),
    [(1, 1.0, 2.0), (2, 1.0, 4.0), (3, 29.0, 8.0), (7, 1.0, 32.0), (3, 31.0, 2.0)],
)
def test_each_further_election_wakes_the_clients_more_slowly(elections, apart_s, spread_s) -> None:
    fleet = Fleet(clients_max=50_000)
    waiting = fleet.wait("A", count=50_000)
    for number in range(elections):
        fleet.now_s += apart_s
        lose_leader(fleet)
        assert fleet.clients.next_deadline_s() == fleet.now_s + 1.0, "no turn until then"
        regain_leader(fleet, 2 + number)
    assert answered_s(fleet) - fleet.now_s == pytest.approx(spread_s, rel=0.1)
    assert waiting.replies.qsize() == 50_000


def test_the_first_map_of_an_epoch_goes_out_at_once_where_servers_have_changed() -> None:
    fleet = Fleet()
    of_a, of_b = fleet.wait("A", count=1000), fleet.wait("B", count=1000)
    lose_leader(fleet)
    regain_leader(fleet, 2, address="other:1")
    assert (of_a.replies.qsize(), of_b.replies.qsize()) == (1000, long_polls.TURN_CLIENTS)


def test_a_hand_over_goes_to_owners_at_once_and_to_clients_in_turns() -> None:
    fleet, owner = Fleet(), Mock()
    clients = fleet.wait("A", count=3 * long_polls.TURN_CLIENTS)
    service = CenterService(lambda: fleet.snapshot, fleet.clients, Mock(), Mock(), lambda: 0.0)
    request = PullRequest(service="A", cluster_id="c", epoch=1, version=1, wait_ms=25_000)
    request.is_owner = True
    assert service.pull(request, owner) is None
    fleet.publish(tags=(Grant("s", True, 1, 1, 2, 0b1).tag("A"),))
    assert owner.defer().reply.call_args.args[0].map
    assert clients.replies.qsize() == long_polls.TURN_CLIENTS


def test_a_client_may_begin_to_wait_during_a_short_election() -> None:
    fleet, node = Fleet(), Mock()
    service = CenterService(lambda: fleet.snapshot, fleet.clients, node, Mock(), lambda: 0.0)
    request = PullRequest(service="A", cluster_id="c", epoch=1, version=1, wait_ms=25_000)
    fleet.snapshot = replace(fleet.snapshot, state=State.LOOKING)
    for _ in range(2):  # before and after the thread has seen that snapshot
        assert service.pull(request, Mock()) is None
        lose_leader(fleet)
    regain_leader(fleet)
    assert (len(fleet.clients.polls()), fleet.clients.next_deadline_s()) == (2, 25.0)
    assert node.give_way.call_count == 2, "thousands of requests must not delay the election"


def test_maps_from_other_centers_do_not_keep_clients_at_a_center_without_a_leader() -> None:
    fleet = Fleet()
    waiting = fleet.wait("A", count=10_000)
    lose_leader(fleet)
    while fleet.clients.polls():
        fleet.now_s += 0.25
        while (due_s := fleet.clients.next_deadline_s()) < fleet.now_s:
            fleet.clients.tick(due_s)
        fleet.publish("B", address=f"b:{fleet.snapshot.stamp[1]}")
    assert 2.75 <= fleet.now_s <= 3.25
    assert waiting.answer().not_ready


def test_a_leader_that_returns_ends_the_sending_away() -> None:
    fleet = Fleet()
    of_a, of_b = fleet.wait("A", count=1000), fleet.wait("B", count=1000)
    lose_leader(fleet)
    fleet.now_s = long_polls.LEADERLESS_S
    fleet.publish("B", weight=2.0)
    regain_leader(fleet)
    while (due_s := fleet.clients.next_deadline_s()) < LONG_S:
        fleet.clients.tick(due_s)
    assert (of_a.replies.qsize(), of_b.replies.qsize()) == (long_polls.TURN_CLIENTS, 1000)


@pytest.mark.slow
def test_clients_that_keep_returning_are_sent_away_slowly() -> None:
    fleet = Fleet()
    waiting = fleet.wait("A", count=10_000)
    lose_leader(fleet)
    turns_s = []
    while (due_s := fleet.clients.next_deadline_s()) < 5.0:
        fleet.clients.tick(due_s)
        fleet.wait("A", count=long_polls.TURN_CLIENTS)
        turns_s.append(due_s)
    assert waiting.replies.qsize() == 10_000
    assert turns_s[-1] - turns_s[-2] == pytest.approx(long_polls.TURN_PAUSE_S)


def test_clients_that_are_answered_together_learn_how_many_they_are() -> None:
    fleet = Fleet()
    waiting = fleet.wait("A", count=2 * long_polls.MOVES_PER_S)
    fleet.publish(address="other:1")
    assert waiting.answer().spread_ms == 2000


def test_a_center_without_a_leader_sends_new_clients_away_in_turns() -> None:
    fleet = Fleet()
    lose_leader(fleet)
    early = fleet.wait("A")
    assert answered_s(fleet) == long_polls.LEADERLESS_S
    late = fleet.wait("A", count=10 * long_polls.TURN_CLIENTS)
    assert answered_s(fleet) == pytest.approx(1.0 + 10 * long_polls.TURN_PAUSE_S)
    assert (early.answer().not_ready, late.answer().not_ready) == (True, True)


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"weight": 2.0}, {"epoch": 2}])
def test_weights_and_epochs_go_out_in_turns_and_servers_at_once(change: dict[str, Any]) -> None:
    fleet, many = Fleet(), 5000
    of_a, of_b = fleet.wait("A", count=many), fleet.wait("B", count=100)
    fleet.publish(**change)
    assert of_a.replies.qsize() == long_polls.TURN_CLIENTS
    fleet.publish("B", epoch=change.get("epoch", 1), address="other:1")
    assert of_b.replies.qsize() == 100
    assert of_a.replies.qsize() == long_polls.TURN_CLIENTS
    while of_a.replies.qsize() < many:
        fleet.clients.tick(now_s := fleet.clients.next_deadline_s())
    assert long_polls.SPREAD_S / 2 < now_s <= long_polls.SPREAD_S
    assert of_a.answer().spread_ms > 1000, "so many must not move to another center at once"
