"""What holds for any bytes in any cut, on both sides."""

from typing import Literal

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError
from hypothesis import given, settings
from hypothesis import strategies as st

from libevrpc.gen import rpc_meta_pb2
from libevrpc.gen.rpc_meta_pb2 import RpcMeta
from libevrpc.net.pieces import LONG_BYTES
from libevrpc.protocols.engine import RequestExtras
from libevrpc.protocols.events import MessageLimits, Request
from libevrpc.protocols.prpc.codec import (
    PrpcDecoder,
    PrpcEncoder,
    encode_error,
    encode_reply,
    encode_request,
)
from unit_test.protocols.prpc.prpc_frames import (
    CUTS,
    SMALL,
    call,
    cut,
    decode,
    feed,
    field,
    frame,
    varint,
)

MANY = settings(max_examples=400)
"""Drawing an example costs far more than checking it, so checks of like values share a test."""
SIDES = st.sampled_from(("server", "client"))
INT64 = st.integers(-(2**63), 2**63 - 1) | st.integers(0, 300)
UNICODE = st.characters(codec="utf-8")
TEXT = st.text(UNICODE, min_size=1, max_size=12)
FIELDS = st.none() | st.dictionaries(TEXT, st.text(UNICODE, max_size=9), max_size=3)
BODY = st.binary(max_size=40)

IDS = st.one_of(
    INT64.map(lambda value: field(4, value)),
    st.sampled_from([b"\x20\x87\x00", b"\x20" + b"\x80" * 9 + b"\x01", b"\x20\x80", b"\x20"]),
    st.just(b"\x20" + b"\x81" * 8 + b"\x00"),
)
CALLS = st.one_of(
    st.just(call()),
    st.builds(call, st.binary(max_size=6), st.binary(max_size=6)),
    st.integers(-9, 2**31).map(lambda value: call(b"a.B", b"C", field(8, value))),
    st.just(b"\x8a\x00" + call(b"x.Y", b"Z")[1:]),
    st.just(call(b"long" * 40)),
)
REST = st.one_of(
    st.binary(max_size=6),
    st.sampled_from([field(3, 0), field(5, 2), field(5, -1), field(10, 1), field(12, b"")]),
    st.sampled_from([field(2, b""), field(2, field(1, 1003)), b"\x12\x00\x20\x07", field(11, 1)]),
    st.just(field(9, field(1, b"k") + field(2, b"v"))),
)
METAS = st.lists(CALLS | IDS | REST, max_size=5).map(b"".join) | st.tuples(CALLS, IDS).map(b"".join)
NEARLY_PLAIN = st.tuples(
    st.sampled_from([call(), call() + field(3, 0), call() + field(3, 2), field(2, b"")]),
    IDS,
    st.sampled_from([b"", field(10, 1001), field(10, 0), field(10, 1001) + field(10, 0)]) | REST,
).map(b"".join)
FRAMES = st.one_of(
    st.builds(frame, METAS, BODY),
    st.just(frame(call() + field(4, 7), b"body")),
    st.integers(1, 30).map(lambda size: b"PRPC" + b"\0\0\0\x05" + b"\0\0\0\x09" + b"12345"),
)
STREAMS = st.lists(FRAMES, max_size=6).map(b"".join) | st.binary(max_size=60)
MIXED = st.tuples(STREAMS, st.binary(max_size=14)).map(b"".join)


@pytest.mark.slow
@MANY
@given(SIDES, MIXED, st.binary(max_size=300), CUTS)
def test_any_cut_gives_the_same_events_or_one_named_error_and_never_fills_memory(
    side: Literal["server", "client"], frames: bytes, noise: bytes, at: list[int]
) -> None:
    check_cut(side, frames, at)
    check_cut(side, noise, at)


def check_cut(side: Literal["server", "client"], data: bytes, at: list[int]) -> None:
    decoder = PrpcDecoder(side, SMALL)
    received_bytes = 0
    events: list[tuple[object, ...]] = []
    for chunk in cut(data, at):
        received_bytes += len(chunk)
        events += feed(decoder, [chunk])
        assert decoder.buffered_bytes <= min(received_bytes, SMALL.body_bytes_max + 12)
    assert [event[0] for event in events[:-1]].count("Broken") == 0
    assert events == decode(side, data)


@pytest.mark.slow
@MANY
@given(SIDES, st.lists(METAS | NEARLY_PLAIN, min_size=1, max_size=4), BODY)
def test_the_cutter_reads_what_the_general_decoder_reads(side, metas, body) -> None:
    decoder = PrpcDecoder(side, SMALL)
    for meta in metas:
        expected = decode(side, frame(meta, body))
        assert feed(decoder, [frame(meta, body)]) == expected
        if expected[0][0] == "Broken":
            return
        assert feed(decoder, [frame(meta, body) * 2]) == expected * 2


@pytest.mark.parametrize("side", ["server", "client"])
@pytest.mark.parametrize("suffix", [b"", field(10, 1001)])
def test_one_changed_byte_of_a_remembered_frame_is_noticed(side, suffix) -> None:
    meta = (call() if side == "server" else field(2, b"")) + field(4, 20_000) + suffix
    known = frame(meta, b"body")
    for position in range(len(known)):
        for byte in (0x00, 0x01, 0x0A, 0x20, 0x28, 0x7F, 0x80, 0xFF):
            decoder = PrpcDecoder(side, SMALL)
            decoder.receive_data(known * 2)
            changed = known[:position] + bytes([byte]) + known[position + 1 :] + bytes(9000)
            assert feed(decoder, [changed]) == decode(side, changed)


@pytest.mark.parametrize(
    ("tail", "content_type"),
    [
        (field(4, 300), 0),
        (field(4, 300) + field(10, 1001), 1001),
        (field(3, 0) + field(4, 300) + field(10, 0) + field(11, 0) + field(12, b""), 0),
    ],
    ids=["protobuf", "plain object", "brpc"],
)
def test_the_cutter_takes_plain_requests_and_makes_the_same_reply(tail, content_type) -> None:
    decoder = PrpcDecoder("server", SMALL)
    data, requests = frame(call() + tail, b"body") * 3, []
    assert decoder.cut(data, 0, requests) == len(data)
    assert len(requests) == 3
    for request in requests:
        assert (request.payload, request.content_type, request.allows_shortcuts) == (
            b"body",
            content_type,
            True,
        )
        for result in (b"x", bytes(LONG_BYTES - 1)):
            expected = encode_reply(300, result, content_type=content_type)
            assert decoder.reply_frame(request, result) == expected


@pytest.mark.parametrize("first_bytes", [3, 12, 14, 8192])
@pytest.mark.parametrize("attachment", [b"", b"attached"])
def test_a_long_frame_is_sent_without_a_copy_and_read_in_any_cut(first_bytes, attachment) -> None:
    payload = bytes(range(251)) * 400
    for side, pieces in [
        ("server", PrpcEncoder("a.B", "C").encode(7, payload, 5, None, None)),
        ("server", encode_request("a.B", "C", 7, payload, timeout_ms=5, attachment=attachment)),
        ("client", encode_reply(7, payload, attachment=attachment)),
    ]:
        assert pieces.parts[1] is payload
        data, decoder = bytes(pieces), PrpcDecoder(side, MessageLimits())
        assert feed(decoder, cut(data[:50_000], [first_bytes])) == []
        assert decoder.missing_bytes == len(pieces) - 50_000
        [event] = feed(decoder, [data[50_000:]])
        assert [event] == decode(side, data, MessageLimits())
        assert dict(event[1:])["payload"] == payload
        assert decoder.missing_bytes == 0


def test_an_attachment_that_can_change_is_copied() -> None:
    attachment = bytearray(100_000)
    pieces = encode_reply(7, b"", attachment=attachment)
    attachment[-1] = 1
    assert bytes(pieces)[-1] == 0


@pytest.mark.slow
@MANY
@given(METAS)
def test_decoder_and_protobuf_agree_on_what_can_be_decoded(meta: bytes) -> None:
    try:
        parsed = RpcMeta.FromString(meta)
    except DecodeError:
        parsed = None
    [event] = decode("server", frame(meta))
    if parsed is None or (parsed.HasField("request") and not parsed.request.IsInitialized()):
        assert event[0] == "Broken"
    else:
        assert event[0] in ("Request", "BadRequest")
        assert parsed.correlation_id == (
            dict(event[1:])["correlation_id"] if event[0] == "Request" else event[1]  # type: ignore[arg-type,call-overload]
        )


# -- round trips ------------------------------------------------------------------------


@pytest.mark.slow
@MANY
@given(
    service=TEXT, method=TEXT, correlation_id=INT64, payload=BODY, attachment=BODY,
    timeout_ms=st.integers(0, 2**33), log_id=INT64, compress_type=st.integers(0, 4),
    content_type=st.sampled_from((0, 1, 1001)), user_fields=FIELDS, checksum=st.booleans(),
)  # fmt: skip
def test_requests_and_replies_round_trip(service, method, timeout_ms, log_id, **shared) -> None:
    check_request(service, method, timeout_ms=timeout_ms, log_id=log_id, **shared)
    check_reply(**shared)


def check_request(service, method, correlation_id, payload, timeout_ms, **more) -> None:
    first = encode_request(service, method, correlation_id, payload, timeout_ms=timeout_ms, **more)
    encoder = PrpcEncoder(service, method, more["content_type"])
    for metadata in (None, more["user_fields"]):
        encoded = encoder.encode(correlation_id, payload, timeout_ms, metadata, None)
        assert encoded == encode_request(
            service, method, correlation_id, payload, timeout_ms=timeout_ms,
            content_type=more["content_type"], user_fields=metadata,
        )  # fmt: skip
    extras = RequestExtras(
        more["attachment"], more["compress_type"], more["log_id"], more["checksum"]
    )
    assert encoder.encode(correlation_id, payload, timeout_ms, more["user_fields"], extras) == first
    [(kind, *fields)] = decode("server", first)
    assert kind == "Request"
    more.pop("checksum")
    more["user_fields"] = more["user_fields"] or None
    assert dict(fields) == {
        "service": service, "method": method, "correlation_id": correlation_id,
        "payload": payload, "timeout_ms": min(timeout_ms, 2**31 - 1), **more,
    }  # fmt: skip


def check_reply(correlation_id, payload, **more) -> None:
    data = encode_reply(correlation_id, payload, **more)
    [(kind, *fields)] = decode("client", data)
    assert kind == "Reply"
    more.pop("checksum")
    more["user_fields"] = more["user_fields"] or None
    assert dict(fields) == {
        "correlation_id": correlation_id, "payload": payload,
        "error_code": 0, "error_text": "", **more,
    }  # fmt: skip


@pytest.mark.slow
@MANY
@given(INT64, st.integers(1, 2**31 - 1), st.text(max_size=50), FIELDS)
def test_error_round_trip(correlation_id, errno, text, user_fields) -> None:
    [(kind, *fields)] = decode("client", encode_error(correlation_id, errno, text, user_fields))
    assert kind == "Reply"
    found = dict(fields)
    assert (found["correlation_id"], found["error_code"]) == (correlation_id, errno)
    assert found["error_text"] == text.encode("utf-8", "replace").decode()
    assert found["user_fields"] == (user_fields or None)


# -- against plain protobuf -------------------------------------------------------------


def brpc_meta() -> type:
    """Return RpcMeta with the types of brpc's own definition: strings and a map."""
    file = descriptor_pb2.FileDescriptorProto()
    rpc_meta_pb2.DESCRIPTOR.CopyToProto(file)
    file.name, file.package = "as_brpc.proto", "as_brpc"
    messages = {message.name: message for message in file.message_type}
    for message in file.message_type:
        for each in message.field:
            if each.type_name:
                each.type_name = each.type_name.replace(".evrpc.wire.", ".as_brpc.")
            if each.name in ("service_name", "method_name", "error_text", "key", "value"):
                each.type = each.TYPE_STRING
    entry = messages["RpcMeta"].nested_type.add()
    entry.CopyFrom(messages["UserField"])
    entry.name = "UserFieldsEntry"
    entry.options.map_entry = True
    for each in messages["RpcMeta"].field:
        if each.name == "user_fields":
            each.type_name = ".as_brpc.RpcMeta.UserFieldsEntry"
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("as_brpc.RpcMeta"))


AS_BRPC = brpc_meta()


@pytest.mark.slow
@MANY
@given(TEXT, TEXT, INT64, st.integers(0, 2**31 - 1), FIELDS)
def test_brpc_and_we_read_each_other(service, method, correlation_id, timeout_ms, fields) -> None:
    check_brpc_reads_ours(service, method, correlation_id, timeout_ms, fields)
    check_we_read_brpc(service, method, correlation_id, timeout_ms, fields)


def check_brpc_reads_ours(service, method, correlation_id, timeout_ms, user_fields) -> None:
    data = encode_request(
        service, method, correlation_id, b"x", timeout_ms=timeout_ms, user_fields=user_fields
    )
    wanted = AS_BRPC(correlation_id=correlation_id, user_fields=user_fields or {})
    wanted.request.service_name = service
    wanted.request.method_name = method
    wanted.request.timeout_ms = timeout_ms
    assert AS_BRPC.FromString(data[12:-1]) == wanted
    assert data[:4] == b"PRPC"
    assert int.from_bytes(data[4:8], "big") == len(data) - 12
    assert int.from_bytes(data[8:12], "big") == len(data) - 13


def check_we_read_brpc(service, method, correlation_id, timeout_ms, user_fields) -> None:
    meta = AS_BRPC(correlation_id=correlation_id, user_fields=user_fields or {})
    meta.request.service_name = service
    meta.request.method_name = method
    meta.request.timeout_ms = timeout_ms
    data = frame(meta.SerializeToString(), b"x")
    [event] = PrpcDecoder("server", SMALL).receive_data(data)
    assert isinstance(event, Request)
    assert (event.service, event.method, event.timeout_ms) == (service, method, timeout_ms)
    assert (event.correlation_id, event.user_fields) == (correlation_id, user_fields or None)


@pytest.mark.slow
@MANY
@given(INT64)
def test_ids_of_plain_frames_are_canonical(correlation_id: int) -> None:
    meta = AS_BRPC(correlation_id=correlation_id)
    meta.response.SetInParent()
    assert encode_reply(correlation_id, b"x") == frame(meta.SerializeToString(), b"x")
    assert varint(correlation_id) == meta.SerializeToString()[3:]
