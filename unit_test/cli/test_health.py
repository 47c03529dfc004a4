"""What is wrong with a cluster: `libevrpc status --check`."""

from pathlib import Path
from typing import Any

import pytest

from libevrpc.cli.commands.status import problems_of
from libevrpc.gen import center_pb2
from unit_test.interop.clusters import Cluster, wait_until

FULL = "cannot write its state: no space left"
Status = center_pb2.StatusResponse


def led(center: int = 1, leader: int = 1) -> Status:
    """Make the status of one of three centers that are well; `leader` 0 is none."""
    status = Status(id=center, leader=leader, leads=center == leader)
    for each in (1, 2, 3):
        state = "LEADING" if each == leader else "FOLLOWING" if leader else "LOOKING"
        status.centers.add(
            id=each,
            address=f"c{each}:1",
            state=state,
            leader=leader,
            last_heard_s=0.1,
            heard_by_leader=bool(leader),
        )
    status.servers.add(address="s:1", state="UP")
    return status


def test_a_healthy_cluster_has_no_problem() -> None:
    assert problems_of(led(), []) == []
    follower = led(2)
    follower.centers[2].last_heard_s = 50.0  # followers rarely exchange messages
    assert problems_of(follower, [led()]) == []
    assert problems_of(follower, []) == []
    earlier = led()  # before its first map, a center does not know whom the leader hears
    for each in earlier.centers:
        each.heard_by_leader = False
    assert problems_of(earlier, []) == []


def test_a_center_that_the_leader_does_not_reach_is_a_problem() -> None:
    leader = led()
    leader.centers[2].heard_by_leader = False
    for asked, other in ((leader, led(2)), (led(2), leader)):
        assert problems_of(asked, [other]) == ["center 3 (c3:1): not heard by the leader"]


@pytest.mark.parametrize("trouble", [FULL, "another centers list"])
def test_a_center_without_a_vote_is_a_problem(trouble: str) -> None:
    leader = led()
    leader.centers[1].trouble = trouble
    assert problems_of(led(3), [leader]) == [f"center 2 (c2:1): {trouble}"]


def test_a_center_that_follows_no_leader_is_a_problem() -> None:
    assert problems_of(led(2, leader=0), [led()]) == ["center 2 (c2:1): follows no leader"]
    full = led(2, leader=0)
    full.centers[1].trouble = FULL
    assert problems_of(led(), [full]) == [f"center 2 (c2:1): {FULL}"]


def test_other_centers_explain_a_missing_leader() -> None:
    asked, full = led(1, leader=0), led(2, leader=0)
    assert problems_of(asked, [full]) == ["no leader: the centers are electing one"]
    asked.waiting = "state is damaged"
    assert problems_of(asked, [full]) == ["no leader: state is damaged"]
    full.centers[1].trouble = FULL
    asked.centers[2].last_heard_s = 15.0
    reasons = f"center 2 (c2:1): {FULL}; center 3 (c3:1): not heard"
    assert problems_of(asked, [full]) == [f"no leader: {reasons}"]


def test_a_few_suspected_servers_are_listed() -> None:
    status = led()
    for number in range(7):
        status.servers.add(address=f"s{number}:1", state="SUSPECT")
    status.servers.add(address="s9:1", state="DRAINING")
    named = "s0:1, s1:1, s2:1, s3:1, s4:1"
    assert problems_of(status, []) == [f"servers suspected: {named} and 2 more"]


@pytest.mark.live
@pytest.mark.slow
def test_a_cluster_is_checked_before_and_after_centers_die(run: Any, tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        asked, victim = (each for each in cluster.ids if each != leader)
        words = ("status", cluster.address(asked), "--check")
        wait_until(lambda: run(*words).status == 0)
        assert run(*words).out == f"ok: leader {leader}, 3 centers, 0 servers\n"
        assert run(*words, "--json").json["problems"] == []
        cluster.kill(victim)
        found = f"center {victim} ({cluster.address(victim)}): not heard by the leader"
        wait_until(lambda: run(*words).out == f"{found}\n")
        assert run(*words).status == 1
        as_json = run(*words, "--json")
        assert (as_json.status, as_json.json["problems"]) == (1, [found])
        cluster.kill(leader)
        wait_until(lambda: run(*words).out.startswith("no leader: "))
        assert f"{cluster.address(leader)}): not heard" in run(*words).out
        assert "\nno leader: center " in run("status", cluster.address(asked)).out
        cluster.kill(asked)
        assert run(*words).status == 3
