"""The two sessions at an HTTP registry, step by step."""

import socket
import threading
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any

import pytest

from libevrpc.clock import monotonic_s
from libevrpc.net.addresses import parse_endpoint
from libevrpc.protocols.http.messages import HttpAnswer
from libevrpc.registry.announcement import Announcement
from libevrpc.registry.backends.http import adapter as http
from libevrpc.registry.backends.http.adapter import (
    ASK_S,
    HttpAnnounceSession,
    HttpLink,
    HttpWatchSession,
)
from libevrpc.registry.session import RegistryError, RetryDelay
from libevrpc.registry.targets import parse_target
from unit_test.registry.http.conftest import Registry
from unit_test.registry.http.fake_tinyrpc import FakeRegistry
from unit_test.registry.interrupted import fails_when_woken
from unit_test.support.rpc import wait_until

pytestmark = pytest.mark.live

Start = Callable[..., Registry]
SERVER = Announcement("10.0.0.7:9998", ("Foo",))


@pytest.fixture
def fake() -> Iterator[FakeRegistry]:
    made = FakeRegistry()
    yield made
    made.close()


def watching(target: str) -> HttpWatchSession:
    return HttpWatchSession(parse_target(target), "Foo", set())


def announcing(target: str) -> HttpAnnounceSession:
    return HttpAnnounceSession(parse_target(target))


def test_a_failed_removal_can_be_repeated(
    fake: FakeRegistry,
) -> None:
    session = announcing(fake.target)
    session.remove()  # nothing was announced
    assert fake.methods == []
    session.put(SERVER)
    fake.answer = lambda head: b""
    with pytest.raises(RegistryError, match=f"127.0.0.1:{fake.port}"):
        session.remove()
    fake.answer = None
    session.remove()
    session.remove()
    assert fake.methods == ["POST", "DELETE"]


def test_an_entry_that_may_exist_is_removed(fake: FakeRegistry) -> None:
    session = announcing(fake.target)
    fake.answer = lambda head: b""  # closes the connection after the request
    with pytest.raises(RegistryError):
        session.put(SERVER)
    fake.answer = lambda head: b"HTTP/1.1 401 No\r\nContent-Length: 0\r\n\r\n"
    refused = announcing(fake.target)
    with pytest.raises(RegistryError, match="401"):
        refused.put(SERVER)
    fake.answer = None
    session.remove()
    assert fake.methods == ["DELETE"]
    refused.remove()  # a refused server has no entry
    assert fake.methods == ["DELETE"]
    fake.close()
    unreachable = announcing(fake.target)
    with pytest.raises(RegistryError):
        unreachable.put(SERVER)
    unreachable.remove()


def test_a_frozen_registry_does_not_delay_heartbeats_to_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Only requests take time here: those to frozen registries take all that they may."""
    clock, received_s, least = [0.0], [0.0], []

    def ask(link: HttpLink, *numbers: Any, timeout_s: float = ASK_S, **more: Any) -> HttpAnswer:
        if link.address == "10.0.0.3:9":
            received_s.append(clock[0])
            return HttpAnswer(200, {"x-libevrpc-expiry": "2"}, b"")
        clock[0] += timeout_s
        least.append(timeout_s)
        raise RegistryError(f"{link.address}: no answer")

    monkeypatch.setattr(http, "monotonic_s", lambda: clock[0])
    monkeypatch.setattr(HttpLink, "ask", ask)
    session = announcing("http://10.0.0.1:9,10.0.0.2:9,10.0.0.3:9/_tinyrpc_/registry?expiry=2")
    session.put(SERVER)
    monkeypatch.setattr(session, "_retry_delay", Sleepless(clock))
    while clock[0] < 60.0:
        session.heartbeat(5.0)
    assert max(after - before for before, after in pairwise(received_s[1:])) < 2.0
    assert min(least) > 0.0
    least.clear()
    session.put(SERVER)  # an update makes all beats due, and none of them late
    assert least[0] > 0.5


def test_an_entry_is_removed_first_where_the_registry_answers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A dead registry costs two seconds, in which clients of the others would send calls."""
    requests: list[str] = []
    dead: set[str] = set()

    def ask(link: HttpLink, method: str, *numbers: Any, **more: Any) -> HttpAnswer:
        requests.append(f"{method} {link.address}")
        if link.address in dead:
            raise RegistryError(f"{link.address}: no answer")
        return HttpAnswer(200, {}, b"")

    monkeypatch.setattr(HttpLink, "ask", ask)
    session = announcing("http://10.0.0.1:9,10.0.0.2:9/_tinyrpc_/registry")
    session.put(SERVER)
    dead.add("10.0.0.1:9")
    session.put(SERVER)
    requests.clear()
    with pytest.raises(RegistryError, match="10.0.0.1:9"):
        session.remove()
    assert requests == ["DELETE 10.0.0.2:9", "DELETE 10.0.0.1:9"]


class Sleepless(RetryDelay):
    """Waits by advancing a clock."""

    def __init__(self, clock: list[float]) -> None:
        super().__init__()
        self._clock = clock

    def wait(self, seconds: float) -> bool:
        self._clock[0] += seconds
        return False


def test_a_long_poll_gets_no_more_time_to_connect_than_other_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It waits long for its answer, and cannot be interrupted before it is connected."""
    monkeypatch.setattr(http, "ASK_S", 0.2)
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full:
        host, port = full.getsockname()
        fillers = [socket.socket() for _ in range(3)]
        try:
            for each in fillers:
                each.setblocking(False)
                each.connect_ex((host, port))
            link = HttpLink(parse_endpoint(f"{host}:{port}"), "/x")
            begun_s = monotonic_s()
            with pytest.raises(RegistryError):
                link.ask("GET", {}, timeout_s=30.0, interruptible=True)
            assert monotonic_s() - begun_s < 20.0
        finally:
            for each in fillers:
                each.close()


def test_requests_have_sequence_numbers(fake: FakeRegistry) -> None:
    session, other = announcing(fake.target), announcing(fake.target)
    for _ in range(2):
        session.put(SERVER)
    other.put(SERVER)
    numbers = [each["X-Libevrpc-Word"].split("-") for each in fake.posts]
    assert [int(number) for _, number in numbers] == [1, 2, 1]
    assert numbers[0][0] == numbers[1][0] != numbers[2][0]
    heads: list[bytes] = []
    fake.answer = lambda head: heads.append(head) or b""  # type: ignore[func-returns-value]
    with pytest.raises(RegistryError):
        session.remove()
    assert f"X-Libevrpc-Word: {numbers[0][0]}-3".encode() in heads[0]


def test_a_wake_ends_requests_to_a_frozen_registry(
    fake: FakeRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(HttpLink.ask.__kwdefaults__, "timeout_s", 60.0)
    monkeypatch.setattr(http, "ASK_S", 60.0)
    two = f"http://127.0.0.1:{fake.port},localhost:{fake.port}/_tinyrpc_/registry"
    server, client = announcing(two), watching(two)
    server.put(SERVER)
    thaw, asked = threading.Event(), threading.Event()

    def freeze(head: bytes) -> bytes:
        asked.set()
        thaw.wait(60.0)
        return b""

    fake.answer = freeze
    for step, wake in ((server.remove, server.wake), (client.fetch, client.wake)):
        asked.clear()
        fails_when_woken(step, asked.is_set, wake)
    thaw.set()


@pytest.mark.parametrize("expiry", ["soon", "nan", "-1", "0"])
def test_an_invalid_expiry_is_ignored(fake: FakeRegistry, expiry: str) -> None:
    answer = f"HTTP/1.1 200 OK\r\nX-Libevrpc-Expiry: {expiry}\r\nContent-Length: 0\r\n\r\n"
    fake.answer = lambda head: answer.encode()
    session = announcing(f"{fake.target}?every=60")
    session.put(SERVER)
    fake.answer = lambda head: b""
    session.wake()
    session.heartbeat(60.0)  # not due for a minute: a wake does not change that


def test_a_server_can_be_announced_with_transport_http(fake: FakeRegistry) -> None:
    announcing(f"{fake.target}?transport=http").put(SERVER)
    assert list(fake.servers) == ["http@10.0.0.7:9998"]
    (found,) = watching(fake.target).fetch()
    assert (found.address, found.transport) == (SERVER.address, "http")


def test_wait_ends_with_a_change_a_timeout_or_a_wake(registry: Start) -> None:
    started = registry()
    server, session = announcing(started.target()), watching(started.target())
    assert session.fetch() == ()
    assert not session.wait(0.05)
    server.put(SERVER)
    assert session.wait(20.0)
    assert [each.address for each in session.fetch()] == [SERVER.address]
    session.wake()
    assert not session.wait(20.0)  # woken before
    waiter = threading.Thread(target=session.wait, args=(20.0,))
    waiter.start()
    wait_until(lambda: started.server.statistics().in_flight == 1)
    session.wake()
    waiter.join(10.0)
    assert not waiter.is_alive()


def test_a_registry_that_does_not_wait_is_not_asked_without_a_pause(
    registry: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("libevrpc.server.http_registry.WAITERS_MAX", 0)
    monkeypatch.setattr("libevrpc.registry.backends.http.adapter.RETRY_S", 3600.0)
    started = registry()
    session = watching(started.target())
    session.fetch()
    asked = started.server.statistics().calls
    waiter = threading.Thread(target=session.wait, args=(20.0,))
    waiter.start()
    wait_until(lambda: started.server.statistics().calls > asked)
    session.wake()
    waiter.join(10.0)
    assert not waiter.is_alive()
    assert started.server.statistics().calls == asked + 1


def test_at_an_original_registry_wait_only_waits(fake: FakeRegistry) -> None:
    session = watching(f"{fake.target}?every=0.1")
    session.fetch()
    assert session.wait(20.0)
    session.wake()
    assert not session.wait(20.0)


def test_a_registry_that_dies_while_we_wait(registry: Start) -> None:
    started, other = registry(), registry()
    session = watching(started.target())
    both = watching(f"http://{started.address},{other.address}/_tinyrpc_/registry")
    session.fetch()
    both.fetch()
    started.server.stop(0.0)
    with pytest.raises(RegistryError, match=started.address):
        session.wait(5.0)
    assert both.wait(5.0)  # the other one is asked
    assert both.fetch() == ()


def test_all_registries_are_asked_if_none_is_due(fake: FakeRegistry, registry: Start) -> None:
    started = registry()
    session = watching(f"http://127.0.0.1:{fake.port},{started.address}/_tinyrpc_/registry")
    fake.answer = lambda head: b""
    started.server.stop(0.0)
    for _ in range(2):  # the second time both are in disgrace
        with pytest.raises(RegistryError) as caught:
            session.fetch()
        assert started.address in str(caught.value)
        assert f"127.0.0.1:{fake.port}" in str(caught.value)
    fake.answer = None
    fake.servers = {"tcp@10.0.0.1:1": 1e12}
    assert [each.address for each in session.fetch()] == ["10.0.0.1:1"]


def test_a_service_is_no_longer_named_after_its_last_server_has_left(registry: Start) -> None:
    target = registry().target()
    server, session = announcing(target), watching(target)
    server.put(Announcement("127.0.0.7:9998", ("Bar",)))
    session.fetch()
    assert session.others() == {"Bar"}
    server.remove()
    session.fetch()
    assert session.others() == set()
