"""The fixture `rpc_serve`. pytest loads this module in every run, so it imports little."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from libevrpc.testing import Served

__all__ = ["rpc_serve"]


@pytest.fixture
def rpc_serve() -> Iterator[Callable[..., Served]]:
    """Give `libevrpc.testing.serve`; its servers run at once, and end with the test."""
    from libevrpc.testing import serve

    with ExitStack() as stack:
        yield lambda *services, **settings: stack.enter_context(serve(*services, **settings))
