"""Data that the released commits stored still opens; `write_stored.py` wrote it."""

import contextlib
import fcntl
import json
import queue
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

import pytest

from center import record_format
from center.embed import CenterNode
from center.store import Store
from libevrpc import HttpRegistry, RpcClient, RpcServer, testing
from libevrpc.cli.keys.roster import read_roster
from libevrpc.cli.main import main
from libevrpc.config.kinds import KINDS
from libevrpc.config.loading import load_settings
from libevrpc.gen import internal_pb2
from unit_test.interop.compat.write_stored import (
    CENTERS,
    CENTERS_TARGET,
    HOSTS,
    REGISTRY,
    REGISTRY_TARGET,
    SERVER,
    Foo,
    Reports,
    call_through_lars,
    other_cluster,
    steered_server,
    write_keys,
)
from unit_test.registry.fake_center import FakeCenter
from unit_test.support.rpc import WAIT_S, wait_until

pytestmark = pytest.mark.live

HERE = Path(__file__).resolve().parent
FOLDERS = ["stored", "stored_e0184ad", "stored_34c4a97c", "stored_93a85fa3", "stored_29d18b33"]
"""The oldest first. Each later release stores more kinds of files."""


@pytest.fixture(params=FOLDERS)
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """Give a copy of what is stored, while its addresses belong to this test alone."""
    shutil.copytree(HERE / request.param, tmp_path, dirs_exist_ok=True)
    with Path(tempfile.gettempdir(), "libevrpc-test-stored.lock").open("w") as turn:
        fcntl.flock(turn, fcntl.LOCK_EX)  # other checkouts have the same addresses
        yield tmp_path


@pytest.fixture
def server(stored: Path) -> Iterator[RpcServer]:
    """Give the server that everything stored names; it is announced nowhere."""
    with RpcServer(SERVER) as server:
        server.add_object(Foo())
        yield server


def assert_found(client: RpcClient) -> None:
    """Look at the one server that the client knows."""
    (found,) = client.endpoints("Foo")
    assert (found.address, found.weight, found.limit) == (SERVER, 2.0, 8)
    assert set(found.tags) == {"blue", "eu"}


def test_centers_go_on_with_the_map_that_they_recorded(stored: Path, server: RpcServer) -> None:
    before = json.loads((stored / "status.json").read_text())
    with contextlib.ExitStack() as stack:
        nodes = [
            CenterNode(
                id,
                stored / "centers_list",
                data_dir=str(stored / f"center-{id}"),
                in_process=True,
                expiry_s=600.0,  # the server does not report
                suspect_max_s=1200.0,
            )
            for id in (1, 2)
        ]
        for node in nodes:
            stack.enter_context(node)
        wait_until(lambda: nodes[0].status().map_epoch > before["epoch"])
        status = nodes[0].status()
        assert status.cluster_id == before["cluster_id"]
        assert status.epoch > before["epoch"]
        assert status.version > before["version"]
        (kept,) = status.servers
        assert (kept.address, list(kept.services)) == (SERVER, ["Foo"])
        with RpcClient(CENTERS_TARGET, state_dir=str(stored / "new")) as client:
            assert client.call("Foo.add", 1, 2, timeout_s=WAIT_S) == 3
            assert_found(client)


@pytest.mark.parametrize("folder", FOLDERS[3:])
def test_a_record_with_patches_opens(folder: str, tmp_path: Path) -> None:
    shutil.copy(HERE / folder / "patched" / "record", tmp_path)
    with Store(tmp_path, 1) as store:
        record = store.load().record
    assert (record.accepted_epoch, record.stamp, record.committed) == (2, (1, 4), True)
    part = record.map.state().part("Foo")
    servers = [(each.address, each.weight, each.tags) for each in part.servers]
    assert servers == [("127.64.95.3:1", 2.0, ("blue",)), ("127.64.95.2:1", 1.0, ())]
    assert list(part.tables[0].owners[::2]) == [0, 1, 0, 0]


@pytest.mark.parametrize("stored", ["stored_ring"], indirect=True)
def test_a_leader_takes_over_the_slots_that_a_ring_assigned(stored: Path) -> None:
    """A center of 0.5.0 with `assignment = ring` wrote this record of three equal servers."""

    def owners() -> bytes:
        _, record = record_format.decode((stored / "record").read_bytes())
        return record.map.state().tables["Foo"].owners[::2]

    before = owners()
    assert Counter(before) == {0: 165, 1: 188, 2: 159}
    (listed := stored / "centers_list").write_text(f"1 {HOSTS[0]} 8898 8899\n")
    with contextlib.ExitStack() as stack:
        stack.enter_context(CenterNode(1, listed, data_dir=str(stored), in_process=True))
        for port in (9995, 9996, 9997):
            server = RpcServer(f"{HOSTS[0]}:{port}", registry=CENTERS_TARGET, state_dir=str(stored))
            server.add_object(Foo())
            stack.enter_context(server)
        wait_until(lambda: sorted(Counter(owners()).values()) == [170, 171, 171])
        moved_from = [old for old, new in zip(before, owners(), strict=True) if old != new]
    assert moved_from in ([1] * 17, [1] * 18)


@pytest.mark.parametrize("target", [CENTERS_TARGET, REGISTRY_TARGET], ids=["map", "list"])
def test_a_client_calls_servers_that_it_remembers(
    target: str, stored: Path, server: RpcServer
) -> None:
    with RpcClient(target, state_dir=str(stored / "state"), timeout_s=WAIT_S) as client:
        assert client.call("Foo.add", 1, 2) == 3
        assert_found(client)


@pytest.mark.parametrize("stored", FOLDERS[3:], indirect=True)
def test_a_client_leaves_its_stored_map_for_another_cluster(
    stored: Path, server: RpcServer
) -> None:
    """These releases also stored files `rounds-*`, which nothing reads."""
    state = str(stored / "state")
    with (
        other_cluster(stored),
        RpcServer("127.0.0.1:0", registry=CENTERS_TARGET, state_dir=str(stored / "new")) as new,
    ):
        new.add_object(Foo())
        with RpcClient(CENTERS_TARGET, state_dir=state, pull_min_s=600, pull_max_s=600) as client:
            assert client.call("Foo.add", 1, 2, timeout_s=WAIT_S) == 3
            assert [each.address for each in client.endpoints("Foo")] == [new.address]


def test_a_server_reports_to_a_center_that_it_remembers(stored: Path) -> None:
    """The center in the server's target is gone."""
    told: queue.SimpleQueue[tuple[str, object]] = queue.SimpleQueue()
    with (
        RpcServer(CENTERS[1]) as center,
        RpcServer(SERVER, registry=CENTERS_TARGET, state_dir=str(stored / "state")) as server,
    ):
        center.add_service(FakeCenter(told))
        server.add_object(Foo())
        while told.get(timeout=WAIT_S)[0] != "report":
            pass


def test_an_http_registry_lists_the_servers_that_it_kept(stored: Path, server: RpcServer) -> None:
    with (
        RpcServer(REGISTRY, wires=["http"]) as pages,
        HttpRegistry(pages, state_file=stored / "registry.state") as registry,
        RpcClient(REGISTRY_TARGET, state_dir=str(stored / "new"), timeout_s=WAIT_S) as client,
    ):
        assert registry.addresses == [f"tcp@{SERVER}"]
        assert client.call("Foo.add", 1, 2) == 3
        assert_found(client)


@pytest.mark.parametrize("stored", FOLDERS[2:], indirect=True)
def test_a_server_keeps_its_steering(stored: Path) -> None:
    token = str(stored / "ops.token")
    assert main(["keygen", "token", token, "--name", "ops"]) == 0
    with (
        RpcServer(REGISTRY, wires=["http"]) as pages,
        HttpRegistry(pages),
        steered_server(stored, token_file=token, admins="ops"),
        RpcClient(SERVER, token_file=token, timeout_s=WAIT_S) as client,
    ):
        internal = client.stub(internal_pb2.DESCRIPTOR.services_by_name["Internal"])
        state = internal.Steer(internal_pb2.SteerRequest())  # no command: it only reads
    assert (state.drained, state.weight, state.share_percent) == (True, 3.0, 25.0)


@pytest.mark.parametrize("folder", FOLDERS[1:])
def test_lars_goes_on_with_its_database(
    folder: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    database = str(shutil.copy(HERE / folder / "lars.db", tmp_path))

    def shown(line: str, *columns: str) -> list[object]:
        assert main(["routes", *line.split(), "--json", "--database", database]) == 0
        (rows,) = json.loads(capsys.readouterr().out).values()
        return [row[column] for column in columns for row in rows]

    assert shown("list", "host", "mod_name", "cmd_name") == [SERVER, "Foo", "add"]
    assert shown("history --calls", "host", "successes") == [SERVER, 1]
    call_through_lars(database)
    assert shown("status", "host", "successes") == [SERVER, 2]
    shown("delete 1.2 --all --author bob")
    assert shown("history", "author") == ["ann", "ann", "ann", "bob"]


@pytest.mark.parametrize("folder", FOLDERS[4:])
def test_a_saved_description_finds_no_change(
    folder: str, capsys: pytest.CaptureFixture[str]
) -> None:
    saved = str(HERE / folder / "description.json")
    with testing.serve(Reports()) as served:
        assert main(["breaking", served.address, "--against", saved, "--json"]) == 0
    assert '"services": ["Reports"], "findings": []' in capsys.readouterr().out


@pytest.mark.parametrize("folder", [*FOLDERS[4:], "stored_e5bba454"])
def test_keygen_goes_on_with_its_roster_and_rules(folder: str, tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    write_keys(keys)  # The sample has no keys and certificates, so these stand in for them.
    shutil.copytree(HERE / folder / "keys", keys, dirs_exist_ok=True)
    assert main(["keygen", "identity", str(keys / "bar"), "--serves", "Bar"]) == 0
    assert main(["keygen", "identity", str(keys / "ann"), "--admin"]) == 0
    assert main(["keygen", "cluster", str(keys), "--renew"]) == 0
    assert main(["keygen", "upgrade", str(keys)]) == 0
    for name, section in (("center-1", "center"), ("foo", "server"), ("shop", "client")):
        settings = load_settings(KINDS[section], config=keys / name / "libevrpc.ini")
        assert asdict(settings)["tls_key_file"] == f"/etc/libevrpc/{name}/tls.key"
    roster = read_roster(keys / "authority" / "roster.json")
    assert list(roster.current) == ["center-1", "center-2", "ops", "shop", "foo", "bar", "ann"]
    assert (roster.install_dir, roster.current["foo"].hosts) == ("/etc/libevrpc", ["foo.test"])
    center, server = (next(keys.glob(f"{each}/*.ini")).read_text() for each in ("center-2", "foo"))
    assert "Foo=foo, Bar=bar" in center
    assert "ops, ann" in server
