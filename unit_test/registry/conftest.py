"""Fixtures for all tests of registries."""

import pytest

from libevrpc.registry import watcher
from libevrpc.registry.backends.center import adapter, registrar


@pytest.fixture(autouse=True)
def patient_with_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give `close` enough time to write state files on a busy disk."""
    monkeypatch.setattr(watcher, "_FLUSH_S", 30.0)
    for module in (adapter, registrar):
        monkeypatch.setattr(module, "FLUSH_S", 30.0)
