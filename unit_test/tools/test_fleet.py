"""The benchmark of a fleet runs, at a small size."""

import json
import subprocess
import sys

import pytest
from launch.etcd import missing
from launch.process import ROOT

from unit_test.support.services import require


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.timeout(240)
def test_both_systems_are_measured():
    require(missing())
    size = "--services 2 --servers 6 --clients 30 --changes 4 --seconds 1 --json"
    words = [sys.executable, "tools/measure/fleet.py", *size.split()]
    found = json.loads(subprocess.run(words, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout)
    for system in ("center", "etcd"):
        assert found[system]["recovery_elections"] >= 1
        assert found[system]["recovery_s"] > 0
