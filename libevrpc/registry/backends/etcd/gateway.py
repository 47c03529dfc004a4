"""Requests to etcd's JSON gateway, and watches. No file but this one reads etcd's messages.

The gateway (``/v3/...``, part of etcd since 3.4) takes the same requests as gRPC, in protobuf's
JSON: keys and values in base64, 64-bit numbers as strings, zero values left out. A watch is a
stream of lines, each `{"result": ...}` or `{"error": ...}`.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import errno
import http.client
import json
import random
import re
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from libevrpc.clock import monotonic_s
from libevrpc.config.credentials import read_secrets
from libevrpc.errors import ConfigError, ProtocolError
from libevrpc.net.addresses import Endpoint
from libevrpc.registry.session import DeadlineSocket, RegistryError, dial_by

CONNECT_S = 1.0
ASK_S = 4.0
"""How long a request may take, all members together."""
MEMBER_MAX_S = 2.0
"""How long one member may take; a frozen one costs this once, then others are asked first."""
MEMBER_MIN_S = 0.5
"""One member gets at least this time, however short the expiry is."""
ANSWER_BYTES_MAX = 64 << 20
"""Longest answer."""
HEAD_BYTES_MAX = 64 << 10
"""Longest HTTP head of a watch."""
LINE_BYTES_MAX = 16 << 20
"""Longest line of a watch. With `fragment` etcd splits messages at about 1.5 MiB."""
RECEIVE_BYTES = 256 << 10
SHOWN_CHARS = 120
"""How much of an unexpected answer is shown in an error text."""

NOT_FOUND = 5
PERMISSION_DENIED = 7
UNAUTHENTICATED = 16
_ASK_ANOTHER = (0, 1, 2, 4, 13, 14)
"""gRPC codes after which another member may succeed: none given, cancelled, unknown, deadline
exceeded, internal, unavailable."""
_TOKEN_EXPIRED = ("invalid auth token", "revision of auth store is old")
"""Texts for a token that expired, or is older than a restart or a change of the users; etcd does
not always send `UNAUTHENTICATED` with them."""
_NOT_ETCD = (BrokenPipeError, ConnectionResetError, http.client.BadStatusLine)
"""How a server of another protocol usually reacts to an HTTP request."""
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] ([1-5][0-9][0-9])\b")
_INT64 = range(-(1 << 63), 1 << 64)

_Answer = TypeVar("_Answer")


# -- messages: pure ---------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class KeyValue:
    """One key.

    Attributes:
        key: its name.
        value: its value; empty if only keys were asked for.
        lease: the lease that it ends with; 0: none.
        mod_revision: the revision of its last change.
    """

    key: bytes
    value: bytes
    lease: int
    mod_revision: int


@dataclass(frozen=True, slots=True)
class Change:
    """A change of one key.

    Attributes:
        key: its name.
        value: its new value; None: it was deleted.
        revision: of the change.
    """

    key: bytes
    value: bytes | None
    revision: int


@dataclass(frozen=True, slots=True)
class WatchMessage:
    """One message of a watch.

    Attributes:
        created: this confirms that the watch exists.
        revision: the store's; 0 in a message that ends the watch.
        cluster: id of the cluster.
        changes: in their order.
        ended: why etcd ends the watch; empty: it does not.
        compacted: the oldest revision that a watch can still start from, if the one asked for was
            compacted; else 0.
    """

    created: bool
    revision: int
    cluster: int
    changes: tuple[Change, ...]
    ended: str
    compacted: int


def base64_of(raw: bytes) -> str:
    """Return a key or value as the gateway takes it."""
    return base64.b64encode(raw).decode("ascii")


def end_of(prefix: bytes) -> bytes:
    """Return the end of the range of all keys with `prefix`, whose last byte is below 0xff."""
    return prefix[:-1] + bytes((prefix[-1] + 1,))


def range_of(prefix: bytes, **more: object) -> dict[str, object]:
    """Return a request for all keys with `prefix`."""
    return {"key": base64_of(prefix), "range_end": base64_of(end_of(prefix)), **more}


def parse_object(data: bytes) -> dict[str, Any]:
    """Parse a JSON object.

    Raises:
        ProtocolError: it is something else.
    """
    try:
        parsed = json.loads(data)
    except (ValueError, RecursionError):
        parsed = None
    if not isinstance(parsed, dict):
        shown = data[:SHOWN_CHARS].decode("utf-8", "backslashreplace")
        raise ProtocolError(f"answers {shown!r} instead of a JSON object")
    return parsed


def integer(answer: Mapping[str, Any], name: str) -> int:
    """Return a 64-bit number, which is a string in JSON and missing if it is 0.

    Raises:
        ProtocolError: it is something else.
    """
    value = answer.get(name, 0)
    if isinstance(value, str) and len(value) <= 20 and value.isascii():
        try:
            value = int(value)
        except ValueError:
            value = None
    if not isinstance(value, int) or isinstance(value, bool) or value not in _INT64:
        raise ProtocolError(f"answers {name} = {_shown(answer, name)}: not a number")
    return value


def _shown(answer: Mapping[str, Any], name: str) -> str:
    return repr(str(answer.get(name))[:SHOWN_CHARS])


def _object(answer: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    part = answer.get(name, {})
    if not isinstance(part, dict):
        raise ProtocolError(f"answers {name} = {_shown(answer, name)}: not an object")
    return part


def _objects(answer: Mapping[str, Any], name: str) -> list[Mapping[str, Any]]:
    parts = answer.get(name, [])
    if not isinstance(parts, list) or not all(isinstance(each, dict) for each in parts):
        raise ProtocolError(f"answers {name} = {_shown(answer, name)}: not a list of objects")
    return parts


def _bytes(answer: Mapping[str, Any], name: str) -> bytes:
    try:
        return base64.b64decode(answer.get(name, ""), validate=True)
    except (binascii.Error, ValueError, TypeError):
        raise ProtocolError(f"answers {name} = {_shown(answer, name)}: not base64") from None


def revision_of(answer: Mapping[str, Any]) -> int:
    """Return the store's revision in an answer's header.

    Raises:
        ProtocolError: it is missing.
    """
    revision = integer(_object(answer, "header"), "revision")
    if revision <= 0:
        raise ProtocolError("answers without the store's revision")
    return revision


def cluster_of(answer: Mapping[str, Any]) -> int:
    """Return the id of the cluster that answered; 0: missing."""
    return integer(_object(answer, "header"), "cluster_id")


def _key_value(found: Mapping[str, Any]) -> KeyValue:
    return KeyValue(
        _bytes(found, "key"),
        _bytes(found, "value"),
        integer(found, "lease"),
        integer(found, "mod_revision"),
    )


def key_values(answer: Mapping[str, Any]) -> list[KeyValue]:
    """Return the keys in the answer to a range request.

    Raises:
        ProtocolError: they are invalid.
    """
    return [_key_value(each) for each in _objects(answer, "kvs")]


def previous_values(answer: Mapping[str, Any]) -> list[KeyValue]:
    """Return the keys that a transaction of puts has overwritten, as they were before.

    Raises:
        ProtocolError: they are invalid.
    """
    puts = [_object(each, "response_put") for each in _objects(answer, "responses")]
    return [_key_value(_object(each, "prev_kv")) for each in puts if "prev_kv" in each]


def error_text(answer: Mapping[str, Any]) -> str:
    """Return the text in an error answer; empty: none."""
    inner = answer.get("error")
    for each in (answer.get("message"), inner):
        if isinstance(each, str) and each:
            return each[:SHOWN_CHARS]
    return error_text(inner) if isinstance(inner, dict) and inner is not answer else ""


def error_code(answer: Mapping[str, Any]) -> int:
    """Return the gRPC code in an error answer; 0: none.

    For requests that are streams, such as keeping a lease alive, the code is inside `error`: as
    `grpc_code` in etcd 3.4 and 3.5 (grpc-gateway 1), as `code` in etcd 3.6 (grpc-gateway 2).

    Raises:
        ProtocolError: it is not a number.
    """
    inner = answer.get("error")
    if not isinstance(inner, dict):
        return integer(answer, "code")
    return integer(inner, "grpc_code") or integer(inner, "code")


def _watch_message(result: Mapping[str, Any]) -> WatchMessage:
    changes: list[Change] = []
    for event in _objects(result, "events"):
        found = _key_value(_object(event, "kv"))
        value = None if event.get("type") == "DELETE" else found.value
        changes.append(Change(found.key, value, found.mod_revision))
    compacted = integer(result, "compact_revision")
    ended = ""
    if result.get("canceled"):
        reason = result.get("cancel_reason", "")
        ended = str(reason).rpartition("desc = ")[2][:SHOWN_CHARS] or (
            f"revisions before {compacted} are compacted" if compacted else "no reason given"
        )
    return WatchMessage(
        bool(result.get("created")),
        integer(_object(result, "header"), "revision"),
        cluster_of(result),
        tuple(changes),
        ended,
        compacted,
    )


class StreamDecoder:
    """Reads the messages of one watch from the bytes of an HTTP/1.0 answer. Pure.

    Attributes:
        status: of the answer, once its head is complete.
        code: gRPC code of the error that ended the watch; 0: none.
    """

    __slots__ = ("_buffer", "_has_head", "_searched", "code", "status")

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._searched = 0
        """The buffer has no end of a line before this position."""
        self._has_head = False
        self.status = 0
        self.code = 0

    def receive_data(self, data: bytes) -> list[WatchMessage]:
        """Take the next bytes, of any length, and return the messages that they complete.

        Raises:
            ProtocolError: this is no watch, or its last line is an error of etcd.
        """
        self._buffer += data
        if not self._has_head and not self._take_head():
            return []
        if self.status == 200:
            return [self._read(line) for line in self._lines()]
        if len(self._buffer) > HEAD_BYTES_MAX:
            raise ProtocolError(self.ending())
        return []

    def ending(self) -> str:
        """Return the text of the error if the connection was closed now."""
        if not self._has_head:
            where = " in the head of its answer" if self._buffer else ""
            return f"closes the connection{where}"
        if self.status == 200:
            return "watch ends in the middle of a message" if self._buffer else "watch ends"
        body = bytes(self._buffer)
        try:
            answer = parse_object(body)
            text, self.code = error_text(answer), error_code(answer)
        except ProtocolError:
            text = body[:SHOWN_CHARS].decode("utf-8", "backslashreplace").strip()
        return f"refuses the watch: status {self.status} {text}"

    def _take_head(self) -> bool:
        status = _STATUS_LINE.match(self._buffer)
        if status is None and len(self._buffer) >= len(b"HTTP/1.0 200 "):
            shown = bytes(self._buffer[:SHOWN_CHARS]).decode("utf-8", "backslashreplace")
            raise ProtocolError(f"answers {shown!r}: not HTTP")
        end = self._buffer.find(b"\r\n\r\n")
        if end < 0 or status is None:
            if len(self._buffer) > HEAD_BYTES_MAX:
                raise ProtocolError(f"answers with a head of more than {HEAD_BYTES_MAX} bytes")
            return False
        self.status = int(status[1])
        head = bytes(self._buffer[:end]).lower()
        del self._buffer[: end + 4]
        if b"\ntransfer-encoding:" in head:
            raise ProtocolError("answers HTTP/1.0 in chunks; is there a proxy in between?")
        self._has_head = True
        return True

    def _lines(self) -> list[bytes]:
        end = self._buffer.rfind(b"\n", self._searched)
        if end < 0:
            self._searched = len(self._buffer)
            if self._searched > LINE_BYTES_MAX:
                raise ProtocolError(f"sends a line of more than {LINE_BYTES_MAX} bytes")
            return []
        complete = bytes(self._buffer[:end])
        del self._buffer[: end + 1]
        self._searched = len(self._buffer)
        return complete.split(b"\n")

    def _read(self, line: bytes) -> WatchMessage:
        message = parse_object(line)
        if "result" in message:
            return _watch_message(_object(message, "result"))
        self.code = error_code(message)
        raise ProtocolError(f"ends the watch: {error_text(message) or 'no reason given'}")


# -- requests ---------------------------------------------------------------------------


class RefusedError(RegistryError):
    """etcd has refused a request.

    Attributes:
        code: the gRPC code of the reason.
    """

    def __init__(self, text: str, code: int) -> None:
        super().__init__(text)
        self.code = code

    @property
    def token_expired(self) -> bool:
        """True if the request may succeed with a new token."""
        return self.code == UNAUTHENTICATED or any(each in str(self) for each in _TOKEN_EXPIRED)


class _MemberError(RegistryError):
    """One member did not answer, or its answer is of no use: another member may succeed.

    Attributes:
        gone: its connection was closed.
    """

    def __init__(self, text: str, *, gone: bool = False) -> None:
        super().__init__(text)
        self.gone = gone


@dataclass(frozen=True, slots=True)
class EtcdOptions:
    """How to reach a cluster. Immutable.

    Attributes:
        endpoints: the members' client addresses.
        expiry_s: how long keys outlive their server, in seconds.
        auth_file: file whose first line is ``user:password``; empty: no authentication.
    """

    endpoints: tuple[Endpoint, ...]
    expiry_s: int
    auth_file: str = ""

    @property
    def member_s(self) -> float:
        """How long one member may take, so that a lease survives a frozen one."""
        return min(MEMBER_MAX_S, max(MEMBER_MIN_S, self.expiry_s / 4.0))


def credentials_of(options: EtcdOptions) -> tuple[str, str] | None:
    """Return user and password in the target's file; None: the target names none.

    Raises:
        ConfigError: the file cannot be read, is open to others, or is invalid.
    """
    if not options.auth_file:
        return None
    user, colon, password = read_secrets(options.auth_file, "auth_file")[0].partition(":")
    if not (user and colon and password):
        raise ConfigError(f"auth_file = {options.auth_file}: write one line, user:password")
    return user, password


class EtcdGateway:
    """Sends requests to one cluster. One thread, except `interrupt`.

    Members are tried in turn, the one that answered last first. What etcd itself refuses is not
    tried at another member.

    No client library does this job: etcd3gw, the maintained one without grpcio, asks a single
    member, has no user authentication, and its watch ignores that etcd has cancelled it. It also
    takes 1.6 times as long for a small read (2.8.0). etcd3 0.12 cannot be imported with protobuf 7.

    Args:
        options: the cluster.
        member_s: how long one member may take; None: `EtcdOptions.member_s`.

    Attributes:
        write_unanswered: a transaction was sent and not answered, so it may take effect much later.
            Reset by the owner.
    """

    def __init__(self, options: EtcdOptions, member_s: float | None = None) -> None:
        self._options = options
        self._member_s = options.member_s if member_s is None else member_s
        self._at = random.randrange(len(options.endpoints))
        self._connection: http.client.HTTPConnection | None = None
        self._cluster = 0
        self._token = ""
        self.write_unanswered = False
        self._confirmed: set[str] = set()
        """Addresses of members that have answered as etcd does."""
        self._interrupted = False
        self._opening: EtcdStream | None = None

    @property
    def member(self) -> Endpoint:
        """The member that is asked first."""
        return self._options.endpoints[self._at]

    def ask(self, path: str, body: Mapping[str, Any]) -> dict[str, Any]:
        """Send a request and return the answer.

        Raises:
            RefusedError: etcd refuses it.
            RegistryError: no member has answered; the text has the reason of each.
        """
        return self._try_members(lambda until_s: self._request(path, body, until_s))

    def watch(self, prefix: str, end: str, revision: int) -> EtcdStream:
        """Open a watch of a range of keys, with all changes since `revision`.

        Raises:
            RefusedError: etcd refuses it, also with a new token.
            RegistryError: no member opens one.
        """
        request = {
            "key": prefix,
            "range_end": end,
            "start_revision": str(revision),
            "fragment": True,
        }

        def open_watch(until_s: float) -> EtcdStream:
            try:
                return self._open_watch(request, until_s)
            except _MemberError:
                self._token = ""  # a refused watch does not always name its token as the reason
                raise

        return self._try_members(open_watch)

    def _try_members(self, ask: Callable[[float], _Answer]) -> _Answer:
        until_s = monotonic_s() + ASK_S
        self._interrupted = False
        reasons: list[str] = []
        for _ in self._options.endpoints:
            try:
                return self._authenticated(ask, until_s)
            except _MemberError as exc:
                reasons.append(str(exc))
                self.close()
                self._at = (self._at + 1) % len(self._options.endpoints)
            if self._interrupted or monotonic_s() >= until_s:
                break
        raise RegistryError("; ".join(reasons))

    def invalid_answer(self, exc: ProtocolError) -> RegistryError:
        """Return the error to raise if the last answer was invalid."""
        return RegistryError(f"etcd {self.member}: {exc}")

    def interrupt(self) -> None:
        """Make the present request fail. Any thread."""
        self._interrupted = True
        connection, opening = self._connection, self._opening
        if connection is not None:
            _shut_down(connection.sock)
        if opening is not None:
            opening.interrupted = True
            _shut_down(opening.sock)

    def close(self) -> None:
        """Close the connection. Any number of times; the next request opens another."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    # -- one member ---------------------------------------------------------------------

    def _deadline_s(self, until_s: float) -> float:
        return min(until_s, monotonic_s() + self._member_s)

    def _authenticated(self, ask: Callable[[float], _Answer], until_s: float) -> _Answer:
        """Send a request with a token if one is needed; an expired token is replaced once."""
        self._log_in(until_s)
        try:
            return ask(until_s)
        except RefusedError as exc:
            if not self._token or not exc.token_expired:
                raise
        self._token = ""
        self._log_in(until_s)
        return ask(until_s)

    def _log_in(self, until_s: float) -> None:
        """Get a token, if there is none and the target has credentials."""
        if self._token or not self._options.auth_file:
            return
        try:
            credentials = credentials_of(self._options)
        except ConfigError as exc:
            raise RegistryError(str(exc)) from None
        assert credentials is not None
        user, password = credentials
        body = {"name": user, "password": password}
        token = self._request("/v3/auth/authenticate", body, until_s).get("token")
        if not isinstance(token, str) or not token.isprintable() or not token.isascii():
            raise _MemberError(f"etcd {self.member}: gave no token for user {user}")
        self._token = token

    def _open_watch(self, request: Mapping[str, Any], until_s: float) -> EtcdStream:
        stream = self._opening = EtcdStream(self.member, self._check_cluster)
        try:
            stream.open({"create_request": request}, self._token, self._deadline_s(until_s))
        except BaseException:
            stream.close()
            raise
        finally:
            self._opening = None
        return stream

    def _request(self, path: str, body: Mapping[str, Any], until_s: float) -> dict[str, Any]:
        """Send a request; if the member has closed the kept connection, repeat it on a new one."""
        by_s = self._deadline_s(until_s)
        if self._connection is not None:
            try:
                return self._exchange(path, body, by_s)
            except _MemberError as exc:
                if self._interrupted or monotonic_s() >= by_s or not exc.gone:
                    raise
        return self._exchange(path, body, by_s)

    def _exchange(self, path: str, body: Mapping[str, Any], by_s: float) -> dict[str, Any]:
        """Send a request and read its answer; the connection is closed after any failure."""
        headers = {"Content-Type": "application/json"}
        if self._token:
            headers["Authorization"] = self._token
        reusable = sent = False
        writes = path == "/v3/kv/txn"
        try:
            connection = self._connect(by_s)
            if self._interrupted:
                raise ConnectionAbortedError(errno.ECONNABORTED, "interrupted")
            sent = writes
            connection.request("POST", path, json.dumps(body).encode("ascii"), headers)
            status, reusable, data = _read_answer(connection)
            sent = False
        except TimeoutError:
            raise _MemberError(f"etcd {self.member}: no answer in time") from None
        except (OSError, http.client.HTTPException, ValueError) as exc:
            gone = isinstance(exc, ConnectionError)
            reason = _reason_of(exc)
            unknown = self.member.address not in self._confirmed
            if isinstance(exc, _NOT_ETCD) and unknown and not self._interrupted:
                reason = f"what answers there seems to be no etcd gateway ({reason})"
            raise _MemberError(f"etcd {self.member}: {reason}", gone=gone) from None
        finally:
            self.write_unanswered |= sent
            if not reusable:
                self.close()
        try:
            return self._result_of(status, data)
        except _MemberError:
            self.write_unanswered |= writes
            raise
        except ProtocolError as exc:
            self.close()
            raise _MemberError(f"etcd {self.member}: {exc}") from None

    def _connect(self, by_s: float) -> http.client.HTTPConnection:
        if self._connection is None:
            made = http.client.HTTPConnection(self.member.host, self.member.port)
            made.sock = dial_by(self.member, by_s, CONNECT_S)
            self._connection = made
        sock = self._connection.sock
        assert isinstance(sock, DeadlineSocket)
        sock.expect_by(by_s)
        return self._connection

    def _result_of(self, status: int, data: bytes) -> dict[str, Any]:
        """Return the result in an answer.

        Raises:
            RefusedError: etcd refuses the request.
            _MemberError: this member failed.
            ProtocolError: this is no answer of etcd's gateway.
        """
        if status == 404 and not data.startswith(b"{"):
            raise ProtocolError(
                "has no JSON gateway at /v3: etcd 3.4 or newer is needed, with"
                " --enable-grpc-gateway and --enable-v2 as they are by default"
            )
        if status == 400 and b"HTTPS" in data:
            raise ProtocolError("requires TLS, which etcd:// does not support")
        answer = parse_object(data)
        if status == 200 and "error" not in answer:
            result = answer.get("result", answer)  # streams with one line have a wrapper
            if not isinstance(result, dict):
                raise ProtocolError(f"answers result = {_shown(answer, 'result')}: not an object")
            self._check_cluster(self.member, cluster_of(result))
            return result
        text = error_text(answer) or f"status {status}"
        code = error_code(answer)
        if code in _ASK_ANOTHER or status >= 500:
            raise _MemberError(f"etcd {self.member}: {text}")
        if "user name is empty" in text:
            text += "; the target needs ?auth_file=/path, a file with user:password"
        raise RefusedError(f"etcd {self.member} refuses: {text}", code)

    def _check_cluster(self, member: Endpoint, cluster: int) -> None:
        """Check that all members belong to one cluster.

        Raises:
            ProtocolError: this member belongs to another one than the first that answered.
        """
        if not cluster:
            raise ProtocolError("answers without its cluster's id; is this etcd?")
        if self._cluster not in (0, cluster):
            raise ProtocolError(
                f"belongs to cluster {cluster:x}, others of this target to {self._cluster:x}"
            )
        self._cluster = cluster
        self._confirmed.add(member.address)


def _shut_down(sock: socket.socket | None) -> None:
    """End what another thread does with a socket."""
    if sock is not None:
        with contextlib.suppress(OSError):  # it is closed already
            sock.shutdown(socket.SHUT_RDWR)


def _reason_of(exc: Exception) -> str:
    if isinstance(exc, OSError) and exc.strerror:
        return exc.strerror
    if isinstance(exc, http.client.IncompleteRead):
        return "the answer is incomplete"
    return f"{type(exc).__name__}: {str(exc)[:SHOWN_CHARS]}"


def _read_answer(connection: http.client.HTTPConnection) -> tuple[int, bool, bytes]:
    """Return status, whether the connection can be used again, and body."""
    with connection.getresponse() as response:
        reusable = not response.will_close
        body = bytearray()
        while part := response.read1(RECEIVE_BYTES):
            body += part
            if len(body) > ANSWER_BYTES_MAX:
                raise http.client.HTTPException(f"answers more than {ANSWER_BYTES_MAX} bytes")
        if response.length:
            raise http.client.IncompleteRead(bytes(body), response.length)
        return response.status, reusable, bytes(body)


class EtcdStream:
    """The connection of one watch. One thread.

    Asked for in HTTP/1.0: its answers have no chunks, so the stream is plain lines, and one thread
    can wait for this socket and another one together.

    Args:
        member: the member that is asked.
        check_cluster: called with the member and its cluster's id.
    """

    def __init__(self, member: Endpoint, check_cluster: Callable[[Endpoint, int], object]) -> None:
        self.member = member
        self._check_cluster = check_cluster
        self.sock: socket.socket | None = None
        self.interrupted = False
        self._decoder = StreamDecoder()
        self._first: list[WatchMessage] = []
        """Messages that came together with the confirmation of the watch."""

    def open(self, body: Mapping[str, Any], token: str, by_s: float) -> None:
        """Ask for the watch and wait for its confirmation.

        Raises:
            RegistryError: there is none.
        """
        data = json.dumps(body).encode("ascii")
        lines = [
            "POST /v3/watch HTTP/1.0",
            f"Host: {self.member}",
            "Content-Type: application/json",
            *([f"Authorization: {token}"] if token else []),
            f"Content-Length: {len(data)}",
            "\r\n",
        ]
        try:
            self.sock = dial_by(self.member, by_s, CONNECT_S)
            if self.interrupted:
                raise ConnectionAbortedError(errno.ECONNABORTED, "interrupted")
            self.sock.sendall("\r\n".join(lines).encode("ascii") + data)
        except TimeoutError:
            raise _MemberError(f"etcd {self.member}: no connection in time") from None
        except OSError as exc:
            raise _MemberError(f"etcd {self.member}: {_reason_of(exc)}") from None
        while not self._first:
            left_s = by_s - monotonic_s()
            if left_s <= 0.0:
                raise _MemberError(f"etcd {self.member}: no watch was confirmed in time")
            self.sock.settimeout(left_s)
            self._first = self._receive()
        if self._first[0].ended and not self._first[0].compacted:
            raise self._error(f"no watch: {self._first[0].ended}")
        self.sock.settimeout(0.0)

    def fileno(self) -> int:
        """Return the descriptor to wait on."""
        assert self.sock is not None
        return self.sock.fileno()

    @property
    def ready(self) -> bool:
        """True if there are messages already, which the descriptor does not show."""
        return bool(self._first)

    def take(self) -> list[WatchMessage]:
        """Return the messages that have arrived; never waits.

        Raises:
            RegistryError: the watch has ended, or a message is invalid.
        """
        first, self._first = self._first, []
        return first or self._receive()

    def close(self) -> None:
        """Close the connection. Any number of times."""
        if self.sock is not None:
            self.sock.close()

    def _receive(self) -> list[WatchMessage]:
        assert self.sock is not None
        try:
            data = self.sock.recv(RECEIVE_BYTES)
        except (BlockingIOError, TimeoutError):
            return []
        except OSError as exc:
            raise _MemberError(f"etcd {self.member}: watch ends: {_reason_of(exc)}") from None
        try:
            if not data:
                raise ProtocolError(self._decoder.ending())
            messages = self._decoder.receive_data(data)
            for each in messages:
                self._check_cluster(self.member, each.cluster)
        except ProtocolError as exc:
            raise self._error(str(exc), self._decoder.code) from None
        return messages

    def _error(self, text: str, code: int = 0) -> RegistryError:
        """Return a RefusedError if the token is the reason, else an error of this member."""
        refused = RefusedError(f"etcd {self.member}: {text}", code)
        return refused if refused.token_expired else _MemberError(str(refused))
