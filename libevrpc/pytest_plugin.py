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
    """Provide a pytest fixture that starts servers and stops them at the end of the test.

    Call it with the arguments of `libevrpc.testing.serve`. The server is running when it returns.
    """
    from libevrpc.testing import serve

    with ExitStack() as stack:
        yield lambda *services, **settings: stack.enter_context(serve(*services, **settings))
