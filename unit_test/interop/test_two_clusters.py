"""A target that names centers of two clusters is logged as such by servers and clients."""

import contextlib
import logging
from pathlib import Path

import pytest

from libevrpc import RpcClient, RpcError, RpcServer
from unit_test.interop.clusters import Cluster, wait_until

pytestmark = [pytest.mark.live, pytest.mark.slow]

TEXT = "names centers of two clusters"


class Shop:
    def hello(self) -> str:
        return "hi"


@pytest.mark.parametrize("clusters", [1, 2])
def test_a_target_of_two_clusters_is_named_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, clusters: int
) -> None:
    caplog.set_level(logging.WARNING, "libevrpc")
    folders = [tmp_path / "one", tmp_path / "other"]
    for folder in folders:
        folder.mkdir()
    with Cluster(folders[0], 1) as one, Cluster(folders[1], 1) as other:
        addresses = [each.address(each.leader()) for each in (one, other)]
        # a name that the list does not have is not yet another cluster
        alias = addresses[0].replace("127.0.0.1", "localhost")
        target = f"center://{addresses[0]},{addresses[1] if clusters == 2 else alias}"

        def logged() -> int:
            return sum(TEXT in record.getMessage() for record in caplog.records)

        server = RpcServer("127.0.0.1:0", registry=target, state_dir=str(tmp_path), drain_s=0.1)
        server.add_object(Shop())
        server.start()
        try:
            wait_until(lambda: any(one.servers_at(1) + other.servers_at(1)))
            if clusters == 2:
                wait_until(lambda: logged() == 1, what="the server's line")
            with RpcClient(target, state_dir=str(tmp_path)) as client:
                with contextlib.suppress(
                    RpcError if clusters == 2 else ()
                ):  # it may meet the other
                    assert client.call("Shop.hello") == "hi"
                if clusters == 2:
                    wait_until(lambda: logged() == 2, what="the client's line")
        finally:
            server.stop()
        assert logged() == (2 if clusters == 2 else 0)


@pytest.mark.parametrize("role", ["server", "client"])
def test_a_cluster_that_starts_later_is_named_too(tmp_path, caplog, role) -> None:
    folders = [tmp_path / "one", tmp_path / "other"]
    for folder in folders:
        folder.mkdir()
    with Cluster(folders[0], 1) as one, Cluster(folders[1], 1) as other:
        target = f"center://{one.address(one.leader())},{other.address(1)}"
        other.stop(1)
        registry = target if role == "server" else one.target()
        with RpcServer("127.0.0.1:0", registry=registry, state_dir=str(tmp_path)) as server:
            server.add_object(Shop())
            wait_until(lambda: one.servers_at(1))
            with RpcClient(target if role == "client" else one.target(), timeout_s=20.0) as client:
                assert client.call("Shop.hello") == "hi"
                assert TEXT not in caplog.text
                other.restart(1)
                wait_until(lambda: TEXT in caplog.text, 40.0)
