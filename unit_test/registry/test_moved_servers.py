"""All servers move at a polled registry: clients follow as soon as calls fail."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from libevrpc import RpcClient, RpcError, RpcServer
from libevrpc.clock import monotonic_s
from unit_test.registry.http.fake_tinyrpc import FakeRegistry
from unit_test.support.rpc import WAIT_S, wait_until
from unit_test.support.zone import resolve_with

pytestmark = pytest.mark.live

Names = Callable[[list[RpcServer]], None]


class Where:
    def __init__(self, address: str) -> None:
        self._address = address

    def am_i(self) -> str:
        return self._address


def serving(address: str) -> RpcServer:
    server = RpcServer(address, threads=1)
    server.add_object(Where(address))
    server.start()
    return server


@contextmanager
def in_dns(folder: Path, port: str) -> Iterator[tuple[str, Names]]:
    zone: list[str] = []

    def name(servers: list[RpcServer]) -> None:
        zone[:] = [each.address.partition(":")[0] for each in servers]

    with pytest.MonkeyPatch.context() as patch:
        resolve_with(patch, lambda host, family: list(zone))
        yield f"dns://shop.test:{port}?every=3600", name


@contextmanager
def in_a_file(folder: Path, port: str) -> Iterator[tuple[str, Names]]:
    path = folder / "servers"

    def name(servers: list[RpcServer]) -> None:
        path.write_text("".join(f"{each.address}\n" for each in servers))

    yield f"file://{path}?every=3600", name


@contextmanager
def in_http(folder: Path, port: str) -> Iterator[tuple[str, Names]]:
    registry = FakeRegistry()

    def name(servers: list[RpcServer]) -> None:
        registry.servers = {f"tcp@{each.address}": monotonic_s() for each in servers}

    try:
        yield f"{registry.target}?every=3600", name
    finally:
        registry.close()


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("registry", [in_dns, in_a_file, in_http])
def test_calls_that_fail_at_every_server_cause_a_fetch(
    tmp_path: Path, registry: Callable[..., contextmanager[tuple[str, Names]]], count: int
) -> None:
    old = [serving("127.0.0.2:0")]
    port = old[0].address.partition(":")[2]
    old += [serving(f"127.0.0.{2 + number}:{port}") for number in range(1, count)]
    with registry(tmp_path, port) as (target, name):
        name(old)
        with RpcClient(target, state_dir=str(tmp_path / "state")) as client:
            assert client.call("Where.am_i")
            for each in old:
                each.stop(0.0)
            new = serving(f"127.0.0.9:{port}")
            name([new])

            moved_s = monotonic_s()

            def found() -> bool:
                assert monotonic_s() < moved_s + WAIT_S
                try:
                    return bool(client.call("Where.am_i", timeout_s=1.0) == new.address)
                except RpcError:
                    return False

            wait_until(found)
        new.stop(0.0)
