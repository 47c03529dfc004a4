"""Names of protobuf fields in JSON, as each kind of client expects them, and unknown fields."""

import json
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from libevrpc import RpcClient, RpcError, RpcServer
from libevrpc.encoding.protobufs import ContentType
from libevrpc.protocols.events import Request
from libevrpc.protocols.prpc.codec import encode_reply
from unit_test.cli.foreign_peer import ForeignPeer
from unit_test.protocols.http.http_peer import JSON, HttpPeer
from unit_test.support.rpc import WAIT_S, Raw

pytestmark = pytest.mark.live

BRPC = JSON + "User-Agent: brpc/1.0 curl/7.0\r\n"
CURL = JSON + "User-Agent: curl/8.5.0\r\n"
PROTO, CAMEL = {"long_name": "hi"}, {"longName": "hi"}


def described() -> Any:
    """Make a service whose message has a field with a name of two words."""
    file = descriptor_pb2.FileDescriptorProto(name="words.proto", package="words", syntax="proto3")
    message = file.message_type.add(name="Words")
    message.field.add(name="long_name", number=1, type=9, label=1)
    service = file.service.add(name="Mirror")
    service.method.add(name="Show", input_type=".words.Words", output_type=".words.Words")
    return descriptor_pool.DescriptorPool().AddSerializedFile(file.SerializeToString())


FILE = described()
MIRROR = FILE.services_by_name["Mirror"]
Words = message_factory.GetMessageClass(FILE.message_types_by_name["Words"])

Start = Callable[..., str]


@pytest.fixture
def start() -> Iterator[Start]:
    """Give a function that starts a server with settings and returns its address."""
    servers = []

    def started(**settings: Any) -> str:
        servers.append(RpcServer("127.0.0.1:0", **settings))
        servers[-1].add_service({"Show": lambda request: request}, MIRROR)
        servers[-1].start()
        return str(servers[-1].address)

    yield started
    for server in servers:
        server.stop(0.0)


def over_prpc(address: str, body: object, kind: int) -> tuple[int, Any]:
    with closing(Raw(address)) as raw:
        raw.call("words.Mirror.Show", json.dumps(body).encode(), content_type=kind)
        reply = raw.reply()
    return reply.error_code, json.loads(reply.payload or b"null")


def over_http(address: str, body: object, headers: str) -> tuple[int, Any]:
    with closing(HttpPeer(address)) as http:
        answer = http.ask("/words.Mirror/Show", json.dumps(body), headers)
    return answer.status, json.loads(answer.body)


@pytest.mark.parametrize(
    ("names", "brpc", "others", "kind_1"),
    [("auto", PROTO, CAMEL, PROTO), ("proto", PROTO, PROTO, PROTO), ("camel", CAMEL, CAMEL, CAMEL)],
)
def test_each_peer_gets_the_names_that_it_looks_for(
    start: Start, names: str, brpc: object, others: object, kind_1: object
) -> None:
    address = start(json_names=names)
    for asked in (PROTO, CAMEL):  # both are understood
        assert over_http(address, asked, BRPC) == (200, brpc)
        assert over_http(address, asked, CURL) == (200, others)
        assert over_http(address, asked, JSON) == (200, others)
        assert over_prpc(address, asked, ContentType.JSON) == (0, kind_1)
        assert over_prpc(address, asked, ContentType.PROTO_JSON) == (0, CAMEL)


def test_unknown_fields_are_ignored_or_refused(start: Start) -> None:
    body = {**PROTO, "newer": {"than": ["we"]}}
    address = start()
    assert over_http(address, body, JSON) == (200, CAMEL)
    assert over_prpc(address, body, ContentType.JSON) == (0, PROTO)
    strict = start(json_unknown="refuse")
    status, answer = over_http(strict, body, JSON)
    assert (status, "newer" in answer["error"]["text"]) == (400, True)
    assert over_prpc(strict, body, ContentType.JSON) == (1003, None)


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (ContentType.JSON, b'{"long_name": "hi", "newer": 1}'),
        (ContentType.PROTO_JSON, b'{"longName": "hi"}'),
        (ContentType.PROTO_TEXT, b'long_name: "hi"'),
    ],
)
def test_a_stub_reads_replies_that_a_handler_of_brpc_wrote_as_text(kind: int, body: bytes) -> None:
    def answer(request: Request) -> bytes:
        said = b"{" if request.payload else body
        return encode_reply(request.correlation_id, said, content_type=kind)

    with ForeignPeer(answer) as peer, RpcClient(peer.address) as client:
        show = client.stub(MIRROR).Show
        assert show(Words()).long_name == "hi"
        assert show.future(Words()).result(WAIT_S).long_name == "hi"
        with pytest.raises(RpcError, match=r"body is not a words\.Words") as caught:
            show(Words(long_name="x"))
    assert caught.value.errno == 2002
