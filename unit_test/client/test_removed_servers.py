"""Calls in flight to a server that the registry removes."""

import socket
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from libevrpc import RpcClient, RpcError
from libevrpc.protocols.events import Request
from libevrpc.protocols.prpc.codec import encode_reply
from libevrpc.protocols.prpc.extensions import PING_ID
from unit_test.support.channel import Fake
from unit_test.support.rpc import WAIT_S, Serving, wait_until

pytestmark = pytest.mark.virtual

SUM = ("Foo.Sum", 1, 2)


def started(client: RpcClient, way: str, pool: ThreadPoolExecutor, **more: Any) -> Future[Any]:
    """Begin a call in a thread that waits for it, or as a future of the client's."""
    if way == "future":
        return client.future(*SUM, timeout_s=WAIT_S, **more)
    return pool.submit(client.call, *SUM, timeout_s=WAIT_S, **more)


def calls(fake: Fake) -> int:
    return sum(each.service == "Foo" for each in fake.requests)


@pytest.mark.parametrize("way", ["call", "future"])
def test_idempotent_calls_leave_a_silent_server(
    fake: Callable[..., Fake], serving: Serving, tmp_path: Path, way: str
) -> None:
    asked: list[tuple[socket.socket, Request]] = []
    frozen = fake(lambda sock, request: asked.append((sock, request)))
    listed = tmp_path / "servers"
    listed.write_text(f"{frozen.address}\n")
    with (
        ThreadPoolExecutor(2) as pool,
        RpcClient(f"file://{listed}", state_dir=str(tmp_path)) as client,
    ):
        moves = started(client, way, pool, idempotent=True)
        wait_until(lambda: len(asked) == 1)
        stays = started(client, way, pool)
        wait_until(lambda: len(asked) == 2)
        listed.write_text(f"{serving.address}\n")
        assert moves.result(WAIT_S) == 3
        assert not stays.done()  # it may have been executed: only this server can tell
        sock, request = asked[1]
        sock.sendall(encode_reply(request.correlation_id, b"\x07"))
        assert stays.result(WAIT_S) == 7


def test_calls_stay_on_a_server_that_answers_heartbeats(
    fake: Callable[..., Fake], serving: Serving, tmp_path: Path
) -> None:
    """It may be stopping, and finishes what it has begun."""
    asked: list[tuple[socket.socket, Request]] = []
    pings: list[Request] = []

    def answer(sock: socket.socket, request: Request) -> None:
        if request.service == "Foo":
            asked.append((sock, request))
            return
        pings.append(request)
        sock.sendall(encode_reply(PING_ID, b""))

    busy = fake(answer)
    listed = tmp_path / "servers"
    listed.write_text(f"{busy.address}\n")
    with RpcClient(f"file://{listed}", state_dir=str(tmp_path)) as client:
        stays = client.future(*SUM, timeout_s=WAIT_S, idempotent=True)
        wait_until(lambda: asked)
        listed.write_text(f"{serving.address}\n")
        wait_until(lambda: len(pings) == 3)
        [(sock, request)] = asked
        sock.sendall(encode_reply(request.correlation_id, b"\x07"))
        assert stays.result(WAIT_S) == 7


def test_where_nothing_may_be_repeated_calls_wait_for_their_server(
    fake: Callable[..., Fake], serving: Serving, tmp_path: Path
) -> None:
    frozen = fake(lambda sock, request: None)
    listed = tmp_path / "servers"
    listed.write_text(f"{frozen.address}\n")
    with RpcClient(f"file://{listed}", state_dir=str(tmp_path), retries_max=0) as client:
        stays = client.future(*SUM, timeout_s=2.5, idempotent=True)
        wait_until(lambda: calls(frozen) == 1)
        listed.write_text(f"{serving.address}\n")
        with pytest.raises(RpcError, match="deadline reached"):
            stays.result(WAIT_S)
