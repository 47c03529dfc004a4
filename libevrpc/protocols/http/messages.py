"""HTTP requests and replies as the rest of the library uses them; `http1` reads and writes them."""

import re
from dataclasses import dataclass, field
from itertools import chain, repeat
from typing import Any, Final
from urllib.parse import unquote

_TOKEN_SIGNS = str.maketrans("", "", "!#$%&'*+-.^_`|~")
"""What a header's name may have beside letters and digits (RFC 9110, 5.6.2)."""
_ENGINE_HEADERS: Final = frozenset({"connection", "content-length", "host", "transfer-encoding"})
"""Headers that a page cannot set: they decide where a message ends."""
BARE_STATUSES: Final = (204, 304)
"""Statuses that have no body (RFC 9110, 6.4.1)."""

Headers = tuple[tuple[str, str], ...]
"""The names and values of a reply's headers."""


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """Longest parts of one message, in bytes.

    Attributes:
        head_bytes_max: request line and headers.
        body_bytes_max: the body, without the sizes of its chunks.
    """

    head_bytes_max: int = 64 * 1024
    body_bytes_max: int = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class HttpHead:
    """Holds the request line and the headers of an `HttpRequest`. It is immutable.

    Attributes:
        method: the HTTP method, such as `GET`.
        path: the percent-decoded path without the query, or `*`.
        query: the undecoded string after the question mark.
        version: `1.0`, `1.1` or `2`.
        headers: the values by lower-case name. Repeated headers are joined by a comma.
        waits: whether the client waits for `100 Continue` before it sends the body.
    """

    method: str
    path: str
    query: str
    version: str
    headers: dict[str, str]
    waits: bool


def path_and_query(target: str) -> tuple[str, str]:
    """Return the parts of `/path?query` as `HttpHead` has them."""
    path, _, query = target.partition("?")
    # An encoded slash does not begin a path (RFC 9112, 3.2.1).
    return unquote(path, errors="replace") if path.startswith("/") else path, query


@dataclass(frozen=True, slots=True)
class HttpRequest:
    """Holds a complete HTTP request, as a page receives it.

    Attributes:
        head: the method, path, query and headers.
        body: the complete body.
        port: the server's port or socket path. It is set only for the built-in monitoring pages.
        is_admin: whether the reader is in the setting `admins`. It is set only for these too.
    """

    head: HttpHead
    body: bytes
    port: int | str = 0
    is_admin: bool = False
    # The reader's identities, and those in its certificate. They are set for the same pages.
    _names_: tuple[str, ...] = ()
    _certified_names_: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class HttpFault:
    """A request that cannot be read further: answer with `status`, then close."""

    status: int
    text: str
    path: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class HttpReply:
    """Holds the response to an HTTP request.

    Args:
        status: the HTTP status, from 200 to 599.
        body: the complete body. A HEAD request receives only its length.
        headers: pairs of name and value. The server adds `Content-Length` and `Connection`.

    Raises:
        ValueError: the status is out of range, the body is not bytes, or a header is not a string.
    """

    status: int
    body: bytes = b""
    headers: tuple[tuple[str, str], ...] = ()

    def __post_init__(self) -> None:
        body: Any = self.body  # pages may be written without type hints
        texts = all(map(isinstance, chain.from_iterable(self.headers), repeat(str)))
        if not (200 <= self.status <= 599 and isinstance(body, bytes) and texts):
            raise ValueError(f"no HTTP reply: status {self.status!r}, headers {self.headers!r}")

    @staticmethod
    def text(status: int, text: str, *headers: tuple[str, str]) -> HttpReply:
        """Return a reply with a plain-text body."""
        kind = ("Content-Type", "text/plain; charset=utf-8")
        return HttpReply(status, text.encode(errors="replace"), (kind, *headers))

    @staticmethod
    def json(status: int, value: Any, *headers: tuple[str, str]) -> HttpReply:
        """Return a reply whose body is `value` as JSON, followed by a newline."""
        import json  # not needed for every reply

        body = json.dumps(value, separators=(",", ":"), ensure_ascii=False) + "\n"
        # JSON itself escapes only the control characters below the blank.
        body = re.sub(r"[\x7f-\x9f]", lambda found: f"\\u{ord(found[0]):04x}", body)
        kind = ("Content-Type", "application/json")
        return HttpReply(status, body.encode(errors="replace"), (kind, *headers))


@dataclass(slots=True)
class SentReply:
    """A reply on its way to an engine, with all its headers. Unlike a page's, it needs no check."""

    status: int
    body: bytes
    headers: Headers


def sent_body(reply: HttpReply | SentReply, method: str) -> bytes:
    """Return the body that answers a request with this method."""
    return b"" if method == "HEAD" or reply.status in BARE_STATUSES else reply.body


def sent_headers(headers: Headers) -> list[tuple[bytes, bytes]]:
    """Return the headers that HTTP allows, each value in one line."""
    return [(name.encode(), _one_line(value)) for name, value in headers if _is_allowed(name)]


def altered_headers(reply: HttpReply) -> list[str]:
    """Return the names of the headers that are left out, or lose a character that is no space."""
    return [
        name for name, value in reply.headers if not (_is_allowed(name) and value.isprintable())
    ]


def _is_allowed(name: str) -> bool:
    is_valid = name.isascii() and name.translate(_TOKEN_SIGNS).isalnum()
    return is_valid and name.lower() not in _ENGINE_HEADERS


def _one_line(value: str) -> bytes:
    if not value.isprintable():
        value = "".join(letter if letter.isprintable() else " " for letter in value)
    return value.strip().encode()


@dataclass(frozen=True, slots=True)
class HttpAnswer:
    """A reply as a client reads it. `headers` are by lower-case name."""

    status: int
    headers: dict[str, str]
    body: bytes = field(repr=False)
