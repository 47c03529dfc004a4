"""How the arguments and results of a plain object are converted."""

from dataclasses import dataclass

import pytest

from libevrpc import StatusCode

pytestmark = pytest.mark.live


@dataclass
class Query:
    count: int
    note: str | None


class Orders:
    def find(self, query: Query):
        return query

    def same(self, value):
        return value


def test_only_a_field_that_may_be_none_may_be_omitted(rpc_serve):
    client = rpc_serve(Orders()).client
    assert client.call("Orders.find", count=1) == {"count": 1, "note": None}
    assert client.call("Orders.same", {"count": 1}, result=Query) == Query(1, None)
    assert client.future("Orders.find", note="a").exception().code is StatusCode.INVALID_ARGUMENT
