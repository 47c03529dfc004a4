"""Services as every center of a cluster shows them, and as Prometheus finds them."""

import json
import shutil
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urlencode

import pytest
from launch.centers import CenterCluster
from launch.process import ROOT, Process, free_ports

from center.embed import CenterNode
from libevrpc import RpcClient
from libevrpc.cli.main import main
from unit_test.support.pages import get, report, samples
from unit_test.support.rpc import Foo, wait_until
from unit_test.support.services import require

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.timeout(180)]

PROGRAM = str(Path(__file__).with_name("named_server.py"))


def start_server(cluster, service, **settings):
    settings = json.dumps({"registry": cluster.target(), "drain_s": 0.0, **settings})
    process = cluster.run_python(PROGRAM, service, settings)
    process.address = process.first_line()
    return process


def services(address):
    return {each["service"]: each for each in report(address, "/cluster")["services"]}


def test_every_center_shows_rates_crashes_and_stops(tmp_path, rpc_serve):
    def everywhere(**states):
        def shown(center):
            return {name: each["state"] for name, each in services(cluster.address(center)).items()}

        wait_until(lambda: all(shown(each) == states for each in cluster.ids), 40.0)

    with CenterCluster(tmp_path) as cluster, RpcClient(cluster.target()) as client:
        crashes, stops = start_server(cluster, "Crashes"), start_server(cluster, "Stops")
        server = rpc_serve(Foo(), registry=cluster.target(), weight=2).server
        everywhere(Crashes="UP", Stops="UP", Foo="UP")

        def rates_known(center):
            client.call("Foo.Sum", 1, 2)
            client.future("Foo.Sum", 1, "a").exception()
            row = services(cluster.address(center))["Foo"]
            return row["calls_per_s"] > row["errors_per_s"] > 0

        for center in cluster.ids:
            wait_until(lambda center=center: rates_known(center), 40.0)
            (row,) = report(cluster.address(center), "/service?name=Foo")["servers"]
            assert (row["announced_weight"], row["virtual_nodes_percent"]) == (2, 100)
        crashes.kill()
        stops.end()
        server.set_ready(False)
        everywhere(Crashes="LOST", Stops="STOPPED", Foo="NOT_READY")
        found = samples(cluster.address(1))
        assert found["center_service_servers", "Crashes", "LOST"] == 1
        assert found["center_service_servers", "Crashes", "UP"] == 0
        cluster.stop(1)
        cluster.restart(1)  # it learns of the departures from the others
        everywhere(Crashes="LOST", Stops="STOPPED", Foo="NOT_READY")
        start_server(cluster, "Crashes", listen=crashes.address)
        server.set_ready(True)
        server.drain(force=True)
        everywhere(Crashes="UP", Stops="STOPPED", Foo="DRAINING")
        assert services(cluster.address(2))["Crashes"]["lost"] == 0
        assert get(cluster.address(2), "/service?name=None")[0] == 404
        server.stop()


def test_embedded_centers_list_targets_and_share_their_figures(tmp_path, rpc_serve):
    listed = CenterCluster(tmp_path, 2)  # only for its list and addresses
    with ExitStack() as stack:
        for center in listed.ids:
            data = tmp_path / f"data-{center}"
            stack.enter_context(
                CenterNode(center, listed.list_path, data_dir=data, in_process=True)
            )
        canary = rpc_serve(Foo(), registry=listed.target(), share_percent=5, tags="red").server
        plain = rpc_serve(Foo(), registry=listed.target()).server
        stack.callback(canary.stop)

        def rules(center):
            page = report(listed.address(center), "/service?name=Foo")
            return {e["weight_follows"] for e in page["servers"] if e["calls_per_s"] is not None}

        for center in listed.ids:
            wait_until(lambda at=center: "Foo" in services(listed.address(at)))
            wait_until(lambda at=center: rules(at) == {"share 5 %", "load"})
        assert get(listed.address(1), "/service?name=Bar")[0] == 404
        centers, *servers = report(listed.address(1), "/targets")
        assert centers["targets"] == [listed.address(each) for each in listed.ids]
        tags = {each["targets"][0]: each["labels"]["__meta_libevrpc_tags"] for each in servers}
        assert tags == {canary.address: ",red,", plain.address: ",,"}
        plain.stop()
        for center in listed.ids:
            wait_until(lambda at=center: services(listed.address(at))["Foo"]["stopped"] == 1)


def test_prometheus_finds_every_process_and_alerts(tmp_path, monkeypatch):
    """Runs the files of config/deploy, with a token and shorter times."""
    require("" if shutil.which("prometheus") else "prometheus")
    token, bare = tmp_path / "cluster.token", tmp_path / "prometheus.token"
    assert main(["keygen", "token", str(token), "--bare", str(bare)]) == 0
    for role in ("CENTER", "SERVER"):
        monkeypatch.setenv(f"LIBEVRPC_{role}_TOKEN_FILE", str(token))
    web = f"127.0.0.1:{free_ports(1)[0]}"

    def query(expression, label):
        with suppress(OSError, ValueError):  # it is starting
            found = report(web, f"/api/v1/query?{urlencode({'query': expression})}")
            return {each["metric"][label] for each in found["data"]["result"]}

    with CenterCluster(tmp_path) as cluster:
        for name in ("prometheus.yml", "libevrpc-alerts.yml"):
            text = (ROOT / "config/deploy" / name).read_text()
            for old, new in {
                "127.0.0.1:8899": cluster.address(1),
                ": 15s": ": 1s",
                "for: 30s": "for: 1s",
                "# authorization": "authorization",
                "#   credentials_file": "  credentials_file",
                "#   type": "  type",
            }.items():
                text = text.replace(old, new)
            (tmp_path / name).write_text(text)
        words = ["prometheus", f"--config.file={tmp_path}/prometheus.yml"]
        words += [f"--storage.tsdb.path={tmp_path}/data", f"--web.listen-address={web}"]
        cluster.servers.append(Process(words, tmp_path / "prometheus.log", piped=False).start())
        lost = start_server(cluster, "Lost")
        start_server(cluster, "Stays", processes=2)
        centers = {cluster.address(each) for each in cluster.ids}
        wait_until(lambda: centers | {lost.address} < (query("up == 1", "instance") or set()), 60.0)
        wait_until(lambda: len(query("up == 1", "instance")) == 6, 60.0)
        wait_until(lambda: query("libevrpc_center_service_servers", "service") == {"Lost", "Stays"})
        assert query('ALERTS{alertstate="firing", service!=""}', "alertname") == set()
        lost.kill()
        firing = 'ALERTS{alertname="LibevrpcServiceLost", alertstate="firing"}'
        wait_until(lambda: query(firing, "service") == {"Lost"}, 60.0)
