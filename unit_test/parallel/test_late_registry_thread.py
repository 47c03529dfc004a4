"""The loops of an HTTP registry take requests before its own thread has seen a change."""

from types import SimpleNamespace

from libevrpc import RpcServer
from libevrpc.registry.backends.http.table import DIALECTS, VERSION_HEADER, WAIT_HEADER
from libevrpc.server import http_registry
from libevrpc.server.http_registry import HttpRegistry


def request(headers):
    return SimpleNamespace(head=SimpleNamespace(headers=headers), body=b"")


def test_a_get_that_has_the_newest_list_waits_for_the_next_change(monkeypatch):
    monkeypatch.setattr(HttpRegistry, "_run", lambda registry: None)  # the test does its work
    monkeypatch.setattr(http_registry, "GATHER_S", 0.0)
    replies = []
    controller = SimpleNamespace(
        time_remaining_s=lambda: 60.0,
        defer=lambda: SimpleNamespace(reply=replies.append),
        on_cancel=bool,
    )
    with HttpRegistry(RpcServer("127.0.0.1:0", wires="http")) as registry:
        registry._heartbeat("127.0.0.1:1", request({}))  # noqa: SLF001
        headers = {VERSION_HEADER.lower(): registry._version(), WAIT_HEADER.lower(): "30"}  # noqa: SLF001
        assert registry._list(next(iter(DIALECTS.values())), request(headers), controller) is None  # noqa: SLF001
        registry._work()  # noqa: SLF001
        assert replies == []
        registry._heartbeat("127.0.0.1:2", request({}))  # noqa: SLF001
        registry._work()  # noqa: SLF001
        assert [dict(each.headers)[VERSION_HEADER] for each in replies] == [registry._version()]  # noqa: SLF001
