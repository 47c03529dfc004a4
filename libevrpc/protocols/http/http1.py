"""Reads and writes HTTP/1.1 (RFC 9112). The parser is httptools (llhttp); no other file uses it.

A server uses `HttpConnection`, which reads one request at a time: what follows is read after the
answer.

httptools limits no length, and does not say where a message ends, though another protocol may
follow. So `_Reader` cuts the stream, and gives it one head or one part of a chunk at a time.
"""

import re
from http import HTTPStatus
from typing import Final

from httptools import HttpParserError, HttpResponseParser

from libevrpc.protocols.detection import PROBE_BYTES_MAX, Probe
from libevrpc.protocols.http.memo import Memo
from libevrpc.protocols.http.messages import (
    BARE_STATUSES,
    Headers,
    HttpFault,
    HttpHead,
    HttpLimits,
    HttpReply,
    HttpRequest,
    SentReply,
    path_and_query,
    sent_body,
    sent_headers,
)

METHOD_CHARS_MAX: Final = 20
"""Longest name of an HTTP method."""
BLANK_BYTES_MAX: Final = PROBE_BYTES_MAX
"""Most bytes of empty lines before a request."""
HEADERS_MAX: Final = 256
"""Most header lines of one message."""
CHUNKS_FREE: Final = 1024
"""A body with more chunks than this must have `CHUNK_BYTES_MIN` in each, on average."""
CHUNK_BYTES_MIN: Final = 32
"""Least mean length of many chunks. Shorter ones let a few MiB take seconds."""
CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
"""Tells a client that `waits` to send its body."""
_METHODS = (b"POST", b"GET", b"HEAD", b"PUT", b"PATCH", b"DELETE", b"OPTIONS", b"CONNECT", b"TRACE")
REQUEST_STARTS: Final = tuple(each + b" " for each in _METHODS)
"""A message that begins with one of these is of no other protocol."""
_LENGTH_DIGITS_MAX = 20
_HEAD_END = re.compile(rb"\n\r?\n")
# The first lines are not left to llhttp: it refuses methods that it does not know, and the path
# behind TinyRPC's CONNECT, and it accepts RTSP.
_REQUEST_LINE = re.compile(r"([-!#$%&'*+.^_`|~0-9A-Za-z]+) ([!-~]+) HTTP/([0-9]\.[0-9])")
_NEUTRAL_LINE = b"HTTP/1.1 200 OK\r\n"
"""What llhttp gets in their place. In a request, httptools would stop at an `Upgrade` header."""
_CLOSE = b"Connection: close\r\n"
_STATUS_LINES = {each.value: f"HTTP/1.1 {each.value} {each.phrase}".encode() for each in HTTPStatus}


def probe_http(head: bytes) -> Probe:
    """Return whether a message begins like an HTTP request.

    That is a known method, or another word in capitals with a target behind it. Empty lines before
    it are allowed, as RFC 9112 says. Too many of them are HTTP too, so that the client gets a 400.
    """
    word, space, target = head.lstrip(b"\r\n").partition(b" ")
    if len(word) > METHOD_CHARS_MAX or (word and not (word.isalpha() and word.isupper())):
        return Probe.NO
    if not space:
        full = head[:1] in b"\r\n" and len(head) >= PROBE_BYTES_MAX
        return Probe.YES if full else Probe.MORE
    if word in _METHODS:
        return Probe.YES
    if word and not target:
        return Probe.MORE
    return Probe.YES if word and target.startswith((b"/", b"*", b"h")) else Probe.NO


# -- requests and answers alike -------------------------------------------------------------


class _UnreadableError(Exception):
    """A message cannot be read further; a server answers it with `status`."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status


class _Chunks:
    """Collects what httptools reports of a chunked body.

    Attributes:
        count: of the lines with a size.
        ended: the empty line behind the trailers has arrived.
    """

    __slots__ = ("count", "ended")

    def __init__(self) -> None:
        self.count, self.ended = 0, False

    def on_chunk_header(self) -> None:
        self.count += 1

    def on_message_complete(self) -> None:
        self.ended = True


def _parse(parser: HttpResponseParser, data: bytes) -> None:
    try:
        parser.feed_data(data)
    except HttpParserError as exc:  # its texts quote nothing of the message, which may be secret
        raise _UnreadableError(400, str(exc)) from None


def _headers_of(lines: list[bytes]) -> dict[str, str]:
    """Return the lines that llhttp has accepted as `HttpHead.headers` has them.

    It refuses folded lines, so each is a name, a colon and a value. A callback of httptools for
    each of them would take much longer.
    """
    found: dict[str, str] = {}
    for line in lines:
        try:
            name, _, value = line.decode().partition(":")
        except UnicodeDecodeError:
            name, _, value = line.decode("latin-1").partition(":")
        name, value = name.lower(), value.strip(" \t\r")
        found[name] = f"{found[name]}, {value}" if name in found else value
    return found


class _Reader:
    """Reads one message after the other: `read_head`, then `expect_body`, then `read_body`.

    Each of them raises `_UnreadableError`.

    Attributes:
        unread: what has arrived and is not read yet; the owner appends to it.
    """

    __slots__ = ("_body", "_body_bytes", "_chunked", "_kept", "_left", "_limits", "unread")

    def __init__(self, limits: HttpLimits) -> None:
        self._limits = limits
        self.unread = b""
        self._kept = bytearray()  # an incomplete head, or the lines since the last chunk's data
        self._body: list[bytes] = []
        self._body_bytes = 0
        self._left = 0  # of the body, or of the present chunk
        self._chunked: tuple[HttpResponseParser, _Chunks] | None = None

    def read_head(self) -> tuple[bytes, dict[str, str]] | None:
        """Return the first line and the headers; None: more bytes are needed."""
        data: bytes | bytearray = self.unread
        kept, limit, searched = self._kept, self._limits.head_bytes_max, 0
        if kept:
            searched = max(0, len(kept) - 2)
            kept += data
            data = kept
        end = _HEAD_END.search(data, searched, limit + 2)  # the empty line does not count
        if end is None and len(data) < limit + 2:
            self._kept, self.unread = kept or bytearray(data), b""
            return None
        if end is None or data.count(b"\n", 0, end.start()) > HEADERS_MAX:
            text = f"limits are {limit} bytes and {HEADERS_MAX} lines"
            raise _UnreadableError(431, f"first line and headers are too long: {text}")
        head, self.unread = bytes(data[: end.end()]), bytes(data[end.end() :])
        kept.clear()
        first, _, block = head.partition(b"\n")
        lines = block.split(b"\n")
        # Go's TinyRPC ends its lines with LF alone. RFC 9112 allows that in a head, not in chunks.
        if block.count(b"\r") != len(lines) - 1:  # llhttp refuses a CR that has no LF
            block = block.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
        _parse(HttpResponseParser(None), _NEUTRAL_LINE + block)
        return first.removesuffix(b"\r"), _headers_of(lines[:-2])

    def expect_body(self, headers: dict[str, str]) -> None:
        """Find how the body ends. llhttp has refused two lengths, and a length beside chunks."""
        if (coding := headers.get("transfer-encoding")) is not None:
            if not coding.isascii() or coding.lower() != "chunked":  # U+212A becomes k too
                raise _UnreadableError(501, "only Transfer-Encoding: chunked is supported")
            chunks = _Chunks()
            self._chunked = HttpResponseParser(chunks), chunks
            _parse(self._chunked[0], _NEUTRAL_LINE + b"Transfer-Encoding: chunked\r\n\r\n")
        elif (length := headers.get("content-length")) is None:
            self._left = 0
        elif len(length) > _LENGTH_DIGITS_MAX:  # llhttp allows any number of leading zeros
            raise _UnreadableError(400, "Content-Length has too many digits")
        else:
            self._expect(int(length))

    def _expect(self, size: int) -> None:
        self._left = size
        self._body_bytes += size
        if self._body_bytes > (limit := self._limits.body_bytes_max):
            raise _UnreadableError(413, f"body of {self._body_bytes} bytes or more, limit {limit}")

    def read_body(self) -> bytes | None:
        """Return the whole body; None: more bytes are needed."""
        if self._chunked is None:
            self.unread = self.unread[len(self._read_data(0)) :]
            if self._left:
                return None
        elif self._read_chunks(*self._chunked):
            self._chunked = None
            self._kept.clear()
        else:
            return None
        body = b"".join(self._body)
        self._body.clear()
        self._body_bytes = 0
        return body

    def _read_data(self, start: int) -> bytes:
        piece = self.unread[start : start + self._left]
        self._body.append(piece)
        self._left -= len(piece)
        return piece

    def _read_chunks(self, parser: HttpResponseParser, chunks: _Chunks) -> bool:
        """Return True at the end of the body; nothing behind it reaches the parser."""
        data, lines, position = self.unread, self._kept, 0
        while position < len(data) and not chunks.ended:
            if self._left:
                piece = self._read_data(position)
            else:
                piece = data[position : data.find(b"\n", position) + 1 or len(data)]
                lines += piece
                if len(lines) > self._limits.head_bytes_max:
                    raise _UnreadableError(431, "a chunk's line or the trailers are too long")
            position, count = position + len(piece), chunks.count
            _parse(parser, piece)
            if chunks.count > count:  # llhttp has checked the size, but does not report it
                self._begin_chunk(int(lines.partition(b";")[0], 16), chunks.count)
                lines.clear()
        self.unread = data[position:]
        return chunks.ended

    def _begin_chunk(self, size: int, count: int) -> None:
        self._expect(size)
        if size and count > CHUNKS_FREE and self._body_bytes < count * CHUNK_BYTES_MIN:
            raise _UnreadableError(400, f"{count} chunks of less than {CHUNK_BYTES_MIN} bytes")


def _lists(headers: dict[str, str], name: str, item: str) -> bool:
    """Return whether a header that is a list has this item."""
    listed = headers.get(name, "").lower()
    return item in listed and any(each.strip(" \t") == item for each in listed.split(","))


class HttpConnection:
    """The server's end of HTTP on one connection. One thread.

    Call `receive` with bytes, then `next` until it returns None. Answer an `HttpRequest`, an
    `HttpFault`, or an `HttpHead` that is refused before its body, once by `respond`. Then the
    connection must end if `closing` is True; else `rest` returns what came behind the request.

    Attributes:
        begun: True from the first byte of a request, or of empty lines before it.
        closing: the connection must end.
        head: of the request that is read or answered; None until it has arrived.
        whole: True from a whole, wrong or refused request until `rest` is called.
    """

    __slots__ = (
        "_blank_bytes",
        "_fresh",
        "_goes_on",
        "_limits",
        "_reader",
        "_takes_chunks",
        "begun",
        "closing",
        "head",
        "whole",
    )

    def __init__(self, limits: HttpLimits) -> None:
        self._limits = limits
        self._reader = _Reader(limits)
        self._takes_chunks = False
        self.closing = False
        self._begin()

    def _begin(self) -> None:
        self.head: HttpHead | None = None
        self.begun = self.whole = False
        self._goes_on = False  # the request is read to its end, and allows another one
        self._fresh = True
        self._blank_bytes = 0

    @property
    def behind(self) -> bytes:
        """What has arrived behind a whole request."""
        return self._reader.unread

    def receive(self, data: bytes) -> None:
        """Take what arrived (never empty, not after a whole request)."""
        assert not self.whole, "the last request has not been answered"
        if self._fresh:
            before = len(data)
            data = data.lstrip(b"\r\n")  # empty lines before a request mean nothing
            self._blank_bytes += before - len(data)
            self.begun, self._fresh = True, not data
        self._reader.unread += data

    def next(self) -> HttpHead | HttpRequest | HttpFault | None:
        """Return a head, then its whole request, or a fault; None if more bytes are needed."""
        if self.whole:
            return None
        head = self.head
        try:
            if head is None:
                return self._read_head()
            body = self._reader.read_body()
        except _UnreadableError as exc:
            self.whole = True
            self._reader = _Reader(self._limits)  # frees the body
            return HttpFault(exc.status, str(exc), self.head.path if self.head else "")
        if body is None:
            return None
        self.whole = True
        self._goes_on = head.version != "1.0" and not _lists(head.headers, "connection", "close")
        return HttpRequest(head, body)

    def _read_head(self) -> HttpHead | None:
        if self._blank_bytes > BLANK_BYTES_MAX:
            raise _UnreadableError(400, f"more than {BLANK_BYTES_MAX} bytes of empty lines")
        if (found := self._reader.read_head()) is None:
            return None
        self.head = _head_of(*found)
        self._reader.expect_body(self.head.headers)
        return self.head

    def respond(self, reply: HttpReply | SentReply, *, close: bool = False) -> bytes:
        """Return the bytes of the one answer.

        Args:
            reply: status, headers and body; headers that HTTP forbids are left out.
            close: end the connection though it could go on.
        """
        self.whole = True
        self.closing = close or not self._goes_on
        start = _REPLY_STARTS[reply.status, reply.headers]
        has_length = reply.status not in BARE_STATUSES
        length = b"Content-Length: %d\r\n" % len(reply.body) if has_length else b""
        body = sent_body(reply, self.head.method if self.head else "")
        return b"".join((start, length, _CLOSE * self.closing, b"\r\n", body))

    def begin_body(self, reply: SentReply, *, close: bool) -> bytes:
        """Return the head of an answer whose body follows in `part`s, up to `end_body`."""
        self._goes_on = self._goes_on and not close
        # In HTTP/1.0, the end of the connection ends the body.
        self._takes_chunks = self.head is not None and self.head.version != "1.0"
        coding = b"Transfer-Encoding: chunked\r\n" * self._takes_chunks
        start = _REPLY_STARTS[reply.status, reply.headers]
        return start + coding + _CLOSE * (not self._goes_on) + b"\r\n"

    def part(self, pieces: list[bytes]) -> bytes:
        """Empty a list, and return its bytes as a part of the body, which must not be empty."""
        data = b"".join(pieces)
        pieces.clear()
        return b"%x\r\n%b\r\n" % (len(data), data) if self._takes_chunks else data

    def end_body(self) -> bytes:
        """Return the end of the body; then go on as after `respond`.

        The connection ends only if the head has said so, or the next request would be lost.
        """
        self.closing = not self._goes_on
        return b"0\r\n\r\n" if self._takes_chunks else b""

    def rest(self) -> bytes:
        """Return what came behind the answered request, and expect the next one."""
        data, self._reader.unread = self._reader.unread, b""
        self._begin()
        return data


def _reply_start(key: tuple[int, Headers]) -> bytes:
    """Return the lines of a reply with this status and these headers."""
    status, headers = key
    first = _STATUS_LINES.get(status) or b"HTTP/1.1 %d " % status
    return b"\r\n".join((first, *map(b": ".join, sent_headers(headers)), b""))


def _request_line(line: bytes) -> tuple[str, str, str, str]:
    """Return the method, path, query and version of a request.

    Raises:
        _UnreadableError: it is not HTTP/1.
    """
    if (parts := _REQUEST_LINE.fullmatch(line.decode("latin-1"))) is None:
        raise _UnreadableError(400, "illegal request line")
    method, target, version = parts.groups()
    if version[0] != "1":
        raise _UnreadableError(505, f"HTTP/{version} is not supported; use HTTP/1.1")
    if target[0] != "/" and method != "CONNECT" and "://" in target:  # as sent to a proxy
        target = "/" + target.partition("://")[2].partition("/")[2]
    return method, *path_and_query(target), version


_REPLY_STARTS = Memo(_reply_start)
_REQUEST_LINES = Memo(_request_line)


def _head_of(line: bytes, headers: dict[str, str]) -> HttpHead:
    """Return the head of a request.

    Raises:
        _UnreadableError: it is not HTTP/1, or a proxy might read it otherwise.
    """
    method, path, query, version = _REQUEST_LINES[line]
    is_chunked, is_old = "transfer-encoding" in headers, version == "1.0"
    if is_chunked and is_old:
        raise _UnreadableError(400, "Transfer-Encoding needs HTTP/1.1")
    if ", " in headers["host"] if "host" in headers else not is_old:
        raise _UnreadableError(400, "send one Host header")
    waits = "expect" in headers and not is_old and _lists(headers, "expect", "100-continue")
    return HttpHead(method, path, query, version, headers, waits)
