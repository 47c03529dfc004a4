"""A server stream reaches an HTTP caller as server-sent events, over both versions of HTTP."""

import json
import threading

import pytest

from libevrpc import RpcError, StatusCode
from unit_test.support.rpc import WAIT_S

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("handler", ["Stream", "AsyncStream"]),
    pytest.mark.parametrize("protocol", ["http", "http2"]),
]
OK = b'event: status\ndata: {"code":"OK"}\n\n'


def post(site, protocol, path, body, headers=None):
    return site.exchange(protocol, path, body, {"accept": "text/event-stream"} | (headers or {}))


def status_of(body):
    before, _, status = body.rpartition(b"event: status\ndata: ")
    assert (before, status[-2:]) == (b"", b"\n\n")
    return json.loads(status)


def test_each_response_is_an_event_and_the_status_comes_last(site, protocol, handler):
    text = json.dumps("two\n\nevent: status\r lines")
    for _ in range(2):  # The connection goes on.
        body = post(site, protocol, f"/Values/{handler}", f"[{text}]".encode())
        assert body == f"data: {text}\n\n".encode() + OK
    body = post(site, protocol, f"/contract.Messages/{handler}", b'{"request": "hi"}')
    assert body.replace(b": ", b":") == b'data:{"response":"hi"}\n\n' + OK.replace(b": ", b":")


def test_a_burst_arrives_whole_and_in_order(site, protocol, handler):
    texts = [str(number) * (3000 if number % 50 == 7 else 1) for number in range(300)]
    body = post(site, protocol, f"/Lists/{handler}", json.dumps([texts]).encode())
    assert body == "".join(f'data: "{each}"\n\n' for each in texts).encode() + OK


def test_the_status_has_the_error_or_the_metadata(site, protocol, handler):
    def behaviour(text, controller):
        controller.response_fields["tokens"] = "3"
        if text == "fail":
            raise RpcError(StatusCode.NOT_FOUND, "no\nsuch")
        return text

    site.behaviour = behaviour
    with site.counting(calls=1, failed=1):
        status = status_of(post(site, protocol, f"/Values/{handler}", b'["fail"]'))
    assert (status["code"], status["text"]) == ("NOT_FOUND", "no\nsuch")
    body = post(site, protocol, f"/Values/{handler}", b'["x"]')
    assert status_of(body.removeprefix(b'data: "x"\n\n')) == {
        "code": "OK",
        "metadata": {"tokens": "3"},
    }


def test_a_deadline_ends_the_stream_with_its_status(site, protocol, handler):
    over = threading.Event()
    site.behaviour = lambda *_: over.wait(WAIT_S)
    body = post(site, protocol, f"/Values/{handler}", b'["x"]', {"x-timeout-ms": "50"})
    over.set()
    assert b'"code":"DEADLINE_EXCEEDED"' in body


def test_a_request_that_is_refused_gets_a_plain_error(site, protocol, handler):
    for body, headers in ((b"{", {}), (b"\x90", {"content-type": "application/msgpack"})):
        answer = json.loads(post(site, protocol, f"/Values/{handler}", body, headers))
        assert answer["error"]["code"] == "INVALID_ARGUMENT"
