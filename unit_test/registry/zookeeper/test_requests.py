"""Requests to ZooKeeper: refusals, missing answers and nodes that change meanwhile."""

from collections.abc import Callable
from typing import Any

import pytest
from kazoo import exceptions as refusals
from kazoo.client import KazooClient
from kazoo.security import CREATOR_ALL_ACL, READ_ACL_UNSAFE
from launch.zookeeper import ZooKeeperCluster

from libevrpc.registry.announcement import Announcement
from libevrpc.registry.backends.zookeeper import session as zookeeper_session
from libevrpc.registry.backends.zookeeper.adapter import options_of
from libevrpc.registry.backends.zookeeper.session import (
    SharedSession,
    acquire_session,
    release_session,
)
from libevrpc.registry.session import RegistryError
from unit_test.registry.zookeeper.tree import (
    SHORT_S,
    addresses,
    announcing,
    beat_until,
    new_name,
    plain_client,
    sharing,
    target_of,
    watching,
)

pytestmark = pytest.mark.live


def refusing(exc: Exception | None) -> Callable[..., Any]:
    """Return a kazoo method whose request fails with `exc`; None: it is never answered."""

    def ask(client: Any, *_: Any, **__: Any) -> Any:
        result = client.handler.async_result()
        if exc is not None:
            result.set_exception(exc)
        return result

    return ask


@pytest.mark.parametrize(
    ("exc", "reason"),
    [
        (refusals.NoAuthError(), "no permission by the node's ACL; see auth_file="),
        (refusals.AuthFailedError(), "refused our credentials"),
        (refusals.NotReadOnlyCallError(), "read-only: its ensemble has lost its quorum"),
        (refusals.ConnectionLoss(), "the connection to ZooKeeper broke"),
        (refusals.ConnectionClosedError(), "the connection to ZooKeeper broke"),
        (refusals.SessionExpiredError(), "the session of ZooKeeper has expired"),
        (refusals.NoChildrenForEphemeralsError(), "cannot have children"),
        (refusals.QuotaExceededError(), "ZooKeeper answers QuotaExceeded"),
    ],
    ids=lambda each: type(each).__name__,
)
def test_refusals_have_a_reason(
    zookeeper: ZooKeeperCluster, monkeypatch: pytest.MonkeyPatch, exc: Exception, reason: str
) -> None:
    with sharing(target_of(zookeeper.hosts())) as shared, monkeypatch.context() as patch:
        patch.setattr(KazooClient, "sync_async", refusing(exc))
        with pytest.raises(RegistryError, match=f"sync /x: .*{reason}"):
            shared.sync("/x")


@pytest.mark.slow
def test_an_unanswered_request_replaces_the_session(
    zookeeper: ZooKeeperCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """kazoo could send it much later; only the end of its session prevents that."""
    target = target_of(zookeeper.hosts(), 2 * SHORT_S, root=f"/{new_name('silent')}")
    monkeypatch.setattr(zookeeper_session, "ANSWER_MIN_S", 0.0)
    with (
        announcing(target, Announcement("127.0.0.1:1", ("a.B",))) as server,
        watching(target, "a.B") as view,
        sharing(target) as shared,
    ):
        before, number = shared.losses, shared.id
        with monkeypatch.context() as patch:
            patch.setattr(KazooClient, "sync_async", refusing(None))
            with pytest.raises(RegistryError, match="no answer from ZooKeeper .*: sync /x"):
                shared.sync("/x")
        assert shared.losses > before
        shared.ready(10.0)
        assert shared.id != number
        beat_until(server, lambda: addresses(view) == ["127.0.0.1:1"])


def test_a_node_that_appears_and_vanishes_is_an_error(
    zookeeper: ZooKeeperCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with sharing(target_of(zookeeper.hosts())) as shared, monkeypatch.context() as patch:
        patch.setattr(KazooClient, "get_async", refusing(refusals.NoNodeError()))
        with pytest.raises(RegistryError, match="read /zookeeper: it appears and vanishes"):
            shared.read("/zookeeper", watch=True)
        assert shared.read("/zookeeper") is None


def test_a_node_at_another_version_is_left_alone(zookeeper: ZooKeeperCluster) -> None:
    path = f"/{new_name('versions')}"
    with plain_client(zookeeper.hosts()) as plain, sharing(target_of(zookeeper.hosts())) as shared:
        shared.create_all({path: b"1"})
        shared.create_all({path: b"2"})
        assert not shared.change(path, b"2", 9)
        shared.delete_all({path: 9})
        assert not shared.replace(path, b"2", 9)
        assert plain.get(path)[0] == b"1"
        assert shared.change(path, b"2", 0)
        assert shared.replace(path, b"3", 1)
        assert plain.get(path)[0] == b"3"
        shared.delete_all({path: 0})
        shared.delete_all({path: 0})
        assert not plain.exists(path)
        shared.create_all({path: b"1"})
        with pytest.raises(RegistryError, match="create .*: the node above is ephemeral"):
            shared.create_all({f"{path}/below": b"1"})


def test_a_missing_permission_is_reported(zookeeper: ZooKeeperCluster) -> None:
    path = f"/{new_name('guarded')}"
    theirs = CREATOR_ALL_ACL + READ_ACL_UNSAFE
    with (
        plain_client(zookeeper.hosts(), auth_data=[("digest", "a:b")]) as plain,
        sharing(target_of(zookeeper.hosts())) as shared,
    ):
        plain.create(path, acl=theirs)
        plain.create(f"{path}/node", b"1", acl=theirs, ephemeral=True)
        with pytest.raises(RegistryError, match=f"replace {path}/node: no permission"):
            shared.replace(f"{path}/node", b"2", 0)
        with pytest.raises(RegistryError, match=f"delete {path}/node: no permission"):
            shared.delete_all({f"{path}/node": 0})


def test_a_refused_service_does_not_affect_the_others(zookeeper: ZooKeeperCluster) -> None:
    root = f"/{new_name('partly')}"
    target = target_of(zookeeper.hosts(), root=root)
    with (
        plain_client(zookeeper.hosts()) as plain,
        announcing(target, Announcement("127.0.0.1:1", ("a.Stock",))) as server,
    ):
        plain.create(f"{root}/a.Audit", acl=READ_ACL_UNSAFE)
        plain.delete(f"{root}/a.Stock/127.0.0.1:1")
        with pytest.raises(RegistryError, match="a.Audit.*no permission"):
            server.put(Announcement("127.0.0.1:1", ("a.Audit", "a.Stock")))
        assert plain.get_children(f"{root}/a.Stock") == ["127.0.0.1:1"]


def ask_twice(shared: SharedSession) -> None:
    """Send two requests: the refusal may arrive after the first one."""
    for _ in range(2):
        shared.ready(10.0)
        shared.sync("/")


def test_refused_credentials_are_reported_and_tried_again(
    zookeeper: ZooKeeperCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def listener(path: str | None) -> None:
        pass

    plan = options_of(target_of(zookeeper.hosts(), SHORT_S))
    with monkeypatch.context() as patch:
        patch.setattr(zookeeper_session, "credentials_of", lambda options: (("unheard-of", "x"),))
        shared = acquire_session(plan, listener)
    try:
        refused: list[bool] = []
        while sum(refused) < 3:
            with pytest.raises(
                RegistryError, match="refused our cred|connection .* broke"
            ) as caught:
                ask_twice(shared)
            refused.append("refused" in str(caught.value))
            assert (
                len(refused) < 30
            )  # the end of the connection may now and then overtake the reason
        assert shared.losses > 1
    finally:
        release_session(shared, listener)
