"""The demo's observer and its counting: what they see, what they object to, what they conclude."""

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest
from demo.counter import Counter
from demo.counting import USERS, Counting, Tally
from demo.observer import Counts, Findings, Observer, judge

from libevrpc import RpcError, RpcServer, StatusCode, testing
from libevrpc.clock import monotonic_s
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry
from libevrpc.gen import center_pb2
from libevrpc.server.services.services import service_base
from unit_test.support.databases import run_sql
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.slow

Base: Any = service_base(center_pb2.DESCRIPTOR.services_by_name["Center"])
GOOD = Findings([120.0], [40.0], 9000, [], Tally(5000))
CALLS = Counts(started=30_000, returned=30_000)


def a_map(epoch: int, version: int, *ports: int, cluster_id: str = "c") -> bytes:
    servers = tuple(ServerEntry(f"127.0.0.1:{port}", ("x.Y",)) for port in ports)
    return ClusterMap(cluster_id, epoch, version, servers).encode()


class FakeCenter(Base):
    """Serves the map that a test wants, newer or not."""

    def __init__(self) -> None:
        self.map = b""
        self.failing = False

    def pull(self, request: Any) -> center_pb2.PullResponse:
        if self.failing:
            raise RpcError(StatusCode.UNAVAILABLE, "restarted")
        return center_pb2.PullResponse(map=self.map)


@pytest.fixture
def centers() -> Iterator[list[tuple[FakeCenter, str]]]:
    """Give two centers and their addresses."""
    first, second = FakeCenter(), FakeCenter()
    with RpcServer("127.0.0.1:0") as one, RpcServer("127.0.0.1:0") as two:
        one.add_service(first)
        two.add_service(second)
        yield [(first, one.address), (second, two.address)]


@pytest.fixture
def observer(centers: list[tuple[FakeCenter, str]]) -> Iterator[Observer]:
    """Give an observer of both."""
    observer = Observer({1: centers[0][1], 2: centers[1][1]})
    yield observer
    observer.close()


@pytest.mark.live
def test_a_newer_epoch_and_a_gone_server_have_their_moment(
    centers: list[tuple[FakeCenter, str]], observer: Observer
) -> None:
    (first, _), (second, _) = centers
    first.map = second.map = a_map(1, 1, 5, 6)
    assert observer.settled({"127.0.0.1:5", "127.0.0.1:6"}, [1, 2], 5.0)
    assert not observer.settled({"127.0.0.1:5"}, [1, 2], 0.01)
    second.map = a_map(1, 2, 5)
    wait_until(lambda: observer.newest == (1, 2))
    assert not observer.settled({"127.0.0.1:5"}, [1, 2], 0.01)  # the first knows of two
    began_s = monotonic_s()
    second.map = a_map(2, 1, 5, 6)
    served_s = observer.newer_epoch(1, [1, 2], 5.0)
    assert served_s is not None
    assert began_s < served_s <= monotonic_s()
    second.map = a_map(2, 2, 5)
    assert observer.gone("127.0.0.1:6", [1, 2], 0.05) is None  # the first still names it
    first.map = second.map
    assert observer.gone("127.0.0.1:6", [1, 2], 5.0) is not None
    assert observer.newest == (2, 2)
    assert observer.violations == []


@pytest.mark.live
def test_a_center_that_goes_back_and_two_maps_of_one_stamp_are_violations(
    centers: list[tuple[FakeCenter, str]], observer: Observer
) -> None:
    (first, _), (second, _) = centers
    first.map = a_map(2, 7, 5)
    assert observer.newer_epoch(1, [1], 5.0) is not None
    second.map = a_map(2, 7, 6)
    wait_until(lambda: "two different maps of epoch, version (2, 7)" in observer.violations)
    first.map = a_map(2, 6, 5)
    wait_until(lambda: "center 1 went back from (2, 7) to (2, 6)" in observer.violations)
    second.map = b"junk"
    wait_until(lambda: "unreadable" in observer.violations[-1])


@pytest.mark.live
def test_a_center_that_goes_back_over_a_restart_is_a_violation(
    centers: list[tuple[FakeCenter, str]], observer: Observer
) -> None:
    (first, _), (second, _) = centers
    first.map = second.map = a_map(5, 3, 5)
    assert observer.settled({"127.0.0.1:5"}, [1, 2], 5.0)
    first.failing = True
    wait_until(lambda: observer.serving[1] is None)
    assert not observer.settled({"127.0.0.1:5"}, [1, 2], 0.01)
    first.map = a_map(4, 1, 5)
    first.failing = False
    wait_until(lambda: observer.violations)
    # each time that it is served, which is again and again
    assert set(observer.violations) == {"center 1 went back from (5, 3) to (4, 1)"}


@pytest.mark.live
def test_counts_are_followed_to_the_end(observer: Observer) -> None:
    lines: SimpleQueue[str | None] = SimpleQueue()
    observer.listen(lines)
    lines.put(json.dumps({"returned": 5, "started": 6, "at_s": 10.0}))
    lines.put(json.dumps({"returned": 8, "started": 9, "at_s": 11.0}))
    assert observer.counted_at(10.5).returned == 8
    lines.put(json.dumps({"returned": 7, "started": 9, "at_s": 12.0}))
    lines.put(None)
    assert observer.final_counts(5.0).returned == 7
    assert observer.violations == ["the client's counts went back"]


def test_a_successful_run_has_no_failure() -> None:
    line, complaints = judge(GOOD, CALLS, [], 4)
    assert complaints == []
    assert json.loads(line) == {
        "calls": 30_000,
        "failed": 0,
        "leader_failover_ms": 120.0,
        "dead_server_out_of_map_ms": 40.0,
        "calls_without_centers": 9000,
        "epoch": 4,
        "calls_by_key": 5000,
        "repeated_by_key": 0,
        "failed_by_key": 0,
        "wrong_counts": 0,
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("findings", "counts", "violations", "said"),
    [
        (GOOD, Counts(started=30_000, returned=30_000, failed=1), [], "1 calls failed"),
        (GOOD, Counts(started=30_001, returned=30_000), [], "1 calls failed"),
        (GOOD, Counts(started=19_999, returned=19_999), [], "fewer than 20000"),
        (replace(GOOD, failovers_ms=[120.0, 500.0]), CALLS, [], "leader failover: 500.0 ms"),
        (replace(GOOD, failovers_ms=[]), CALLS, [], "leader failover: None"),
        (replace(GOOD, outs_ms=[1000.0]), CALLS, [], "out of the map: 1000.0 ms"),
        (replace(GOOD, without_centers=0), CALLS, [], "without centers"),
        (replace(GOOD, problems=["fell"]), CALLS, [], "fell"),
        (replace(GOOD, by_key=Tally()), CALLS, [], "0 calls by key"),
        (replace(GOOD, by_key=Tally(5000, failed=1)), CALLS, [], "1 failed, 0 wrong"),
        (replace(GOOD, by_key=Tally(5000, wrong=1)), CALLS, [], "0 failed, 1 wrong"),
        (GOOD, CALLS, ["went back"], "went back"),
    ],
)
def test_a_missing_result_is_a_failure(
    findings: Findings, counts: Counts, violations: list[str], said: str
) -> None:
    _, complaints = judge(findings, counts, violations, 4)
    assert len(complaints) == 1
    assert said in complaints[0]


@pytest.fixture
def counter(tmp_path: Path) -> Iterator[Counter]:
    """Give a proxy of a counter that stores in counts.db."""
    with testing.serve(Counter(), database=str(tmp_path / "counts.db")) as served:
        yield served.client.proxy(Counter, timeout_s=WAIT_S)


@pytest.mark.live
def test_counting_notices_each_failed_call_and_each_wrong_count(
    counter: Counter, tmp_path: Path
) -> None:
    calls, tally, database = [0] * USERS, Tally(), tmp_path / "counts.db"

    def add(user: int, call_id: int) -> int:
        calls[user] += 1
        if (user, call_id) == (1, 2):
            raise RpcError(StatusCode.UNAVAILABLE, "no owner")
        if (user, call_id) == (3, 2):
            counter.add(user, -1)
        return counter.add(user, 1 if (user, call_id) == (2, 2) else call_id)

    with Counting(add, tally) as counting:
        counting.await_every_user()
    assert (tally.calls, tally.repeated, tally.failed, tally.wrong) == (sum(calls), 0, 1, 2)
    run_sql(
        str(database),
        "DELETE FROM libevrpc_values WHERE CAST(key AS TEXT) = '0'",
        """UPDATE libevrpc_values SET value = '{"calls": 0}' WHERE CAST(key AS TEXT) = '4'""",
    )
    counting.check_stored(database)
    assert tally.wrong == 4
    words = "has nothing", "no owner", "from 1 to 1", "from 1 to 3", "has 0"
    for user, (problem, word) in enumerate(zip(sorted(tally.problems), words, strict=True)):
        assert problem.startswith(f"user {user}: ")
        assert word in problem


@pytest.mark.live
def test_a_call_that_a_kill_interrupts_counts_once(counter: Counter, tmp_path: Path) -> None:
    tally = Tally()
    # The first ends before its commit, the second after it, and no kill explains the third.
    faults = {1: StatusCode.UNAVAILABLE, 2: StatusCode.UNAVAILABLE, 3: StatusCode.INTERNAL}

    def add(user: int, call_id: int) -> int:
        if call_id == 2 and (code := faults.pop(user, None)):
            if user == 2:
                counter.add(user, call_id)
            raise RpcError(code, "the connection has ended")
        return counter.add(user, call_id)

    counting = Counting(add, tally)
    with counting.repeating(), counting:
        counting.await_every_user()
    counting.check_stored(tmp_path / "counts.db")
    assert (tally.repeated, tally.failed, tally.wrong) == (2, 1, 0)
