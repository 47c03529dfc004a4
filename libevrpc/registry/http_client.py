"""Send HTTP requests to a registry, each with one deadline, size limits and a way to interrupt it.

`http.client.HTTPResponse` reads the status and the body of an answer. `HTTPConnection` is not used,
because it cannot ask for HTTP/1.0, which streams need, and its time-out covers only a single read.
"""

import contextlib
import http.client
import io
import re
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal, Protocol, cast

from libevrpc.clock import monotonic_s
from libevrpc.net.addresses import Endpoint
from libevrpc.net.dialer import DialOptions, dial
from libevrpc.protocols.http.messages import HttpAnswer, HttpLimits
from libevrpc.registry.session import RegistryError

RECEIVE_BYTES = 256 << 10
SHOWN_CHARS = 120
"""How much of an unexpected answer is shown in an error text."""
_HEADER_LINE = re.compile(rb"([-!#$%&'*+.^_`|~0-9A-Za-z]+):([\t -~\x80-\xff]*+)\r?\n")
"""A name and its value, by RFC 9110, 5.1 and 5.5."""
_FRAMING_VALUES = {
    "content-length": re.compile("[0-9]{1,19}"),
    "transfer-encoding": re.compile("chunked", re.IGNORECASE),
}
"""The headers that say where a body ends. `http.client` would ignore any other value of them."""
_INTERIM_STATUS = re.compile(rb"HTTP/1\.1 1[0-9][0-9]\b")


class HttpError(RegistryError):
    """A request got no usable answer. The text does not name the server."""


class HttpTimeoutError(HttpError):
    """The deadline has passed."""


class ConnectionLostError(HttpError):
    """The server has closed or reset the connection instead of answering."""


class NotHttpError(HttpError):
    """The server answers in another protocol."""


@dataclass(frozen=True, slots=True)
class Request:
    """One request. Its parts are sent as they are; a line break in its head is refused."""

    method: str
    path: str
    headers: Mapping[str, str]
    body: bytes = b""


class Tls(Protocol):
    """Secures connections, as `RegistryTls` does."""

    def wrap(self, sock: socket.socket, host: str) -> ssl.SSLSocket:
        """Take over a socket that is connected to `host`, without a handshake."""


class Interrupter:
    """Lets any thread end the requests of one other thread, as soon as they are connected.

    Attributes:
        interrupted: requests fail until the owner resets this.
    """

    def __init__(self) -> None:
        self.interrupted = False
        self._sock: socket.socket | None = None

    def interrupt(self) -> None:
        """Make the present request fail, and all further ones."""
        self.interrupted = True
        sock = self._sock
        if sock is not None:
            with contextlib.suppress(OSError):  # The request has just closed its socket.
                sock.shutdown(socket.SHUT_RDWR)

    @contextlib.contextmanager
    def covering(self, sock: socket.socket) -> Iterator[None]:
        """Let `interrupt` end all reads and writes of `sock` inside the block."""
        self._sock = sock  # Both threads write before they read, so one of them sees the other.
        try:
            if self.interrupted:
                raise HttpError("interrupted")
            yield
        finally:
            self._sock = None


class HttpClient:
    """Sends requests to one server, over one connection at a time. One thread.

    Each deadline `by_s` is in `monotonic_s` time. It covers the look-up of the name, all of its
    addresses, the request and the whole answer. A failure raises `HttpError` and closes the
    connection.

    Args:
        connect_s: longest time for connecting, which cannot be interrupted.
        tls: secures each connection; None: plaintext.

    Attributes:
        may_have_arrived: the last request was sent and not answered, so it may have taken effect.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        limits: HttpLimits,
        connect_s: float,
        tls: Tls | None = None,
    ) -> None:
        self.endpoint = endpoint
        self.may_have_arrived = False
        self._limits = limits
        self._connect_s = connect_s
        self._tls = tls
        self._connection: DeadlineSocket | None = None
        self._stream: http.client.HTTPResponse | None = None

    @property
    def connected(self) -> bool:
        """Whether a connection is kept. The server may have closed it meanwhile."""
        return self._connection is not None

    def ask(self, request: Request, by_s: float, interrupter: Interrupter) -> HttpAnswer:
        """Return the answer, whatever its status. Keep the connection if the server allows it."""
        self.may_have_arrived = False
        with self._using(by_s, interrupter) as connection:
            return self._read_answer(*self._send(connection, request, "HTTP/1.1"))

    def open_stream(
        self, request: Request, by_s: float, interrupter: Interrupter
    ) -> HttpAnswer | None:
        """Ask for a body without an end; return the answer only if its status is not 200.

        An answer to HTTP/1.0 has no chunks, so `receive` can return whatever has arrived, and one
        thread can wait for this socket and another one together.
        """
        with self._using(by_s, interrupter) as connection:
            response, headers = self._send(connection, request, "HTTP/1.0")
            if response.status != 200:
                return self._read_answer(response, headers)
            self._stream = response
            if "transfer-encoding" in headers:
                raise HttpError("answers HTTP/1.0 in chunks; is there a proxy in between?")
            return None

    def receive(self, by_s: float, interrupter: Interrupter) -> bytes:
        """Wait for the next bytes of the stream; return b"" at its end."""
        assert self._stream is not None
        with self._using(by_s, interrupter):
            return self._stream.read1(RECEIVE_BYTES)

    def receive_now(self) -> bytes | None:
        """Do what `receive` does, but return None instead of waiting."""
        assert self._stream is not None
        assert self._connection is not None
        self._connection.by_s = None
        with closing_on_error(self.close):
            try:
                return self._stream.read1(RECEIVE_BYTES)
            except BlockingIOError:
                return None

    def fileno(self) -> int:
        """Return the descriptor to wait on, after `receive` has taken what came with the head."""
        assert self._connection is not None
        return self._connection.sock.fileno()

    def close(self) -> None:
        """Close the connection. Any number of times; the next request opens another."""
        if self._stream is not None:
            self._stream.close()
            self._stream = None
        if self._connection is not None:
            self._connection.sock.close()
            self._connection = None

    @contextlib.contextmanager
    def _using(self, by_s: float, interrupter: Interrupter) -> Iterator[DeadlineSocket]:
        """Give the kept connection or a new one, under a deadline and open to interruption."""
        with closing_on_error(self.close):
            if self._connection is None:
                self._connection = connect(
                    self.endpoint, self._tls, self._connect_s, by_s, interrupter
                )
            with self._connection.until(by_s, interrupter):
                yield self._connection

    def _send(
        self, connection: DeadlineSocket, request: Request, version: str
    ) -> tuple[http.client.HTTPResponse, dict[str, str]]:
        """Send a request; return the response, whose body is unread, and its headers."""
        host = "localhost" if self.endpoint.path else self.endpoint.address
        lines = [
            f"{request.method} {request.path} {version}",
            f"Host: {host}",
            "User-Agent: libevrpc",
            *(f"{name}: {value}" for name, value in request.headers.items()),
            f"Content-Length: {len(request.body)}",
        ]
        if any("\r" in line or "\n" in line for line in lines):
            raise HttpError("the path or a header of the request has a line break")
        self.may_have_arrived = True
        connection.send("\r\n".join(lines).encode() + b"\r\n\r\n" + request.body)
        source = _AnswerSource(connection, self._limits.head_bytes_max)
        response = http.client.HTTPResponse(cast(socket.socket, source), method=request.method)
        try:
            response.begin()
        except BaseException:
            response.close()  # The garbage collector may close its file first, and then it fails.
            raise
        return response, cast(_AnswerFile, response.fp).end_head()

    def _read_answer(
        self, response: http.client.HTTPResponse, headers: dict[str, str]
    ) -> HttpAnswer:
        limit = self._limits.body_bytes_max
        body = bytearray()
        with response:
            while part := response.read1(RECEIVE_BYTES):
                body += part
                if len(body) + (response.length or 0) > limit:
                    raise HttpError(f"answers more than {limit} bytes")
        if response.length:  # Unlike `read`, `read1` does not report that bytes are missing.
            raise http.client.IncompleteRead(b"")
        if response.will_close:
            self.close()
        self.may_have_arrived = False
        return HttpAnswer(response.status, headers, bytes(body))


class DeadlineSocket:
    """A socket with one deadline for all reads and writes, however slowly the bytes arrive.

    Attributes:
        by_s: the deadline; None: a read raises `BlockingIOError` instead of waiting.
    """

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.by_s: float | None = None

    def until(
        self, by_s: float, interrupter: Interrupter
    ) -> contextlib.AbstractContextManager[None]:
        """Set the deadline, and let `interrupter` end the reads and writes inside the block."""
        self.by_s = by_s
        return interrupter.covering(self.sock)

    def send(self, data: bytes) -> None:
        """Send all of `data`."""
        self.set_timeout()
        self.sock.sendall(data)

    def receive_into(self, buffer: Any) -> int:
        """Read the next bytes, with TLS one record at most; return their number, 0 at the end."""
        self.set_timeout()
        try:
            return self.sock.recv_into(buffer)
        except ssl.SSLWantReadError:
            raise BlockingIOError from None

    def set_timeout(self) -> None:
        """Give the next read or write the time that is left."""
        self.sock.settimeout(0.0 if self.by_s is None else _left_s(self.by_s))


def connect(
    endpoint: Endpoint,
    tls: Tls | None,
    connect_s: float,
    by_s: float,
    interrupter: Interrupter,
) -> DeadlineSocket:
    """Dial within `connect_s`, and make any handshake, which can be interrupted, by `by_s`.

    Raises:
        OSError, HttpError: there is no connection.
    """
    within_s = min(connect_s, _left_s(by_s))
    sock = dial(endpoint, DialOptions(within_s, within_s, within_s))
    if tls is None:
        return DeadlineSocket(sock)
    secured = tls.wrap(sock, endpoint.host)
    connection = DeadlineSocket(secured)
    with closing_on_error(secured.close), connection.until(by_s, interrupter):
        connection.set_timeout()
        secured.do_handshake()
    return connection


@contextlib.contextmanager
def closing_on_error(close: Callable[[], object]) -> Iterator[None]:
    """Call `close` if the block fails, and raise the failure of a connection as an `HttpError`."""
    try:
        yield
    except BaseException as exc:
        close()
        # `http.client` raises the last two for invalid sizes of chunks.
        if isinstance(exc, OSError | http.client.HTTPException | ValueError | OverflowError):
            raise _error_for(exc) from None
        raise


def requires_tls(answer: HttpAnswer) -> bool:
    """Return whether this is how a TLS port of Go's net/http, or ours, refuses plaintext."""
    return answer.status == 400 and (b"HTTPS" in answer.body or b"requires TLS" in answer.body)


class _AnswerSource(io.RawIOBase):
    """The bytes of one answer. Of its socket, `HTTPResponse` uses only the method `makefile`."""

    def __init__(self, connection: DeadlineSocket, head_bytes_max: int) -> None:
        self._connection = connection
        self._head_bytes_max = head_bytes_max

    def makefile(self, mode: str) -> _AnswerFile:
        """Return a file for the answer. Closing the file leaves the socket open."""
        return _AnswerFile(self, self._head_bytes_max)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._connection.receive_into(buffer)


class _AnswerFile(io.BufferedReader):
    """Collects the headers of an answer, and gives `http.client` only those that it needs.

    Its own parser silently drops all headers behind an invalid one, and refuses lines of over
    64 KiB (`_MAXLINE`). TinyRPC's registry lists all servers in one header, which is longer than
    that from about 3,000 servers on.
    """

    def __init__(self, raw: io.RawIOBase, head_bytes_max: int) -> None:
        super().__init__(raw)
        self._head_bytes_max = head_bytes_max
        self._head_bytes = 0
        self._next_part: Literal["status", "headers", "body"] = "status"
        self._headers: dict[str, list[str]] = {}

    def readline(self, size: int | None = -1, /) -> bytes:
        if self._next_part == "status":
            return self._read_status()
        if self._next_part == "headers":
            return self._read_needed_header()
        return _whole_line(super().readline(size))

    def end_head(self) -> dict[str, str]:
        """Return the headers by lower-case name, and leave the lines of chunks as they are."""
        self._next_part = "body"
        headers = {name: ", ".join(values) for name, values in self._headers.items()}
        for name, valid in _FRAMING_VALUES.items():
            if name in headers and not valid.fullmatch(headers[name]):
                raise HttpError(f"answers with an invalid {name}: {headers[name][:SHOWN_CHARS]!r}")
        return headers

    def _read_status(self) -> bytes:
        line = self._read_head_line()
        self._next_part = "headers"
        self._headers.clear()  # They belong to an interim answer.
        if _INTERIM_STATUS.match(line):
            return b"HTTP/1.1 100\r\n"  # This is the only interim answer that `http.client` skips.
        return line

    def _read_needed_header(self) -> bytes:
        """Read up to the next header that `http.client` needs, or to the empty line; return it."""
        while (line := _whole_line(self._read_head_line())) not in (b"\r\n", b"\n"):
            name, value = _parse_header(line)
            self._headers.setdefault(name, []).append(value)
            if name in _FRAMING_VALUES or name == "connection":
                return f"{name}: {value}\r\n".encode()
        self._next_part = "status"  # Another head follows an interim answer.
        return line

    def _read_head_line(self) -> bytes:
        line = super().readline(self._head_bytes_max - self._head_bytes + 1)
        self._head_bytes += len(line)
        if self._head_bytes > self._head_bytes_max:
            raise HttpError(f"answers with a head of more than {self._head_bytes_max} bytes")
        return line


def _whole_line(line: bytes) -> bytes:
    """Return a line unless it is cut short, which `http.client` would not notice."""
    if not line.endswith(b"\n"):
        raise http.client.IncompleteRead(b"")
    return line


def _parse_header(line: bytes) -> tuple[str, str]:
    """Return the lower-case name and the value of a header."""
    parts = _HEADER_LINE.fullmatch(line)
    if parts is None:
        raise HttpError(f"answers with an invalid header: {line[:SHOWN_CHARS]!r}")
    name = parts[1].decode().lower()
    value = parts[2].strip()
    try:
        return name, value.decode()  # HTTP has traditionally used Latin-1, but Go sends UTF-8.
    except UnicodeDecodeError:
        return name, value.decode("latin-1")


def _left_s(by_s: float) -> float:
    """Return the time until a deadline; raise TimeoutError if it has passed."""
    left_s = by_s - monotonic_s()
    if left_s <= 0.0:
        raise TimeoutError
    return left_s


def _error_for(exc: Exception) -> HttpError:
    match exc:
        case TimeoutError():
            return HttpTimeoutError("no answer in time")
        case ssl.SSLEOFError() | ssl.SSLZeroReturnError():
            return ConnectionLostError("closes the connection without an answer")
        case BrokenPipeError() | ConnectionResetError() | ConnectionAbortedError():
            return ConnectionLostError(exc.strerror or "closes the connection without an answer")
        case OSError():
            return HttpError(exc.strerror or str(exc))
        case http.client.BadStatusLine():
            return NotHttpError(f"answers {str(exc)[:SHOWN_CHARS].strip()!r}: not HTTP")
        case http.client.IncompleteRead():
            return HttpError("the answer is incomplete")
        case _:
            return HttpError(f"the answer is invalid: {str(exc)[:SHOWN_CHARS]}")
