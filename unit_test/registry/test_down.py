"""A registry that is down, as a caller with a short deadline sees it."""

import re
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from libevrpc import RpcClient, RpcError, StatusCode
from unit_test.support.net import dead_address
from unit_test.support.rpc import wait_until

pytestmark = pytest.mark.live

TARGETS = ["zk://{}", "etcd://{}", "consul://{}", "http://{}/_tinyrpc_/registry", "center://{}"]


def error_text(client: RpcClient) -> str:
    """Return the error text of a call with a deadline of 0.1 s."""
    with pytest.raises(RpcError) as failed:
        client.call("Foo.Sum", timeout_s=0.1)
    assert failed.value.code is StatusCode.UNAVAILABLE
    return failed.value.text


@pytest.fixture
def silent() -> Iterator[str]:
    """Give an address that accepts connections and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield f"127.0.0.1:{listening.getsockname()[1]}"


@pytest.mark.parametrize("target", TARGETS)
def test_a_refused_connection_is_reported(target: str, tmp_path: Path) -> None:
    address = dead_address()
    with RpcClient(target.format(address), state_dir=str(tmp_path)) as client:
        wait_until(lambda: "Connection refused" in error_text(client))
        text = error_text(client)
        assert address in text
        assert "service Foo" in text


@pytest.mark.slow
@pytest.mark.parametrize("target", TARGETS)
def test_a_silent_registry_is_reported(target: str, tmp_path: Path, silent: str) -> None:
    with RpcClient(target.format(silent), state_dir=str(tmp_path)) as client:
        text = error_text(client)
    assert silent in text
    assert re.search(r"no answer yet|has not answered within [0-9.]+ s", text)
    assert "service Foo" in text
