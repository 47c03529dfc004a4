"""Error texts of registries stay one line of plain text in the log."""

from pathlib import Path
from typing import Any, NoReturn

import pytest

from libevrpc import RpcServer
from libevrpc.errors import RpcError, StatusCode
from libevrpc.gen import center_pb2
from libevrpc.protocols.http.messages import HttpReply
from libevrpc.registry.session import RegistryError
from libevrpc.registry.watcher import SessionResolver
from libevrpc.server.services.services import service_base
from unit_test.support.rpc import wait_until

pytestmark = pytest.mark.live

TEXT = "closed\n\x1b[31mfor repairs"
Base: Any = service_base(center_pb2.DESCRIPTOR.services_by_name["Center"])


class ClosedCenter(Base):
    def places(self, request: Any) -> NoReturn:
        raise RpcError(StatusCode.INTERNAL, TEXT)


def assert_escaped(caplog: pytest.LogCaptureFixture) -> None:
    wait_until(lambda: "for repairs" in caplog.text)
    assert all(each.getMessage().isprintable() for each in caplog.records)


def test_a_client_escapes_them(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def refuse() -> NoReturn:
        raise RegistryError(TEXT)

    resolver = SessionResolver("r", "x.Y", refuse, tmp_path)
    resolver.start(lambda endpoints: None)
    try:
        assert_escaped(caplog)
    finally:
        resolver.close()


@pytest.mark.parametrize("scheme", ["center", "etcd"])
def test_a_server_escapes_them(scheme: str, caplog: pytest.LogCaptureFixture) -> None:
    refusal = HttpReply.json(503, {"message": TEXT})
    with RpcServer("127.0.0.1:0", wires=["http"]) as registry:
        registry.add_service(ClosedCenter())
        registry.pages.add("/v3/lease/grant", {"POST": lambda request: refusal})
        with RpcServer("127.0.0.1:0", registry=f"{scheme}://{registry.address}"):
            assert_escaped(caplog)
