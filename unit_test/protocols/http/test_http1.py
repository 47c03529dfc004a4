"""HTTP/1.1 of one connection, from bytes to requests and back, at every cut."""

from types import SimpleNamespace
from typing import Any

import pytest
from httptools import HttpParserError, HttpResponseParser
from hypothesis import given
from hypothesis import strategies as st

from libevrpc.protocols.detection import PROBE_BYTES_MAX, Probe
from libevrpc.protocols.http.http1 import (
    BLANK_BYTES_MAX,
    CHUNK_BYTES_MIN,
    CHUNKS_FREE,
    HEADERS_MAX,
    HttpConnection,
    probe_http,
)
from libevrpc.protocols.http.messages import (
    HttpFault,
    HttpHead,
    HttpLimits,
    HttpReply,
    HttpRequest,
)

LIMITS = HttpLimits(head_bytes_max=4096, body_bytes_max=10_000)
POST = b"POST /echo.EchoService/Echo?x=1 HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nhello"
CHUNKED = (
    b"POST /p%20q HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
    b"2\r\nhe\r\n3;x=y\r\nllo\r\n0\r\nTrailer: z\r\n\r\n"
)
CHUNKED_HEAD = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
OK = HttpReply.text(200, "ok")


def all_of(connection: HttpConnection, *pieces: bytes) -> list[Any]:
    """Feed the pieces as long as no request is whole; return what was understood."""
    found: list[Any] = []
    for piece in pieces:
        connection.receive(piece)
        while (item := connection.next()) is not None:
            found.append(item)
    return found


def last_of(data: bytes, limits: HttpLimits = LIMITS) -> Any:
    return all_of(HttpConnection(limits), data)[-1]


@pytest.mark.parametrize("data", [POST, CHUNKED])
def test_a_request_is_the_same_at_every_cut(data: bytes) -> None:
    whole = all_of(HttpConnection(LIMITS), data)
    assert [type(item) for item in whole] == [HttpHead, HttpRequest]
    assert whole[1].body == b"hello"
    assert whole[1].head is whole[0]
    for cut in range(1, len(data)):
        assert all_of(HttpConnection(LIMITS), data[:cut], data[cut:]) == whole
    assert all_of(HttpConnection(LIMITS), *(bytes([byte]) for byte in data)) == whole


@pytest.mark.parametrize("line", [b"\r\n", b"\n", b"\r"])
def test_a_few_empty_lines_before_a_request_mean_nothing_and_many_are_400(line: bytes) -> None:
    few = line * (BLANK_BYTES_MAX // len(line))
    assert probe_http(few) is Probe.YES
    assert probe_http(few[:-2]) is Probe.MORE
    for head in (few, few[:-2] + b"P", few[:-2] + b"PO"):
        assert probe_http((head + POST)[:PROBE_BYTES_MAX]) is Probe.YES
    whole = all_of(HttpConnection(LIMITS), POST)
    assert all_of(HttpConnection(LIMITS), few, POST) == whole
    assert all_of(HttpConnection(LIMITS), few + POST) == whole
    many = HttpFault(400, "more than 64 bytes of empty lines")
    assert all_of(HttpConnection(LIMITS), few, line + POST) == [many]
    lines = BLANK_BYTES_MAX // len(line) + 1
    assert all_of(HttpConnection(LIMITS), *[line] * lines) == [many]
    connection = HttpConnection(LIMITS)
    assert last_of(few + line) == many
    assert all_of(connection, few * 2 + POST) == [many]
    assert connection.respond(OK).startswith(b"HTTP/1.1 200 OK\r\n")
    assert connection.closing


def test_a_head_is_read_into_its_parts() -> None:
    head = last_of(POST).head
    assert (head.method, head.path, head.query, head.version) == (
        "POST",
        "/echo.EchoService/Echo",
        "x=1",
        "1.1",
    )
    assert head.headers == {"host": "a", "content-length": "5"}
    assert not head.waits
    assert last_of(CHUNKED).head.path == "/p q"


@pytest.mark.parametrize(
    ("target", "path"),
    [
        (b"/a", "/a"),
        (b"http://h:1/a?b", "/a"),
        (b"http://h:1", "/"),
        (b"*", "*"),
        (b"/%FF", "/\ufffd"),
    ],
)
def test_a_target_in_each_of_its_forms_names_its_path(target: bytes, path: str) -> None:
    assert last_of(b"GET %s HTTP/1.1\r\nHost: a\r\n\r\n" % target).head.path == path


def test_headers_are_read_as_people_write_them() -> None:
    head = last_of(
        b"GET / HTTP/1.1\r\nHost: a\r\nX-A: 1\r\nx-a: 2\r\nX-U: \xc3\xa9\r\nX-L: \xe9\r\n\r\n"
    ).head
    assert head.headers["x-a"] == "1, 2"
    assert head.headers["x-u"] == head.headers["x-l"] == "\xe9"


_LINE_PARTS = [b"A", b"a", b"x-B", b":", b": ", b" ", b"\t", b"\r", b"\xc3\xa9", b"\xe9", b"\x0b"]
_LINES = st.tuples(
    st.sampled_from([b"A:", b"a: ", b"X-b:\t", b""]),
    st.lists(st.sampled_from(_LINE_PARTS), min_size=1, max_size=4).map(b"".join),
).map(b"".join)


@pytest.mark.slow
@given(st.lists(_LINES.filter(lambda line: line != b"\r"), max_size=4))
def test_headers_are_those_that_httptools_reports(lines: list[bytes]) -> None:
    reported: dict[str, list[str]] = {}

    def on_header(name: bytes, value: bytes) -> None:
        is_utf8 = value.decode(errors="ignore").encode() == value
        text = value.decode("utf-8" if is_utf8 else "latin-1").rstrip(" \t")
        reported.setdefault(name.decode().lower(), []).append(text)

    block = b"\r\n".join([*lines, b"Host: a", b"", b""])
    found = last_of(b"GET / HTTP/1.1\r\n" + block)
    parser = HttpResponseParser(SimpleNamespace(on_header=on_header))
    try:
        parser.feed_data(b"HTTP/1.1 200 OK\r\n" + block)
    except HttpParserError:
        assert found.status == 400
    else:
        assert found.head.headers == {name: ", ".join(each) for name, each in reported.items()}


@pytest.mark.parametrize("folded", [b"A: 1\r\n B: 2", b"A:\r\n\tB: 2", b"A: 1\n B: 2", b" A: 1"])
def test_a_folded_line_is_refused(folded: bytes) -> None:
    assert last_of(b"GET / HTTP/1.1\r\n%b\r\nHost: a\r\n\r\n" % folded).status == 400


def test_a_request_leaves_nothing_to_the_next_one() -> None:
    connection = HttpConnection(HttpLimits(body_bytes_max=5))
    for data in (POST, CHUNKED, POST, CHUNKED, CHUNKED):
        assert all_of(connection, data) == all_of(HttpConnection(LIMITS), data)
        connection.respond(OK)
        assert connection.rest() == b""


def test_bare_line_feeds_and_empty_lines_before_a_request_are_taken() -> None:
    assert last_of(b"\r\n\nGET / HTTP/1.0\n\n").head.version == "1.0"
    connection = HttpConnection(LIMITS)
    assert all_of(connection, b"\r\n", b"\n", b"GET / HTTP/1.0\r", b"\n\r\n")[-1].body == b""


def test_connect_hands_over_what_came_behind_it() -> None:
    connection = HttpConnection(LIMITS)
    found = all_of(connection, b'CONNECT /_tinyrpc_ HTTP/1.0\n\n{"Magic')
    assert found[-1].head.path == "/_tinyrpc_"
    assert connection.whole
    assert connection.rest() == b'{"Magic'
    assert not connection.whole


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"GET /\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n\r\n", 400),  # no Host
        (b"GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\n bad\r\n\tfold\r\nno colon\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX-A : 1\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX-A: \x00\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\n\x01X: 1\r\n\r\n", 400),
        (b"GET \xff HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nContent-Length: -1\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nContent-Length: 1, 2\r\n\r\n", 400),
        (
            b"GET / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
            400,
        ),
        (b"GET / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n", 400),
        (b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n", 400),
        (b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nab", 400),
        (b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: gzip\r\n\r\n", 501),
        (b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 10001\r\n\r\n", 413),
        (
            b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n2711\r\n"
            + bytes(10_001),
            413,
        ),
        (b"GET /" + b"a" * 4096 + b" HTTP/1.1\r\nHost: a\r\n\r\n", 431),
        (b"GET / HTTP/1.1\r\nX-A: " + b"a" * 8192, 431),
        (b"GET / HTTP/1.1\r\nHost: a\r\n" + b"A: 1\r\n" * HEADERS_MAX + b"\r\n", 431),
        (CHUNKED_HEAD + b"1;" + b"a" * 4096, 431),
        (CHUNKED_HEAD + b"0\r\n" + b"A: 1\r\n" * 700, 431),
        (CHUNKED_HEAD + b"1\na\r\n0\r\n\r\n", 400),
        (CHUNKED_HEAD + b"1\r\na\n0\r\n\r\n", 400),
        (CHUNKED_HEAD + b"1;a\nb\r\n0\r\n\r\n", 400),
        (CHUNKED_HEAD + b"0x1\r\na\r\n0\r\n\r\n", 400),
        (CHUNKED_HEAD + b"1_0\r\n", 400),
        (CHUNKED_HEAD + b"f" * 17 + b"\r\n", 400),
        (CHUNKED_HEAD.replace(b"chunked", b"chunked\r\nContent-Length: 1"), 400),
        (CHUNKED_HEAD.replace(b"chunked", b"chunked\r\nTransfer-Encoding: chunked"), 501),
        (CHUNKED_HEAD.replace(b"chunked", b"chunked, identity"), 501),
        (CHUNKED_HEAD.replace(b"chunked", "chun\u212aed".encode()), 501),
        (CHUNKED_HEAD.replace(b"Encoding:", b"Encoding :"), 400),
        (CHUNKED_HEAD.replace(b"a\r\n", b"a\r"), 400),
        (b"GET / HTTP/1.1\r\nHost: a\nX-A: 1\rX-B: 2\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\r\n\n", 400),
        (POST.replace(b"Length: 5", b"Length: 5\r\nContent-Length: 4"), 400),
        (POST.replace(b"Length: 5", b"Length: +5"), 400),
        (POST.replace(b"Length: 5", b"Length:"), 400),
        (POST.replace(b"Length: 5", b"Length: " + b"0" * 20 + b"5"), 400),
        (b"GET / RTSP/1.0\r\n\r\n", 400),
        (b"GET / HTTP/2.0\r\nHost: a\r\n\r\n", 505),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 505),
        (b"GET / HTTP/0.9\r\n\r\n", 505),
    ],
)
def test_a_bad_request_gets_a_status_and_the_end(data: bytes, status: int) -> None:
    connection = HttpConnection(LIMITS)
    fault = all_of(connection, data)[-1]
    assert isinstance(fault, HttpFault), fault
    assert fault.status == status
    assert fault.text
    assert "\\x" not in fault.text
    assert len(fault.text) < 200
    sent_bytes = connection.respond(HttpReply.text(fault.status, fault.text), close=True)
    assert sent_bytes.startswith(b"HTTP/1.1 %d " % status)
    assert b"Connection: close\r\n" in sent_bytes
    assert connection.closing


@pytest.mark.parametrize("head", [b"Content-Length: 10000", b"Transfer-Encoding: chunked"])
def test_a_body_at_the_limit_is_taken(head: bytes) -> None:
    body = bytes(LIMITS.body_bytes_max)
    sent = body if head.startswith(b"C") else b"2710\r\n" + body + b"\r\n0\r\n\r\n"
    assert last_of(b"POST / HTTP/1.1\r\nHost: a\r\n" + head + b"\r\n\r\n" + sent).body == body


def test_a_head_at_the_limit_is_taken_and_one_byte_more_is_not() -> None:
    lines = b"GET / HTTP/1.1\r\nHost: %s\r\n"
    host = b"a" * (LIMITS.head_bytes_max - len(lines % b""))
    for cut in (1, LIMITS.head_bytes_max, LIMITS.head_bytes_max + 1):
        fit, over = lines % host + b"\r\n", lines % (host + b"a") + b"\r\n"
        assert all_of(HttpConnection(LIMITS), fit[:cut], fit[cut:])[-1].body == b""
        assert all_of(HttpConnection(LIMITS), over[:cut], over[cut:])[-1].status == 431


def test_a_page_may_have_a_method_that_no_standard_knows() -> None:
    assert last_of(b"FROB / HTTP/1.1\r\nHost: a\r\n\r\n").head.method == "FROB"


@pytest.mark.parametrize("data", [POST, CHUNKED])
def test_an_offer_to_upgrade_leaves_the_body_a_body(data: bytes) -> None:
    connection = HttpConnection(LIMITS)
    offer = data.replace(b"Host: a", b"Host: a\r\nConnection: Upgrade\r\nUpgrade: h2c")
    assert all_of(connection, offer + b"PRPC")[-1].body == b"hello"
    assert connection.rest() == b"PRPC"


def test_many_tiny_chunks_are_refused_and_a_few_are_not() -> None:
    free = last_of(CHUNKED_HEAD + b"1\r\na\r\n" * CHUNKS_FREE + b"0\r\n\r\n")
    assert len(free.body) == CHUNKS_FREE
    fault = last_of(CHUNKED_HEAD + b"1\r\na\r\n" * (CHUNKS_FREE + 1))
    assert (fault.status, str(CHUNK_BYTES_MIN) in fault.text) == (400, True)
    limits = HttpLimits(body_bytes_max=1 << 20)
    chunk = b"20\r\n" + bytes(CHUNK_BYTES_MIN) + b"\r\n"
    long = last_of(CHUNKED_HEAD + chunk * (CHUNKS_FREE + 1) + b"0\r\n\r\n", limits)
    assert len(long.body) == CHUNK_BYTES_MIN * (CHUNKS_FREE + 1)


def test_a_waiting_client_gets_100_continue() -> None:
    connection = HttpConnection(LIMITS)
    head = POST.replace(b"Host: a", b"Host: a\r\nExpect: 100-continue").partition(b"hello")[0]
    assert [item.waits for item in all_of(connection, head)] == [True]
    assert all_of(connection, b"hello")[-1].body == b"hello"


def test_an_answer_frees_the_connection_for_the_next_request() -> None:
    connection = HttpConnection(LIMITS)
    all_of(connection, POST + CHUNKED)
    sent_bytes = connection.respond(HttpReply.text(200, "ok", ("X-A", "1")))
    assert sent_bytes == (
        b"HTTP/1.1 200 OK\r\nContent-Type: text/plain; charset=utf-8\r\nX-A: 1\r\n"
        b"Content-Length: 2\r\n\r\nok"
    )
    assert not connection.closing
    rest = connection.rest()
    assert rest == CHUNKED
    assert all_of(connection, rest)[-1].body == b"hello"


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.0\r\n\r\n",
        b"GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n",
    ],
)
def test_a_client_may_ask_for_the_end_of_the_connection(data: bytes) -> None:
    connection = HttpConnection(LIMITS)
    all_of(connection, data)
    assert b"Connection: close\r\n" in connection.respond(OK)
    assert connection.closing


def test_we_may_end_a_connection_that_could_go_on() -> None:
    connection = HttpConnection(LIMITS)
    all_of(connection, POST)
    assert b"Connection: close\r\n" in connection.respond(OK, close=True)
    assert connection.closing


def test_an_answer_before_the_body_ends_the_connection() -> None:
    connection = HttpConnection(LIMITS)
    all_of(connection, POST[:-1])
    assert connection.begun
    assert not connection.whole
    assert b"Connection: close\r\n" in connection.respond(HttpReply.text(401, "who?"))
    assert connection.closing


def test_an_offer_to_upgrade_is_no_reason_to_close() -> None:
    connection = HttpConnection(LIMITS)
    all_of(connection, b"GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n")
    assert b"close" not in connection.respond(OK)
    assert not connection.closing


def test_head_gets_the_length_alone_and_204_not_even_that() -> None:
    connection = HttpConnection(LIMITS)
    all_of(connection, b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n")
    sent_bytes = connection.respond(OK)
    assert b"Content-Length: 2\r\n" in sent_bytes
    assert sent_bytes.endswith(b"\r\n\r\n")
    assert not connection.closing
    connection.rest()
    all_of(connection, b"OPTIONS / HTTP/1.1\r\nHost: a\r\n\r\n")
    sent_bytes = connection.respond(HttpReply(204, b"", (("Allow", "GET"),)))
    assert sent_bytes == b"HTTP/1.1 204 No Content\r\nAllow: GET\r\n\r\n"


def test_headers_of_a_page_cannot_break_the_stream() -> None:
    connection = HttpConnection(LIMITS)
    all_of(connection, POST)
    reply = HttpReply(
        299,
        b"x",
        (
            ("X-A", "1\r\nX-Evil: 2\0"),
            ("bad name", "1"),
            ("Content-Length", "99"),
            ("transfer-encoding", "chunked"),
            ("X-U", "\xe9\ud800"),
        ),
    )
    assert connection.respond(reply) == (
        b"HTTP/1.1 299 \r\nX-A: 1  X-Evil: 2\r\nX-U: \xc3\xa9\r\nContent-Length: 1\r\n\r\nx"
    )


@pytest.mark.parametrize("status", [204, 304])
def test_some_statuses_have_no_body(status: int) -> None:
    connection = HttpConnection(LIMITS)
    all_of(connection, POST)
    sent_bytes = connection.respond(HttpReply(status, b"body"))
    assert sent_bytes.endswith(b"\r\n\r\n")
    assert b"Content-Length" not in sent_bytes
    assert not connection.closing


@pytest.mark.parametrize(
    "given", [(99,), (600,), (200, "text"), (200, b"", (("X-A", 7),)), (200, b"", ((b"X-A", "7"),))]
)
def test_what_cannot_be_sent_is_refused_where_it_is_made(given: Any) -> None:
    with pytest.raises(ValueError, match="no HTTP reply"):
        HttpReply(*given)


def test_json_ends_with_a_line_end() -> None:
    reply = HttpReply.json(400, {"a": "\xe9\ud800"})
    assert reply.body == b'{"a":"\xc3\xa9?"}\n'
    assert reply.headers == (("Content-Type", "application/json"),)


@pytest.mark.parametrize(
    ("head", "answer"),
    [
        (b"GET /", Probe.YES),
        (b"CONNECT h:1", Probe.YES),
        (b"PROPFIND / HTTP", Probe.YES),
        (b"PRI * HTTP/2.0", Probe.YES),
        (b"PROPFIND ", Probe.MORE),
        (b"CALL Foo.Sum", Probe.NO),
        (b"\r\nPOST /", Probe.YES),
        (b"GET", Probe.MORE),
        (b"PROP", Probe.MORE),
        (b"\r\n\r\n", Probe.MORE),
        (b"GETA" * 6, Probe.NO),
        (b"STRM\x00\x00", Probe.NO),
        (b"get / HTTP/1.1", Probe.NO),
        (b"  GE", Probe.NO),
        (b'{"Ma', Probe.NO),
        (b"\x12\x00\x00\x00", Probe.NO),
        (b"G\xc9T /", Probe.NO),
    ],
)
def test_a_request_is_known_by_its_first_word(head: bytes, answer: Probe) -> None:
    assert probe_http(head) is answer


@pytest.mark.slow
@given(st.binary(max_size=300), st.integers(1, 299))
def test_random_bytes_become_requests_or_faults(random_bytes: bytes, cut: int) -> None:
    connection = HttpConnection(LIMITS)
    data = b"POST " + random_bytes
    for piece in (data[:cut], data[cut:]):
        if piece and not connection.whole:
            connection.receive(piece)
            while (item := connection.next()) is not None:
                assert isinstance(item, HttpHead | HttpRequest | HttpFault)
