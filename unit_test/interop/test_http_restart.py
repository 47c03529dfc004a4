"""Servers that are restarted one after the other while clients call them over HTTP."""

import http.client
import itertools
import json
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest
from launch.process import Process

from unit_test.support.net import free_ports
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = [pytest.mark.live, pytest.mark.slow]
CALLERS = 8
SERVER = """
import sys, threading
from libevrpc import RpcServer
class Work:
    def do(self, number: int) -> int:
        threading.Event().wait(number % 5 / 100)
        return number
server = RpcServer(sys.argv[1], threads=1)
server.add_object(Work())
server.run(started=lambda: print("listening on", server.address, flush=True))
"""


class Caller:
    """Calls as brpc's HTTP clients do: over kept connections, and again if one ended unanswered."""

    def __init__(self, ports: list[int]) -> None:
        self._ports = itertools.cycle(ports)
        self._connections = {port: http.client.HTTPConnection("127.0.0.1", port) for port in ports}
        self.answered = 0
        self.lost: list[object] = []

    def call(self) -> None:
        """Have one call answered by any server."""
        body = json.dumps([self.answered])
        for port in itertools.islice(self._ports, 6):
            connection = self._connections[port]
            try:
                connection.request("POST", "/Work/do", body, {"Content-Type": "application/json"})
                answer = connection.getresponse()
            except ConnectionError, http.client.RemoteDisconnected:
                connection.close()
                continue
            told = answer.status, answer.read()
            if told != (200, str(self.answered).encode()):
                self.lost.append(told)
            self.answered += 1
            return
        self.lost.append("no server")

    def close(self) -> None:
        for each in self._connections.values():
            each.close()


def started(stack: ExitStack, port: int, folder: Path) -> Process:
    command = [sys.executable, "-c", SERVER, f"127.0.0.1:{port}"]
    process = Process(command, folder / f"server-{port}.log").start()
    stack.callback(process.kill)
    assert process.first_line().startswith("listening on")
    return process


def test_a_rolling_restart_loses_no_call_over_http(tmp_path: Path) -> None:
    with ExitStack() as stack:
        ports = free_ports(3)
        servers = [started(stack, port, tmp_path) for port in ports]
        callers = [Caller(ports) for _ in range(CALLERS)]
        ended = threading.Event()

        def load(caller: Caller) -> None:
            while not ended.is_set():
                caller.call()
            caller.close()

        def more_calls() -> None:
            before = sum(each.answered for each in callers)
            wait_until(lambda: sum(each.answered for each in callers) > before + 200)

        threads = [threading.Thread(target=load, args=(each,)) for each in callers]
        for thread in threads:
            thread.start()
        stack.callback(ended.set)
        for port, server in zip(ports, servers, strict=True):
            more_calls()
            server.ask_to_end()
            assert server.wait(WAIT_S) == 0
            started(stack, port, tmp_path)
        more_calls()
        ended.set()
        for thread in threads:
            thread.join(WAIT_S)
        assert [each.lost for each in callers] == [[]] * CALLERS
