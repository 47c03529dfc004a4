"""`libevrpc status`, and `list` of a whole cluster."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from launch.process import Process

from libevrpc import RpcServer
from libevrpc.gen import center_pb2
from libevrpc.server.services.services import service_base
from unit_test.interop.clusters import Cluster, wait_until
from unit_test.support.net import dead_address

pytestmark = pytest.mark.live

Base: Any = service_base(center_pb2.DESCRIPTOR.services_by_name["Center"])


FIGURES = {
    "cpu": 0.4,
    "host_load": 0.75,
    "memory_bytes": 42 << 20,
    "in_flight": 3,
    "qps": 1234.6,
    "connections": 12,
}


class FakeCenter(Base):
    """Answers each request for its status with `reply`."""

    reply = center_pb2.StatusResponse()

    def status(self, request: Any) -> center_pb2.StatusResponse:
        return self.reply


@pytest.fixture
def center() -> Iterator[tuple[FakeCenter, str]]:
    """Give a center whose replies a test sets, and its address."""
    fake = FakeCenter()
    with RpcServer("127.0.0.1:0") as server:
        server.add_service(fake)
        yield fake, server.address


def leaderless() -> center_pb2.StatusResponse:
    told = center_pb2.StatusResponse(id=2, state="LOOKING", epoch=3, version=4, uptime_s=1.23456)
    told.centers.add(id=1, state="UNKNOWN", address="127.0.0.1:5", last_heard_s=-1.0)
    told.servers.add(
        address="127.0.0.1:9",
        services=["a.B"],
        weight=1.5,
        state="SUSPECT",
        age_s=2.0,
        load=0.25,
        tags=["zone=a", "red", "evrpc-limit=8"],
    )
    return told


def test_unknown_values_are_null(run: Any, center: tuple[FakeCenter, str]) -> None:
    fake, address = center
    fake.reply = leaderless()
    assert run("status", address, "--json").json == {
        "id": 2,
        "state": "LOOKING",
        "leader": None,
        "epoch": 3,
        "version": 4,
        "uptime_s": 1.235,
        "waiting": None,
        "centers": [
            {
                "id": 1,
                "state": "UNKNOWN",
                "leader": None,
                "address": "127.0.0.1:5",
                "last_heard_s": None,
                "heard_by_leader": False,
                "trouble": None,
            }
        ],
        "servers": [
            {
                "address": "127.0.0.1:9",
                "services": ["a.B"],
                "weight": 1.5,
                "state": "SUSPECT",
                "age_s": 2.0,
                "load": 0.25,
                "tags": ["zone=a", "red"],
                **dict.fromkeys(FIGURES),
                "share_percent": None,
            }
        ],
        "problems": [
            "no leader: center 1 (127.0.0.1:5): not heard",
            "servers suspected: 127.0.0.1:9",
        ],
    }


@pytest.mark.slow
def test_without_json_the_output_is_tables(
    run: Any, center: tuple[FakeCenter, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    fake, address = center
    fake.reply = leaderless()
    plain = run("status", address).out
    assert "center 2 LOOKING, no leader, epoch 3 version 4, up 1 s" in plain
    assert "127.0.0.1:9  SUSPECT  25%   1.5     2.0 s ago  a.B       zone=a, red" in plain
    assert "never" in plain
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    painted = run("status", address).out
    assert "SUSPECT" in painted
    assert painted != plain


def test_figures_that_a_server_reports_are_shown_and_others_are_dashes(
    run: Any, center: tuple[FakeCenter, str]
) -> None:
    fake, address = center
    fake.reply = leaderless()
    assert (
        "  127.0.0.1:9  -    -     -       -          -        -\n"
        in f"{run('status', address).out}\n"
    )
    server = fake.reply.servers[0]
    server.figures.CopyFrom(center_pb2.ServerFigures(**FIGURES))  # type: ignore[arg-type]
    shown = run("status", address).out.splitlines()
    assert shown[-1].split() == ["127.0.0.1:9", "40%", "75%", "42", "MiB", "3", "1235", "12"]
    found = run("status", address, "--json").json["servers"][0]
    assert {name: found[name] for name in FIGURES} == FIGURES
    server.figures.ClearField("host_load")  # as where it cannot be measured
    found = run("status", address, "--json").json["servers"][0]
    assert (found["host_load"], found["cpu"]) == (None, 0.4)


def test_figures_that_another_center_has_are_asked_for(
    run: Any, center: tuple[FakeCenter, str]
) -> None:
    fake, address = center
    fake.reply = leaderless()
    other = FakeCenter()
    other.reply = leaderless()
    other.reply.servers[0].figures.CopyFrom(center_pb2.ServerFigures(**FIGURES))  # type: ignore[arg-type]
    with RpcServer("127.0.0.1:0") as server:
        server.add_service(other)
        fake.reply.centers.add(id=3, state="LEADING", address=dead_address())  # is gone
        assert run("status", address, "--json").json["servers"][0]["cpu"] is None
        fake.reply.centers.add(id=4, state="FOLLOWING", address=server.address)
        assert run("status", address, "--json").json["servers"][0]["cpu"] == 0.4


def test_a_follower_shows_load_and_age_as_the_leader_has_them_or_dashes(
    run: Any, center: tuple[FakeCenter, str]
) -> None:
    fake, address = center
    fake.reply = center_pb2.StatusResponse(id=1, state="FOLLOWING", leader=3)
    fake.reply.servers.add(address="a:9", state="UP", weight=1.0, age_s=1.5, load=0.25)
    leader = FakeCenter()
    leader.reply = center_pb2.StatusResponse(id=3, state="LEADING", leader=3, leads=True)
    leader.reply.servers.add(address="a:9", state="UP", weight=1.0, age_s=0.2, load=0.33)

    def row() -> list[str]:
        lines = run("status", address).out.splitlines()
        return next(line.split()[2:5] for line in lines if "a:9" in line)

    assert row() == ["-", "1", "-"]
    with RpcServer("127.0.0.1:0") as server:
        server.add_service(leader)
        fake.reply.centers.add(id=3, state="LEADING", address=server.address)
        assert row() == ["33%", "1", "0.2"]
        assert run("status", address, "--json").json["servers"][0]["age_s"] == 0.2


def test_a_follower_shows_which_centers_its_leader_reaches(
    run: Any, center: tuple[FakeCenter, str]
) -> None:
    fake, address = center
    told = fake.reply = center_pb2.StatusResponse(id=1, state="FOLLOWING", leader=3)
    told.centers.add(id=1, state="FOLLOWING", leader=3, address="a:1")
    told.centers.add(id=2, state="FOLLOWING", leader=3, address="a:2", last_heard_s=20.0)
    told.centers.add(id=3, state="LEADING", leader=3, address="a:3", last_heard_s=0.04)

    def heard() -> list[str]:
        lines = run("status", address).out.splitlines()
        return [line.partition(":")[2][1:].strip() for line in lines if "a:" in line]

    assert heard() == ["this one", "20.0 s ago", "0.0 s ago"], "before the first map"
    told.centers[2].heard_by_leader = True
    assert heard() == ["this one", "not by the leader", "0.0 s ago"]
    told.centers[1].heard_by_leader = True
    assert heard() == ["this one", "by the leader", "0.0 s ago"]
    told.leader = told.id = 3
    assert heard() == ["0.0 s ago", "20.0 s ago", "this one"]


def test_a_center_with_another_list_is_shown_with_the_remedy(
    run: Any, center: tuple[FakeCenter, str]
) -> None:
    fake, address = center
    fake.reply = leaderless()
    fake.reply.centers[0].trouble = "another centers list"
    shown = run("status", address).out
    assert "127.0.0.1:5  another centers list" in shown
    assert "\ncenter 1 and this one ignore each other" in shown
    assert "list_generation" in shown
    assert run("status", address, "--json").json["centers"][0]["trouble"] == "another centers list"


def test_a_waiting_center_shows_the_reason(run: Any, center: tuple[FakeCenter, str]) -> None:
    fake, address = center
    fake.reply = leaderless()
    fake.reply.waiting = "state is empty: 2 of 3 centers heard"
    assert "\nstate is empty: 2 of 3 centers heard\n" in run("status", address).out
    assert run("status", address, "--json").json["waiting"] == fake.reply.waiting


def test_the_first_center_that_answers_is_shown(run: Any, center: tuple[FakeCenter, str]) -> None:
    fake, address = center
    fake.reply = leaderless()
    dead = dead_address()
    assert run("status", f"{dead},{address}", "--json").json["id"] == 2
    assert run("status", f"center://{address},{dead}", "--json").json["id"] == 2
    assert run("status", dead).status == 3


def test_a_server_in_place_of_a_center_is_an_error(run: Any, serving: Any) -> None:
    done = run("status", serving.address)
    assert (done.status, "evrpc.Center" in done.err) == (1, True)
    assert done.err.endswith("; not a center")


ROUTER = """
import sys, zmq
router = zmq.Context().socket(zmq.ROUTER)
print(router.bind_to_random_port("tcp://127.0.0.1"), flush=True)
sys.stdin.read()
"""


def test_the_peer_port_in_place_of_the_client_port_is_explained(run: Any, tmp_path: Path) -> None:
    """A plain ROUTER always greets first. Closing it could abort its process: see `bus.py`."""
    router = Process([sys.executable, "-c", ROUTER], tmp_path / "router.log").start()
    try:
        done = run("status", f"127.0.0.1:{router.first_line()}")
    finally:
        router.kill()
    hint = "; this looks like the peer port: centers are asked at their client port"
    assert (done.status, done.err.endswith(hint)) == (1, True)


@pytest.mark.slow
def test_every_center_shows_what_each_server_reports(run: Any, tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as cluster:
        cluster.leader()
        addresses = [cluster.server()[1] for _ in range(3)]  # their owners differ, as a rule
        cluster.await_servers(*addresses)

        def shown(center: int) -> bool:
            servers = run("status", cluster.address(center), "--json").json["servers"]
            return len(servers) == 3 and all(each["memory_bytes"] for each in servers)

        for center in cluster.ids:
            wait_until(lambda center=center: shown(center))  # type: ignore[misc]


@pytest.mark.slow
def test_a_real_cluster_is_shown_listed_and_called(
    run: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LIBEVRPC_SERVER_TAGS", "zone=a")
    with Cluster(tmp_path, 1) as cluster:
        leader = cluster.leader()
        empty = run("list", cluster.target(), "--json").json["error"]
        assert empty["text"] == f"no server is registered at {cluster.target()}"
        _, address = cluster.server()
        cluster.await_servers(address)
        told = run("status", cluster.address(leader), "--json").json
        assert (told["id"], told["state"], told["leader"]) == (leader, "LEADING", leader)
        assert [each["id"] for each in told["centers"]] == [leader]
        (server,) = told["servers"]
        assert (server["address"], server["services"], server["state"]) == (address, ["Echo"], "UP")
        assert server["memory_bytes"] > 1 << 20
        assert server["tags"] == ["zone=a"]
        assert 0.0 <= server["host_load"] <= 1.0
        listed = run("list", cluster.target(), "--json").json["services"]
        assert [each["name"] for each in listed] == ["Echo"]
        assert listed[0]["servers"] == [{"address": address, "state": "UP", "tags": ["zone=a"]}]
        assert run("list", f"{cluster.target()}/Echo", "--json").json["services"] == listed
        assert run("call", cluster.target(), "Echo.echo", "-d", '["hi"]').json == "hi"
