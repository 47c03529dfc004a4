"""The benchmarks of a fleet run, at a small size."""

import json
import subprocess
import sys

import pytest
from launch.etcd import missing
from launch.process import ROOT
from measure.crowd.roster import Roster

from unit_test.support.services import require


@pytest.mark.live
@pytest.mark.slow
def test_both_systems_are_measured():
    require(missing())
    size = "--services 2 --servers 6 --clients 30 --changes 4 --seconds 1 --json"
    size += " --everywhere-clients 2"
    words = [sys.executable, "tools/measure/fleet.py", *size.split()]
    found = json.loads(subprocess.run(words, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout)
    for system in ("center", "etcd"):
        assert found[system]["recovery_elections"] >= 1
        assert found[system]["recovery_s"] > 0
    assert found["ratio"]["change_median"] > 0


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "figure"),
    [
        ("change --servers 10 --changes 10", "written_kb"),
        ("churn --names 20 --steps 1 --seconds 0.1", "names"),
    ],
)
def test_growth_is_measured(size, figure):
    words = [sys.executable, "tools/measure/growth.py", *size.split()]
    lines = subprocess.run(words, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout.splitlines()
    assert json.loads(lines[1])[figure] > 0


def test_only_mistakes_about_running_servers_count_and_each_once():
    roster = Roster()
    roster.note_stop("stopped:1")
    for address in ("stopped:1", "running:1"):
        for suspected in (False, True, True):
            roster.note_listed(address, suspected)
        roster.note_removed(address)
    assert roster.counts() == {"listed": 0, "false_removals": 1, "false_suspicions": 1}


def test_a_stop_excuses_one_removal():
    roster = Roster()
    roster.note_stop("restarted:1")
    for mistakes in (0, 1):
        roster.note_listed("restarted:1")
        roster.note_removed("restarted:1")
        assert roster.counts()["false_removals"] == mistakes
