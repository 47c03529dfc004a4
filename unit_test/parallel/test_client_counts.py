"""Counts, limits and tables of clients and logs stay right while several threads use them."""

import logging
import socket
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import make_dataclass
from random import Random
from types import SimpleNamespace

from libevrpc import RpcClient
from libevrpc.balancing.balancers import RandomBalancer
from libevrpc.balancing.endpoints import EndpointSet
from libevrpc.balancing.retry import RetryBudget
from libevrpc.call.nested import Dependencies
from libevrpc.channel.closing import deliver
from libevrpc.client.router import Router
from libevrpc.client.status_retries import RetryThrottle
from libevrpc.encoding import objects
from libevrpc.encoding.gob import schema
from libevrpc.encoding.protobufs import ContentType
from libevrpc.logqueue import LogQueue
from libevrpc.net.addresses import Endpoint
from libevrpc.net.transport import Transport
from libevrpc.tinyrpc import MultiServersDiscovery, RoundRobinSelect
from unit_test.support.rpc import WAIT_S
from unit_test.support.threads import THREADS, on_threads

STEPS = 20_000
TOTAL = THREADS * STEPS


def test_the_retry_budget_gets_each_call_once():
    credited = []
    budget = SimpleNamespace(called=lambda now_s, calls: credited.append(calls))
    rng, open_channel = Random(1), lambda endpoint: SimpleNamespace()
    router = Router("x.Y", RandomBalancer(rng), budget, 3, rng, None, open_channel)
    router.update(EndpointSet((Endpoint("peer", 1),)))
    on_threads(lambda _: router.pick(None, (), 0.0), STEPS)
    router.credit_calls(1.0)
    assert credited == [TOTAL]


def test_each_credit_of_the_retry_budget_is_taken_once():
    budget, rng = RetryBudget(1.0, 0.0), Random(1)
    budget.called(0.0, TOTAL // 2)
    router = Router("x.Y", RandomBalancer(rng), budget, 3, rng, None, None)
    assert sum(on_threads(lambda _: router.take_credit(0.0), STEPS)) == TOTAL // 2


def test_a_throttle_allows_retries_for_exactly_half_of_its_tokens():
    throttle = RetryThrottle(TOTAL, 0.1)
    assert sum(on_threads(lambda _: throttle.count_failure(), STEPS)) == TOTAL // 2 - 1


def test_each_oneway_call_of_a_handler_is_counted():
    dependency = Dependencies()["Stock.count"]
    on_threads(lambda _: dependency.add_untimed(), STEPS)
    assert dependency.untimed == TOTAL


def test_the_servers_of_a_discovery_get_equal_turns():
    discovery = MultiServersDiscovery(f"tcp@peer:{port}" for port in range(1, 101))
    turns = Counter(on_threads(lambda _: discovery.Get(RoundRobinSelect), STEPS))
    assert set(turns.values()) == {TOTAL // 100}


def test_each_lost_line_of_the_log_is_counted():
    record = logging.makeLogRecord({})
    with closing(LogQueue(lines_max=0)) as queue:
        on_threads(lambda _: queue.emit(record), STEPS)
        assert queue.lost == TOTAL


def test_two_lines_do_not_share_the_last_place_in_the_log():
    writing, may_write, formatting = threading.Event(), threading.Event(), threading.Barrier(2)
    sink = SimpleNamespace(write=lambda _: writing.set() or may_write.wait(WAIT_S), close=list)
    record = logging.makeLogRecord({})
    with closing(LogQueue(sink, lines_max=1)) as queue, ThreadPoolExecutor(2) as pool:
        queue.emit(record)
        assert writing.wait(WAIT_S)
        queue.format = lambda _: str(formatting.wait(WAIT_S))
        list(pool.map(queue.emit, [record] * 2))
        may_write.set()
        assert queue.lost == 1


def test_the_endpoints_can_be_read_while_a_route_is_added(monkeypatch):
    class GrowingRoutes(dict):
        """Gets another route just after an iterator was made."""

        def values(self):
            iterator = iter(super().values())
            self["later"] = None
            return iterator

    with RpcClient("127.0.0.1:1") as client:
        monkeypatch.setattr(client, "_routes", GrowingRoutes(first=client._route_("first")))
        assert client.endpoints() == (Endpoint("127.0.0.1", 1),)


def test_arguments_can_be_written_while_a_type_is_registered(monkeypatch):
    class Registering(type):
        def __subclasscheck__(cls, other):
            registered[complex] = None
            return False

    registered = {slice: None}
    monkeypatch.setattr(objects, "REGISTERED", registered)
    monkeypatch.setattr(objects, "_BUILT_IN", Registering("Base", (), {}))
    assert objects.encode_arguments((1,), {}, ContentType.JSON) == b"[1]"


def test_no_thread_can_find_a_schema_of_gob_whose_parts_are_incomplete(monkeypatch):
    class Known(dict):
        def setdefault(self, hint, made):
            definitions.extend(each.schema._definition_ for each in made._fields_)
            return super().setdefault(hint, made)

    definitions = []
    monkeypatch.setattr(schema, "_KNOWN", Known())
    outer = schema.schema_of(make_dataclass("Outer", [("inner", make_dataclass("Inner", []))]))
    assert definitions == [outer._fields_[0].schema._definition_]


def test_a_closing_client_misses_no_bytes_that_a_send_is_just_moving():
    class Sending(Transport):
        """Sends between any two reads of its counts, unless its lock prevents that."""

        sent = 0

        @property
        def bytes_out(self):
            before = self.sent
            if self.unsent_bytes and not self.send_lock.locked():
                self.sent, self.unsent_bytes = self.sent + self.unsent_bytes, 0
            return before

        @bytes_out.setter
        def bytes_out(self, count):
            self.sent = count

        def acknowledged_bytes(self):
            return 0

    engine = SimpleNamespace(unsent_raw_bytes=0, unconfirmed_bytes=int, settle=lambda *_: None)
    with socket.socket() as sock:
        transport = Sending(sock, None, peer="peer", unsent_bytes_max=9, unsent_pause_bytes=9)
        transport.unsent_bytes = 5
        transport.closed = True  # so that nothing is waited for
        binding = SimpleNamespace(transport=transport, engine=engine, act=lambda f, *a: f(*a))
        assert not deliver(binding)
