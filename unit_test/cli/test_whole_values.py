"""Values arrive whole or the call fails: from the command line, over HTTP and from clients."""

import http.client
import json
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass

import pytest

from libevrpc import RpcClient, RpcError
from libevrpc.encoding.objects import ContentType
from unit_test.support.streams import KINDS, Kinds

pytestmark = pytest.mark.live
RAW, TEXT = b"\x00\xff", "AP8="


@dataclass
class Part:
    size: int
    data: bytes = b""


@dataclass
class File:
    parts: list[Part]


class Store:
    def get(self) -> dict[bytes, list[bytes | None]]:
        return {RAW: [RAW, None]}

    def is_got(self, value: dict[bytes, list[bytes | None]]):
        return value == self.get()

    def file(self):
        return File([Part(2, RAW)])

    def is_file(self, file: File):
        return file == self.file()

    def put(self, name, controller, data: bytes, *more: bytes, note: str = "", **tags: bytes):
        return repr([name, data, *more, note, *tags.values()])

    def chunks(self) -> Iterator[bytes]:
        yield RAW

    def undeclared(self):
        return {"data": [RAW]}

    def size(self, part: Part):
        return part.size

    def echo(self, result=1):
        return result


@pytest.fixture
def served(rpc_serve):
    return rpc_serve(Store(), Kinds())


def post(served, method, value):
    with closing(http.client.HTTPConnection(served.address)) as link:
        link.request("POST", f"/{method}", json.dumps(value), {"Content-Type": "application/json"})
        return json.load(link.getresponse())


@pytest.fixture(params=["http", "cli"])
def send(request, served, run):
    if request.param == "http":
        return lambda method, value: post(served, method, value)
    return lambda method, value: (
        run("call", served.address, method, "--json", "-d", json.dumps(value)).json
    )


def refusal(answer):
    assert answer["error"]["code"] == "INVALID_ARGUMENT"
    return answer["error"]["text"]


def test_a_missing_field_is_named(send):
    assert "Part.size" in refusal(send("Store/size", {"sise": 1}))
    assert "File.parts: Part.size" in refusal(send("Store/is_file", [{"parts": [{}]}]))
    assert send("Store/size", {"size": 1}) == 1


@pytest.mark.parametrize(
    ("value", "hint", "words"),
    [([{}], list[Part], "Part.size"), ({"1": 1, "01": 2}, dict[int, int], "two keys")],
)
def test_a_result_is_neither_filled_nor_cut(served, value, hint, words):
    with pytest.raises(RpcError, match=words):
        served.client.call("Store.echo", value, result=hint)


@pytest.mark.parametrize("wire", ["tinyrpc", "geerpc-http"])
@pytest.mark.parametrize("codec", ["json", "msgpack"])
def test_the_protocols_of_go_have_zeros_and_bytes(served, wire, codec):
    with RpcClient(served.address, wire=wire, codec=codec) as client:
        assert client.call("Store.size", {}) == 0
        assert client.call("Store.echo", {}, result=Part) == Part(0)
        assert client.call("Store.put", {"name": TEXT, "data": RAW}) == repr([TEXT, RAW, ""])


def test_returned_bytes_can_be_sent_back(send):
    assert send("Store/is_file", [send("Store/file", [])]) is True
    assert send("Store/is_got", [send("Store/get", [])]) is True


def test_only_declared_bytes_are_decoded(send, served):
    assert send("Store/put", [TEXT] * 4) == repr([TEXT, RAW, RAW, RAW, ""])
    named = dict.fromkeys(["name", "data", "note", "tag"], TEXT)
    assert send("Store/put", named) == repr([TEXT, RAW, TEXT, RAW])
    assert "'data'" in refusal(send("Store/put", {"name": "", "data": "hello"}))
    assert served.client.call("Store.put", "", TEXT) == repr(["", TEXT, ""])


def test_a_stream_of_bytes_in_json(served):
    chunks = served.client.stream("Store.chunks", content_type=ContentType.JSON, result=bytes)
    assert list(chunks) == [RAW]


def test_undeclared_bytes_do_not_become_text_unnoticed(served, run, monkeypatch):
    assert "annotation" in post(served, "Store/undeclared", [])["error"]["text"]
    written = []
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(sys.stderr, "write", written.append)
    assert run("call", served.address, "Store.undeclared").json == {"data": [TEXT]}
    assert "base64" in written[0]


def test_bytes_of_protobuf_lose_no_characters(send):
    method = f"{KINDS.full_name}/One"
    assert send(method, "AP8") == send(method, TEXT) == TEXT
    for wrong in ("!!!!", "AP8=AP8="):
        assert "base64" in refusal(send(method, wrong))


def test_an_argument_named_result_is_not_dropped(served, run):
    assert run("call", served.address, "Store.echo", "-d", '{"result": 7}').out == "7\n"
