"""Plain requests skip the rules that cannot apply to them, with the results of all others."""

import logging
import sys
import threading
from dataclasses import dataclass

import pytest

from libevrpc import RpcError, StatusCode
from libevrpc.encoding.objects import encode_arguments
from libevrpc.protocols.events import Reply
from libevrpc.protocols.prpc import codec
from unit_test.support.rpc import ECHO, request, wait_until

pytestmark = pytest.mark.live


@dataclass(init=False)
class Unset:
    field: int


class Kinds:
    def do(self, what):
        if what == "unset":
            return Unset()
        if what == "exit":
            sys.exit(3)
        if what == "refuse":
            raise RpcError(StatusCode.NOT_FOUND, "no", details={"a": "b"})
        if what == "pass on":
            raise RpcError.from_errno(2004, "of another server")
        return object() if what == "unsendable" else "x" * what

    def attach(self, size, controller):
        controller.response_attachment = b"a" * size
        return controller.log_id

    def thread(self, wait_s=0.0):
        threading.Event().wait(wait_s)
        return threading.current_thread().name


CALLS = [
    *(
        ("do", what)
        for what in (1, 20_000, 70_000, 200_000, "exit", "refuse", "pass on", "unsendable")
    ),
    ("do", None),
    ("do", "unset"),
    ("do", 1, 2),
    ("attach", 0),
    ("attach", 3),
    ("unknown",),
]


@pytest.mark.slow
@pytest.mark.parametrize("inline", [False, True])
def test_replies_and_counters_are_those_of_the_general_way(serve, inline):
    results = []
    for rules in ({}, {"concurrency_max": "Kinds=99", "log_calls": True}):
        serving = serve(body_bytes_max=100_000, **rules)
        serving.server.add_object(Kinds(), inline=inline)
        raw, replies = serving.raw(), []
        for number, (method, *arguments) in enumerate(CALLS * 3, 120):
            body = encode_arguments(arguments, {}, 1001)
            raw.call(f"Kinds.{method}", body, number, content_type=1001, log_id=7)
            reply = raw.reply()
            replies.append([getattr(reply, name) for name in Reply.__slots__])
        counts = serving.server.statistics()
        results.append((replies, counts.calls, counts.failed, counts.refused, counts.in_flight))
    assert results[0] == results[1]
    assert results[0][1:] == (39, 24, 3, 0)


@pytest.mark.parametrize(("inline", "name"), [(True, "libevrpc-loop-"), (False, "libevrpc-work-")])
def test_handlers_run_on_the_same_threads_on_both_ways(serve, inline, name):
    serving = serve()
    serving.server.add_object(Kinds(), inline=inline)
    client = serving.client()
    assert all(client.call("Kinds.thread").startswith(name) for _ in range(200))


def test_a_slow_inline_handler_is_logged_and_measured_on_the_fast_path(serve, caplog):
    serving = serve(inline_warn_s=0.2)
    serving.server.add_object(Kinds(), inline=True)
    client = serving.client()
    with caplog.at_level(logging.WARNING):
        for wait_s in (0.0, 0.0, 0.02, 0.25):
            client.call("Kinds.thread", wait_s)
        wait_until(lambda: "method=Kinds.thread" in caplog.text)
    assert serving.server.statistics().methods[0].wait_s > 0.05


@pytest.mark.parametrize("inline", [False, True])
@pytest.mark.parametrize("token", [False, True])
def test_repeated_calls_are_not_decoded(serve, tmp_path, monkeypatch, inline, token):
    (tmp_path / "token").write_text("t" * 32)
    (tmp_path / "token").chmod(0o600)
    settings = {"token_file": str(tmp_path / "token")} if token else {}
    serving = serve(inline=inline, **settings)
    made, make = [], codec._request  # noqa: SLF001 - the general decoder
    monkeypatch.setattr(codec, "_request", lambda *given: made.append(given) or make(*given))
    echo = serving.echo(**settings)
    for _ in range(50):
        assert echo(request("x")).response == "x"
    assert 0 < len(made) < 10
    if token:
        stranger = serving.echo()
        for _ in range(5):
            with pytest.raises(RpcError) as refused:
                stranger(request("x"))
            assert refused.value.code is StatusCode.UNAUTHENTICATED


def test_a_method_that_was_called_can_be_removed(serving):
    client = serving.client()
    assert [client.call("Foo.add", 1, n) for n in range(300)] == list(range(1, 301))
    serving.server.remove_service("Foo")
    with pytest.raises(RpcError) as unknown:
        client.call("Foo.add", 1, 2)
    assert unknown.value.code is StatusCode.UNIMPLEMENTED


@pytest.mark.slow
@pytest.mark.parametrize("inline", [False, True])
def test_long_and_short_messages_share_a_connection(serve, inline):
    echo = serve(inline=inline).client(timeout_s=30).stub(ECHO).Echo
    sizes = (1, 65_535, 2, 65_536, 5 << 20, 3, 1 << 20, 17_000)
    texts = [(f"{size} " * size)[:size] for size in sizes]
    futures = [echo.future(request(text)) for text in texts]
    assert [each.result().response for each in futures] == texts
    assert [echo(request(text)).response for text in texts] == texts
