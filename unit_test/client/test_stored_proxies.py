"""Pickles of proxies keep the form that earlier releases have stored."""

import inspect
import pickle

import pytest

from libevrpc import RpcClient, aio, service
from unit_test.support.net import dead_address


@service
class Stock:
    def count(self) -> int: ...


@pytest.mark.parametrize(
    ("client_class", "name"),
    [(RpcClient, b"libevrpc.client.proxy\nProxy"), (aio.RpcClient, b"libevrpc.aio\n_Proxy")],
)
def test_a_proxy_is_loaded_from_its_class_and_three_arguments(client_class, name):
    arguments = pickle.dumps((client_class(dead_address()), Stock, {}), 0).removesuffix(pickle.STOP)
    proxy = pickle.loads(pickle.GLOBAL + name + b"\n" + arguments + pickle.REDUCE + pickle.STOP)
    for each in (proxy, pickle.loads(pickle.dumps(proxy))):
        assert inspect.iscoroutinefunction(each.count) == (client_class is aio.RpcClient)
