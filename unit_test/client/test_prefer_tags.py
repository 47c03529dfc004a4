"""A client that prefers tags, against real servers of two zones."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from libevrpc import ConfigError, RpcClient, RpcServer
from libevrpc.balancing.balancers import RandomBalancer
from libevrpc.balancing.base import Balancer
from unit_test.support.net import dead_address
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live

ZONES = "aabb"


class Zone:
    """Tells where it is served."""

    def __init__(self, name: str) -> None:
        self._name = name

    def zone(self) -> str:
        return self._name


class Places:
    """Four servers in two zones, and the file that lists them."""

    def __init__(self, folder: Path) -> None:
        self.servers: list[RpcServer] = []
        for zone in ZONES:
            server = RpcServer("127.0.0.1:0", workers=1, queue_max=1, threads=1)
            server.add_object(Zone(zone))
            server.start()
            self.servers.append(server)
        listed = folder / "servers"
        lines = (
            f"{server.address};tags=usual,zone={zone}"
            for server, zone in zip(self.servers, ZONES, strict=True)
        )
        listed.write_text("\n".join(lines))
        self.target = f"file://{listed}"


@pytest.fixture
def places(tmp_path: Path) -> Iterator[Places]:
    made = Places(tmp_path)
    yield made
    for server in made.servers:
        server.stop(0.0)


def zones(client: RpcClient, *, keys: bool = False) -> set[str]:
    """Return where twenty calls were answered."""
    return {
        client.call(
            "Zone.zone", key=str(number) if keys else None, timeout_s=WAIT_S, idempotent=True
        )
        for number in range(20)
    }


@pytest.mark.slow
@pytest.mark.parametrize("keys", [False, True])
@pytest.mark.parametrize(
    "balancer", ["p2c", "round_robin", "random", "weighted", "vnode", RandomBalancer]
)
def test_calls_stay_in_the_zone_until_it_is_gone(
    places: Places, tmp_path: Path, balancer: str | type[Balancer], keys: bool
) -> None:
    with RpcClient(
        places.target, balancer=balancer, prefer_tags="zone=b", state_dir=str(tmp_path)
    ) as client:
        assert zones(client, keys=keys) == {"b"}
        places.servers[2].stop(0.0)
        assert zones(client, keys=keys) == {"b"}
        places.servers[3].stop(0.0)
        assert zones(client, keys=keys) == {"a"}


def test_the_first_call_survives_a_zone_that_is_down_as_a_whole(
    places: Places, tmp_path: Path
) -> None:
    dead = "".join(f"\n{dead_address()};tags=zone=c" for _ in range(6))
    (tmp_path / "more").write_text((tmp_path / "servers").read_text() + dead)
    target = f"file://{tmp_path / 'more'}"
    with RpcClient(target, prefer_tags="zone=c", state_dir=str(tmp_path)) as client:
        assert client.call("Zone.zone", timeout_s=WAIT_S) in ZONES


def test_a_broadcast_reaches_every_zone(places: Places, tmp_path: Path) -> None:
    with RpcClient(places.target, prefer_tags="zone=b", state_dir=str(tmp_path)) as client:
        assert sorted(client.broadcast("Zone.zone").values()) == list(ZONES)


def counts(server: RpcServer) -> tuple[int, int]:
    """Return how many calls run, and how many wait for a worker."""
    now = server.statistics()
    return now.in_flight - now.waiting, now.waiting


def test_calls_that_an_overloaded_zone_refuses_are_answered_elsewhere(
    places: Places, tmp_path: Path
) -> None:
    release = threading.Event()

    class Busy:
        """Keeps the only worker."""

        def hold(self) -> None:
            release.wait(WAIT_S)

    with (
        ExitStack() as fillers,
        RpcClient(places.target, prefer_tags="zone=b", state_dir=str(tmp_path)) as client,
    ):
        fillers.callback(release.set)
        for server in places.servers[2:]:
            server.add_object(Busy())
            filler = fillers.enter_context(RpcClient(server.address))
            for waiting in (0, 1):
                filler.future("Busy.hold", timeout_s=WAIT_S)
                wait_until(lambda server=server, waiting=waiting: counts(server) == (1, waiting))
        assert zones(client) == {"a"}
        assert all(server.statistics().refused for server in places.servers[2:])


def test_the_environment_sets_prefer_tags(
    places: Places, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LIBEVRPC_CLIENT_PREFER_TAGS", "zone=x, zone=b")
    with RpcClient(places.target, state_dir=str(tmp_path)) as client:
        assert zones(client) == {"b"}


@pytest.mark.slow
def test_tags_that_no_server_has_are_named_once(
    places: Places, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    listed = tmp_path / "servers"
    with RpcClient(places.target, prefer_tags="zone=x, y", state_dir=str(tmp_path)) as client:
        assert zones(client) == {"a", "b"}
        listed.write_text(listed.read_text().replace("usual", "other"))
        wait_until(lambda: "other" in client.endpoints("Zone")[0].tags)
    warning = "prefer_tags = zone=x, y: no server of Zone has one of these tags; servers have: "
    assert [each for each in caplog.messages if "prefer_tags" in each] == [
        f"{warning}'usual', 'zone=a', 'zone=b'"
    ]
    caplog.clear()
    with RpcClient(places.target, prefer_tags="x, zone=b", state_dir=str(tmp_path)) as client:
        assert zones(client) == {"b"}
    with RpcClient(places.servers[0].address, prefer_tags="x") as client:
        assert zones(client) == {"a"}
    assert "prefer_tags" not in caplog.text


@pytest.mark.parametrize("wrong", [7, {"zone": "a"}, [""], ["zone=a,zone=b"]])
def test_what_is_no_list_of_tags_is_refused(wrong: object) -> None:
    with pytest.raises(ConfigError, match="prefer_tags"):
        RpcClient("127.0.0.1:1", prefer_tags=wrong)
