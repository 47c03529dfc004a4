"""A server's threads sleep while its handlers only wait."""

import threading
from contextlib import ExitStack

import pytest

from libevrpc import RpcClient, RpcServer

pytestmark = pytest.mark.virtual

SPAN_S = 4.0
WAKEUPS_MAX = 2
"""Heartbeats and the timers of the connection go on."""


class Waits:
    def __init__(self):
        self.go_on = threading.Event()

    def block(self):
        return self.go_on.wait()

    def messages(self, size, count):
        yield b"first"
        self.go_on.wait()
        for _ in range(count):
            yield bytes(size)


@pytest.fixture
def waits():
    service = Waits()
    server = RpcServer("127.0.0.1:0", threads=1, workers=2)
    server.add_object(service)
    with ExitStack() as stack:
        service.server = stack.enter_context(server)
        service.client = stack.enter_context(RpcClient(server.address, timeout_s=60))
        stack.callback(service.go_on.set)
        yield service


def count_wakeups(world):
    world.advance(3.0)
    by_thread = world.wakeups_within(SPAN_S)
    servers = ("libevrpc-loop-", "libevrpc-work-", "libevrpc-dispatch")
    return sum(count for name, count in by_thread.items() if name.startswith(servers))


@pytest.mark.parametrize(("calls", "queued"), [(1, 0), (2, 0), (3, 1), (6, 4)])
def test_nothing_polls_while_handlers_block(world, waits, calls, queued):
    futures = [waits.client.future("Waits.block") for _ in range(calls)]
    assert count_wakeups(world) <= WAKEUPS_MAX
    assert waits.server.statistics().waiting == queued
    waits.go_on.set()
    with world.takes(0.0):
        assert all(each.result() for each in futures)


def test_nothing_polls_while_a_stream_is_idle(world, waits):
    responses = iter(waits.client.stream("Waits.messages", 1, 1))
    assert next(responses) == b"first"
    assert count_wakeups(world) <= WAKEUPS_MAX
    waits.go_on.set()
    assert list(responses) == [bytes(1)]
