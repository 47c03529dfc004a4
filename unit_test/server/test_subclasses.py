"""The parts of a server call the public methods that a program's subclass overrides."""

import asyncio

import pytest

import libevrpc.grpc
from libevrpc import RpcServer

pytestmark = pytest.mark.live


class Recording(RpcServer):
    def __init__(self, **arguments):
        self.called = []
        super().__init__("127.0.0.1:0", **arguments)
        self.parts = self.services = self.state = "the subclass may use these names"

    def start(self):
        self.called.append("start")
        super().start()

    def stop(self, drain_s=None):
        self.called.append("stop")
        super().stop(drain_s)

    def statistics(self):
        self.called.append("statistics")
        return super().statistics()


def test_run_and_steering_call_the_overrides():
    server = Recording()
    server.run(started=lambda: (server.resume(), RpcServer.stop(server)))
    assert server.called == ["start", "statistics", "stop"]


def test_run_async_calls_the_overrides():
    async def run_until_cancelled():
        asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
        await server.run_async()

    server = Recording()
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(run_until_cancelled())
    assert server.called == ["start", "stop"]


def test_a_program_may_note_its_address_on_a_server_of_grpcios_api():
    server = libevrpc.grpc.server()
    server.host = "127.0.0.1"
    server.port = server.add_insecure_port(f"{server.host}:0")
    server.start()
    assert server.stop(None).is_set()


def test_a_failed_start_calls_the_override_of_stop():
    server = Recording(on_start=lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        server.start()
    assert server.called == ["start", "stop"]
