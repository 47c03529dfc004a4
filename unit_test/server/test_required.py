"""Messages that lack a `required` field of proto2 are refused on every way in and out."""

from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from libevrpc import RpcClient, RpcError, RpcServer, ServerController, UsageError
from libevrpc.client.method import protobuf_method
from libevrpc.encoding.protobufs import ContentType, parser_of
from unit_test.protocols.http.http_peer import JSON, HttpPeer
from unit_test.support.rpc import WAIT_S, Raw

pytestmark = pytest.mark.live

FIELD = descriptor_pb2.FieldDescriptorProto


def described() -> Any:
    """Make a service whose Request has a Part, which has the required field `id`."""
    file = descriptor_pb2.FileDescriptorProto(name="parts.proto", package="parts", syntax="proto2")
    part = file.message_type.add(name="Part")
    part.field.add(name="id", number=1, type=FIELD.TYPE_STRING, label=FIELD.LABEL_REQUIRED)
    for name in ("Request", "Response"):
        message = file.message_type.add(name=name)
        message.field.add(
            name="part", number=1, type=FIELD.TYPE_MESSAGE, type_name=".parts.Part",
            label=FIELD.LABEL_OPTIONAL,
        )  # fmt: skip
        message.field.add(
            name="next", number=2, type=FIELD.TYPE_MESSAGE, type_name=f".parts.{name}",
            label=FIELD.LABEL_REPEATED,
        )  # fmt: skip
    bare = file.message_type.add(name="Bare")
    bare.field.add(name="id", number=1, type=FIELD.TYPE_STRING, label=FIELD.LABEL_OPTIONAL)
    open_ended = file.message_type.add(name="Open")
    open_ended.extension_range.add(start=100, end=200)
    service = file.service.add(name="Parts")
    service.method.add(name="Do", input_type=".parts.Request", output_type=".parts.Response")
    return descriptor_pool.DescriptorPool().AddSerializedFile(file.SerializeToString())


FILE = described()
PARTS = FILE.services_by_name["Parts"]
Request, Response, Part, Bare, Open = (
    message_factory.GetMessageClass(FILE.message_types_by_name[name])
    for name in ("Request", "Response", "Part", "Bare", "Open")
)
LACKING = b"\x0a\x00"
"""A Request, or a Response, with an empty part."""
WHOLE = Request(part=Part(id="x"))


class Parts:
    """Answers as the part's id demands, and records its requests."""

    def __init__(self) -> None:
        self.requests: list[Any] = []

    def do(self, request: Any, controller: ServerController) -> Any:
        self.requests.append(request)
        answer = Response(part=Part()) if request.part.id != "x" else Response(part=Part(id="x"))
        if request.part.id == "later":
            controller.defer().reply(answer)
        return answer


@pytest.fixture(params=[False, True], ids=["workers", "inline"])
def served(request: pytest.FixtureRequest) -> Iterator[tuple[str, Parts]]:
    handler = Parts()
    server = RpcServer("127.0.0.1:0", debug_errors=True)
    server.add_service(handler, PARTS, inline=request.param)
    with server:
        yield server.address, handler


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (ContentType.PROTOBUF, LACKING),
        (ContentType.PROTOBUF, b"\x12\x02" + LACKING),  # one level deeper
        (ContentType.JSON, b'{"part": {}}'),
        (ContentType.PROTO_JSON, b'{"part": {}}'),
        (ContentType.PROTO_TEXT, b"part {}"),
    ],
)
def test_requests_do_not_reach_the_handler(
    served: tuple[str, Parts], kind: int, body: bytes
) -> None:
    address, handler = served
    with closing(Raw(address)) as raw:
        raw.call("parts.Parts.Do", body, content_type=kind)
        reply = raw.reply()
    assert reply.error_code == 1003
    assert "required fields are missing" in reply.error_text
    assert not handler.requests


@pytest.mark.parametrize("kind", [ContentType.PROTOBUF, ContentType.JSON, ContentType.PROTO_TEXT])
@pytest.mark.parametrize("how", ["now", "later"])
def test_replies_are_not_sent(served: tuple[str, Parts], kind: int, how: str) -> None:
    address, _ = served
    bodies = {
        ContentType.PROTOBUF: Request(part=Part(id=how)).SerializeToString(),
        ContentType.JSON: b'{"part": {"id": "%b"}}' % how.encode(),
        ContentType.PROTO_TEXT: b'part {id: "%b"}' % how.encode(),
    }
    with closing(Raw(address)) as raw:
        raw.call("parts.Parts.Do", bodies[ContentType(kind)], content_type=kind)
        reply = raw.reply()
    assert reply.error_code == 2002
    assert "required fields" in reply.error_text


def test_over_http_they_are_400_and_500(served: tuple[str, Parts]) -> None:
    address, handler = served
    protobuf = "Content-Type: application/x-protobuf\r\n"
    with closing(HttpPeer(address)) as http:
        path = "/parts.Parts/Do"
        assert http.ask(path, b'{"part": {}}', JSON).status == 400
        assert http.ask(path, LACKING, protobuf).status == 400
        assert not handler.requests
        assert http.ask(path, b'{"part": {"id": "now"}}', JSON).status == 500
        whole = http.ask(path, WHOLE.SerializeToString(), protobuf)
        assert (whole.status, whole.body) == (200, WHOLE.SerializeToString())


def calls(client: RpcClient) -> list[Callable[[Any], Any]]:
    """Return each way to call the method."""
    method = client.stub(PARTS).Do
    return [method, method.future, method.oneway, method.broadcast]


@pytest.mark.parametrize("wire", ["prpc", "mprpc"])
def test_a_client_refuses_to_send_such_a_request(served: tuple[str, Parts], wire: str) -> None:
    address, handler = served
    with RpcClient(address, wire=wire) as client:
        for call in calls(client):
            with pytest.raises(UsageError, match=r"parts\.Parts\.Do cannot be sent: .*id"):
                call(Request(part=Part()))
        assert not handler.requests
        assert client.stub(PARTS).Do.future(WHOLE).result(WAIT_S).part.id == "x"


def test_a_reply_of_another_server_is_refused() -> None:
    parse = protobuf_method(PARTS.methods_by_name["Do"]).parse
    with pytest.raises(RpcError, match="required fields are missing") as caught:
        parse(LACKING)
    assert caught.value.errno == 2002


def test_only_types_that_can_lack_a_field_are_searched() -> None:
    assert parser_of(Bare.DESCRIPTOR) == Bare.FromString
    for kind in (Part, Request, Open):  # an extension may be a message with required fields
        assert parser_of(kind.DESCRIPTOR) != kind.FromString
