"""A center's `probe_listen`: plain HTTP for probes, beside a port that requires certificates."""

import socket

import pytest
import trustme
from launch.process import HOST, free_ports, wait_until

from center import startup
from center.embed import CenterNode
from libevrpc import ConfigError
from unit_test.support.pages import get

pytestmark = pytest.mark.live


@pytest.fixture
def probes():
    return f"{HOST}:{free_ports(1, HOST)[0]}"


@pytest.fixture
def center(tmp_path):
    def center(number, **settings):
        settings = {"data_dir": str(tmp_path / f"data-{number}"), "in_process": True} | settings
        return CenterNode(number, tmp_path / "list", **settings)

    lines = (f"{each} {HOST} {' '.join(map(str, free_ports(2, HOST)))}\n" for each in (1, 2))
    (tmp_path / "list").write_text("".join(lines))
    return center


def assert_closed(address):
    with pytest.raises(ConnectionRefusedError):
        get(address, "/health/live")


@pytest.mark.slow
@pytest.mark.parametrize("in_process", [True, False])
def test_a_secured_center_is_ready_while_it_has_a_leader(center, probes, tmp_path, in_process):
    ca = trustme.CA()
    ca.cert_pem.write_to_path(tmp_path / "ca.pem")
    ca.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(tmp_path / "own.pem")
    tls = {"tls_ca_file": str(tmp_path / "ca.pem"), "tls_cert_file": str(tmp_path / "own.pem")}
    with center(1, probe_listen=probes, in_process=in_process, **tls):
        status, reason = get(probes, "/health/ready")
        assert (status, reason.partition(":")[0]) == (503, "looking")
        assert get(probes, "/health/live") == (200, "ok")
        with center(2, **tls):
            wait_until(lambda: get(probes, "/health/ready") == (200, "ok"))
            for path in ("/status", "/cluster", "/metrics", "/targets"):
                assert get(probes, path)[0] == 404
        wait_until(lambda: get(probes, "/health/ready")[0] == 503)
    assert_closed(probes)


def test_a_center_is_live_while_it_waits_for_its_name(center, probes, monkeypatch):
    def await_own_name(hosts, pause):
        answers.extend(get(probes, f"/health/{each}") for each in ("live", "ready"))
        raise SystemExit  # as after SIGTERM

    answers = []
    monkeypatch.setattr(startup, "await_own_name", await_own_name)
    with pytest.raises(SystemExit):
        center(1, probe_listen=probes).start()
    assert answers == [(200, "ok"), (503, "starting")]
    assert_closed(probes)


def test_a_port_in_use_is_refused_and_leaves_nothing_open(center, probes, tmp_path):
    node = center(1, probe_listen=probes)
    with socket.create_server((HOST, int(node.address.rpartition(":")[2]))):
        with pytest.raises(ConfigError, match=node.address):
            node.start()
        assert_closed(probes)
        (ini := tmp_path / "center.ini").write_text(f"[center]\nprobe_listen = {node.address}\n")
        with pytest.raises(ConfigError, match=rf"center\.ini \[center\]: .*{node.address}"):
            center(2, config=ini).start()


def test_a_center_ignores_the_probe_settings_of_its_host_s_servers(center, probes, monkeypatch):
    monkeypatch.setenv("LIBEVRPC_SERVER_PROBE_LISTEN", probes)
    monkeypatch.setenv("LIBEVRPC_SERVER_READY_NEEDS_REGISTRY", "true")
    with center(1):
        assert_closed(probes)
