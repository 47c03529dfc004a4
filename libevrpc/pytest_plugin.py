"""The fixture `rpc_serve`. pytest loads this module in every run, so it imports little."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Protocol, Unpack

import pytest

if TYPE_CHECKING:
    from libevrpc.call.interception import Interceptor
    from libevrpc.server.arguments import ServeKeywords
    from libevrpc.testing import Served

    class Serve(Protocol):
        """Has the signature of `libevrpc.testing.serve`."""

        def __call__(
            self,
            *services: object,
            interceptors: Iterable[Interceptor] = (),
            **settings: Unpack[ServeKeywords],
        ) -> Served:
            """Start a server, and return it with its clients."""


__all__ = ["rpc_serve"]


@pytest.fixture(autouse=True)
def _rpc_serve_comes_first(request: pytest.FixtureRequest) -> Iterator[None]:
    """Give the test's other fixtures the clients of `rpc_serve`, whatever their order is."""
    with ExitStack() as stack:
        if "rpc_serve" in request.fixturenames:
            from libevrpc.client.under_test import REGISTRY

            stack.enter_context(REGISTRY.scope())
        yield


@pytest.fixture
def rpc_serve() -> "Iterator[Serve]":
    """Provide a pytest fixture that starts servers and stops them at the end of the test.

    Call it with the arguments of `libevrpc.testing.serve`. The server is running when it returns.
    During the whole test, a client without a target calls only these servers.
    """
    from libevrpc.client.under_test import REGISTRY
    from libevrpc.testing import serve

    with REGISTRY.scope(), ExitStack() as stack:
        yield lambda *services, **settings: stack.enter_context(serve(*services, **settings))
