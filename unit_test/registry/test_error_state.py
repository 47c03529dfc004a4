"""The error of a call without a server, by what the centers answer."""

import random

import pytest

from libevrpc.cluster.centers import Failed, NotReady
from libevrpc.cluster.clustermap import ClusterMap, ServerEntry, ServerState, ServiceTable
from libevrpc.cluster.mapcache import Answer, MapAnswer, MapCache, Pull, PullPolicy
from libevrpc.errors import RpcError, StatusCode
from libevrpc.registry.backends.center.adapter import error_state_of

REFUSED = Failed("c1:1: cannot connect: Connection refused")


def published(
    *states: ServerState, version: int = 1, service: str = "x.Y", cluster: str = "us"
) -> ClusterMap:
    servers = tuple(
        ServerEntry(f"s{n}:1", (service,), state=state) for n, state in enumerate(states)
    )
    table = ServiceTable((service,), tuple(range(len(servers))), b"\x00\x00" * 64)
    return ClusterMap(cluster, 1, version, servers, (table,) if servers else (), (1,))


def cache_after(*answers: Answer, centers: int = 2) -> MapCache:
    """Return a cache whose requests got these answers."""
    addresses = [f"c{n}:1" for n in range(1, centers + 1)]
    cache = MapCache(addresses, random.Random(1), PullPolicy(long_poll=False))
    now_s = 0.0
    actions = cache.start(now_s)
    for answer in answers:
        while not any(isinstance(each, Pull) for each in actions):
            now_s = cache.next_deadline_s()
            actions = cache.tick(now_s)
        (pull,) = [each for each in actions if isinstance(each, Pull)]
        actions = cache.answered(pull.number, answer, now_s)
    return cache


def error_of(cache: MapCache, *others: str) -> tuple[StatusCode, int, str]:
    error = error_state_of("x.Y", cache, others)
    assert isinstance(error, RpcError)
    return error.code, error.errno, error.text


def test_silent_centers_are_listed_with_their_reasons() -> None:
    assert error_of(cache_after(REFUSED, Failed("no answer in time"))) == (
        StatusCode.UNAVAILABLE,
        1009,
        "no center answers for service x.Y (c1:1: cannot connect: Connection refused;"
        " c2:1: no answer in time)",
    )
    assert error_of(cache_after(*[Failed("no")] * 8, centers=8))[2].endswith("; and 3 more)")


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (NotReady(), "c2:1: it has no leader"),
        (NotReady((), "it has no map yet"), "c2:1: it has no map yet"),
        (MapAnswer(published(ServerState.UP), (), True), "c2:1: it has no leader"),
    ],
)
def test_centers_without_a_leader_or_map_are_another_error(answer: Answer, reason: str) -> None:
    code, errno, text = error_of(cache_after(REFUSED, answer))
    assert (code, errno) == (StatusCode.UNAVAILABLE, 4014)
    assert text.startswith("no center can list the servers of service x.Y (c1:1: cannot connect")
    assert reason in text


def test_a_center_that_was_not_asked_yet_is_marked() -> None:
    assert "c2:1: no answer yet" in error_of(cache_after(REFUSED))[2]


def test_a_center_of_another_cluster_is_reported() -> None:
    other = MapAnswer(published(ServerState.UP, cluster="them"))
    cache = cache_after(MapAnswer(published(ServerState.UP)), other, other)
    assert "c1:1: it belongs to another cluster" in error_of(cache)[2]


def test_the_error_for_an_unknown_service_names_the_others() -> None:
    cache = cache_after(REFUSED, MapAnswer(published()))
    assert error_of(cache, "a.B", "c.D") == (
        StatusCode.UNIMPLEMENTED,
        1001,
        "service x.Y is not in the map; known services: a.B, c.D",
    )
    assert error_of(cache) == (
        StatusCode.UNAVAILABLE,
        4014,
        "service x.Y is not in the map: no server is registered",
    )


def test_servers_that_take_no_calls_are_listed_with_their_states() -> None:
    cache = cache_after(MapAnswer(published(ServerState.SUSPECT, ServerState.DRAINING)))
    assert error_of(cache) == (
        StatusCode.UNAVAILABLE,
        4014,
        "service x.Y has no live server: s0:1 is SUSPECT, s1:1 is DRAINING",
    )


def test_a_live_server_is_no_error() -> None:
    cache = cache_after(REFUSED, MapAnswer(published(ServerState.UP, ServerState.SUSPECT)))
    assert error_state_of("x.Y", cache, ()) is None


def test_the_error_of_a_center_ends_with_its_next_good_answer() -> None:
    assert cache_after(REFUSED, centers=1).errors == {"c1:1": REFUSED}
    assert cache_after(REFUSED, MapAnswer(published()), centers=1).errors == {}


def test_the_error_of_a_center_ends_when_it_leaves_the_list() -> None:
    failed = MapAnswer(published(), ("old:1",)), REFUSED, REFUSED
    assert "old:1" in cache_after(*failed, centers=1).errors
    replaced = MapAnswer(published(), ("new:1",))
    assert "old:1" not in cache_after(*failed, REFUSED, replaced, REFUSED, centers=1).errors
