"""In clusters that seeds draw, the trouble list begins with the guilty one and says nothing false.

`OUTAGE_SEEDS=300 pytest -m "" unit_test/center/outages` runs more seeds.
"""

import json
import os
import random
import re
from collections import Counter

import pytest

from center.monitoring.client_digests import ClientDigestStore
from libevrpc.cli.main import main
from unit_test.center.outages import faults
from unit_test.center.outages.cluster import ADMIN, BYSTANDER, CENTER, STRANGER, Cluster
from unit_test.center.outages.statements import contradictions

pytestmark = [pytest.mark.virtual, pytest.mark.slow]

SEEDS = int(os.environ.get("OUTAGE_SEEDS", len(faults.FAULTS)))
LIMIT_S, LOOK_S = 30, 3


@pytest.fixture
def cluster(world, monkeypatch, tmp_path, seed):
    made = Cluster(world, monkeypatch, tmp_path, random.Random(seed))
    try:
        made.start()
        yield made
    finally:
        made.close()


def worst_share(cluster, since_s):
    """Return the largest share of one caller's calls that have failed."""
    calls = [each for each in cluster.calls if each.began_s >= since_s]
    usual = "", "NOT_FOUND"
    failed = Counter(each.caller for each in calls if each.status not in usual)
    all_calls = Counter(each.caller for each in calls)
    return max((count / all_calls[name] for name, count in failed.items()), default=0)


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.thinned
def test_the_guilty_one_comes_first(world, cluster, seed, record_property):
    fault, draw = faults.FAULTS[seed % len(faults.FAULTS)], cluster.random
    service = draw.choice(list(cluster.services.values()))
    if draw.random() < 0.4:
        long_calls = cluster.new_client("reports", 60)
        cluster.send(long_calls, draw.choice(list(cluster.services)), 0.4, ("export",))
        cluster.traffic.pop()  # No fault changes them.
    for _ in range(draw.randint(5, 10)):
        world.advance(LOOK_S)
        assert cluster.trouble() == [], "a row before the fault"
    guilty = fault(cluster, service)
    began_s, false, named = world.now_s, [], set()
    for _ in range(LIMIT_S // LOOK_S):
        world.advance(LOOK_S)
        rows = cluster.trouble()
        assert guilty or rows == [], "a row in a healthy cluster"
        named |= {row.service for row in rows}
        assert BYSTANDER not in [row.service for row in rows[:1]] or len(rows) == 1, rows
        false += [each for row in rows for each in contradictions(cluster, began_s, row)]
    is_grave = worst_share(cluster, began_s) >= 0.1
    story = f"{fault.__name__} of {guilty} in {cluster.services}"
    record_property("outcome", json.dumps([fault.__name__, sorted(guilty), is_grave, rows, false]))
    if fault in (faults.blocked_caller, faults.failing_saves):  # Their calls need not fail.
        assert {rows[0].service, *named} - {BYSTANDER} == guilty, story
        assert rows[0].service in guilty, story
    assert not is_grave or (rows and rows[0].service in guilty), story
    assert false == [], story


def status(capsys, cluster, *options):
    code = main(["status", CENTER, "--token-file", cluster.token_file(ADMIN), *options])
    return code, capsys.readouterr().out


@pytest.mark.parametrize("seed", [3])
def test_the_status_lists_lost_and_stuck_servers_and_can_fail_on_them(world, cluster, capsys):
    world.advance(10)
    assert status(capsys, cluster, "--check", "--trouble")[0] == 0
    service = next(each for each in cluster.services.values() if len(each.servers) > 1)
    lost, stuck = (each.address for each in service.servers[:2])
    cluster.crash(service.servers[0])
    cluster.handlers[stuck].locked["read"] = world.now_s + 60
    world.advance(20)
    assert status(capsys, cluster, "--check")[0] == 0
    code, line = status(capsys, cluster, "--check", "--trouble")
    assert (code, line.partition(";")[0]) == (1, f"trouble in {service.name} at {stuck}: stuck")
    shown = status(capsys, cluster)[1]
    assert re.search(f"{lost} +LOST", shown)
    assert re.search(f"{stuck} +STUCK", shown)
    values = json.loads(status(capsys, cluster, "--json")[1])
    assert (values["stuck"], [each["address"] for each in values["lost"]]) == ([stuck], [lost])
    assert "_wait_for_lock" in str(cluster.trouble()[0])
    assert "_wait_for_lock" not in str(cluster.trouble(STRANGER)[0])


@pytest.mark.parametrize("seed", [4])
def test_a_client_sends_further_requests_only_for_a_symptom(world, cluster, monkeypatch):
    reports, keep = [], ClientDigestStore.keep
    monkeypatch.setattr(ClientDigestStore, "keep", lambda *given: reports.append(keep(*given)))
    world.advance(40)
    assert len(reports) <= 5 * len(cluster.traffic)
    cluster.traffic[0].caller.timeout_s = 0.001
    world.advance(7)
    assert [row.service for row in cluster.trouble()] == [cluster.traffic[0].caller.name]


@pytest.mark.parametrize("seed", [4])
def test_a_short_job_reports_when_it_closes_its_client(world, cluster):
    job = cluster.new_client("importer", 0.05)
    for _ in range(3):
        assert job.start("Stokc", "read").exception()
    assert cluster.trouble() == []
    job.client.close()
    assert "Seen by importer (client): 3 of 3 calls failed" in str(cluster.trouble()[0].facts)
