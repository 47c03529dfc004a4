"""Watches that break, fall silent or start too late, on a real etcd behind a relay."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from launch.etcd import EtcdCluster

from libevrpc.registry.backends.etcd import adapter as etcd_module
from libevrpc.registry.backends.etcd.adapter import EtcdWatchSession
from libevrpc.registry.session import RegistryError
from unit_test.registry.contract.harness import new_service
from unit_test.registry.etcd.plain import compact, delete, put
from unit_test.registry.etcd.relay import Relay, target_for

pytestmark = pytest.mark.live

WAIT_S = 20.0


class Store:
    """The keys of one service, written directly."""

    def __init__(self, address: str, service: str) -> None:
        self.address = address
        self._prefix = f"/libevrpc/{service}/"

    def add(self, server: str) -> int:
        return put(self.address, self._prefix + server, f'{{"address":"{server}"}}')

    def remove(self, server: str) -> None:
        delete(self.address, self._prefix + server)


@pytest.fixture
def service() -> str:
    return new_service()


@pytest.fixture
def store(etcd: EtcdCluster, service: str) -> Store:
    return Store(etcd.address(1), service)


@pytest.fixture
def relay(etcd: EtcdCluster) -> Iterator[Relay]:
    with Relay(etcd.address(1)) as made:
        yield made


def listed(session: EtcdWatchSession) -> list[str]:
    return [each.address for each in session.fetch()]


def wait_for(session: EtcdWatchSession, *servers: str) -> None:
    for _ in range(50):
        if listed(session) == list(servers):
            return
        session.wait(WAIT_S)
    pytest.fail(f"{listed(session)} instead of {servers}")


def test_a_broken_watch_continues_where_it_ended(relay: Relay, store: Store, service: str) -> None:
    store.add("a:1")
    with closing(EtcdWatchSession(target_for(relay.address), service)) as session:
        session.open()
        assert listed(session) == ["a:1"]
        relay.cut()
        store.add("b:1")
        store.remove("a:1")
        relay.closed = False
        wait_for(session, "b:1")
        assert relay.watches == 2


def test_keys_are_read_again_after_a_compaction(relay: Relay, store: Store, service: str) -> None:
    with closing(EtcdWatchSession(target_for(relay.address), service)) as session:
        store.add("a:1")
        session.open()
        relay.cut()
        store.remove("a:1")
        compact(store.address, store.add("b:1"))
        relay.closed = False
        wait_for(session, "b:1")
        store.add("c:1")  # and the new watch works
        wait_for(session, "b:1", "c:1")


def test_a_watch_that_misses_changes_is_detected(relay: Relay, store: Store, service: str) -> None:
    with closing(EtcdWatchSession(target_for(relay.address), service, quiet_s=0.2)) as session:
        store.add("a:1")
        session.open()
        assert listed(session) == ["a:1"]
        relay.silence_watches()
        store.add("b:1")
        assert session.wait(WAIT_S)
        assert listed(session) == ["a:1", "b:1"]
        relay.silence_watches()
        store.remove("a:1")
        assert session.wait(WAIT_S)
        assert listed(session) == ["b:1"]
        assert not session.wait(0.5)  # checked again and found true


def test_fetch_reads_an_old_copy_again(
    relay: Relay, store: Store, service: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_module, "REREAD_S", 0.0)
    with closing(EtcdWatchSession(target_for(relay.address), service)) as session:
        session.open()
        store.add("a:1")
        assert listed(session) == ["a:1"]
        assert relay.watches == 1


def test_a_repeated_change_is_no_change(store: Store, service: str) -> None:
    with closing(EtcdWatchSession(target_for(store.address), service)) as session:
        session.open()
        store.add("a:1")
        assert session.wait(WAIT_S)
        assert listed(session) == ["a:1"]
        store.add("a:1")
        store.remove("z:1")
        assert not session.wait(0.2)


def test_a_wait_ends_when_it_is_woken(store: Store, service: str) -> None:
    session = EtcdWatchSession(target_for(store.address), service)
    session.open()
    session.wake()
    assert not session.wait(60.0)
    assert not session.wait(0.0)
    session.close()
    session.wake()


def test_too_many_keys_are_refused(
    store: Store, service: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_module, "WATCHED_KEYS_MAX", 2)
    with closing(EtcdWatchSession(target_for(store.address), service)) as session:
        store.add("a:1")
        store.add("b:1")
        session.open()
        store.add("c:1")
        with pytest.raises(RegistryError, match="more than 2 keys"):
            session.wait(WAIT_S)
    late = EtcdWatchSession(target_for(store.address), service)
    with closing(late), pytest.raises(RegistryError, match="3 keys below"):
        late.open()
