"""Services as every center of a cluster shows them, and as Prometheus finds them."""

import json
import re
import shutil
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urlencode

import pytest
import trustme
from launch.centers import CenterCluster
from launch.process import ROOT, Process, free_ports

from center.embed import CenterNode
from libevrpc import RpcClient
from libevrpc.cli.main import main
from unit_test.support.pages import get, report, samples
from unit_test.support.rpc import Foo, wait_until
from unit_test.support.services import require

pytestmark = [pytest.mark.live, pytest.mark.slow]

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


def deployed(name, center):
    """Return a file of config/deploy for this center, with shorter times."""
    text = (ROOT / "config/deploy" / name).read_text()
    return text.replace("127.0.0.1:8899", center).replace(": 15s", ": 1s").replace(": 30s", ": 1s")


def enabled(config, *keys):
    """Return the file without the comment signs before these keys."""
    return re.sub(f"# (?= *({'|'.join(map(re.escape, keys))}))", "", config)


@pytest.fixture
def prometheus(tmp_path):
    """Give a function that starts Prometheus, and returns one that asks it for a label's values."""
    require("" if shutil.which("prometheus") else "prometheus")
    web = f"127.0.0.1:{free_ports(1)[0]}"
    words = ["prometheus", f"--config.file={tmp_path}/prometheus.yml"]
    words += [f"--storage.tsdb.path={tmp_path}/series", f"--web.listen-address={web}"]

    def query(expression, label):
        with suppress(OSError, ValueError):  # it is starting
            found = report(web, f"/api/v1/query?{urlencode({'query': expression})}")
            return {each["metric"][label] for each in found["data"]["result"]}

    def start(config):
        (tmp_path / "prometheus.yml").write_text(config)
        (tmp_path / "libevrpc-alerts.yml").write_text(deployed("libevrpc-alerts.yml", ""))
        stack.callback(Process(words, tmp_path / "prometheus.log", piped=False).start().kill)
        return query

    with ExitStack() as stack:
        yield start


def test_each_process_reports_its_own_recent_calls(tmp_path):
    def shown():
        rows = report(cluster.address(1), "/service?name=Two")["recent_calls"]
        return {each["address"]: each["calls"] for each in rows}

    with CenterCluster(tmp_path, size=1) as cluster:
        start_server(cluster, "Two", processes=2)
        wait_until(lambda: "Two" in services(cluster.address(1)) and len(shown()) == 2, 40.0)
        wanted = dict(zip(shown(), (3, 5), strict=True))
        for address, calls in wanted.items():
            with RpcClient(address) as client:
                for _ in range(calls):
                    client.call("Two.owner")
        wait_until(lambda: shown() == wanted, 40.0)


def test_prometheus_finds_every_process_and_alerts(tmp_path, monkeypatch, prometheus):
    token, bare = tmp_path / "cluster.token", tmp_path / "prometheus.token"
    assert main(["keygen", "token", str(token), "--bare", str(bare)]) == 0
    for role in ("CENTER", "SERVER"):
        monkeypatch.setenv(f"LIBEVRPC_{role}_TOKEN_FILE", str(token))
    with CenterCluster(tmp_path) as cluster:
        config = deployed("prometheus.yml", cluster.address(1))
        query = prometheus(enabled(config, "authorization", "type", "credentials_file"))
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


def test_prometheus_scrapes_over_tls_with_a_job_for_each_role(tmp_path, rpc_serve, prometheus):
    """Follows the comments of prometheus.yml for servers that share a name."""
    issuer = trustme.CA()
    issuer.cert_pem.write_to_path(tmp_path / "ca.pem")

    def files(name):
        path = tmp_path / f"{name}.pem"
        issuer.issue_cert(name).private_key_and_cert_chain_pem.write_to_path(path)
        return {"tls_cert_file": str(path), "tls_ca_file": str(tmp_path / "ca.pem")}

    shutil.copy(files("prometheus")["tls_cert_file"], tmp_path / "prometheus.key")
    (tmp_path / "list").write_text("1 127.0.0.1 {} {}".format(*free_ports(2)))
    with CenterNode(1, tmp_path / "list", data_dir=tmp_path / "data", **files("127.0.0.1")) as node:
        server = rpc_serve(Foo(), registry=f"center://{node.address}", **files("shop.test")).server
        config = deployed("prometheus.yml", node.address).replace("http://", "https://")
        keys = "scheme", "tls_config", "ca_file", "cert_file", "key_file", "relabel_configs", "- {"
        config = enabled(config, *keys)
        copy = enabled(config[config.index("  - job_name") :], "server_name")
        copy = copy.replace("libevrpc", "servers").replace("regex: center", "regex: server")
        query = prometheus(config + copy)
        wait_until(lambda: query("up == 1", "instance") == {node.address, server.address}, 60.0)
        assert query("up == 0", "instance") == set()
        server.stop()
