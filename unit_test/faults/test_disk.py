"""A center whose disk is full: one line, and the cluster goes on; it recovers by itself."""

from pathlib import Path

import pytest
from measure.partitions.stage import Stage
from measure.partitions.trials import DISK_TRIALS

from unit_test.faults.conftest import CALM

pytestmark = [pytest.mark.live, pytest.mark.slow]

DISK_KIB = 256


def test_a_full_disk_of_one_center_stops_no_other(networks: None, tmp_path: Path) -> None:
    with Stage(tmp_path, settings=CALM, disk_kib=DISK_KIB) as stage:
        stage.populate()
        for name, run in DISK_TRIALS.items():
            trial = run(stage)
            assert (trial.faults, trial.failed, trial.two_surely_ms) == ([], 0, 0.0), name
            assert trial.leader_changes == ("leader" in name), name
