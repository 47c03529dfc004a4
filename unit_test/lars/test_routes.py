"""The route service, its sources, and `libevrpc routes`."""

import json
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
from launch.centers import CenterCluster

from libevrpc import ConfigError, RpcError, RpcServer
from libevrpc.cli.main import main
from libevrpc.lars import TcpServer
from libevrpc.protocols.lars import codec
from unit_test.support.net import dead_address
from unit_test.support.rpc import wait_until

pytestmark = pytest.mark.live
INSERT = "INSERT INTO RouteData (modid, cmdid, serverip, serverport) VALUES "
LOCAL = 0x7F000001
SQL = "x'); DROP TABLE RouteData; -- \\ %s :m \u00e4\U0001f600"


@pytest.mark.slow
def test_creation_and_deletion_are_pushed_to_all_subscribers(each_site):
    service = each_site.routes(threads=2, reload_s=3600)
    other, *peers = (each_site.connect(service) for _ in range(4))
    assert [other.ask(2, 2), *(each.ask(1, 1) for each in peers)] == [[]] * 4
    for add, delete, ports in (([1, 2], [], [1, 2]), ([3], [1], [2, 3]), ([], [2, 3], [])):
        each_site.change(add, delete)
        assert [each.next_ports() for each in peers] == [ports] * 3
    assert other.ask(2, 2) == []


@pytest.mark.slow
@pytest.mark.parametrize(("version", "reload_s"), [(77, 3600), (0, 0.05)])
def test_edits_by_hand_with_an_unchanged_version(site, version, reload_s, monkeypatch):
    monkeypatch.setattr("libevrpc.lars.routes.VERSION_STEP_S", 3.0)  # a busy machine's second
    peer = site.connect(site.routes(reload_s=reload_s))
    peer.ask(1, 1)
    for port in (1, 2):
        site.sql(f"{INSERT} (1, 1, {LOCAL}, {port})")
        site.sql(f"UPDATE RouteVersion SET version = {version}")
        assert peer.next_ports()[-1] == port


def test_the_first_load_is_not_pushed_to_agents_that_have_it(site, monkeypatch):
    post = TcpServer.post
    monkeypatch.setattr(TcpServer, "post", lambda *given: Event().wait(0.2) or post(*given))
    peer = site.connect(site.routes(reload_s=3600))
    assert peer.ask(1, 1) == []
    site.change([1])
    assert peer.next_ports() == [1]


@pytest.mark.slow
def test_absurd_rows_are_counted_once_and_never_served(each_site, caplog, capsys):
    rows = [f"1, 1, {LOCAL}, 0", f"1, 1, {LOCAL}, 65537", "1, 1, 0, 1", f"1, 1, {2**32 - 1}, 1"]
    rows += [f"{2**31}, 1, {LOCAL}, 1"]
    if "://" not in each_site.location:
        for value in (
            "-1",
            "1.5",
            "'1,2'",
            "x'ff'",
            "CAST(x'ff' AS TEXT)",
            "1e300",
            "'1; DROP TABLE x'",
        ):
            rows += [f"1, 1, {LOCAL}, {value}", f"1, 1, {value}, 1", f"{value}, 1, {LOCAL}, 1"]
    each_site.sql(INSERT + ", ".join(f"({each})" for each in [*rows, *[f"1, 1, {LOCAL}, 80"] * 2]))
    service = each_site.routes(reload_s=0.01)
    wait_until(lambda: service.statistics()["reloads"] > 2)
    assert each_site.connect(service).ask(1, 1) == [80]
    assert (service.statistics()["bad_row"], len(caplog.records)) == (len(rows), 1)
    assert main(["routes", "list", "--database", each_site.location]) == 0
    assert capsys.readouterr().out.count("not served") == len(rows)


def test_limits(each_site):
    each_site.sql(INSERT + ", ".join(f"(1, 1, {LOCAL}, {port})" for port in range(1, 2100)))
    peer = each_site.connect(each_site.routes(subscriptions_max=1))
    assert peer.ask(1, 1) == peer.ask(1, 1) == list(range(1, codec.HOSTS_MAX + 1))
    with pytest.raises(ConnectionError):
        peer.ask(1, 2)
    with pytest.raises(RpcError, match="RESOURCE_EXHAUSTED"):
        each_site.change([5000])


def test_a_dropped_table_is_not_an_empty_one(site):
    site.change([1])
    service = site.routes(reload_s=0.01)
    site.sql("DROP TABLE RouteData")
    assert main(["routes", "list", "--database", site.location]) == 3
    wait_until(lambda: service.statistics()["database_errors"] > 2)
    assert site.connect(service).ask(1, 1) == [1]


class Plain:
    def one(self):
        return 1


def join_and_leave(site, registry, modid):
    site.change([1], module=(modid, 1))
    service = site.routes(registry=registry)
    peer = site.connect(service)
    assert peer.ask(modid, 1) == [1]
    server = RpcServer("localhost:0", registry=registry, tags=["lars=x", f"lars={modid}.1"])
    server.add_object(Plain())
    with server:
        assert peer.next_ports() == [1, int(server.address.rpartition(":")[2])]
    assert peer.next_ports() == [1]
    assert service.statistics()["bad_tag"]


@pytest.mark.slow
def test_servers_join_through_centers(site, tmp_path):
    with CenterCluster(tmp_path, 1) as cluster:
        join_and_leave(site, cluster.target(), 1)


@pytest.mark.slow
def test_servers_join_through_zookeeper(site, zookeeper):
    join_and_leave(site, f"zk://{zookeeper.hosts()}?root=/lars", 2)


def test_servers_join_through_etcd_with_many_keys(site, etcd, monkeypatch):
    monkeypatch.setattr("libevrpc.registry.backends.etcd.adapter.OTHERS_MAX", 1)
    registry = f"etcd://{etcd.hosts()}?root=/lars"
    first = RpcServer("127.0.0.1:0", registry=registry)
    first.add_object(Plain(), name="First")
    with first:
        join_and_leave(site, registry, 3)


def test_registries_are_pushed_without_a_database(site, tmp_path):
    def write(*addresses):
        listed = [{"address": each, "tags": ["lars=1.1"]} for each in addresses]
        (tmp_path / "new").write_text(json.dumps(listed))
        (tmp_path / "new").replace(tmp_path / "servers")

    write("127.0.0.1:1", "[::1]:2")
    registry = f"file://{tmp_path}/servers"
    service = site.routes(database=f"mysql://{dead_address()}/x", registry=registry, start_wait_s=0)
    peer = site.connect(service)
    peer.send(codec.GET_ROUTE, b"")  # not answered: the database may have that module
    assert peer.ask(1, 1) == [1]
    write("127.0.0.1:3")
    wait_until(lambda: peer.next_ports() == [3])
    with pytest.raises(ConfigError, match="no tags"):
        site.routes(registry="dns://localhost:1")


@pytest.mark.slow
def test_changes_at_once_get_versions_of_their_own(each_site):
    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(lambda port: each_site.change([port]), range(1, 13)))) == 12


@pytest.mark.slow
def test_the_commands(each_site, capsys):
    def run(line, *more, status=0):
        assert (
            main(["routes", *line.split(), *more, "--json", "--database", each_site.location])
            == status
        )
        return next(iter(json.loads(capsys.readouterr().out).values()))

    first = run("add 1.2 192.0.2.1:1 192.0.2.1:2", "--mod-name", SQL, "--author", SQL)
    assert run("edit 1.2 192.0.2.1:1 192.0.2.1:3", "--cmd-name", SQL) > first
    run("delete 1.2 192.0.2.1:2")
    for line in ("add 1.2 192.0.2.1:4 192.0.2.1:3", "delete 1.2 192.0.2.1:9", "delete 9.9 --all"):
        run(line, status=1)
    for line in ("delete 1.2", "edit 1.2", "add 1.2 0.0.0.0:1", "edit 1.2 --mod-name \x1b"):
        run(line, status=2)
    for line in ("list", "add 1.2", "history --limit"):
        run(line, SQL, status=2)
    assert run("list") == [
        {"module": "1.2", "host": "192.0.2.1:3", "mod_name": SQL, "cmd_name": SQL}
    ]
    assert run("list 1.3") == []
    run("delete 1.2 --all")
    assert run("list") == []
    assert (run("history")[0]["author"], run("history")[0]["version"]) == (SQL, first)
    assert [each["action"] for each in run("history 1.2 --limit 2")] == [
        "delete 192.0.2.1:2",
        "delete 192.0.2.1:3",
    ]
    each_site.database.store_counts(
        "a", [codec.CallCounts(1, 2, LOCAL, 5, LOCAL, 7, 8, 0, True, True)]
    )
    for line in ("status", "history --calls"):
        assert list(run(line)[0].values())[:6] == [
            "1.2",
            "127.0.0.1:5",
            "127.0.0.1",
            7,
            8,
            "overloaded",
        ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("location", "status"),
    [
        ("mysql://u:secret@{}/x", 3),
        ("mysql://u:secret@{}/x?wrong=1", 3),
        ("mysql://u:secret@{}/x?charset=utf-9", 3),
        ("mysql://u:secret@{}", 2),
        ("mysql://u:a@secret@{}/x", 2),
        ("oracle://u:secret@{}/x", 2),
        ("mysql:/u:secret@{}/x", 2),
        ("/no/such/folder/x", 2),
        ("sqlite:///missing.db", 2),
        ("", 2),
    ],
)
def test_wrong_databases_are_one_line_without_the_password(location, status, capsys):
    assert main(["routes", "list", "--database", location.format(dead_address())]) == status
    (line,) = capsys.readouterr().err.splitlines()
    assert "secret" not in line


def test_a_backup_that_replaces_the_file_is_served(site, tmp_path):
    site.change([1])
    (tmp_path / "backup").write_bytes((tmp_path / "lars.db").read_bytes())
    site.change([2])
    peer = site.connect(site.routes())
    assert peer.ask(1, 1) == [1, 2]
    (tmp_path / "backup").replace(site.location)
    assert peer.next_ports() == [1]


def test_the_last_host_is_deleted_while_a_registry_is_missing(site, tmp_path):
    site.change([1])
    service = site.routes(registry=f"file://{tmp_path}/missing", start_wait_s=0)
    peer = site.connect(service)
    assert peer.ask(1, 1) == [1]
    site.change(delete=[1])
    wait_until(lambda: peer.next_ports() == [])
    assert site.connect(service).ask(1, 1) == []


def report(site, batch, *ports, cmdid=1):
    rows = [codec.CallCounts(1, cmdid, LOCAL, port, LOCAL, 1, 0, 0, True, True) for port in ports]
    site.database.store_counts(batch, rows)


@pytest.mark.slow
def test_a_deleted_host_leaves_the_status_of_its_module(each_site):
    each_site.change([1, 2, 3])
    report(each_site, "a", 1, 2, 3, 4)  # a registry may have the host with port 4
    report(each_site, "b", 1, cmdid=2)
    for line, left in (
        ("delete 1.1 127.0.0.1:1", [2, 3, 4, 1]),
        ("edit 1.1 127.0.0.1:2 127.0.0.1:5", [3, 4, 1]),
        ("delete 1.1 --all", [4, 1]),
    ):
        assert main(["routes", *line.split(), "--database", each_site.location]) == 0
        assert [row["port"] for row in each_site.database.status()] == left
    assert len(each_site.database.call_history((), 9)) == 5


def test_a_host_leaves_the_status_when_no_source_has_it(site, tmp_path, monkeypatch):
    delays_s = [each / 10 for each in range(600)]
    monkeypatch.setattr("libevrpc.lars.routes.STATUS_DELAYS_S", delays_s, raising=False)
    monkeypatch.setattr("libevrpc.lars.routes.ABSENCE_DELAYS_S", delays_s, raising=False)
    listed = tmp_path / "servers"
    listed.write_text("127.0.0.1:2;tags=lars=1.1\n")
    site.change([1, 2])
    site.routes(registry=f"file://{listed}", reload_s=0.02)
    site.sql("DELETE FROM RouteData")
    for count in (1, 2):  # the second report is a late one
        report(site, str(count), 1, 2)
        wait_until(lambda count=count: site.counts() == {2: (count, 0)})
    listed.write_text("127.0.0.1:33;tags=lars=1.1\n")
    wait_until(lambda: not site.counts())


def test_a_status_that_cannot_be_cleaned_stops_no_change(site, monkeypatch):
    monkeypatch.setattr("libevrpc.lars.routes.STATUS_DELAYS_S", [0])
    monkeypatch.setattr("libevrpc.lars.routes.DEPARTED_MAX", 1)
    site.change([1, 2, 3])
    service = site.routes()
    site.sql("DROP TABLE ServerCallStatus")
    site.change(delete=[1, 2])
    wait_until(lambda: service.statistics()["stale_status"] == 2)
    assert site.connect(service).ask(1, 1) == [3]


def test_counts_outlast_a_table_that_is_empty_for_a_while(site, monkeypatch):
    monkeypatch.setattr("libevrpc.lars.routes.STATUS_DELAYS_S", [0])
    site.change([1])
    report(site, "a", 1)
    service = site.routes(reload_s=0.02)
    site.sql("DELETE FROM RouteData")
    before = service.statistics()["reloads"]
    wait_until(lambda: service.statistics()["reloads"] > before + 3)
    assert site.counts() == {1: (1, 0)}
