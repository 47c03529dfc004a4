"""The last server that stops restores what servers have changed in the process."""

import asyncio
import logging
import os
import socket
import sys

import pytest

from libevrpc import ConfigError, RpcServer

pytestmark = pytest.mark.live

UNCHANGED = (0.005, False)
CHANGED = (0.0005, True)


class Work:
    async def do(self):
        return 1


def interval_and_filter():
    return sys.getswitchinterval(), bool(logging.getLogger("asyncio").filters)


def new_server(address="127.0.0.1:0", **arguments):
    server = RpcServer(address, threads=1, **arguments)
    server.add_object(Work())
    return server


@pytest.fixture(autouse=True)
def _default_interval():
    assert interval_and_filter() == UNCHANGED
    yield
    sys.setswitchinterval(0.005)


def test_the_last_server_restores_the_process():
    with new_server() as first, new_server():
        first.stop()
        first.stop()
        assert interval_and_filter() == CHANGED
    assert interval_and_filter() == UNCHANGED


def test_an_async_service_may_be_added_after_the_start():
    with RpcServer("127.0.0.1:0") as server:
        server.add_object(Work())
        assert interval_and_filter() == CHANGED
    assert interval_and_filter() == UNCHANGED


def test_the_programs_interval_stays():
    with new_server():
        sys.setswitchinterval(0.002)
    with new_server():
        assert sys.getswitchinterval() == 0.002
    assert sys.getswitchinterval() == 0.002


@pytest.mark.parametrize("on_start", [None, Work().do], ids=["plain", "with a hook"])
def test_a_failed_start_changes_nothing(on_start):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        server = new_server(f"127.0.0.1:{taken.getsockname()[1]}", on_start=on_start)
        with pytest.raises(ConfigError, match="in use"):
            asyncio.run(server.__aenter__())
    assert interval_and_filter() == UNCHANGED


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_is_restored():
    with new_server():
        pid = os.fork()
        if not pid:
            os._exit(interval_and_filter() != UNCHANGED)
        assert os.waitpid(pid, 0) == (pid, 0)
        assert interval_and_filter() == CHANGED
