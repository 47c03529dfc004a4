"""The fuzzer finds no fault in the readers of records and patches, and finds a planted one."""

import struct
from random import Random

import pytest
from fuzz.records import fuzz

from center.core import map_state
from libevrpc.errors import ProtocolError


@pytest.mark.slow
def test_a_short_run_finds_no_fault() -> None:
    assert fuzz(Random(0), 2000) > 100


def test_missing_checks_of_a_patch_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(map_state, "_require", lambda condition, problem: None)
    with pytest.raises((AssertionError, LookupError, ProtocolError, struct.error)):
        fuzz(Random(0), 2000)
