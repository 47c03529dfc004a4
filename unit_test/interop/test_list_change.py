"""The centers list changes by the procedure of docs/howto/change-centers.md, under load."""

import shutil
import threading
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType

import pytest

from libevrpc import RpcClient, RpcError, RpcServer
from unit_test.interop.clusters import CALM, Cluster, wait_until
from unit_test.interop.echo_process import Echo

pytestmark = pytest.mark.live


PAUSE_S = 0.01
"""Pause between two calls: short enough to notice any outage, yet it leaves the processor free."""
GONE_S = 1.0
"""How long a stopped center must have been silent; the documented procedure waits ten seconds."""


def echo_server(cluster: Cluster) -> RpcServer:
    """Return a server like `Cluster.server`'s that runs in this process; `with` starts it."""
    state_dir = str(cluster.folder / "server-state")
    server = RpcServer("127.0.0.1:0", registry=cluster.target(), state_dir=state_dir, threads=1)
    server.add_object(Echo())
    return server


class Load:
    """A client that calls all the time, from `with` to its end."""

    def __init__(self, cluster: Cluster) -> None:
        self._client = RpcClient(cluster.target(), state_dir=str(cluster.folder / "client"))
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.calls = 0
        self.failures: list[RpcError] = []

    def __enter__(self) -> Load:
        self._client.call("Echo.echo", "")  # from here on it has a map, whatever centers do
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stopping.set()
        self._thread.join()
        self._client.close()

    def _run(self) -> None:
        while not self._stopping.is_set():
            try:
                assert self._client.call("Echo.echo", str(self.calls)) == str(self.calls)
            except RpcError as exc:
                self.failures.append(exc)
            self.calls += 1
            self._stopping.wait(PAUSE_S)

    def servers(self) -> int:
        """How many servers the client knows."""
        return len(self._client.endpoints("Echo"))


def change(cluster: Cluster, generation: int, ids: list[int]) -> None:
    """Follow the written procedure, step by step."""
    leaving = [each for each in cluster.ids if each not in ids]
    staying = [each for each in cluster.ids if each in ids]
    for center in leaving:
        cluster.stop(center)
    wait_until(lambda: agreed(cluster, staying, leaving), what=f"step 2\n{cluster.logs()}")
    cluster.relist(generation, ids)
    for center in staying:
        cluster.stop(center)
        cluster.restart(center)
    for center in ids:
        if center not in staying:
            shutil.rmtree(cluster.folder / f"data-{center}", ignore_errors=True)
            cluster.restart(center)
    cluster.leader()


def agreed(cluster: Cluster, staying: list[int], leaving: list[int]) -> bool:
    """Check that the remaining centers share a leader and a map, and all others are silent."""
    seen = [status for each in staying if (status := cluster.status(each)) is not None]
    heads = {(each.leader, each.map_epoch, each.version) for each in seen}
    late = [view.last_heard_s for each in seen for view in each.centers if view.id in leaving]
    return (
        len(seen) == len(staying)
        and len(heads) == 1
        and seen[0].leader in staying
        and all(heard_s < 0 or heard_s >= GONE_S for heard_s in late)
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "steps",
    [
        [[1, 2, 4], [1, 2, 4, 5], [2, 4, 5]],
        [[1, 2, 3, 4, 5], [3, 4, 5]],
    ],
    ids=["replace_then_one_by_one", "grow_and_shrink"],
)
@pytest.mark.thinned
def test_calls_go_on_while_the_list_changes(tmp_path: Path, steps: list[list[int]]) -> None:
    with Cluster(tmp_path) as cluster, ExitStack() as servers:
        epoch = cluster.epoch(cluster.leader())
        one, two = (servers.enter_context(echo_server(cluster)).address for _ in range(2))
        cluster.await_servers(one, two)
        with Load(cluster) as load:
            for generation, ids in enumerate(steps, 2):
                change(cluster, generation, ids)
                after = cluster.epoch(cluster.leader())
                assert after > epoch, "a new list needs a new epoch"
                epoch = after
                cluster.await_servers(one, two)
            three = servers.enter_context(echo_server(cluster)).address
            cluster.await_servers(one, two, three)
            wait_until(lambda: load.servers() == 3, what="the client follows the new list")
            counted = load.calls
            wait_until(lambda: load.calls > counted + 100)
        assert not load.failures


@pytest.mark.slow
def test_a_center_that_comes_back_with_the_old_list_changes_nothing(tmp_path: Path) -> None:
    with Cluster(tmp_path, settings=CALM) as cluster, echo_server(cluster) as server:
        cluster.leader()
        cluster.await_servers(server.address)
        old = cluster.words(3)
        change(cluster, 2, [1, 2, 4])
        leader = cluster.leader()
        epoch = cluster.epoch(leader)
        left = cluster.run_python(*old, log="left")
        left.first_line()
        wait_until(lambda: "center 3 at 127.0.0.1, which is not in the list" in cluster.logs())
        wait_until(lambda: "another centers list, without this center: 1 " in left.log.read_text())
        status = cluster.status(3)
        assert status is not None
        assert "another centers list, without this center: 1 " in status.waiting
        assert cluster.leader() == leader
        assert cluster.epoch(leader) == epoch
        cluster.await_servers(server.address)


@pytest.mark.slow
def test_a_center_of_an_earlier_change_counts_for_nothing_when_its_list_comes_again(
    tmp_path: Path,
) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.leader()
        old = cluster.words(3)
        change(cluster, 2, [1, 2, 4])
        cluster.relist(3, [1, 2, 3])
        process = cluster.launch(3)
        assert process.wait() == 2, "its disk is from before both changes"
        assert "comes back, starts with an empty folder" in cluster.logs()
        cluster.stop(4)
        cluster.stop(2)
        cluster.restart(2)
        left = cluster.run_python(*old, log="left")
        left.first_line()
        wait_until(lambda: "center 3 at 127.0.0.1 has another centers list" in cluster.logs())
        status = cluster.status(2)
        assert status is not None
        assert not status.leader, "the list of the first generation is not that of the third"


@pytest.mark.slow
def test_a_list_that_was_edited_by_mistake_is_refused(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.leader()
        cluster.stop(3)
        cluster.relist(1, [1, 2, 3, 4])
        process = cluster.launch(3)
        assert process.wait() == 2
        assert "if the list was changed on purpose, list_generation = 2" in cluster.logs()
        assert cluster.leader() in (1, 2)


def test_one_center_grows_to_three(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as cluster, echo_server(cluster) as server:
        epoch = cluster.epoch(cluster.leader())
        cluster.await_servers(server.address)
        with Load(cluster) as load:
            cluster.relist(2, [1, 2, 3])
            cluster.stop(1)
            cluster.restart(1)
            cluster.launch(2, "--new-cluster").first_line()
            cluster.restart(3)
            assert cluster.epoch(cluster.leader()) > epoch
            cluster.stop(2)
            cluster.restart(2)  # without the option
            cluster.leader()
            cluster.await_servers(server.address)
        assert load.calls
        assert not load.failures
