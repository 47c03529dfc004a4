"""`libevrpc list` of a whole cluster: services of its map, as its servers describe them."""

import queue
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from libevrpc import RpcServer
from libevrpc.cluster.clustermap import ServerState
from unit_test.registry.fake_center import FakeCenter, map_of
from unit_test.support.net import dead_address

pytestmark = pytest.mark.live


@pytest.fixture
def center() -> Iterator[tuple[FakeCenter, str]]:
    """Give a center whose replies a test sets, and its address."""
    fake = FakeCenter(queue.SimpleQueue())
    with RpcServer("127.0.0.1:0") as server:
        server.add_service(fake)
        yield fake, server.address


def test_services_and_servers_of_the_map_are_listed(
    run: Any, serving: Any, center: tuple[FakeCenter, str]
) -> None:
    fake, address = center
    dead = dead_address()
    found = map_of(1, 1, serving.address, dead, service="Foo")
    servers = tuple(
        replace(each, state=ServerState.SUSPECT, tags=("zone=a", "evrpc-limit=8"))
        if each.address == dead
        else each
        for each in found.servers
    )
    fake.map = replace(found, servers=servers)
    (listed,) = run("list", f"center://{address}", "--json").json["services"]
    assert (listed["name"], listed["plain"]) == ("Foo", True)
    assert {each["name"] for each in listed["methods"]} >= {"Sum", "who"}
    assert sorted(listed["servers"], key=lambda each: each["state"]) == [
        {"address": dead, "state": "SUSPECT", "tags": ["zone=a"]},
        {"address": serving.address, "state": "UP", "tags": []},
    ]
    shown = run("list", f"center://{address}/Foo").out.splitlines()
    assert shown[0] == "Foo  (plain object)"
    assert shown[-1].startswith("  at 127.0.0.1:")
    assert f"{dead} (SUSPECT)" in shown[-1]


def test_a_service_without_reachable_servers_is_listed(
    run: Any, center: tuple[FakeCenter, str]
) -> None:
    fake, address = center
    dead = dead_address()
    fake.map = map_of(1, 1, dead)
    done = run("list", f"center://{address}")
    assert done.status == 0
    assert done.out.splitlines() == [
        "x.Y",
        f"  not described: {dead}: cannot connect: Connection refused",
        f"  at {dead}",
    ]
    (listed,) = run("list", f"center://{address}", "--json").json["services"]
    assert listed == {
        "name": "x.Y",
        "flaw": f"{dead}: cannot connect: Connection refused",
        "servers": [{"address": dead, "state": "UP", "tags": []}],
    }


def test_an_empty_map_is_one_line_and_a_failure(run: Any, center: tuple[FakeCenter, str]) -> None:
    fake, address = center
    fake.map = map_of(1, 1)
    for target in (f"center://{address}", f"center://{address}/x.Y"):
        done = run("list", target)
        said = f"libevrpc: UNAVAILABLE (4014): no server is registered at {target}"
        assert (done.status, done.out, done.err) == (1, "", said)
    assert run("list", f"center://{address}", "--json").json == {
        "error": {
            "code": "UNAVAILABLE",
            "errno": 4014,
            "text": f"no server is registered at center://{address}",
        }
    }


def test_an_unknown_service_is_an_error_that_lists_the_known_ones(
    run: Any, center: tuple[FakeCenter, str]
) -> None:
    fake, address = center
    fake.map = map_of(1, 1, "127.0.0.1:1")
    done = run("list", f"center://{address}/a.B")
    assert done.status == 1
    assert done.err.endswith("(1001): service a.B is not in the map; known services: x.Y")


def test_the_error_has_the_reason_of_each_center(
    run: Any, center: tuple[FakeCenter, str], serving: Any
) -> None:
    fake, address = center
    dead = dead_address()
    done = run("list", f"center://{dead}")
    assert (done.status, f"(111): {dead}: cannot connect" in done.err) == (3, True)
    done = run("list", f"center://{dead},{dead_address()}", "--json")
    assert (done.status, done.json["error"]["errno"]) == (3, 111)
    fake.ready = False
    done = run("list", f"center://{dead},{address}")
    assert (done.status, done.out) == (1, "")
    assert "no center has an answer (" in done.err
    assert f"{address}: it has no map yet" in done.err
    fake.raw_map = b"junk"
    assert "no cluster map" in run("list", f"center://{address}").err
    assert run("list", f"center://{serving.address}").err.endswith("; not a center")


def test_a_call_through_a_center_accepts_short_names(
    run: Any, serving: Any, center: tuple[FakeCenter, str]
) -> None:
    fake, address = center
    fake.map = map_of(1, 1, serving.address, service="echo.EchoService")
    called = run("call", f"center://{address}", "EchoService/Echo", "-d", '{"request": "hi"}')
    assert (called.status, called.err) == (0, "")
    measured = run("bench", f"center://{address}", "EchoService.Echo", "-n", "2", "--json")
    assert measured.json["failed"] == 0
    bare = run("call", f"center://{address}", "echo.EchoService")
    assert (bare.status, "is a service: name a method too" in bare.err) == (2, True)
    for command in ("call", "bench"):
        failed = run(command, f"center://{address}", "echo.Nope/Echo")
        assert failed.status == 1
        assert failed.err.endswith(
            "service echo.Nope is not in the map; known services: echo.EchoService"
        )
