"""A restarted server gets its port back at once."""

import socket

import pytest

from libevrpc import RpcServer
from unit_test.support.net import free_port
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live


def test_a_server_listens_on_a_port_with_a_connection_in_time_wait() -> None:
    port = free_port()
    with (
        socket.create_server(("127.0.0.1", port)) as earlier,
        socket.create_connection(("127.0.0.1", port), WAIT_S) as client,
    ):
        earlier.accept()[0].close()  # the end that closes first stays in TIME_WAIT
        assert client.recv(1) == b""
    with RpcServer(f"127.0.0.1:{port}") as server:
        assert server.address == f"127.0.0.1:{port}"
