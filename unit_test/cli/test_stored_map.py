"""`libevrpc call` uses a stored map only while no center has one."""

import queue

import pytest

from libevrpc import RpcServer
from unit_test.registry.fake_center import FakeCenter, map_of

pytestmark = pytest.mark.live


class Named:
    def __init__(self, name):
        self._name = name

    def who(self):
        return self._name


def serve(name, service="shop.Stock", address="127.0.0.1:0"):
    server = RpcServer(address, drain_s=0)
    server.add_object(Named(name), name=service)
    return server


@pytest.fixture
def stored(run, tmp_path, monkeypatch):
    """Give a center, its target and a server, after a call has stored their map."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    center = FakeCenter(queue.SimpleQueue())
    with RpcServer("127.0.0.1:0", drain_s=0) as host, serve("old") as old:
        host.add_service(center)
        center.map = map_of(1, 1, old.address, service="shop.Stock")
        target = f"center://{host.address}"
        assert run("call", target, "Stock.who").json == "old"
        yield center, target, old


@pytest.mark.slow
@pytest.mark.parametrize("method", ["Stock.who", "shop.Stock/who"])
def test_a_service_is_called_without_centers_but_not_if_another_cluster_lacks_it(
    run, stored, method
):
    center, target, old = stored
    center.map, center.ready = None, False
    assert run("call", target, method).json == "old"
    center.map, center.ready = map_of(1, 2, old.address, cluster="d"), True
    assert run("call", target, method).err.endswith("known services: x.Y")


def test_a_service_that_has_left_its_cluster_is_not_called(run, stored):
    center, target, old = stored
    center.map = map_of(1, 2, old.address)
    assert "not in the map" in run("call", target, "Stock.who").err


def test_the_map_of_another_target_and_damaged_files_are_ignored(run, stored, tmp_path):
    center, target, old = stored
    (tmp_path / "libevrpc/map-1").write_text("damaged")
    (tmp_path / "libevrpc/map-2").mkdir()
    center.map, center.ready = None, False
    failed = run("call", f"{target},{old.address}", "Stock.who", "--timeout", "0.3")
    assert "the servers of service Stock " in failed.err


@pytest.mark.slow
def test_an_old_address_with_another_service_shows_the_cause(run, stored):
    center, target, old = stored
    address = old.address
    old.stop()
    with serve("other", "Orders", address), serve("new") as new:
        center.map, center.ready = None, False
        failed = run("call", target, "Stock.who", "--timeout", "2")
        assert "it has no map yet" in failed.err
        center.map = map_of(1, 1, new.address, cluster="d", service="shop.Stock")
        center.ready = True
        assert run("call", target, "Stock.who").json == "new"
