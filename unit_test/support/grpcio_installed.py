"""The factories that `install` supplies, for tests that must not change `grpc` itself."""

from functools import partial
from types import SimpleNamespace

import grpc
import pytest

from libevrpc.grpc.calling import installed as calling
from libevrpc.grpc.serving import installed as serving

INSTALLED = SimpleNamespace(
    server=partial(serving.server, grpc.server),
    insecure_channel=partial(calling.insecure_channel, grpc.insecure_channel),
    aio=SimpleNamespace(
        server=partial(serving.aio_server, grpc.aio.server),
        insecure_channel=partial(calling.aio_insecure_channel, grpc.aio.insecure_channel),
    ),
)
"""Stands for `grpc` after `install`."""


@pytest.fixture
def installed(monkeypatch):
    """Return `INSTALLED`, whose servers know the credentials of their plaintext ports."""
    replacement = partial(serving.insecure_server_credentials, grpc.insecure_server_credentials)
    monkeypatch.setattr(grpc, "insecure_server_credentials", replacement)
    return INSTALLED
