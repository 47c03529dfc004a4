"""Text in a request is UTF-8 with an optional mark, for each kind of service and each protocol."""

import json
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

import libevrpc
from libevrpc import ContentType, Errno, RpcError
from libevrpc.call.contract import contract_of
from libevrpc.encoding.protobufs import parse_text
from libevrpc.registry.backends.http.table import check_record
from unit_test.protocols.http.http_peer import ECHO_PATH, JSON, HttpPeer, error_of
from unit_test.support.rpc import Serving, body, request

pytestmark = pytest.mark.live

REFUSAL = "body is not UTF-8 text; send it as UTF-8"
UTF_8 = ["utf-8", "utf-8-sig"]
OTHERS = ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"]
CALLS = [
    (ECHO_PATH, '{"request": "é"}', {"response": "é"}),
    ("/Typed/echo", '{"text": "é"}', "é"),
    ("/Typed/echo", '["é"]', "é"),
    ("/Plain/echo", '{"text": "é"}', "é"),
]


@libevrpc.service
class Typed:
    def echo(self, text: str) -> str:
        return text

    def count(self, texts: Iterator[str]) -> int:
        return len(list(texts))


class Plain:
    def echo(self, text):
        return text


@pytest.fixture
def served(serving: Serving) -> Serving:
    serving.server.add_object(Typed())
    serving.server.add_object(Plain())
    return serving


def over_http(served: Serving, path: str, payload: bytes) -> object:
    with closing(HttpPeer(served.address)) as http:
        answer = http.ask(path, payload)
    if answer.status == 400:
        return error_of(answer)["errno"], error_of(answer)["text"]
    return json.loads(answer.body)


def over_prpc(served: Serving, path: str, payload: bytes) -> object:
    raw = served.raw()
    raw.call(".".join(path[1:].split("/")), payload, content_type=ContentType.JSON)
    reply = raw.reply()
    if reply.error_code:
        return reply.error_code, reply.error_text
    return json.loads(reply.payload)


@pytest.mark.parametrize("send", [over_http, over_prpc])
@pytest.mark.parametrize(("path", "text", "result"), CALLS)
def test_a_server_reads_only_utf_8(
    served: Serving, send: Callable[..., object], path: str, text: str, result: object
) -> None:
    for encoding in UTF_8:
        assert send(served, path, text.encode(encoding)) == result
    wrong = [text.encode(each) for each in OTHERS]
    wrong.append(text.replace("é", "e").encode("utf-16-le"))  # These bytes are valid UTF-8 too.
    for payload in wrong:
        assert send(served, path, payload) == (Errno.BAD_REQUEST, REFUSAL)


def test_the_charset_of_a_header_changes_nothing(served: Serving) -> None:
    headers = JSON.replace("json", "json; charset=utf-16")
    with closing(HttpPeer(served.address)) as http:
        answer = http.ask("/Typed/echo", '["é"]'.encode("utf-16"), headers)
    assert (answer.status, error_of(answer)["text"]) == (400, REFUSAL)


def read_item(payload: bytes) -> object:
    return contract_of(Typed).methods["count"].decode_message(payload, ContentType.JSON)


def read_proto_text(payload: bytes) -> object:
    return parse_text(type(request("")), payload, ContentType.PROTO_TEXT).SerializeToString()


@pytest.mark.parametrize(
    ("read", "text", "result"),
    [
        (read_item, '["é"]', "é"),
        (read_proto_text, 'request: "é"', body("é")),
        (check_record, '{"tag": "é"}', '{"tag": "é"}'),
    ],
)
def test_other_texts_follow_the_same_rule(
    read: Callable[[bytes], object], text: str, result: object
) -> None:
    for encoding in UTF_8:
        assert read(text.encode(encoding)) == result
    for encoding in OTHERS:
        with pytest.raises(RpcError, match=REFUSAL):
            read(text.encode(encoding))
