import contextlib
import itertools
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from libevrpc.errors import ProtocolError
from libevrpc.registry.backends.etcd.messages import (
    Answer,
    Change,
    StreamDecoder,
    WatchMessage,
    end_of,
    range_of,
    read_answer,
)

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


@pytest.mark.slow
@given(st.lists(st.integers(0, len(CREATED + EVENTS + COMPACTED)), max_size=12))
def test_a_stream_reads_the_same_wherever_it_is_cut(cuts: list[int]) -> None:
    stream = CREATED + EVENTS + COMPACTED
    decoder, messages = StreamDecoder(), []
    edges = [0, *sorted(cuts), len(stream)]
    for begin, end in itertools.pairwise(edges):
        messages += decoder.receive_data(stream[begin:end])
    assert messages == MESSAGES
    assert decoder.ending() == "watch ends"


@given(st.binary(max_size=200))
def test_any_bytes_are_messages_or_a_protocol_error(junk: bytes) -> None:
    for head in (b"", CREATED):
        decoder = StreamDecoder()
        with contextlib.suppress(ProtocolError):
            messages = decoder.receive_data(head + junk + b"\n")
            assert all(isinstance(each, WatchMessage) for each in messages)


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        (b'{"message":"\xff"}\n', "instead of a JSON"),
        (b"<html>\n", "'<html>' instead of a JSON"),
        pytest.param(b'{"a":' + b"[" * 100_000 + b"\n", "instead of a JSON", id="deep"),
        (b'{"error":{"grpc_code":14,"message":"etcdserver: no leader"}}\n', "no leader"),
        (b'{"nothing":1}\n', "no reason given"),
        (b'{"result":[]}\n', "object.*result"),
        (b'{"result":{"events":{}}}\n', "array.*events"),
        (b'{"result":{"events":[{"kv":{"key":"?"}}]}}\n', "kv.key"),
        (b'{"result":{"events":[{"kv":{"key":5}}]}}\n', "kv.key"),
        (b'{"result":{"header":{"revision":"5x"}}}\n', "int.*revision"),
        (b'{"result":{"header":{"revision":true}}}\n', "int.*revision"),
    ],
)
def test_an_invalid_stream_is_refused(sent: bytes, error: str) -> None:
    with pytest.raises(ProtocolError, match=error):
        StreamDecoder().receive_data(sent)


def test_a_line_that_is_too_long_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("libevrpc.registry.backends.etcd.messages.LINE_BYTES_MAX", 1000)
    decoder = StreamDecoder()
    decoder.receive_data(b"x" * 1000)
    with pytest.raises(ProtocolError, match="a line of more than 1000 bytes"):
        decoder.receive_data(b"x")


def test_a_cancelled_watch_has_a_reason() -> None:
    line = {"result": {"canceled": True, "cancel_reason": "rpc error: code = X desc = as asked"}}
    (message,) = StreamDecoder().receive_data(json.dumps(line).encode() + b"\n")
    assert message.ended == "as asked"
    line = {"result": {"canceled": True}}
    (message,) = StreamDecoder().receive_data(json.dumps(line).encode() + b"\n")
    assert message.ended == "no reason given"


def read(sent: object) -> Answer:
    return read_answer(json.dumps(sent).encode())


@pytest.mark.parametrize(
    ("sent", "value"),
    [({}, 0), ({"ID": "-5"}, -5), ({"ID": 7}, 7), ({"ID": str(2**63 - 1)}, 2**63 - 1)],
)
def test_numbers_are_strings_and_missing_if_zero(sent: dict[str, Any], value: int) -> None:
    assert read(sent).lease == value


def test_the_id_of_a_cluster_is_unsigned() -> None:
    assert read({"header": {"cluster_id": str(2**64 - 1)}}).header.cluster_id == 2**64 - 1


@pytest.mark.parametrize("sent", [None, 1.5, [], "", "9" * 30, str(2**64), "\u0661"])
def test_an_invalid_number_is_refused(sent: object) -> None:
    with pytest.raises(ProtocolError, match="invalid field.*TTL"):
        read({"TTL": sent})


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        ({"error": "a", "message": "b"}, "b"),
        ({"error": {"message": "c"}}, "c"),
        ({"error": {"code": 1}}, ""),
        ({"error": "a"}, "a"),
    ],
)
def test_the_text_of_an_error_is_found(answer: dict[str, Any], text: str) -> None:
    assert read(answer).error_text == text


def test_a_prefix_is_a_range() -> None:
    assert end_of(b"/a/") == b"/a0"
    assert range_of(b"/a/", limit="1") == {"key": "L2Ev", "range_end": "L2Ew", "limit": "1"}
