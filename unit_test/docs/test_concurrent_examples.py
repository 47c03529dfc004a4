"""The examples that share something between their calls are right when those calls overlap."""

import runpy
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from libevrpc import RpcError, StatusCode
from unit_test.support.manual import ROOT, blocks_of
from unit_test.support.rpc import WAIT_S

pytestmark = pytest.mark.live

DUE = datetime(2030, 1, 31, tzinfo=UTC)


def test_the_shop_of_the_serving_guide_locks_its_connection(rpc_serve, tmp_path):
    page = (ROOT / "docs/howto/serving.md").read_text()
    (path := tmp_path / "shop.py").write_text(blocks_of(page)[0].text)
    shop, locked = runpy.run_path(str(path))["Shop"](), []
    client, state = rpc_serve(shop).client, vars(shop)
    state["_db"].set_trace_callback(lambda _: locked.append(state["_lock"].locked()))
    calls = [client.future("Shop.count", timeout_s=WAIT_S) for _ in range(200)]
    assert [each.result() for each in calls] == [3] * 200
    assert locked == [True] * 200


@pytest.fixture
def sample(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "samples/shop")
    yield SimpleNamespace(**runpy.run_path(str(ROOT / "samples/shop/shop.py")))
    del sys.modules["orders"]


def test_the_sample_shop_sells_each_piece_once_however_many_follow(sample, rpc_serve):
    served = rpc_serve(sample.Shop(":memory:"))
    orders = served.client.proxy(sample.Orders, timeout_s=WAIT_S)
    first = orders.place([sample.Line("nut", 1)], DUE)
    followers, refusals = [], set()
    for _ in range(served.server.settings.workers):
        try:
            followers.append(orders.follow())
            assert next(followers[-1]) == first
        except RpcError as error:
            refusals.add(error.code)
    assert refusals == {StatusCode.RESOURCE_EXHAUSTED}
    with ThreadPoolExecutor(20) as pool:
        calls = [pool.submit(orders.place, [sample.Line("bolt", 10)], DUE) for _ in range(20)]
    placed = [
        each.result() for each in calls if not isinstance(each.exception(), sample.OutOfStock)
    ]
    assert sorted(each.number for each in placed) == list(range(2, 12))
    assert [next(followers[0]).number for _ in placed] == list(range(2, 12))
