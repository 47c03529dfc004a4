"""A center with its servers, and the store of their counters."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from unit_test.support.fleets import Fleet, Store


@pytest.fixture(autouse=True)
def _no_failure_of_the_library(caplog):
    """Fail for an exception that only the last guard of a loop or worker has caught."""
    yield
    lines = [record.getMessage() for record in caplog.get_records("call")]
    assert not list(filter(re.compile(r"(loop|worker|job)( \w+)? failed").search, lines))


@pytest.fixture
def store():
    yield (made := Store())
    assert not made.faults


@pytest.fixture
def fleet(tmp_path, store):
    with Fleet(tmp_path) as made:
        yield made


@pytest.fixture
def pool():
    with ThreadPoolExecutor(8) as made:
        yield made
