"""One call to all servers at once: results, errors, servers that cannot be reached."""

import queue
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from libevrpc import (
    CallFuture,
    ClientController,
    RpcClient,
    RpcError,
    RpcServer,
    StatusCode,
    inline,
)
from libevrpc import UsageError as Misuse
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.client import broadcast as broadcast_module
from libevrpc.net.addresses import parse_endpoint
from unit_test.client.fakes import RAISED, SERVERS, SEVEN, TWO, UNSENT, Rig
from unit_test.support.clock import FakeClock
from unit_test.support.net import dead_address
from unit_test.support.rpc import ECHO, WAIT_S, EchoHandler, echo_pb2, request, wait_until

pytestmark = pytest.mark.live


class Foo:
    """Adds, counts, and fails or waits on request."""

    def __init__(self) -> None:
        self.calls = 0
        self.fails = False
        self.waits = False
        self.release = threading.Event()

    def sum(self, numbers: list[int]) -> int:
        self.calls += 1
        if self.waits:
            self.release.wait(WAIT_S)
        if self.fails:
            raise ValueError("as asked")
        return sum(numbers)

    Sum = sum


@pytest.fixture
def foos() -> Iterator[dict[str, Foo]]:
    servers = []
    found: dict[str, Foo] = {}
    for _ in range(3):
        server = RpcServer("127.0.0.1:0", debug_errors=True, threads=1, workers=2)
        foo = Foo()
        server.add_object(foo, name="Foo")
        server.add_service(EchoHandler(), ECHO)
        server.start()
        servers.append(server)
        found[server.address] = foo
    yield found
    for foo in found.values():
        foo.release.set()
    for server in servers:
        server.stop(0.0)


def target_of(foos: dict[str, Foo], *more: str) -> str:
    return "list://" + ",".join([*foos, *more])


wires = pytest.mark.parametrize("wire", ["prpc", "tinyrpc", "tinyrpc-http"])


@pytest.mark.slow
@wires
@pytest.mark.parametrize("mode", ["first_error", "all"])
def test_every_server_is_called_once(foos: dict[str, Foo], wire: str, mode: Any) -> None:
    with RpcClient(target_of(foos), wire=wire) as client:
        found = client.broadcast("Foo.Sum", [1, 2, 3], mode=mode, result=int)
    assert found == dict.fromkeys(foos, 6)
    assert list(found) == list(foos)
    assert [foo.calls for foo in foos.values()] == [1, 1, 1]


@wires
def test_the_first_error_ends_the_others(foos: dict[str, Foo], wire: str) -> None:
    first, second, third = foos.values()
    first.waits = third.waits = True
    second.fails = True
    with (
        RpcClient(target_of(foos), wire=wire) as client,
        pytest.raises(RpcError) as caught,
    ):
        client.broadcast("Foo.Sum", [1], timeout_s=WAIT_S)
    assert caught.value.code is StatusCode.UNKNOWN
    assert not first.release.is_set()


@pytest.mark.slow
@pytest.mark.virtual
@wires
def test_each_server_has_its_own_result(foos: dict[str, Foo], wire: str) -> None:
    addresses = list(foos)
    foos[addresses[1]].fails = True
    foos[addresses[2]].waits = True
    dead = dead_address()
    with RpcClient(target_of(foos, dead), wire=wire, retries_max=0) as client:
        found = client.broadcast("Foo.Sum", [1, 2], timeout_s=2, mode="all")
    assert found[addresses[0]] == 3
    assert found[addresses[1]].code is StatusCode.UNKNOWN
    assert found[addresses[2]].code is StatusCode.DEADLINE_EXCEEDED
    assert found[dead].code is StatusCode.UNAVAILABLE
    assert "Connection refused" in found[dead].text


@pytest.mark.parametrize("wire", ["prpc", "mprpc"])
def test_stubs_broadcast(foos: dict[str, Foo], wire: str) -> None:
    with RpcClient(target_of(foos), wire=wire) as client:
        echo = client.stub(ECHO).Echo
        assert echo.broadcast(request("x")) == dict.fromkeys(
            foos, echo_pb2.EchoResponse(response="x")
        )
        with pytest.raises(Misuse, match=r"takes an echo\.EchoRequest"):
            echo.broadcast("x")


def test_one_server_is_a_set_too(foos: dict[str, Foo]) -> None:
    address = next(iter(foos))
    with RpcClient(address) as client:
        assert client.broadcast("Foo.Sum", [4]) == {address: 4}
        assert client.call("Foo.Sum", [4]) == 4


def test_its_calls_are_logged_where_calls_are(
    foos: dict[str, Foo], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "libevrpc.calls.client")
    with RpcClient(target_of(foos), log_calls=True) as client:
        client.broadcast("Foo.Sum", [4])
    assert caplog.text.count("reply ") == 3


def test_with_few_calls_at_once_every_server_is_called(
    foos: dict[str, Foo], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broadcast_module, "AT_ONCE_MAX", 1)
    dead = [dead_address() for _ in range(3)]
    with RpcClient(target_of(foos, *dead), retries_max=0) as client:
        found = client.broadcast("Foo.Sum", [1], mode="all", timeout_s=WAIT_S)
    assert [found[address] for address in foos] == [1, 1, 1]
    assert all(found[address].code is StatusCode.UNAVAILABLE for address in dead)


@pytest.mark.slow
def test_many_that_fail_at_once_need_no_stack(monkeypatch: pytest.MonkeyPatch) -> None:
    target = "list://" + ",".join(f"127.255.{n // 250}.{n % 250 + 1}:9" for n in range(3000))
    with RpcClient(target) as client:
        found = client.broadcast("Foo.Sum", [1], mode="all", timeout_s=1e-9)
    assert len(found) == 3000
    assert {each.code for each in found.values()} == {StatusCode.DEADLINE_EXCEEDED}


def test_closing_ends_a_broadcast(foos: dict[str, Foo]) -> None:
    for foo in foos.values():
        foo.waits = True
    client = RpcClient(target_of(foos))
    caught: queue.SimpleQueue[object] = queue.SimpleQueue()

    def caller() -> None:
        try:
            caught.put(client.broadcast("Foo.Sum", [1], timeout_s=WAIT_S, mode="all"))
        except RpcError as exc:
            caught.put(exc)

    thread = threading.Thread(target=caller)
    thread.start()
    wait_until(lambda: all(foo.calls for foo in foos.values()))
    client.close()
    found: Any = caught.get(timeout=WAIT_S)
    thread.join()
    assert {each.text for each in found.values()} == {"client is closed"}


def test_a_waiting_broadcast_uses_cached_endpoints(foos: dict[str, Foo], tmp_path: Path) -> None:
    """The cached list arrives while the broadcast waits; the registry has not answered."""
    found: queue.SimpleQueue[object] = queue.SimpleQueue()
    with RpcClient(f"file://{tmp_path}/none", state_dir=str(tmp_path)) as client:
        router, _ = client._route_("Foo")

        def caller() -> None:
            try:
                found.put(client.broadcast("Foo.Sum", [1], timeout_s=WAIT_S))
            except RpcError as exc:
                found.put(exc)

        thread = threading.Thread(target=caller)
        thread.start()
        wait_until(lambda: len(router._callbacks) == 2)  # noqa: SLF001 - it waits
        router.update(EndpointSet(tuple(map(parse_endpoint, foos)), remembered=True))
        assert found.get(timeout=WAIT_S) == dict.fromkeys(foos, 1)
        thread.join()


def test_an_interrupt_ends_the_calls(foos: dict[str, Foo], monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C while it waits: no thread needs the results any more."""

    class Interrupted(threading.Event):
        def wait(self, timeout: float | None = None) -> bool:
            wait_until(lambda: all(foo.calls for foo in foos.values()))
            raise KeyboardInterrupt

    calls: list[CallFuture] = []

    start_future = broadcast_module.start_future

    def noted(*given: object) -> CallFuture:
        calls.append(start_future(*given))
        return calls[-1]

    for foo in foos.values():
        foo.waits = True
    with RpcClient(target_of(foos)) as client:
        monkeypatch.setattr(broadcast_module, "start_future", noted)
        faked = SimpleNamespace(Event=Interrupted, Lock=threading.Lock)
        monkeypatch.setattr(broadcast_module, "threading", faked)
        with pytest.raises(KeyboardInterrupt):
            client.broadcast("Foo.Sum", [1], timeout_s=WAIT_S)
        assert len(calls) == len(foos)
        for call in calls:
            error = call.exception(WAIT_S / 2)
            assert isinstance(error, RpcError)
            assert error.code is StatusCode.CANCELLED


def test_wrong_use_is_refused(foos: dict[str, Foo]) -> None:
    with RpcClient(target_of(foos)) as client:
        for wrong, text in (
            ({"mode": "some"}, "'first_error', 'all'"),
            ({"timeout_s": "soon"}, "timeout_s is of type str"),
            ({"timeout_s": 1e12}, "a finite time"),
        ):
            with pytest.raises(Misuse, match=text):
                client.broadcast("Foo.Sum", [1], **wrong)  # type: ignore[arg-type]

        class Inliner:
            """Calls from a loop."""

            @inline
            def go(self) -> str:
                try:
                    client.broadcast("Foo.Sum", [1])
                except Misuse as exc:
                    return str(exc)
                return ""

        with RpcServer("127.0.0.1:0") as server:
            server.add_object(Inliner(), name="Inliner")
            with RpcClient(server.address) as other:
                assert "would stop the loop" in other.call("Inliner.go")


def test_an_empty_list_of_servers_is_an_empty_success(tmp_path: Path) -> None:
    listed = tmp_path / "servers"
    listed.write_text("# no server\n")
    with RpcClient(f"file://{listed}", state_dir=str(tmp_path)) as client:
        assert client.broadcast("Foo.Sum", [1], timeout_s=WAIT_S) == {}


@pytest.mark.virtual
def test_a_registry_that_does_not_answer_is_a_failure(tmp_path: Path) -> None:
    with (
        RpcClient(f"center://{dead_address()}", state_dir=str(tmp_path)) as client,
        pytest.raises(RpcError, match="no center answers") as caught,
    ):
        client.broadcast("Foo.Sum", [1], timeout_s=0.3)
    assert caught.value.code is StatusCode.UNAVAILABLE


@pytest.mark.virtual
def test_a_broadcast_past_its_deadline_leaves_no_callback(tmp_path: Path) -> None:
    with RpcClient(f"center://{dead_address()}", state_dir=str(tmp_path)) as client:
        with pytest.raises(RpcError):
            client.broadcast("Foo.Sum", [1], timeout_s=0.01)
        assert not client._route_("Foo")[0]._callbacks  # noqa: SLF001 - they would stay for good


@pytest.fixture
def rig(world):
    return Rig(clock=FakeClock(world.now_s))


@pytest.fixture
def begin(world):
    """Give a function that starts a broadcast on another thread and returns its future."""

    def start(options, mode):
        future = pool.submit(broadcast_module.broadcast, mode, options, b"[]")
        world.settle()
        return future

    with ThreadPoolExecutor(1) as pool:
        yield start


@pytest.mark.virtual
def test_servers_take_turns_under_one_deadline(rig, begin, world, monkeypatch):
    monkeypatch.setattr(broadcast_module, "AT_ONCE_MAX", 2)
    options = rig.new_options(hedge_after_s=1.0)
    options.hedged = True
    options.controller = ClientController()
    deadline_s = world.now_s + 10.0
    future = begin(options, "all")
    for running in (2, 2, 1):
        world.advance(1.0)
        assert (len(rig.calls), rig.loop.delays_s()) == (running, [])
        call = rig.answer(SEVEN)
        assert call.pinned
        assert call.deadline_s == pytest.approx(deadline_s, abs=0.005)
    assert future.result() == {each.address: 7 for each in SERVERS}
    assert options.controller.peer == ""


@pytest.mark.virtual
def test_no_server_is_called_after_the_first_error(rig, begin, monkeypatch):
    monkeypatch.setattr(broadcast_module, "AT_ONCE_MAX", 2)
    future = begin(rig.new_options(), "first_error")
    rig.answer(RAISED)
    assert future.exception().text == "raised"
    assert [each.endpoint for each in rig.calls] == [TWO]
    assert rig.cancelled == rig.calls


@pytest.mark.virtual
def test_a_call_that_starts_during_the_first_error_is_cancelled(rig, begin):
    rig.channel(TWO).start = lambda *_: rig.answer(RAISED)
    future = begin(rig.new_options(), "first_error")
    rig.loop.run()
    assert future.exception().text == "raised"
    assert [each.endpoint for each in rig.cancelled] == [TWO]


@pytest.mark.virtual
def test_a_cached_server_that_is_gone_is_an_error(begin, world):
    rig = Rig(retries_max=0, cached=True)
    future = begin(rig.new_options(), "all")
    assert not rig.calls, "the registry may still answer"
    world.advance(1.0)
    for _ in SERVERS:
        rig.answer(UNSENT)
    assert [each.text for each in future.result().values()] == ["refused"] * 3


@pytest.mark.virtual
def test_the_registry_is_awaited_until_the_deadline_or_its_answer(begin, world):
    rig = Rig((), cached=True)
    with world.takes(0.5):
        assert "no server" in begin(rig.new_options(0.5), "all").exception().text
    future = begin(rig.new_options(), "all")
    rig.list()
    assert (future.result(1.0), rig.router.waiting) == ({}, 0)
