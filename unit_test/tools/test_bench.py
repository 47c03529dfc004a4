"""The benchmark runs every kind of load; its figures are not judged."""

import json
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest
from launch.postgres import POSTGRES

from unit_test.support.services import require

TOOLS = Path(__file__).resolve().parent.parent.parent / "tools"
PEERS = ["C epoll echo", "libevrpc inline", "libevrpc workers", "libevrpc, its own client"]


@pytest.mark.live
@pytest.mark.slow
def test_peers_are_measured_and_drawn(tmp_path) -> None:
    command = [sys.executable, str(TOOLS / "bench" / "frameworks.py"), "--json", "--rounds", "1"]
    command += ["--cells", "b", "--seconds", "0.2", "--peers", "C epoll,libevrpc"]
    command += ["--plot", str(tmp_path / "calls.svg")]
    run = subprocess.run(command, capture_output=True, check=True)
    results = json.loads(run.stdout)
    assert [result["peer"] for result in results] == PEERS
    for result in results:
        assert result["cell"] == "b"
        assert min(result[name] for name in ("calls_per_s", "p50_us", "server_mib")) > 0
        assert result["p50_us"] <= result["p99_us"]
    picture = ElementTree.parse(tmp_path / "calls.svg")
    texts = [text.text for text in picture.iter("{http://www.w3.org/2000/svg}text")]
    assert set(PEERS) < set(texts)


@pytest.mark.live
@pytest.mark.slow
def test_the_ladder_compares_rungs_with_their_rivals() -> None:
    command = [sys.executable, str(TOOLS / "bench" / "ladder.py"), "--rounds", "1", "--bytes", "99"]
    chosen, web = ["production-one", "grpc-out-aio-500", "fastapi"], ["web-browser", "web-burst"]
    run = subprocess.run([*command, "--rungs", ",".join(chosen + web)], capture_output=True)
    assert run.returncode == 0, run.stderr
    rungs = json.loads(run.stdout.splitlines()[-1])["rungs"]
    for name in (*web, "fastapi-browser", "fastapi-burst"):  # their client's cost is not shown
        assert rungs.pop(name)["server"]["cost"] > 0
    rivals = {"grpcio", "grpcio-production", "grpcio-aio-500"}
    assert set(rungs) == {*chosen, "bare", *rivals}
    assert all(each[side]["cost"] > 0 for each in rungs.values() for side in ("server", "client"))


@pytest.mark.live
@pytest.mark.slow
def test_a_workload_is_compared_with_its_rival() -> None:
    command = [sys.executable, str(TOOLS / "bench" / "workloads.py"), "bytes-tls", "--rounds", "1"]
    run = subprocess.run(command, capture_output=True, text=True)
    assert run.returncode == 0, run.stderr
    _, rival, *figures = run.stdout.splitlines()[-1].strip("| ").split(" | ")
    assert rival == "grpcio"
    assert [float(each.replace(",", "")) > 0 for each in figures] == [True] * 5


@pytest.mark.live
@pytest.mark.slow
def test_state_by_key_is_measured() -> None:
    command = [sys.executable, str(TOOLS / "bench" / "keys.py"), "--without-redis", "--apart"]
    command += ["--rounds", "1", "--calls", "50", "--moves", "2"]
    run = subprocess.run(command, capture_output=True)
    assert run.returncode == 0, run.stderr
    figures = json.loads(run.stdout)
    assert min(figures[e] for e in ("by_key_to_unkeyed", "forwarded_to_direct", "move_max_ms")) > 0


@pytest.mark.live
@pytest.mark.slow
def test_stored_values_are_measured_and_counted() -> None:
    require("" if POSTGRES else "postgres")
    pytest.importorskip("psycopg")
    command = [sys.executable, str(TOOLS / "bench" / "stored.py"), "hot", "cold", "stop"]
    command += ["--sides", "async", "--rounds", "1", "--seconds", "0.1", "--values", "200"]
    run = subprocess.run(command, capture_output=True, text=True)
    assert run.returncode == 0, run.stderr
    rows = [line.partition("libevrpc, async |")[2] for line in run.stdout.splitlines()]
    figures = [row.replace(",", "").strip("| -").split(" | ") for row in rows if row]
    assert [sum(float(each) > 0 for each in row) for row in figures] == [2, 6, 1]
    assert run.stdout.endswith("differ from the answered calls: 0\n")


@pytest.mark.live
@pytest.mark.slow
def test_subscribers_and_timers_are_measured() -> None:
    require("" if POSTGRES else "postgres")
    pytest.importorskip("psycopg")
    pytest.importorskip("grpc")
    command = [sys.executable, str(TOOLS / "bench" / "rooms.py"), "fan-out", "timers"]
    run = subprocess.run([*command, "--scale", "0.01"], capture_output=True, text=True)
    assert run.returncode == 0, run.stderr
    assert (run.stdout.count("| libevrpc, "), run.stdout.count("| 1,000 |")) == (2, 2)


@pytest.mark.live
@pytest.mark.slow
def test_a_rolling_deploy_with_keys_is_measured() -> None:
    command = [sys.executable, str(TOOLS / "bench" / "skew.py"), "--seconds", "4"]
    run = subprocess.run([*command, "--scenarios", "deploy_at_80"], capture_output=True)
    assert run.returncode == 0, run.stderr
    figures = json.loads(run.stdout)
    assert figures["loads_for_each_key"] > 0
    assert figures["keys_with_outdated_state"] == 0
