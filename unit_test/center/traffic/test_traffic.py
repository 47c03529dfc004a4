"""A short run of the traffic simulator, and worse rules as bugs that it must find."""

import json
import subprocess
import sys
from dataclasses import replace
from statistics import fmean

import pytest
from traffic.cluster import Cluster
from traffic.loop import VirtualLoop
from traffic.results import TOLERANCE, Tally, compare, simplest_baseline
from traffic.scenarios import (
    HIGH_LOAD,
    SCENARIOS,
    Call,
    Routing,
    Scenario,
    Setup,
    Trouble,
    calls_of,
)
from traffic.servers import DefaultServer, PlainServer, machines_of, shared_queue

from center.core.weights import Weights
from libevrpc import Balancer, StatusCode
from libevrpc.client.router import Router

pytestmark = [pytest.mark.spread, pytest.mark.untraced]

AT_HIGH_LOAD = [name for name in SCENARIOS if name.endswith("-80")]
AT_USUAL_LOAD = [name for name in SCENARIOS if name not in AT_HIGH_LOAD]
WITHOUT_FAULTS = {"zones", "hot-key", "cached-key", "bursts", "long-calls"}
"""Two servers are a case of their own only where one of them may have to be avoided."""
SLOWER = {"fails-80", "slow-80", "hangs-80", "recovers-80"}
"""The baseline loses the calls of the troubled server, whereas the defaults queue them elsewhere.
So their successful calls are more, but slower."""
FAILING_SHARES = {"restart-80": 0.01, "long-calls-80": 0.015}
"""Where the defaults fail more calls than the baseline; the manual has the causes."""


def worse(name, servers, seeds=(0,), **options):
    results = compare(SCENARIOS[name], servers, seeds, **options)
    return [each.setup[1:] for each in results if not each.holds]


def play(*setup, **options):
    setup = Setup(*setup)
    cluster = Cluster(setup, 0, **options)
    calls = calls_of(setup.scenario, setup.servers, 0)
    return cluster, list(zip(calls, cluster.play(calls), strict=True))


def moved_keys(scenario):
    cluster = Cluster(Setup(scenario, 4, 1, Routing.KEYS), 0)
    cluster.play(calls_of(scenario, 4, 0))
    return cluster.moved_keys


def tally(played, from_s, to_s):
    within = [(call, outcome) for call, (_, outcome) in played if from_s <= call.at_s < to_s]
    made = Tally()
    made.add(*zip(*within, strict=True))
    return made


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "servers"),
    [(name, 4) for name in AT_USUAL_LOAD]
    + [(name, 2) for name in AT_USUAL_LOAD if name not in WITHOUT_FAULTS],
)
@pytest.mark.thinned
def test_the_defaults_are_no_worse_than_fixed_weights(name, servers):
    seeds = {"long-calls": 20, "restart": 8 if servers == 2 else 1}.get(name, 1)  # the noisy ones
    # So few long calls fail that TOLERANCE is less than one of them. A skip rests on the usual
    # length of a run, and may hit a call that would have been quick.
    spare_calls = 1 if name == "long-calls" else 0
    for each in compare(SCENARIOS[name], servers, range(seeds)):
        assert each.defaults.failed <= TOLERANCE * each.baseline.failed + spare_calls, each.setup
        assert each.defaults.p99_s <= TOLERANCE * each.baseline.p99_s, each.setup


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fails", "slow"])
def test_nor_are_they_with_a_hundred_servers(name):
    assert worse(name, 100, clients=[50]) == []


@pytest.mark.slow
def test_a_failing_server_keeps_the_calls_that_would_overload_the_other():
    scenario = replace(SCENARIOS["fails"], load=0.7, patience=10, duration_s=120)
    [result] = compare(scenario, 2, range(3), [1], [Routing.XDS])
    assert result.defaults.failed < result.baseline.failed


# -- at 80 % load ---------------------------------------------------------------------


def test_every_scenario_also_runs_at_high_load():
    titles = {each.title for each in SCENARIOS.values() if each.load == HIGH_LOAD}
    assert titles == {each.title for each in SCENARIOS.values()}


@pytest.mark.slow
def test_with_one_of_two_servers_failing_at_most_42_percent_of_the_calls_fail():
    results = compare(SCENARIOS["fails-80"], 2, [0])
    assert len(results) == 6
    for each in results:
        assert each.baseline.failed / each.baseline.calls == pytest.approx(0.42, abs=0.01)
        assert each.defaults.failed / each.defaults.calls <= 0.42, each.setup[1:]


@pytest.mark.slow
def test_a_client_does_not_leave_an_overloaded_server_for_one_that_fails():
    scenario = replace(SCENARIOS["fails-80"], duration_s=120)
    late = tally(play(scenario, 2, 1, Routing.PLAIN)[1], 60, 120)
    assert late.failed <= 0.42 * late.calls


@pytest.mark.slow
@pytest.mark.parametrize("name", AT_HIGH_LOAD)
@pytest.mark.thinned
def test_at_high_load_the_defaults_fail_few_calls(name):
    seeds = range(20 if name == "long-calls-80" else 1)
    for each in compare(SCENARIOS[name], 2, seeds, clients=[50]):
        failed_max = TOLERANCE * each.baseline.failed
        failed_max += FAILING_SHARES.get(name, 0) * each.defaults.calls
        assert each.defaults.failed <= failed_max, each.setup[1:]
        assert each.holds or name in {*SLOWER, *FAILING_SHARES}, each.setup[1:]


@pytest.mark.slow
@pytest.mark.parametrize(("servers", "share"), [(2, 0.02), (4, 0.01)])
def test_a_rolling_restart_at_high_load_fails_few_calls(servers, share):
    for each in compare(SCENARIOS["restart-80"], servers, range(2), clients=[50]):
        assert each.defaults.failed <= share * each.defaults.calls, each.setup[1:]


# -- worse rules ----------------------------------------------------------------------


def weights_follow_the_load(monkeypatch):
    def rate_group(group, now_s):
        mean = fmean(each.evidence.load for each in group)
        for each in group if mean >= 0.02 else ():
            if abs(error := each.evidence.load / mean - 1) > 0.1:
                each.speed.value *= min(1.25, max(0.8, 1 - 0.3 * error))
        scale = fmean(each.speed.value for each in group)
        for each in group:
            each.speed.value = min(10, max(0.1, each.speed.value / scale))

    monkeypatch.setattr("center.core.weights.rate_group", rate_group)


def quick_errors_count_as_speed(monkeypatch):
    def failed(router, endpoint, error, now_s, latency_s, broken):
        router.succeeded(endpoint, now_s, latency_s, "", 0.0)

    monkeypatch.setattr(Router, "failed", failed)


def breakers_ignore_the_other_servers(monkeypatch):
    def may_set_aside(balancer, state):
        return fmean(each._breaker_.closed for each in balancer._states_()) > 0.5

    monkeypatch.setattr(Balancer, "_may_set_aside", may_set_aside)


def slow_starts_ignore_departures(monkeypatch):
    monkeypatch.setattr(Weights, "_shorten_starts", lambda *arguments: None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "name", "servers", "routing"),
    [
        (weights_follow_the_load, "fails", 4, Routing.KEYS),
        (weights_follow_the_load, "fails", 4, Routing.XDS),
        (quick_errors_count_as_speed, "fails", 2, Routing.PLAIN),
        (breakers_ignore_the_other_servers, "all-fail", 4, Routing.KEYS),
        (slow_starts_ignore_departures, "restart", 4, Routing.XDS),
    ],
)
def test_a_worse_rule_fails_the_short_run(plant, name, servers, routing, monkeypatch):
    plant(monkeypatch)
    assert worse(name, servers, clients=[1], routings=[routing])


@pytest.mark.slow
def test_weights_that_follow_the_load_chase_a_hot_key(monkeypatch):
    assert moved_keys(SCENARIOS["hot-key"]) == 0
    weights_follow_the_load(monkeypatch)
    assert moved_keys(SCENARIOS["hot-key"]) > 0.2


# -- what the manual promises ---------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "trouble",
    [Trouble(failing=1), Trouble(failing=1, status=StatusCode.UNAVAILABLE), Trouble(hangs=True)],
    ids=["internal", "unavailable", "hangs"],
)
@pytest.mark.parametrize("clients", [1, 10])
@pytest.mark.parametrize(
    ("servers", "routing", "limit"),
    [(2, "plain", 0.05), (4, "plain", 0.05), (4, "keys", 0.1), (4, "xds", 0.1)],
)
@pytest.mark.thinned
def test_a_failing_server_is_avoided_after_10_s_and_back_within_30(
    trouble, clients, servers, routing, limit
):
    scenario = Scenario("", replace(trouble, end_s=75), duration_s=115, patience=10)
    cluster, played = play(scenario, servers, clients, Routing(routing))
    during = tally(played, 15, 45)
    assert during.failed <= limit * during.calls
    after = [address for call, (address, _) in played if call.at_s > 105]
    assert after.count(cluster.machines[0].address) > 0.85 * len(after) / servers


def test_beside_a_slow_server_the_keyed_p99_is_half_of_that_with_fixed_weights():
    scenario = replace(SCENARIOS["slow"], patience=100)
    ours, fixed = (play(scenario, 4, 1, Routing.KEYS, baseline=each)[1] for each in (False, True))
    assert tally(ours, 15, 30).p99_s < tally(fixed, 15, 30).p99_s / 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [
        Scenario("nearly idle", load=0.01),
        Scenario("busy", load=0.85, call_s=0.3),
        Scenario("one worker", load=0.6, workers=1, spread=1.0, patience=300),
        SCENARIOS["long-calls"],
        # Fewer and longer calls cause the same loads with more noise, and are quicker to simulate.
        *(
            replace(SCENARIOS[name], call_s=0.3)
            for name in ("cached-key", "hot-key", "zones", "bursts", "bad-requests")
        ),
    ],
    ids=lambda scenario: scenario.title,
)
@pytest.mark.thinned
def test_equal_healthy_servers_keep_their_keys_for_ten_minutes(scenario):
    assert moved_keys(replace(scenario, duration_s=600)) <= 0.01


# -- the simulator itself -------------------------------------------------------------


def serve(server, loop, calls):
    attempts = []
    for call in calls:
        loop.run_until(call.at_s)
        attempts.append(server.submit(call, call.caller < 0.5))
    loop.run_until(calls[-1].deadline_s)
    return [each.outcome for each in attempts]


@pytest.mark.slow
def test_a_server_with_twice_its_load_loses_only_the_excess():
    scenario = Scenario("", load=2.0)
    calls, [machine] = calls_of(scenario, 1, 0), machines_of(scenario, 1, 0)
    loop = VirtualLoop()
    server = DefaultServer(machine, loop)
    codes = [error.code for _, error in serve(server, loop, calls) if error]
    assert len(codes) < 0.52 * len(calls)
    assert codes.count(StatusCode.RESOURCE_EXHAUSTED) > 0.9 * len(codes)
    usage = server.report(loop.now_s)
    assert (usage.successes, usage.faults) == (len(calls) - len(codes), len(codes))


def test_callers_take_turns():
    [machine] = machines_of(Scenario("", workers=1), 1, 0)
    calls = [Call(0.0, 99.0, 1.0, b"", caller, 0.0, 0.0, None) for caller in (0, 0, 0, 0, 0, 1)]
    loop = VirtualLoop()
    assert serve(DefaultServer(machine, loop), loop, calls)[-1] == (3.0, None)


@pytest.mark.slow
def test_queues_wait_as_long_as_the_pollaczek_khinchine_formula_predicts():
    scenario = Scenario("", load=0.5, workers=1, call_s=1, spread=0, patience=99, duration_s=40_000)
    # The calls of one caller run in the order of their arrival.
    calls = [replace(each, caller=0.0) for each in calls_of(scenario, 1, 0)]
    [machine] = machines_of(scenario, 1, 0)
    loop = VirtualLoop()
    server = DefaultServer(machine, loop)
    outcomes = serve(server, loop, calls)
    plain = PlainServer(machine, loop)
    assert outcomes == [plain.submit(each, None).outcome for each in calls]
    assert outcomes == list(shared_queue([machine], calls))
    mean_s = fmean(end_s for end_s, _ in outcomes) - fmean(each.at_s for each in calls)
    assert mean_s == pytest.approx(1.5, rel=0.03)
    assert server.report(loop.now_s).load == pytest.approx(0.5, rel=0.03)


@pytest.mark.slow
@pytest.mark.parametrize("routing", Routing)
@pytest.mark.parametrize("name", ["canary", "zones", "restart"])
def test_the_simplest_baseline_has_the_same_outcomes(name, routing):
    setup = Setup(replace(SCENARIOS[name], duration_s=12), 4, 5, routing)
    assert play(*setup, baseline=True)[1] == play(*simplest_baseline(setup), baseline=True)[1]


@pytest.mark.slow
def test_the_command_gives_the_same_results_in_every_process(monkeypatch):
    words = "tools/traffic --seeds 1 --scenarios recovers --servers 4 --clients 5 --json"
    outputs = set()
    for hash_seed in "12":
        monkeypatch.setenv("PYTHONHASHSEED", hash_seed)
        outputs.add(subprocess.check_output([sys.executable, *words.split()], text=True))
    [output] = outputs
    rows = [json.loads(line) for line in output.splitlines()]
    assert [row["routing"] for row in rows] == list(Routing)
