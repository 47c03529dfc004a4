"""Short runs of the simulator of uneven keys, and planted bugs that it must find."""

import json
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest
from traffic import skew
from traffic.keyed import KeyedCluster
from traffic.skew import Skew, play_seed

pytestmark = [pytest.mark.spread, pytest.mark.untraced, pytest.mark.slow]

ROOT = Path(__file__).resolve().parents[3]


def played(kind, servers, load, span_s, seed=0):
    cluster = Skew(servers, load)
    calls = cluster.phase(kind, 0.0, span_s, Random(seed))
    return KeyedCluster(servers, cluster.call_s, seed).play(calls)


@pytest.mark.parametrize("seed", [2, 6, 10])
@pytest.mark.thinned
def test_changing_keys_fail_fewer_calls_than_with_fixed_slots_and_come_to_rest(seed):
    row = play_seed(seed)
    assert row["holds"], row
    assert row["failed"]["defaults"] < 0.5 * row["failed"]["fixed"]


@pytest.mark.parametrize(("kind", "servers", "goal"), [("zipf", 5, 1.15), ("tenants", 4, 1.2)])
@pytest.mark.parametrize("seed", range(4))
def test_the_load_is_even_within_a_minute(kind, servers, goal, seed):
    assert played(kind, servers, 0.6, 121, seed).busiest_to_mean(60, 120) <= goal


@pytest.mark.parametrize(("servers", "load"), [(4, 0.8), (100, 0.6)])
@pytest.mark.thinned
def test_evenly_used_keys_stay_for_ten_minutes(servers, load):
    assert not played("even", servers, load, 600).moves


def test_a_threshold_alone_would_follow_chance(monkeypatch):
    monkeypatch.setattr("center.core.key_loads.DEVIATIONS", 0.0)
    assert played("even", 100, 0.6, 100).moves


def test_a_trace_is_replayed(tmp_path, capsys):
    trace, rng = tmp_path / "trace", Random(0)
    trace.write_text("\r\n".join(str(rng.randrange(15)) for _ in range(30_000)), "utf-8-sig")
    # From Python 3.14 on, a pool starts a fork server, which must not outlive this test.
    command = [sys.executable, skew.__file__, "--servers", "4", "--seeds", "1"]
    row = json.loads(subprocess.check_output([*command, "--trace", trace], cwd=ROOT))
    assert row["calls"] == 30_000
    assert row["busiest"]["defaults"] < row["busiest"]["fixed"]
    trace.write_text("too few keys")
    with pytest.raises(SystemExit):
        skew.main(["--trace", str(trace)])
    assert "at least 3000 keys" in capsys.readouterr().err
