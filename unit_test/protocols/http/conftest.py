from collections.abc import Callable, Iterator

import pytest

from unit_test.protocols.http.http_peer import HttpPeer
from unit_test.support.rpc import Serving


@pytest.fixture
def peer() -> Iterator[Callable[[Serving], HttpPeer]]:
    """Give a function that opens connections; all end with the test."""
    opened: list[HttpPeer] = []

    def open_one(serving: Serving) -> HttpPeer:
        opened.append(HttpPeer(serving.address))
        return opened[-1]

    yield open_one
    for each in opened:
        each.close()
