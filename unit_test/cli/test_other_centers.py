"""Which further centers `libevrpc status` asks after the first one."""

from typing import Any

import pytest

from libevrpc import RpcServer, service_base
from libevrpc.gen import center_pb2

pytestmark = pytest.mark.live

Base: Any = service_base(center_pb2.DESCRIPTOR.services_by_name["Center"])


class CountingCenter(Base):
    def __init__(self) -> None:
        self.reply = center_pb2.StatusResponse(id=1, state="LOOKING")
        self.requests = 0

    def status(self, request: Any) -> center_pb2.StatusResponse:
        self.requests += 1
        return self.reply


@pytest.mark.parametrize(("problem", "requests"), [("", 2), ("has another list", 1)])
def test_a_center_that_does_not_count_is_not_asked(run: Any, problem: str, requests: int) -> None:
    center = CountingCenter()
    with RpcServer("127.0.0.1:0") as server:
        server.add_service(center)
        center.reply.centers.add(id=2, state="LOOKING", address=server.address, trouble=problem)
        run("status", server.address, "--check")
    assert center.requests == requests
