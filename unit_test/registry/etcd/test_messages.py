from __future__ import annotations

import contextlib
import itertools
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libevrpc.errors import ProtocolError
from libevrpc.registry.backends.etcd import gateway as etcd_gateway
from libevrpc.registry.backends.etcd.gateway import (
    Change,
    StreamDecoder,
    WatchMessage,
    end_of,
    error_text,
    integer,
    key_values,
    parse_object,
    range_of,
    revision_of,
)

HEAD = b"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n"
CREATED = b'{"result":{"header":{"cluster_id":"7","revision":"5"},"created":true}}\n'
EVENTS = (
    b'{"result":{"header":{"cluster_id":"7","revision":"9"},"events":['
    b'{"kv":{"key":"L2EvaA==","create_revision":"4","mod_revision":"8","version":"1","value":"MQ=="}},'
    b'{"type":"DELETE","kv":{"key":"L2EvaQ==","mod_revision":"9"}}]}}\n'
)
COMPACTED = b'{"result":{"header":{"cluster_id":"7"},"canceled":true,"compact_revision":"9"}}\n'
MESSAGES = [
    WatchMessage(True, 5, 7, (), "", 0),
    WatchMessage(False, 9, 7, (Change(b"/a/h", b"1", 8), Change(b"/a/i", None, 9)), "", 0),
    WatchMessage(False, 0, 7, (), "revisions before 9 are compacted", 9),
]


@given(st.lists(st.integers(0, len(HEAD + CREATED + EVENTS + COMPACTED)), max_size=12))
def test_a_stream_reads_the_same_wherever_it_is_cut(cuts: list[int]) -> None:
    stream = HEAD + CREATED + EVENTS + COMPACTED
    decoder, messages = StreamDecoder(), []
    edges = [0, *sorted(cuts), len(stream)]
    for begin, end in itertools.pairwise(edges):
        messages += decoder.receive_data(stream[begin:end])
    assert messages == MESSAGES
    assert decoder.status == 200
    assert decoder.ending() == "watch ends"


@given(st.binary(max_size=200))
def test_any_bytes_are_messages_or_a_protocol_error(junk: bytes) -> None:
    for head in (b"", HEAD, HEAD + CREATED):
        decoder = StreamDecoder()
        with contextlib.suppress(ProtocolError):
            messages = decoder.receive_data(head + junk + b"\n")
            assert all(isinstance(each, WatchMessage) for each in messages)


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        (b"SSH-2.0-OpenSSH_9.2\r\n", "not HTTP"),
        (HEAD + b"<html>\n", "'<html>' instead of a JSON"),
        (HEAD + b"[" * 100_000 + b"\n", "instead of a JSON"),
        (HEAD + b'{"error":{"grpc_code":14,"message":"etcdserver: no leader"}}\n', "no leader"),
        (HEAD + b'{"nothing":1}\n', "no reason given"),
        (HEAD + b'{"result":[]}\n', "not an object"),
        (HEAD + b'{"result":{"events":{}}}\n', "not a list of objects"),
        (HEAD + b'{"result":{"events":[{"kv":{"key":"?"}}]}}\n', "not base64"),
        (HEAD + b'{"result":{"events":[{"kv":{"key":5}}]}}\n', "not base64"),
        (HEAD + b'{"result":{"header":{"revision":"5x"}}}\n', "not a number"),
        (HEAD + b'{"result":{"header":{"revision":true}}}\n', "not a number"),
        (b"HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", "proxy in between"),
        (b"HTTP/1.0 200 OK\r\n" + b"x" * etcd_gateway.HEAD_BYTES_MAX, "a head of more than"),
    ],
)
def test_an_invalid_stream_is_refused(sent: bytes, error: str) -> None:
    with pytest.raises(ProtocolError, match=error):
        StreamDecoder().receive_data(sent)


def test_a_line_that_is_too_long_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd_gateway, "LINE_BYTES_MAX", 1000)
    decoder = StreamDecoder()
    decoder.receive_data(HEAD + b"x" * 1000)
    with pytest.raises(ProtocolError, match="a line of more than 1000 bytes"):
        decoder.receive_data(b"x")


@pytest.mark.parametrize(
    ("sent", "ending"),
    [
        (b"", "closes the connection"),
        (b"HTTP/1.0 2", "closes the connection in the head"),
        (HEAD + b'{"res', "in the middle of a message"),
        (
            b'HTTP/1.0 401 Unauthorized\r\n\r\n{"error":"etcdserver: invalid auth token"}',
            "status 401 etcdserver: invalid auth token",
        ),
        (b"HTTP/1.0 404 Not Found\r\n\r\nNot Found\n", "status 404 Not Found"),
    ],
)
def test_the_end_of_a_stream_has_a_reason(sent: bytes, ending: str) -> None:
    decoder = StreamDecoder()
    assert decoder.receive_data(sent) == []
    assert ending in decoder.ending()


def test_a_refusal_that_is_too_long_is_cut() -> None:
    decoder = StreamDecoder()
    with pytest.raises(ProtocolError, match="status 500"):
        decoder.receive_data(b"HTTP/1.0 500 x\r\n\r\n" + b"x" * (etcd_gateway.HEAD_BYTES_MAX + 1))


def test_a_cancelled_watch_has_a_reason() -> None:
    line = {"result": {"canceled": True, "cancel_reason": "rpc error: code = X desc = as asked"}}
    (message,) = StreamDecoder().receive_data(HEAD + json.dumps(line).encode() + b"\n")
    assert message.ended == "as asked"
    line = {"result": {"canceled": True}}
    (message,) = StreamDecoder().receive_data(HEAD + json.dumps(line).encode() + b"\n")
    assert message.ended == "no reason given"


@pytest.mark.parametrize(
    ("sent", "value"),
    [({}, 0), ({"n": "-5"}, -5), ({"n": 7}, 7), ({"n": str(2**64 - 1)}, 2**64 - 1)],
)
def test_numbers_are_strings_and_missing_if_zero(sent: dict[str, Any], value: int) -> None:
    assert integer(sent, "n") == value


@pytest.mark.parametrize("sent", [None, 1.5, [], "", "1e3", "9" * 30, str(2**64), "\u0661"])
def test_an_invalid_number_is_refused(sent: object) -> None:
    with pytest.raises(ProtocolError, match="answers n = "):
        integer({"n": sent}, "n")


def test_an_answer_without_revision_is_refused() -> None:
    with pytest.raises(ProtocolError, match="without the store's revision"):
        revision_of({"header": {"cluster_id": "1"}})


def test_answers_are_objects() -> None:
    assert parse_object(b'{"a":1}') == {"a": 1}
    with pytest.raises(ProtocolError, match=r"'\[1\]' instead of a JSON"):
        parse_object(b"[1]")
    with pytest.raises(ProtocolError, match="not a list"):
        key_values({"kvs": "x"})


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        ({"error": "a", "message": "b"}, "b"),
        ({"error": {"message": "c"}}, "c"),
        ({"error": {"code": 1}}, ""),
        ({"error": 5}, ""),
    ],
)
def test_the_text_of_an_error_is_found(answer: dict[str, Any], text: str) -> None:
    assert error_text(answer) == text


def test_a_prefix_is_a_range() -> None:
    assert end_of(b"/a/") == b"/a0"
    assert range_of(b"/a/", limit="1") == {"key": "L2Ev", "range_end": "L2Ew", "limit": "1"}
