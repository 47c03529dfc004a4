"""Protobuf messages as JSON and as text, on any supported runtime."""

import base64
import json
from contextlib import suppress

import pytest
from google.protobuf import (
    any_pb2,
    descriptor_pb2,
    descriptor_pool,
    struct_pb2,
    text_format,
    timestamp_pb2,
)
from hypothesis import given, settings
from hypothesis import strategies as st

from libevrpc.encoding.objects import ContentType
from libevrpc.encoding.protobufs import format_text, message_class, parse_text
from libevrpc.errors import Errno, RpcError
from libevrpc.gen.internal_pb2 import CancelRequest, DescribeResponse, ServiceDescription

JSON, PROTO_JSON, TEXT = ContentType.JSON, ContentType.PROTO_JSON, ContentType.PROTO_TEXT
TEXTUAL = (JSON, PROTO_JSON, TEXT)


def test_class_of_a_descriptor_is_that_of_its_module() -> None:
    assert message_class(CancelRequest.DESCRIPTOR) is CancelRequest


@pytest.mark.parametrize("kind", TEXTUAL)
def test_message_comes_back_as_written(kind: int) -> None:
    service = ServiceDescription(name="ü.Ä", plain=True)
    message = DescribeResponse(services=[service], files=[b"\xff\x00"])
    assert parse_text(DescribeResponse, format_text(message, kind), kind) == message


def test_bodies_are_those_of_other_peers() -> None:
    message = CancelRequest(correlation_id=7)
    assert format_text(message, JSON) == b'{"correlation_id": "7"}'
    assert format_text(message, PROTO_JSON) == b'{"correlationId": "7"}'
    assert format_text(message, TEXT) == b"correlation_id: 7\n"
    assert parse_text(CancelRequest, b'{"correlation_id": 7}', JSON) == message


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (JSON, b""),
        (JSON, b"{"),
        (JSON, b"[1]"),
        (JSON, b"5"),
        (JSON, b'"hi"'),
        (JSON, b'["hi"]'),
        (JSON, b'{"correlationId": "x"}'),
        (JSON, b'{"correlationId": 1, "correlationId": 2}'),
        (JSON, b'{"correlationId": 9223372036854775808}'),
        (JSON, b'{"correlationId":' + b"9" * 5000 + b"}"),
        (JSON, b"[" * 100_000),
        (TEXT, b"correlation_id: x"),
        (TEXT, b"nobody: 1"),
        (TEXT, b"correlation_id {"),
    ],
    ids=lambda each: repr(each)[:30],
)
def test_body_that_cannot_be_read_is_refused_by_name(kind: int, body: bytes) -> None:
    with pytest.raises(RpcError, match="body is not an evrpc.CancelRequest: ") as caught:
        parse_text(CancelRequest, body, kind)
    assert caught.value.errno == Errno.BAD_REQUEST


def test_json_may_begin_with_a_byte_order_mark() -> None:
    body = '{"correlationId": 7}'.encode("utf-8-sig")
    assert parse_text(CancelRequest, body, JSON) == CancelRequest(correlation_id=7)


def test_depth_of_a_body_is_bounded() -> None:
    for kind, head, tail in ((JSON, b'{"nestedType":[', b"]}"), (TEXT, b"nested_type {", b"}")):
        with pytest.raises(RpcError) as caught:
            parse_text(descriptor_pb2.DescriptorProto, head * 5000 + tail * 5000, kind)
        assert caught.value.errno == Errno.BAD_REQUEST


def test_value_that_json_cannot_carry_is_refused_by_name() -> None:
    messages = (
        struct_pb2.Value(number_value=float("inf")),
        timestamp_pb2.Timestamp(seconds=2**60),
        any_pb2.Any(type_url="type.googleapis.com/no.Such", value=b"x"),
    )
    for message in messages:
        with pytest.raises(RpcError, match="cannot be sent as text: ") as caught:
            format_text(message, JSON)
        assert caught.value.errno == Errno.BAD_RESPONSE


@pytest.mark.slow
@settings(max_examples=200)
@given(st.sampled_from(TEXTUAL), st.binary(max_size=30) | st.text(max_size=30).map(str.encode))
def test_any_body_is_read_or_refused(kind: int, body: bytes) -> None:
    for cls in (DescribeResponse, struct_pb2.Value, any_pb2.Any, descriptor_pb2.FieldOptions):
        with suppress(RpcError):
            parse_text(cls, body, kind)


@pytest.mark.parametrize("kind", [0, 4, 1001, -1])
def test_other_content_types_are_refused_with_what_would_do(kind: int) -> None:
    text = f"content_type {kind} is not for protobuf services; send 0"
    with pytest.raises(RpcError, match=text):
        parse_text(CancelRequest, b"", kind)
    with pytest.raises(RpcError, match=text):
        format_text(CancelRequest(), kind)


NESTED = """name: "n.proto" syntax: "proto3" message_type { name: "N"
  field { name: "one_more" number: 1 type_name: ".N" }
  field { name: "many" number: 2 type_name: ".N" label: LABEL_REPEATED }
  field { name: "named" number: 3 type_name: ".N.NamedEntry" label: LABEL_REPEATED }
  field { name: "texts" number: 4 type_name: ".N.TextsEntry" label: LABEL_REPEATED }
  nested_type { name: "NamedEntry" options { map_entry: true }
    field { name: "key" number: 1 type: TYPE_STRING }
    field { name: "value" number: 2 type_name: ".N" } }
  nested_type { name: "TextsEntry" options { map_entry: true }
    field { name: "key" number: 1 type: TYPE_STRING }
    field { name: "value" number: 2 type: TYPE_STRING } } }"""


@pytest.mark.parametrize(
    "place", [b'{"oneMore": %b}', b'{"one_more": %b}', b'{"many": [%b]}', b'{"named": {"a": %b}}']
)
def test_a_string_or_array_is_no_message_with_unknown_fields(place: bytes) -> None:
    pool = descriptor_pool.DescriptorPool()
    pool.Add(text_format.Parse(NESTED, descriptor_pb2.FileDescriptorProto()))
    nested = message_class(pool.FindMessageTypeByName("N"))
    right = b"\xef\xbb\xbf" + place % b'{"unknown": "hi", "texts": {"a": "found"}}'
    assert "found" in str(parse_text(nested, right, JSON))
    for wrong in (b'"hi"', b'["hi"]'):
        with pytest.raises(RpcError) as refused:
            parse_text(nested, place % wrong, JSON)
        assert refused.value.errno == Errno.BAD_REQUEST
    assert parse_text(timestamp_pb2.Timestamp, b'"1970-01-01T00:00:05Z"', JSON).seconds == 5


@pytest.mark.parametrize("written", ["+/8=", "-_8"])
def test_protobuf_gets_bytes_only_in_the_alphabet_that_it_decodes(written, monkeypatch) -> None:
    file = text_format.Parse(
        """name: "nested.proto" syntax: "proto3" message_type { name: "Nested"
        field { name: "text" number: 1 type: TYPE_STRING }
        field { name: "parts" number: 2 type: TYPE_BYTES label: LABEL_REPEATED }
        field { name: "by_name" number: 3 type_name: "ByNameEntry" label: LABEL_REPEATED }
        nested_type { name: "ByNameEntry" options { map_entry: true }
          field { name: "key" number: 1 type: TYPE_STRING }
          field { name: "value" number: 2 type_name: ".Nested" } } }""",
        descriptor_pb2.FileDescriptorProto(),
    )
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    nested = message_class(pool.FindMessageTypeByName("Nested"))
    decode = base64.urlsafe_b64decode
    # A later Python will drop the characters of the other alphabet like this.
    monkeypatch.setattr(base64, "urlsafe_b64decode", lambda x: decode(x.translate(None, b"+/")))
    body = json.dumps({"byName": {"+/": {"text": "+/", "parts": [written]}}}).encode()
    inner = parse_text(nested, body, JSON).by_name["+/"]
    assert inner == nested(text="+/", parts=[b"\xfb\xff"])
