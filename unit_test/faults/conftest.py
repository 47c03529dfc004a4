"""Stages for tests of faults, where networks of our own can be made."""

import os
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from measure.partitions.network import missing
from measure.partitions.stage import Stage

from unit_test.support.services import REQUIRED

CALM = "lease_s = 1.0\npatience_s = 1.5\n"
"""Settings for centers whose leader must stay though the machine is busy."""
why_not = cache(missing)


@pytest.fixture
def networks() -> None:
    """Skip the test if network namespaces cannot be created; fail it in CI."""
    if why_not():
        if os.environ.get(REQUIRED) == "required":
            pytest.fail(why_not(), pytrace=False)
        pytest.skip(why_not())


@pytest.fixture
def stage(networks: None, tmp_path: Path) -> Iterator[Stage]:
    """Give three centers, two servers in their map, and a client that calls."""
    with Stage(tmp_path, settings=CALM) as stage:
        stage.populate()
        yield stage
