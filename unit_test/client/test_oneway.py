"""One-way calls: sent once there is a connection, retried while unsent, logged when they fail."""

import logging
import queue
from collections.abc import Callable
from pathlib import Path

import pytest

from libevrpc import Balancer, EndpointState, RpcClient, RpcError, RpcServer
from unit_test.client.test_cached_endpoints import cache, center, client_at, dead, foo_map
from unit_test.registry.fake_center import FakeCenter
from unit_test.support.channel import Fake
from unit_test.support.net import dead_address
from unit_test.support.peers import full_queue
from unit_test.support.rpc import WAIT_S, Serving, wait_until

__all__ = ["center", "dead"]

pytestmark = pytest.mark.live


class DeadFirst(Balancer):
    """Takes the server that is not there first."""

    def choose(self, ready: list[EndpointState], now_s: float) -> EndpointState:  # type: ignore[override]
        return min(ready, key=lambda each: each.endpoint.weight)


class Receiver:
    """Collects the numbers that it receives."""

    def __init__(self) -> None:
        self.calls: queue.SimpleQueue[int] = queue.SimpleQueue()

    def add(self, number: int) -> None:
        self.calls.put(number)

    def received(self, count: int) -> list[int]:
        return sorted(self.calls.get(timeout=WAIT_S) for _ in range(count))


def test_calls_behind_a_dial_that_fails_move_to_another_server() -> None:
    receiver = Receiver()
    with RpcServer("127.0.0.1:0") as server:
        server.add_object(receiver, name="Receiver")
        target = f"list://{dead_address()};weight=0.5,{server.address}"
        with RpcClient(target, balancer=DeadFirst) as client:
            for number in range(50):
                client.oneway("Receiver.add", number)
            assert receiver.received(50) == list(range(50))


def test_calls_to_a_cached_server_that_is_gone_go_to_a_listed_one(
    tmp_path: Path, center: tuple[FakeCenter, str], dead: list[str]
) -> None:
    receiver = Receiver()
    fake, address = center
    cache(tmp_path, center, foo_map(1, *dead))
    with RpcServer("127.0.0.1:0") as server:
        server.add_object(receiver, name="Foo")
        fake.map = foo_map(2, server.address)
        with client_at(tmp_path, address) as client:
            for number in range(5):
                client.oneway("Foo.add", number)
            assert receiver.received(5) == list(range(5))


def test_lost_calls_are_counted_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING, "libevrpc.client.drivers")
    with RpcClient(dead_address(), retries_max=0) as client:
        client.oneway("Foo.add", 1)
        wait_until(lambda: caplog.records)
        for _ in range(20):
            client.oneway("Foo.add", 1)
    assert "one-way calls failed count=1 last=Foo.add: " in caplog.records[0].message
    assert "Connection refused" in caplog.records[0].message
    assert len(caplog.records) <= 3


def test_a_request_that_is_too_long_raises() -> None:
    address = dead_address()
    with (
        RpcClient(address, body_bytes_max=8192) as client,
        pytest.raises(RpcError, match="limit"),
    ):
        client.oneway("Foo.add", b"x" * 9000)


def test_a_deadline_that_has_passed_raises(serving: Serving) -> None:
    with RpcClient(serving.address) as client, pytest.raises(RpcError, match="had passed"):
        client.oneway("Foo.Sum", 1, timeout_s=0)


@pytest.mark.slow
def test_calls_wait_for_a_dial_and_leave_in_order(fake: Callable[..., Fake]) -> None:
    server = fake(lambda sock, event: None)
    with RpcClient(server.address, timeout_s=0.1) as client:
        for number in range(30):
            client.oneway("Foo.add", number)
        wait_until(lambda: len(server.requests) == 30)
    assert [each.payload for each in server.requests] == [bytes([0x91, n]) for n in range(30)]
    assert all(
        each.user_fields and "evrpc-oneway-ack" in each.user_fields for each in server.requests
    )


@pytest.mark.slow
def test_a_client_that_closes_logs_what_it_could_not_send(caplog: pytest.LogCaptureFixture) -> None:
    with full_queue() as port:
        client = RpcClient(f"127.0.0.1:{port}", connect_timeout_s=WAIT_S, timeout_s=0.1)
        client.oneway("Foo.add", 1)
        client.close()
    assert "one-way calls lost count=1" in caplog.text


@pytest.mark.slow
@pytest.mark.virtual
@pytest.mark.parametrize("greeted", [True, False])
def test_a_client_that_closes_lets_long_ones_leave(
    serve: Callable[..., Serving], greeted: bool
) -> None:
    """The kernel does not keep all of them, and the server answers a hello or ping meanwhile."""

    class Lengths(Receiver):
        def take(self, data: bytes) -> None:
            self.add(len(data))

    receiver, serving = Lengths(), serve()
    serving.server.add_object(receiver, name="Receiver")
    with RpcClient(serving.address) as client:
        if greeted:
            assert client.call("Foo.Sum", 1) == 1
        for _ in range(3):
            client.oneway("Receiver.take", bytes(10_000_000))
    assert receiver.received(3) == [10_000_000] * 3


def test_a_stopping_server_is_left_without_a_loss(serve: Callable[..., Serving]) -> None:
    receiver = Receiver()
    servers = []
    for _ in range(2):
        server = RpcServer("127.0.0.1:0")
        server.add_object(receiver, name="Receiver")
        server.start()
        servers.append(server)
    with RpcClient("list://" + ",".join(each.address for each in servers)) as client:
        for number in range(20):
            client.oneway("Receiver.add", number)
        assert receiver.received(20) == list(range(20))
        servers[0].stop(1.0)
        for number in range(20):
            client.oneway("Receiver.add", number)
        assert receiver.received(20) == list(range(20))
    servers[1].stop(0.0)
