"""Read the messages of etcd's JSON gateway, without I/O. No other file parses them.

The gateway (``/v3/...``, part of etcd since 3.4) takes the same requests as gRPC, in protobuf's
JSON: keys and values in base64, 64-bit numbers as strings, zero values left out. A watch is a
stream of lines, each `{"result": ...}` or `{"error": ...}`. Unknown fields are ignored.
"""

import base64
from dataclasses import dataclass
from typing import Annotated

import msgspec

from libevrpc.errors import ProtocolError
from libevrpc.registry.http_client import SHOWN_CHARS

LINE_BYTES_MAX = 16 << 20
"""Longest line of a watch. With `fragment` etcd splits messages at about 1.5 MiB."""

Int64 = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]


class KeyValue(msgspec.Struct, frozen=True):
    """One key.

    Attributes:
        key: its name.
        value: its value; empty if only keys were asked for.
        lease: the lease that it ends with; 0: none.
        mod_revision: the revision of its last change.
    """

    key: bytes = b""
    value: bytes = b""
    lease: Int64 = 0
    mod_revision: Int64 = 0


class _Header(msgspec.Struct, frozen=True):
    cluster_id: int = 0  # This number is unsigned, so half of all clusters exceed `Int64`.
    revision: Int64 = 0


class _PutResponse(msgspec.Struct, frozen=True):
    prev_kv: KeyValue | None = None


class _Response(msgspec.Struct, frozen=True):
    response_put: _PutResponse = _PutResponse()


class _Event(msgspec.Struct, frozen=True):
    type: str = "PUT"
    kv: KeyValue = KeyValue()


class _StreamError(msgspec.Struct, frozen=True):
    """The error of a request that is a stream, such as keeping a lease alive.

    Its code is `grpc_code` in etcd 3.4 and 3.5 (grpc-gateway 1), `code` in 3.6 (grpc-gateway 2).
    """

    message: str = ""
    grpc_code: Int64 = 0
    code: Int64 = 0


class Answer(msgspec.Struct, frozen=True):
    """Any answer of the gateway. The fields of other kinds of answers keep their zero values."""

    header: _Header = _Header()
    # Each line of a stream wraps its answer.
    result: Answer | None = None
    # Failures
    error: str | _StreamError | None = None
    message: str = ""
    code: Int64 = 0
    # /v3/auth/authenticate
    token: str = ""
    # /v3/lease/grant, keepalive and timetolive
    lease: Int64 = msgspec.field(default=0, name="ID")
    lease_s: Int64 = msgspec.field(default=0, name="TTL")
    keys: frozenset[bytes] = frozenset()
    # /v3/kv/range
    kvs: tuple[KeyValue, ...] = ()
    count: Int64 = 0
    # /v3/kv/txn
    succeeded: bool = False
    responses: tuple[_Response, ...] = ()
    # /v3/watch
    created: bool = False
    events: tuple[_Event, ...] = ()
    canceled: bool = False
    cancel_reason: str = ""
    compact_revision: Int64 = 0

    @property
    def overwritten(self) -> list[KeyValue]:
        """The keys that a transaction of puts has overwritten, as they were before."""
        previous = (each.response_put.prev_kv for each in self.responses)
        return [each for each in previous if each is not None]

    @property
    def error_text(self) -> str:
        """The text of a failure; empty: none."""
        inner = self.error.message if isinstance(self.error, _StreamError) else self.error
        return (self.message or inner or "")[:SHOWN_CHARS]

    @property
    def error_code(self) -> int:
        """The gRPC code of a failure; 0: none."""
        if isinstance(self.error, _StreamError):
            return self.error.grpc_code or self.error.code
        return self.code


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


def shown(data: bytes) -> str:
    """Return the start of an unexpected answer, for an error text."""
    return data[:SHOWN_CHARS].decode("utf-8", "backslashreplace")


def read_answer(data: bytes) -> Answer:
    """Read the body of an answer, or one line of a watch.

    Raises:
        ProtocolError: it is invalid; no other exception.
    """
    try:
        # Without `strict`, msgspec reads numbers from strings too.
        return msgspec.json.decode(data, type=Answer, strict=False)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as exc:
        if isinstance(exc, msgspec.ValidationError) and data.lstrip().startswith(b"{"):
            raise ProtocolError(f"answers with an invalid field: {exc}") from None
        raise ProtocolError(f"answers {shown(data)!r} instead of a JSON object") from None


def _watch_message(result: Answer) -> WatchMessage:
    changes: list[Change] = []
    for event in result.events:
        value = None if event.type == "DELETE" else event.kv.value
        changes.append(Change(event.kv.key, value, event.kv.mod_revision))
    return WatchMessage(
        created=result.created,
        revision=result.header.revision,
        cluster=result.header.cluster_id,
        changes=tuple(changes),
        ended=_why_ended(result),
        compacted=result.compact_revision,
    )


def _why_ended(result: Answer) -> str:
    if not result.canceled:
        return ""
    if reason := result.cancel_reason.rpartition("desc = ")[2]:
        return reason[:SHOWN_CHARS]
    if result.compact_revision:
        return f"revisions before {result.compact_revision} are compacted"
    return "no reason given"


class StreamDecoder:
    """Reads the messages of one watch from the body of its answer.

    Attributes:
        code: gRPC code of the error that ended the watch; 0: none.
    """

    def __init__(self) -> None:
        self._unfinished = bytearray()
        self.code = 0

    def receive_data(self, data: bytes) -> list[WatchMessage]:
        """Take the next bytes, of any length, and return the messages that they complete.

        Raises:
            ProtocolError: this is no watch, or its last line is an error of etcd.
        """
        *lines, rest = data.split(b"\n")
        if lines:
            lines[0] = bytes(self._unfinished) + lines[0]
            self._unfinished.clear()
        self._unfinished += rest
        if len(self._unfinished) > LINE_BYTES_MAX:
            raise ProtocolError(f"sends a line of more than {LINE_BYTES_MAX} bytes")
        return [self._read(line) for line in lines]

    def ending(self) -> str:
        """Return the text of the error if the connection was closed now."""
        return "watch ends in the middle of a message" if self._unfinished else "watch ends"

    def _read(self, line: bytes) -> WatchMessage:
        answer = read_answer(line)
        if answer.result is not None:
            return _watch_message(answer.result)
        self.code = answer.error_code
        raise ProtocolError(f"ends the watch: {answer.error_text or 'no reason given'}")
