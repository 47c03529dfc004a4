"""mprpc's requests and replies: the documented example, every cut, wrong headers."""

from typing import Literal

import pytest
from fuzz.offline import OfflineConnection
from hypothesis import given, settings
from hypothesis import strategies as st

from libevrpc.errors import Errno, RpcError
from libevrpc.gen.mprpc_pb2 import MprpcHeader
from libevrpc.protocols.detection import Probe, ProtocolAdapter
from libevrpc.protocols.events import Broken, Close, Dropped, Event, Head, Request
from libevrpc.protocols.mprpc.codec import (
    HEADER_BYTES_MAX,
    Order,
    encode_request,
)
from libevrpc.protocols.mprpc.server import mprpc_adapter
from libevrpc.protocols.prpc.codec import encode_request as encode_prpc
from unit_test.protocols.prpc.prpc_frames import CUTS, SMALL, cut
from unit_test.support.contexts import connection_of, context_of
from unit_test.support.recorded import golden

LOGIN = golden("mprpc/request_login.hex")
LOGIN_BE = golden("mprpc/request_login_be.hex")
ARGS = bytes.fromhex("0a097a68616e672073616e1206313233343536")
ORDERS = st.sampled_from(["little", "big"])


NAMES: dict[Order, Literal["mprpc", "mprpc-be"]] = {"little": "mprpc", "big": "mprpc-be"}


def adapter(order: Order) -> ProtocolAdapter:
    return mprpc_adapter(NAMES[order], context_of(SMALL))


def switch(order: Order = "little") -> OfflineConnection:
    return connection_of(SMALL, adapter(order))


def answered(connection: OfflineConnection) -> list[Event]:
    """Answer the running call with an empty message; return the events that follow."""
    found = connection.respond(Request(connection.engine, Head("", "")), b"")
    return [each for each in found if not isinstance(each, bytes)]


def shown(events: list[Event]) -> list[object]:
    """Return what can be compared of events."""
    return [
        (each.service, each.method, each.payload) if isinstance(each, Request) else
        str(each.error) if isinstance(each, Broken) else each
        for each in events
    ]  # fmt: skip


CALL = ("UserServiceRpc", "Login", ARGS)


def test_the_documented_example_is_written_and_read() -> None:
    assert encode_request("UserServiceRpc", "Login", ARGS) == LOGIN
    assert encode_request("fixbug.UserServiceRpc", "Login", ARGS) == LOGIN
    assert encode_request("fixbug.UserServiceRpc", "Login", ARGS, "big") == LOGIN_BE
    assert shown(switch().receive_data(LOGIN)) == [CALL]
    assert shown(switch("big").receive_data(LOGIN_BE)) == [CALL]


@pytest.mark.slow
@settings(max_examples=200)
@given(CUTS, st.binary(max_size=40), ORDERS)
def test_a_request_may_be_cut_and_followed_by_anything(
    at: list[int], more: bytes, order: Order
) -> None:
    data = encode_request("UserServiceRpc", "Login", ARGS, order)
    decoder = switch(order)
    events: list[Event] = []
    for chunk in cut(data, at):
        assert decoder.held_bytes <= len(data)
        events += decoder.receive_data(chunk)
    assert shown(events) == [CALL]
    assert decoder.resets
    assert not decoder.partial
    assert decoder.receive_data(more) == []
    if order == "little":  # one call a connection: the rest is ignored
        assert decoder.receive_data(data) == []
        assert decoder.held_bytes == 0
        assert answered(decoder) == [Close()]


def test_bytes_behind_a_request_are_reported_once() -> None:
    decoder = switch()
    assert shown(decoder.receive_data(LOGIN + LOGIN)) == [
        CALL,
        Dropped(f"{len(LOGIN)} bytes behind the request of an mprpc connection"),
    ]


def test_the_variant_reads_one_request_at_a_time() -> None:
    decoder = switch("big")
    assert shown(decoder.receive_data(LOGIN_BE * 2 + LOGIN_BE[:5])) == [CALL]
    assert decoder.held_bytes == len(LOGIN_BE) + 5
    assert not decoder.partial
    assert shown(answered(decoder)) == [CALL]
    assert answered(decoder) == []
    assert decoder.partial
    assert decoder.held_bytes == 0
    assert shown(decoder.receive_data(LOGIN_BE[5:])) == [CALL]


def test_readers_wait_for_answers() -> None:
    quiet = adapter("little").open()
    assert quiet.features.ordered
    quiet.receive(LOGIN[:10])
    assert quiet.partial
    quiet.receive(LOGIN[10 : len(LOGIN) - 3])
    assert quiet.partial
    assert quiet.held_bytes == 0


def header(service: bytes, method: bytes, args_bytes: int) -> bytes:
    data = MprpcHeader(service_name=service, method_name=method, args_size=args_bytes)
    encoded: bytes = data.SerializeToString()
    return len(encoded).to_bytes(4, "little") + encoded


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"\x04\0\0\0\x0a\xff\xff\xff", "header cannot be decoded"),
        (header(b"UserServiceRpc", b"", 3), "header lacks the name of service or method"),
        (b"\x05\0\0\0\x0a\x00\x12\x01L", "header lacks the name of service or method"),
        (header(b"\xff\xfe", b"Login", 0), "name of service or method is not UTF-8"),
        (header(b"U", b"L", SMALL.body_bytes_max + 1), "arguments of "),
        (header(b"U", b"L", 4294967295), "arguments of 4294967295 bytes, limit "),
    ],
)
def test_wrong_headers_end_the_connection_with_an_error(data: bytes, text: str) -> None:
    decoder = switch()
    events = shown(decoder.receive_data(data))
    assert decoder.resets
    assert str(events[0]).startswith(f"mprpc: {text}")
    assert decoder.receive_data(LOGIN) == []


def test_a_second_header_may_be_wrong_too() -> None:
    decoder = switch("big")
    decoder.receive_data(LOGIN_BE + b"\0\0\x04\x01\x0a")
    [event] = answered(decoder)
    assert isinstance(event, Broken)
    assert str(event.error) == f"mprpc: header of {1025} bytes; 4 to {HEADER_BYTES_MAX} are right"


def test_names_that_fit_no_header_are_refused() -> None:
    with pytest.raises(RpcError, match="names too long") as caught:
        encode_request("S" * HEADER_BYTES_MAX, "M", b"")
    assert caught.value.errno == Errno.BAD_REQUEST
    longest = "S" * (HEADER_BYTES_MAX - 6)
    whole = encode_request(longest, "M", b"")
    assert len(whole) == 4 + HEADER_BYTES_MAX
    assert shown(switch().receive_data(whole)) == [(longest, "M", b"")]


@pytest.mark.parametrize("order", ["little", "big"])
def test_replies_are_bare_or_have_a_length(order: Order, caplog: pytest.LogCaptureFixture) -> None:
    def sent_for(outcome: bytes | RpcError) -> list[object]:
        connection = switch(order)
        [request] = connection.receive_data(LOGIN if order == "little" else LOGIN_BE)
        return connection.respond(request, outcome)

    reply = golden("mprpc/reply_success.hex")
    if order == "little":
        assert sent_for(reply) == [reply, Close()]
        assert sent_for(b"") == [Close()]
    else:
        assert sent_for(reply) == [golden("mprpc/reply_success_be.hex")]
    assert sent_for(RpcError.from_errno(1002, "no such")) == [Close(reset=True)]
    assert "method=UserServiceRpc.Login count=1" in caplog.text
    assert "no such" in caplog.text


@pytest.mark.slow
@settings(max_examples=300)
@given(st.binary(max_size=200), CUTS, ORDERS)
def test_random_bytes_raise_nothing(random_bytes: bytes, at: list[int], order: Order) -> None:
    decoder = switch(order)
    start = encode_request("UserServiceRpc", "Login", ARGS, order)[:6]
    received = 0
    for chunk in cut(start + random_bytes, at):
        received += len(chunk)
        for event in decoder.receive_data(chunk):
            assert isinstance(event, Request | Broken | Dropped)
        assert decoder.held_bytes <= received


OTHERS = st.one_of(
    st.builds(
        encode_prpc,
        st.text(min_size=1, max_size=20),
        st.text(min_size=1, max_size=20),
        st.integers(1, 1 << 40),
        st.binary(max_size=20),
        timeout_ms=st.integers(0, 5000),
    ),
    st.sampled_from(["GET", "POST", "PUT", "HEAD", "CONNECT", "OPTIONS", "PRI"]).map(
        lambda word: f"{word} * HTTP/1.1\r\n".encode()
    ),
    st.sampled_from(
        [b'{"MagicNumber":3927900,', b'{ "MagicNumber"', b"{\r\n  ", b"STRM\0\0\0\x08"]
    ),
)


@pytest.mark.slow
@settings(max_examples=400)
@given(OTHERS, st.integers(4, 64), ORDERS)
def test_bytes_of_other_protocols_are_not_taken_for_mprpc(
    data: bytes, size: int, order: Order
) -> None:
    opened = adapter(order)
    assert opened.probe(data[:size]) is Probe.NO


@pytest.mark.slow
@settings(max_examples=300)
@given(
    st.text(st.characters(codec="ascii", exclude_characters=".\0"), min_size=1, max_size=60),
    st.text(min_size=1, max_size=60),
    st.binary(max_size=60),
    ORDERS,
)
def test_every_request_is_known_by_its_first_five_bytes(
    service: str, method: str, args: bytes, order: Order
) -> None:
    data = encode_request(service, method, args, order)
    other: Order = "big" if order == "little" else "little"
    opened = adapter(order)
    assert opened.sticky
    assert opened.probe(data[:4]) is Probe.MORE
    assert opened.probe(data[:5]) is Probe.YES
    assert adapter(other).probe(data[:64]) is Probe.NO
    assert shown(switch(order).receive_data(data)) == [(service, method, args)]
