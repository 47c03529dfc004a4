"""A few episodes of the nemesis pass, and it finds wrong code in the servers."""

import shutil
import subprocess
import sys

import pytest
from launch.postgres import POSTGRES
from launch.process import ROOT

from unit_test.support.services import require

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(autouse=True)
def needs(networks: None) -> None:
    require("" if POSTGRES else "postgres")


def nemesis(*options: str) -> subprocess.CompletedProcess[str]:
    words = [sys.executable, str(ROOT / "tools/nemesis"), "--worlds", "1", *options]
    return subprocess.run(words, capture_output=True, text=True)


def test_stored_values_survive_kills_and_a_former_owner() -> None:
    done = nemesis("--faults", "database_killed", "server_killed", "former_owner_read")
    assert done.returncode == 0, done.stdout + done.stderr
    totals = done.stdout.splitlines()[-1]
    assert totals.startswith("3 of 3 episodes")
    counted = "failed", "reads", "to former owners", "streams", "timers run"
    assert not any(f" 0 {each}" in totals for each in counted)


def test_a_read_without_the_check_of_its_fence_is_found() -> None:
    done = nemesis("--faults", "former_owner_read", "--plant", "unfenced_read")
    *_, logs, totals = done.stdout.splitlines()
    assert done.returncode == 1
    assert logs.startswith("the logs are in "), done.stdout + done.stderr
    shutil.rmtree(logs.removeprefix("the logs are in "))
    assert totals.startswith("1 of 1 episodes"), done.stdout
    assert "must precede" in done.stdout
    assert " 0 not linearizable" not in totals
