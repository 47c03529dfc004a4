"""Which server has a node: after a crash, on standby and with equal addresses."""

import pytest
from launch.zookeeper import ZooKeeperCluster

from libevrpc.registry.announcement import Announcement
from libevrpc.registry.backends.zookeeper.session import SharedSession
from libevrpc.registry.record import encode_record
from libevrpc.registry.session import RegistryError
from libevrpc.registry.targets import Target
from unit_test.registry.zookeeper.tree import (
    addresses,
    announcing,
    beat_until,
    new_name,
    plain_client,
    target_of,
    watching,
)
from unit_test.support.rpc import wait_until

pytestmark = pytest.mark.live


class Method:
    """One method of mprpc's layout: its node, targets and announcements."""

    def __init__(self, zookeeper: ZooKeeperCluster) -> None:
        self.service = new_name("Standby")
        self.path = f"/{self.service}/Login"
        self.target: Target = target_of(zookeeper.hosts(), layout="mprpc")
        self.other_session: Target = target_of(zookeeper.hosts(), 7, layout="mprpc")

    def provider(self, address: str) -> Announcement:
        return Announcement(address, (self.service,), methods=(f"{self.service}/Login",))


def test_a_second_provider_is_on_standby_and_takes_over(zookeeper: ZooKeeperCluster) -> None:
    method = Method(zookeeper)
    with (
        plain_client(zookeeper.hosts()) as plain,
        announcing(method.other_session, method.provider("127.0.0.1:8001")) as first,
        announcing(method.target, method.provider("127.0.0.1:8002")) as second,
    ):
        owner = plain.get(method.path)[1].ephemeralOwner
        second.put(method.provider("127.0.0.1:8002"))
        value, stat = plain.get(method.path)
        assert (value, stat.version, stat.ephemeralOwner) == (b"127.0.0.1:8001", 0, owner)
        first.remove()
        beat_until(second, lambda: plain.exists(method.path))
        assert plain.get(method.path)[0] == b"127.0.0.1:8002"


@pytest.mark.parametrize("question", ["read", "create_all"])
def test_a_failed_takeover_is_repeated(
    zookeeper: ZooKeeperCluster, monkeypatch: pytest.MonkeyPatch, question: str
) -> None:
    """Its watch has fired and does not fire again."""
    method = Method(zookeeper)
    with (
        plain_client(zookeeper.hosts()) as plain,
        announcing(method.other_session, method.provider("127.0.0.1:8001")) as first,
        announcing(method.target, method.provider("127.0.0.1:8002")) as second,
    ):
        second.heartbeat(0.0)
        first.remove()
        with monkeypatch.context() as patched:
            patched.setattr(SharedSession, question, refusing)
            with pytest.raises(RegistryError, match="not now"):
                beat_until(second, lambda: False)
        assert not plain.exists(method.path)
        beat_until(second, lambda: plain.exists(method.path))
        assert plain.get(method.path)[0] == b"127.0.0.1:8002"


def test_a_failed_creation_is_repeated(
    zookeeper: ZooKeeperCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    method = Method(zookeeper)
    provider = method.provider("127.0.0.1:8001")
    with (
        plain_client(zookeeper.hosts()) as plain,
        announcing(method.target, Announcement("127.0.0.1:8001", ())) as session,
    ):
        with monkeypatch.context() as patched:
            patched.setattr(SharedSession, "create_all", refusing)
            with pytest.raises(RegistryError, match="not now"):
                session.put(provider)
        beat_until(session, lambda: plain.exists(method.path))


def refusing(*args: object, **more: object) -> None:
    """Fail like a request that ZooKeeper does not answer."""
    raise RegistryError("not now")


def test_the_node_of_another_server_is_described_in_one_line(zookeeper: ZooKeeperCluster) -> None:
    method = Method(zookeeper)
    with plain_client(zookeeper.hosts()) as plain:
        plain.create(method.path, b"127.0.0.1:1\nCRITICAL", ephemeral=True, makepath=True)
        with announcing(method.target, method.provider("127.0.0.1:8002")) as second:
            description = second.standby_for()
    assert (
        description
        == f"1 of 1 node belongs to other servers: {method.path} is 127.0.0.1:1\\nCRITICAL"
    )


def test_two_providers_in_one_process_keep_their_nodes(
    zookeeper: ZooKeeperCluster,
) -> None:
    """They share a session, so the node's owner is the same."""
    method = Method(zookeeper)
    with (
        plain_client(zookeeper.hosts()) as plain,
        announcing(method.target, method.provider("127.0.0.1:8001")) as first,
        announcing(method.target, method.provider("127.0.0.1:8002")) as second,
    ):
        assert plain.get(method.path)[0] == b"127.0.0.1:8001"
        second.remove()
        assert plain.get(method.path)[0] == b"127.0.0.1:8001"
        second.put(method.provider("127.0.0.1:8002"))
        first.remove()
        beat_until(second, lambda: plain.exists(method.path))
        assert plain.get(method.path)[0] == b"127.0.0.1:8002"


def test_a_standby_server_that_left_creates_nothing(zookeeper: ZooKeeperCluster) -> None:
    method = Method(zookeeper)
    with plain_client(zookeeper.hosts()) as plain:
        plain.ensure_path(f"/{method.service}")
        plain.create(method.path, b"127.0.0.1:8001", ephemeral=True)
        with announcing(method.target, method.provider("127.0.0.1:8002")) as second:
            second.remove()
            plain.delete(method.path)
            second.wake()
            second.heartbeat(1.0)
            assert not plain.exists(method.path)


def test_a_restarted_server_replaces_its_old_node(zookeeper: ZooKeeperCluster) -> None:
    """The node of the killed process would vanish later, and the server with it."""
    method = Method(zookeeper)
    with plain_client(zookeeper.hosts()) as killed:
        killed.ensure_path(f"/{method.service}")
        killed.create(method.path, b"127.0.0.1:8001", ephemeral=True)
        with plain_client(zookeeper.hosts()) as plain:
            seen = []

            def look(event: object) -> None:
                seen.append(plain.get_async(method.path).get(timeout=5.0)[0])

            plain.get(method.path, watch=look)
            with announcing(method.target, method.provider("127.0.0.1:8001")):
                value, stat = plain.get(method.path)
                assert value == b"127.0.0.1:8001"
                assert stat.ephemeralOwner not in (0, killed.client_id[0])
                killed.stop()
                assert plain.get(method.path)[1].ephemeralOwner == stat.ephemeralOwner
                wait_until(lambda: seen)
            assert seen == [b"127.0.0.1:8001"]  # it was never missing


def test_a_restarted_server_replaces_its_node_in_our_layout(zookeeper: ZooKeeperCluster) -> None:
    root = f"/{new_name('again')}"
    target = target_of(zookeeper.hosts(), root=root)
    old = Announcement("127.0.0.1:1", ("a.B",), weight=2.0)
    with plain_client(zookeeper.hosts()) as killed:
        killed.ensure_path(f"{root}/a.B")
        killed.create(f"{root}/a.B/127.0.0.1:1", encode_record(old), ephemeral=True)
        with announcing(target, Announcement("127.0.0.1:1", ("a.B",))):
            with watching(target, "a.B") as session:
                assert [each.weight for each in session.fetch()] == [1.0]
            killed.stop()
            with watching(target, "a.B") as session:
                assert addresses(session) == ["127.0.0.1:1"]


def test_a_younger_server_with_the_same_address_is_left_alone(zookeeper: ZooKeeperCluster) -> None:
    """Of two live processes with one address the newer one keeps the node."""
    method = Method(zookeeper)
    with (
        plain_client(zookeeper.hosts()) as plain,
        announcing(method.target, method.provider("127.0.0.1:8001")) as session,
    ):
        with plain.transaction() as both:
            both.delete(method.path)
            both.create(method.path, b"127.0.0.1:8001", ephemeral=True)
        session.heartbeat(5.0)
        session.put(method.provider("127.0.0.1:8001"))
        assert plain.get(method.path)[1].ephemeralOwner == plain.client_id[0]
        plain.delete(method.path)
        beat_until(session, lambda: plain.exists(method.path))
        assert plain.get(method.path)[1].ephemeralOwner != plain.client_id[0]


def test_a_persistent_node_is_left_alone(zookeeper: ZooKeeperCluster) -> None:
    method = Method(zookeeper)
    with plain_client(zookeeper.hosts()) as plain:
        plain.ensure_path(f"/{method.service}")
        plain.create(method.path, b"127.0.0.1:8001")
        with announcing(method.target, method.provider("127.0.0.1:8001")) as session:
            session.remove()
            value, stat = plain.get(method.path)
            assert (value, stat.ephemeralOwner) == (b"127.0.0.1:8001", 0)


def test_a_deleted_node_is_created_again(zookeeper: ZooKeeperCluster) -> None:
    method = Method(zookeeper)
    with (
        plain_client(zookeeper.hosts()) as plain,
        announcing(method.target, method.provider("127.0.0.1:8001")) as session,
    ):
        for _ in range(3):
            plain.delete(method.path)
            beat_until(session, lambda: plain.exists(method.path))
        plain.set(method.path, b"127.0.0.1:8002")
        session.wake()
        session.heartbeat(1.0)
        # another provider's address in the node: it belongs to that one now
        assert plain.get(method.path)[0] == b"127.0.0.1:8002"


def test_an_address_other_than_ipv4_is_refused(zookeeper: ZooKeeperCluster) -> None:
    method = Method(zookeeper)
    with (
        pytest.raises(RegistryError, match="layout mprpc cannot express localhost:1"),
        announcing(method.target, method.provider("localhost:1")),
    ):
        raise AssertionError("announced")
