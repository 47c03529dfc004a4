"""A server logs the first failures and refusals of a kind in full, and then their number."""

import asyncio
import contextlib
import logging
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

import libevrpc
from libevrpc import RpcError
from libevrpc.server.calls.repeats import Repeats
from libevrpc.server.server import parts_of
from unit_test.support.fork import result_in_child

virtual = pytest.mark.virtual
log = logging.getLogger("libevrpc.test")


class Shop:
    def buy(self, way=0):
        if way == 2:
            raise ValueError("elsewhere")
        raise (ValueError, KeyError)[way]("sold\nout")

    def sell(self):
        self.buy()

    def count(self):
        return 1

    @libevrpc.batched(size_max=10, wait_s=1.0)
    async def batch(self, items: list[int]) -> list[int]:
        await asyncio.sleep(0)
        raise ValueError("shared")


@contextlib.contextmanager
def serving(**settings):
    server = libevrpc.RpcServer("127.0.0.1:0", **settings)
    server.add_object(Shop())
    with server, libevrpc.RpcClient(server.address) as client:
        yield server, client


def fail(client, times, method="Shop.buy", *arguments):
    for _ in range(times):
        with pytest.raises(RpcError):
            client.call(method, *arguments)


def marks(caplog):
    return [hasattr(each, "libevrpc_repeat") for each in caplog.records if each.exc_info]


def counts(caplog):
    return [each.split(" at=")[0] for each in caplog.messages if each.startswith("repeated")]


@pytest.mark.slow
@virtual
def test_a_handler_gets_every_failure_and_the_counts_are_exact(world, caplog):
    with serving() as (_, client):
        fail(client, 200)
        assert marks(caplog) == [False] * 5 + [True] * 195
        assert {(each.levelname, each.getMessage()[:-12]) for each in caplog.records} == {
            ("ERROR", "handler failed method=Shop.buy id=")
        }
        assert all(each.exc_info[2] for each in caplog.records)
        assert caplog.records[4].exc_text.startswith("Traceback")
        assert caplog.records[5].exc_text == r"ValueError: sold\nout"
        world.advance(9.0)
        fail(client, 1)
        assert counts(caplog) == []
        world.advance(1.1)
        assert (caplog.records[-1].levelname, caplog.records[-1].exc_info) == ("WARNING", None)
        assert f" at={__file__}:" in caplog.messages[-1]
        fail(client, 2)
        world.advance(10.1)
        before = len(marks(caplog))
        fail(client, 6)
        assert marks(caplog)[before:] == [False] * 5 + [True]
    kind = "handler failed method=Shop.buy exception=ValueError"
    assert counts(caplog) == [f"repeated count={each}: {kind}" for each in (196, 2, 1)]


@pytest.mark.slow
@virtual
@pytest.mark.parametrize("other", [("Shop.sell",), ("Shop.buy", 1), ("Shop.buy", 2)])
def test_another_method_class_or_place_is_another_kind(caplog, other):
    with serving() as (_, client):
        fail(client, 6)
        fail(client, 6, *other)
    assert marks(caplog) == ([False] * 5 + [True]) * 2
    assert len(counts(caplog)) == 2


@virtual
def test_the_calls_of_a_failed_batch_are_counted(caplog):
    with serving() as (_, client), ThreadPoolExecutor(10) as pool:
        list(pool.map(lambda item: fail(client, 1, "Shop.batch", item), range(10)))
    assert marks(caplog) == [False] * 5 + [True] * 5
    assert counts(caplog) == [
        "repeated count=5: handler failed method=Shop.batch exception=ValueError"
    ]


@virtual
def test_replies_that_cannot_be_sent_are_counted(caplog):
    with serving() as (server, client):
        entry = parts_of(server).services.methods.find("Shop", "count")
        entry.encode = mock.Mock(side_effect=OSError)
        fail(client, 7, "Shop.count")
    assert counts(caplog) == [
        "repeated count=2: reply cannot be sent method=Shop.count exception=OSError"
    ]


@virtual
def test_no_timer_is_left_after_the_report(world):
    with serving() as (_, client):
        fail(client, 7)
        client.close()
        world.advance(120.0)
        assert not [name for name in world.wakeups_within(60.0) if "dispatch" in name]


@virtual
def test_refusals_are_logged_with_the_identity(world, caplog, tmp_path):
    tokens = tmp_path / "tokens"
    command = [sys.executable, "-m", "libevrpc", "keygen", "token", tokens, "--name", "reports"]
    subprocess.run(command, check=True, capture_output=True)
    with (
        serving(allow="*=gateway", token_file=tokens) as (server, _),
        libevrpc.RpcClient(server.address, token_file=tokens) as client,
    ):
        fail(client, 50)
        fail(client, 1, "Shop.sell")
    line = "call refused by allow identity=reports method=Shop."
    assert [each for each in caplog.record_tuples if "refused" in each[2]] == [
        ("libevrpc.server.calls.policy", logging.WARNING, each)
        for each in [f"{line}buy"] * 5 + [f"{line}sell", f"repeated count=45: {line}buy"]
    ]


@virtual
@pytest.mark.parametrize("allow", ["*=*", "*=gateway"])
def test_a_failing_log_prevents_neither_answers_nor_the_stop(monkeypatch, allow):
    monkeypatch.setattr(logging.Logger, "handle", mock.Mock(side_effect=OSError))
    monkeypatch.setattr(logging.Logger, "isEnabledFor", lambda _, level: level >= logging.WARNING)
    with serving(allow=allow) as (_, client):
        for _ in range(7):
            with pytest.raises(RpcError, match=r"has failed|may not call"):
                client.call("Shop.buy")


def started():
    repeats = Repeats()
    repeats.start(mock.Mock())
    return repeats


@virtual
def test_kinds_beyond_the_limit_are_counted_together(world, caplog):
    repeats = started()
    assert sum(repeats.count(log, "failed", str(each)) for each in range(1000)) == 895
    world.advance(10.1)
    assert not any(repeats.count(log, "failed", f"new {each}") for each in range(50))
    repeats.stop()
    assert counts(caplog) == ["repeated count=895: failed (further kinds)"]


def test_threads_lose_no_count_and_nothing_is_held_back_after_the_stop(caplog):
    repeats = started()
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: repeats.count(log, "failed", "here"), range(4005)))
    repeats.stop()
    assert counts(caplog) == ["repeated count=4000: failed here"]
    assert not repeats.count(log, "failed", "here")


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_neither_waits_for_the_lock_nor_reports(caplog):
    def in_child():
        repeats.stop()
        return len(counts(caplog))

    with serving() as (server, client):
        fail(client, 7)
        repeats = parts_of(server).policy.repeats
        with repeats._lock:  # noqa: SLF001 - a thread may hold it at the fork
            assert result_in_child(in_child) == 0


PROGRAM = """
import argparse, contextlib, logging, libevrpc
from libevrpc.cli.arguments import start_logging
from libevrpc.logqueue import install

class Shop:
    def buy(self):
        raise ValueError("sold out")

seen = []
call_handlers = logging.Logger.callHandlers  # Sentry patches this method.
logging.Logger.callHandlers = lambda log, record: (seen.append(record), call_handlers(log, record))
{set_up}
server = libevrpc.RpcServer("127.0.0.1:0")
server.add_object(Shop())
with server, libevrpc.RpcClient(server.address) as client:
    for _ in range(200):
        with contextlib.suppress(libevrpc.RpcError):
            client.call("Shop.buy")
print(sum(bool(each.exc_info) for each in seen))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("set_up", "shown"),
    [
        ("", 5),
        ("install()", 5),
        ("start_logging(argparse.Namespace(log_level='info'))", 5),
        ("logging.basicConfig()", 200),
    ],
)
def test_the_output_of_a_program_stays_short(set_up, shown):
    command = [sys.executable, "-c", PROGRAM.format(set_up=set_up)]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert done.stdout == "200\n"
    assert done.stderr.count("Traceback") == 5
    assert done.stderr.count("ValueError: sold out") == shown
    assert done.stderr.count("repeated count=195: ") == 1
