"""How a child process follows its parent, and how services and servers leave."""

import threading

import pytest

from libevrpc import RpcServer, UsageError
from libevrpc.server.membership.membership import Membership
from libevrpc.server.server import parts_of
from unit_test.support.rpc import Foo

pytestmark = pytest.mark.virtual


def test_a_child_takes_over_only_what_its_parent_has_changed():
    def follow():
        membership = parts_of(child).membership
        membership.follow_parent(parts_of(parent).membership.state_for_children())
        return child.settings.weight, membership.standing().ready

    parent, child = RpcServer(weight=7), RpcServer(weight=2)
    for each in (parent, child):
        each.add_object(Foo())
    assert follow() == (2, True)
    child.announce(weight=5)
    child.set_ready(False)
    assert follow() == (5, False)
    parent.set_ready(True)  # the value is not new, but the request is
    assert follow() == (5, True)
    parent.announce(weight=3)
    parent.remove_service("Foo")
    assert follow() == (3, True)
    with pytest.raises(UsageError, match="'Foo' is not served"):
        child.remove_service("Foo")


def test_a_handler_that_drains_does_not_wait_for_its_own_call(rpc_serve):
    class Admin:
        def leave(self):
            return served.server.drain(wait_s=30, force=True)

    served = rpc_serve(Admin())
    assert served.client.call("Admin.leave", timeout_s=20) is True


@pytest.fixture
def registered(rpc_serve, monkeypatch):
    """Give a server that waits for its clients before it drops a service."""
    monkeypatch.setattr(Membership, "is_registered", True)
    return rpc_serve(Foo())


def test_a_service_cannot_return_while_it_is_leaving(world, registered):
    threading.Thread(target=registered.server.remove_service, args=["Foo"]).start()
    world.advance(0.1)
    with pytest.raises(UsageError, match="is being removed"):
        registered.server.add_object(Foo())
    world.advance(1)
    registered.server.add_object(Foo())
    assert registered.client.call("Foo.add", 1) == 1


def test_an_inline_handler_removes_a_service_without_blocking_its_loop(world, registered):
    class Admin:
        def remove(self):
            registered.server.remove_service("Foo")

    registered.server.add_object(Admin(), inline=True)
    with world.takes(0):
        registered.client.call("Admin.remove")
    assert registered.client.future("Foo.add").exception()
