"""Limits, deadlines, timers and the stop of a server."""

import contextlib
import socket
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from libevrpc import ConfigError, Deferred, RpcError, RpcServer, ServerController, UsageError
from libevrpc.gen import internal_pb2
from libevrpc.protocols.prpc.codec import encode_request
from libevrpc.protocols.prpc.extensions import GOAWAY_FIELD, HELLO_FIELD, NOTICE_ID, hello_field
from unit_test.support.rpc import (
    ECHO,
    WAIT_S,
    EchoHandler,
    Foo,
    Raw,
    Serving,
    body,
    is_postponing,
    wait_until,
)

pytestmark = pytest.mark.virtual
NAME = "echo.EchoService.Echo"
HELLO = hello_field()


def test_calls_over_the_connection_limit_are_refused(serve: Callable[..., Serving]) -> None:
    serving = serve(calls_per_connection_max=2)
    raw = serving.raw()
    for call_id in (1, 2, 3):
        raw.call(NAME, body("hold"), call_id)
    refused = raw.reply()
    assert (refused.correlation_id, refused.error_code) == (3, 2004)
    serving.handler.release.set()
    assert {raw.reply().correlation_id for _ in range(2)} == {1, 2}


def test_calls_over_the_queue_are_refused(serve: Callable[..., Serving]) -> None:
    serving = serve(workers=1, queue_max=1)
    raw = serving.raw()
    raw.call(NAME, body("hold"), 1)
    assert serving.handler.entered.wait(WAIT_S)
    raw.call(NAME, body("waits"), 2)
    wait_until(lambda: serving.server.statistics().waiting == 1)
    raw.call(NAME, body("refused"), 3)
    refused = raw.reply()
    assert (refused.correlation_id, refused.error_code) == (3, 2004)
    serving.handler.release.set()
    assert [raw.reply().correlation_id for _ in range(2)] == [1, 2]


def test_deadline_is_answered_and_cancels_the_handler(world, serving: Serving) -> None:
    raw = serving.raw()
    raw.call(NAME, body("until cancelled"), timeout_ms=3000)
    with world.takes(3):
        assert raw.reply().error_code == 1008
        assert serving.handler.cancelled.wait()
    assert serving.server.statistics().expired == 1


def test_expired_in_the_queue_is_never_run(serve: Callable[..., Serving]) -> None:
    serving = serve(workers=1)
    raw = serving.raw()
    raw.call(NAME, body("hold"), 1)
    assert serving.handler.entered.wait(WAIT_S)
    raw.call(NAME, body("late"), 2, timeout_ms=30)
    assert raw.reply().error_code == 1008
    serving.handler.release.set()
    assert raw.reply().correlation_id == 1
    raw.call(NAME, body("next"), 3)
    assert raw.reply().correlation_id == 3
    assert serving.handler.calls == ["hold", "next"]


def test_absent_timeout_means_the_servers_own(world, serve: Callable[..., Serving]) -> None:
    raw = serve(call_timeout_max_s=0.05).raw()
    for timeout_ms in (0, -5, 100_000):
        raw.call(NAME, body("until cancelled"), 1, timeout_ms=timeout_ms)
        with world.takes(0.05):
            assert raw.reply().error_code == 1008


def test_closed_connection_cancels_its_calls(serving: Serving) -> None:
    raw = serving.raw()
    raw.call(NAME, body("until cancelled"))
    assert serving.handler.entered.wait(WAIT_S)
    raw.close()
    assert serving.handler.cancelled.wait(WAIT_S)
    wait_until(lambda: serving.server.statistics().connections == 0)


def test_silent_peer_that_promised_heartbeats_is_gone(serve: Callable[..., Serving]) -> None:
    serving = serve(client_timeout_s=0.3)
    raw = serving.raw()
    raw.call(NAME, body("until cancelled"), timeout_ms=60_000)
    assert serving.handler.entered.wait(WAIT_S)
    fields = {HELLO_FIELD: "version=1;client_timeout_ms=300"}
    raw.call(NAME, body("hello"), 2, user_fields=fields)
    raw.ping()
    assert serving.handler.cancelled.wait(WAIT_S)
    assert raw.closed()
    assert serving.server.statistics().timed_out == 1


def test_peer_that_copied_a_hello_may_be_silent(world, serve: Callable[..., Serving]) -> None:
    """A C++ server may send on the metadata that a client of ours sent to it."""
    serving = serve(client_timeout_s=0.1)
    raw = serving.raw()
    raw.call(NAME, body("hold"), 2**32 + 2, timeout_ms=0, user_fields={HELLO_FIELD: HELLO})
    assert serving.handler.entered.wait(WAIT_S)
    world.advance(4)
    serving.handler.release.set()
    assert raw.reply().error_code == 0
    assert serving.server.statistics().timed_out == 0


def test_stop_breaks_no_call_of_a_peer_that_copied_a_hello(serve: Callable[..., Serving]) -> None:
    serving = serve()
    raw = serving.raw()
    raw.call(NAME, body("until cancelled"), 1, user_fields={HELLO_FIELD: HELLO})
    assert serving.handler.entered.wait(WAIT_S)
    serving.server.stop(0.05)
    assert raw.reply().error_code == 4014  # a broken connection would have brpc call again


def test_foreign_peer_may_be_silent_during_a_call(world, serve: Callable[..., Serving]) -> None:
    serving = serve(client_timeout_s=0.1)
    raw = serving.raw()
    raw.call(NAME, body("hold"))
    assert serving.handler.entered.wait(WAIT_S)
    world.advance(4)
    serving.handler.release.set()
    assert raw.reply().error_code == 0
    assert serving.server.statistics().timed_out == 0


@pytest.mark.parametrize(
    ("settings", "first"),
    [
        ({"handshake_timeout_s": 7}, b""),
        ({"half_request_timeout_s": 7}, b"PRPC\0\0"),
        ({"idle_timeout_s": 7}, encode_request("Foo", "who", 1, b"[]", timeout_ms=9)),
    ],
)
def test_connections_have_their_time(
    world, serve: Callable[..., Serving], settings: dict[str, float], first: bytes
) -> None:
    serving = serve(**settings)
    raw = serving.raw()
    raw.send(first)
    with world.takes(7):
        assert raw.closed()
    assert serving.server.statistics().timed_out == 1


def test_an_idle_peer_of_ours_is_asked_before_it_is_closed(
    serve: Callable[..., Serving],
) -> None:
    serving = serve(idle_timeout_s=0.1)
    raw = serving.raw()
    raw.call(NAME, body("hello"), 1, user_fields={HELLO_FIELD: HELLO})
    told = [raw.next_reply() for _ in range(3)]
    assert [each.correlation_id for each in told] == [NOTICE_ID, 1, NOTICE_ID]
    assert told[2].user_fields == {GOAWAY_FIELD: "idle"}
    raw.call(NAME, body("was on its way"), 2)  # the client could not repeat it
    assert raw.reply().correlation_id == 2
    assert raw.closed()  # we stay all the same, and are idle again
    assert serving.server.statistics().timed_out == 1


def test_a_peer_that_does_not_hang_up_is_closed(world, serve: Callable[..., Serving]) -> None:
    raw = serve(idle_timeout_s=0.1).raw()
    raw.call(NAME, body("hello"), 1, user_fields={HELLO_FIELD: HELLO})
    assert [raw.next_reply().correlation_id for _ in range(3)] == [NOTICE_ID, 1, NOTICE_ID]
    with world.takes(2):
        assert raw.closed()


def test_peer_that_does_not_read_is_closed(serve: Callable[..., Serving]) -> None:
    serving = serve(stalled_write_timeout_s=0.2, unsent_pause_bytes=1 << 20)
    raw = serving.raw()
    raw.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 18)
    with contextlib.suppress(ConnectionError):  # it may be closed before all is sent
        for call_id in range(40):
            raw.call(NAME, body("x" * 500_000), call_id)
    wait_until(lambda: serving.server.statistics().timed_out == 1)


class Long:
    """Answers a few bytes with many."""

    def text(self) -> str:
        return "x" * 60_000


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize("inline", [False, True])
def test_a_peer_that_reads_late_finds_an_answer_to_every_call(inline: bool) -> None:
    """To close its connection would have brpc's clients repeat all that was executed."""
    server = RpcServer(
        "127.0.0.1:0", unsent_bytes_max=1 << 20, body_bytes_max=1 << 20, unsent_pause_bytes=1 << 20
    )
    server.add_object(Long(), inline=inline)
    with server, contextlib.closing(Raw(server.address)) as raw:
        raw.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 18)
        calls = 500
        raw.send(
            b"".join(
                encode_request("Long", "text", call_id, b"[]", timeout_ms=60_000, content_type=1)
                for call_id in range(1, calls + 1)
            )
        )
        wait_until(lambda: is_postponing(server))
        replies = {reply.correlation_id: reply for reply in (raw.reply() for _ in range(calls))}
        assert len(replies) == calls
        assert {reply.error_code for reply in replies.values()} == {0}


@pytest.mark.live
def test_connections_over_the_limit_are_refused(serve: Callable[..., Serving]) -> None:
    serving = serve(connections_max=2)
    kept = [serving.raw() for _ in range(2)]
    wait_until(lambda: serving.server.statistics().connections == 2)
    # the server may reset it before the client has read anything
    with contextlib.suppress(ConnectionResetError):
        assert serving.raw().closed()
    wait_until(lambda: serving.server.statistics().overflowed == 1)
    kept[0].call(NAME, body("ok"))
    assert kept[0].reply().error_code == 0


def test_connections_spread_evenly_over_the_loops(serve: Callable[..., Serving]) -> None:
    serving = serve(threads=2)
    for _ in range(100):
        serving.raw()
    wait_until(lambda: serving.server.statistics().connections == 100)
    first, second = serving.server.statistics().connections_per_loop
    assert abs(first - second) <= 2


class Later:
    """Keeps its replies for later."""

    def __init__(self) -> None:
        self.owed: list[Deferred] = []

    def ask(self, controller: ServerController) -> None:
        self.owed.append(controller.defer())


def test_deferred_replies_need_no_worker() -> None:
    later = Later()
    server = RpcServer("127.0.0.1:0", workers=1)
    server.add_object(later)
    from libevrpc import RpcClient, StatusCode

    with server, RpcClient(server.address) as client:
        futures = [client.future("Later.ask") for _ in range(50)]
        wait_until(lambda: len(later.owed) == 50)
        for deferred in later.owed[1:]:
            assert deferred.reply("now")
            assert not deferred.reply("again")
        assert later.owed[0].fail(RpcError(StatusCode.NOT_FOUND, "nothing"))
        assert {future.result(WAIT_S) for future in futures[1:]} == {"now"}
        error = futures[0].exception(WAIT_S)
        assert isinstance(error, RpcError)
        assert error.code is StatusCode.NOT_FOUND
        assert not later.owed[0].fail(error)


def test_blocking_inline_handler_is_named_and_may_not_call(
    caplog: pytest.LogCaptureFixture,
) -> None:
    from libevrpc import RpcClient

    class Slow:
        client: RpcClient

        def work(self) -> str:
            threading.Event().wait(0.02)
            try:
                self.client.call("Slow.work")
            except UsageError as exc:
                return str(exc)
            return "called"

    server = RpcServer("127.0.0.1:0")
    slow = Slow()
    server.add_object(slow, inline=True)
    with server, RpcClient(server.address) as client:
        slow.client = client
        assert "use .future" in client.call("Slow.work")
    assert "inline handler blocked its pool thread method=Slow.work" in caplog.text


def test_a_delayed_heartbeat_is_not_blamed_on_a_handler(serving, monkeypatch, caplog):
    made = internal_pb2.PingResponse
    monkeypatch.setattr(
        internal_pb2,
        "PingResponse",
        lambda **fields: threading.Event().wait(0.02) or made(**fields),
    )
    raw = serving.raw()
    for call_id in (1, 2):  # the warning would follow the first reply
        raw.call("evrpc.Internal.Ping", b"", call_id)
        assert raw.reply().error_code == 0
    assert "blocked its pool thread" not in caplog.text


def test_services_come_and_go_while_serving(serving: Serving) -> None:
    raw = serving.raw()
    server = serving.server
    raw.call("Bar.who", b"[]", content_type=1)
    assert raw.reply().error_code == 1001
    server.add_object(Foo(), name="Bar")
    raw.call("Bar.who", b"[]", content_type=1)
    assert raw.reply().error_code == 0
    server.remove_service("Bar")
    raw.call("Bar.who", b"[]", content_type=1)
    assert raw.reply().error_code == 1001
    with pytest.raises(UsageError, match="'Bar' is not served; services: echo.EchoService, Foo"):
        server.remove_service("Bar")
    with pytest.raises(UsageError, match="served already"):
        server.add_object(Foo())


@pytest.mark.live
def test_several_addresses_lead_to_one_server(tmp_path: Path) -> None:
    from libevrpc import RpcClient

    path = tmp_path / "s.sock"
    server = RpcServer(["127.0.0.1:0", "[::1]:0", f"unix://{path}"])
    server.add_object(Foo())
    with server:
        assert len(server.addresses) == 3
        for address in server.addresses:
            with RpcClient(address) as client:
                assert client.call("Foo.Sum", 1, 2) == 3
    assert not path.exists()


PATH_IN_USE = "another process or file is there, or a socket of this process"


@pytest.mark.live
def test_stale_socket_file_is_replaced_and_a_live_one_is_not(tmp_path: Path) -> None:
    path = tmp_path / "s.sock"
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(path))
    server = RpcServer(f"unix://{path}")
    with server, pytest.raises(ConfigError, match=PATH_IN_USE):
        RpcServer(f"unix://{path}").start()
    path.write_text("a file")
    with pytest.raises(ConfigError, match="choose another path"):
        RpcServer(f"unix://{path}").start()


@pytest.mark.live
def test_server_too_busy_to_accept_is_a_live_one(tmp_path: Path) -> None:
    path = tmp_path / "s.sock"
    with socket.socket(socket.AF_UNIX) as busy, contextlib.ExitStack() as stack:
        busy.bind(str(path))
        busy.listen(0)
        while True:  # until the queue of the socket is full
            waiting = stack.enter_context(socket.socket(socket.AF_UNIX))
            waiting.setblocking(False)
            if waiting.connect_ex(str(path)):
                break
        with pytest.raises(ConfigError, match=PATH_IN_USE):
            RpcServer(f"unix://{path}").start()
    assert path.exists()


@pytest.mark.live
def test_failed_start_leaves_no_socket_file(tmp_path: Path, serving: Serving) -> None:
    path = tmp_path / "s.sock"
    with pytest.raises(ConfigError, match="another process listens there"):
        RpcServer([f"unix://{path}", serving.address]).start()
    assert not path.exists()


@pytest.mark.live
@pytest.mark.parametrize(
    ("listen", "settings", "text"),
    [
        ("0.0.0.0:0", {}, "write security = none"),
        ("127.0.0.1:0", {"threads": 0}, "must be at least 1"),
        ("127.0.0.1:0", {"thread": 1}, "no such setting"),
        ("203.0.113.9:0", {"security": "none"}, "no interface of this machine"),
        ("no.such.name.invalid:0", {"security": "none"}, "cannot listen on"),
        ("127.0.0.1:0", {"registry": "list://127.0.0.1:1"}, "servers cannot be announced there"),
        ("0.0.0.0:0", {"security": "none", "registry": "center://127.0.0.1:1"}, "every interface"),
        ("127.0.0.1:0", {"registry": "center://192.0.2.1:1"}, "on another machine"),
    ],
)
def test_bad_settings_are_one_clear_line(
    listen: str, settings: dict[str, object], text: str
) -> None:
    with pytest.raises(ConfigError, match=text) as caught:
        RpcServer(listen, **settings).start()  # type: ignore[arg-type]
    assert "\n" not in str(caught.value)


@pytest.mark.live
def test_port_in_use_is_one_clear_line(serving: Serving) -> None:
    with pytest.raises(ConfigError, match="another process listens there"):
        RpcServer(serving.address).start()


def test_server_is_started_once(serving: Serving) -> None:
    with pytest.raises(UsageError, match="never started"):
        serving.server.start()
    idle = RpcServer()
    with pytest.raises(UsageError, match="no address before"):
        _ = idle.address
    idle.stop()
    with pytest.raises(UsageError, match="never started"):
        idle.start()


def test_handlers_are_checked_when_added() -> None:
    server = RpcServer()
    with pytest.raises(UsageError, match="needs the service's descriptor"):
        server.add_service(EchoHandler())
    with pytest.raises(UsageError, match="no handler.*Echo or echo"):
        server.add_service(object(), ECHO)
    with pytest.raises(UsageError, match="a handler takes"):
        server.add_service({"Echo": lambda: None}, ECHO)
    with pytest.raises(UsageError, match="a handler takes"):
        server.add_service({"Echo": lambda a, b, c: None}, ECHO)
    with pytest.raises(UsageError, match="no method 'Nope' to inline"):
        server.add_service(EchoHandler(), ECHO, inline=["Nope"])
    with pytest.raises(UsageError, match="has no methods of yours"):
        server.add_object(object())
    with pytest.raises(UsageError, match="needs a service name"):
        server.add_object(Foo(), name="")
