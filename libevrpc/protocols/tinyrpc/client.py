"""The client's end of TinyRPC and gee-rpc; see `codec` for the protocol. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from libevrpc.errors import Errno, ProtocolError, StatusCode
from libevrpc.net.pieces import Frame
from libevrpc.protocols.engine import IDLE, ClientEngine, RequestExtras, Sender
from libevrpc.protocols.events import Broken, GoAway, MessageLimits, Reply
from libevrpc.protocols.tinyrpc.codec import (
    DIALECTS,
    FEATURES,
    STOPPING,
    ClientCodec,
    Dialect,
    Message,
    Option,
    go_duration,
)

_HEAD_BYTES_MAX = 8192
"""Longest answer to an HTTP CONNECT."""
_UNKNOWN = {"grpc-status": str(int(StatusCode.UNKNOWN))}
_HANDLE_TIMEOUT = "rpc server: request handle timeout"
_OPTION_BEGINS = b'{"MagicNumber"'
"""No message of gee-rpc begins so, in any codec."""
_OTHER_DIALECT = (
    "reply cannot be read: the server answers the option, as in TinyRPC's dialect; wire = tinyrpc"
    " is for it here, or wires = geerpc for our servers there"
)
_UNREAD = ("rpc server: can't find ", "rpc server: service/method request ill-formed")
"""How errors begin after which gee-rpc's server closes the connection: it has not read the
argument, and takes it for the next header. Whatever it is sent from then on is lost."""


@dataclass(frozen=True, slots=True)
class _Request:
    """A request before it is encoded; `body` is what `UnitWriter.body` made of the argument."""

    label: str
    body: Any

    def __len__(self) -> int:
        return len(self.body)


@dataclass(frozen=True, slots=True)
class TinyEncoder:
    """The `RequestEncoder` of TinyRPC, for the method ``Service.Method``."""

    label: str

    def encode(
        self,
        correlation_id: int,
        payload: Any,
        timeout_ms: int,
        fields: Mapping[str, str] | None,
        extras: RequestExtras | None,
        /,
    ) -> _Request:
        """See `RequestEncoder`. gob defines a type at its first use, so the engine encodes it."""
        return _Request(self.label, payload)


class TinyClient(ClientEngine):
    """Sends CONNECT if `http`, then the option, then requests; see `ClientEngine`.

    gee-rpc does not answer the option, and its reader of the option discards what has arrived
    behind it, mostly the first request. No pause on our side can tell whether the server has read
    the option. But Go's JSON decoder asks for 512 bytes first, so an option that is padded to
    exactly that length leaves it nothing more to take, however the bytes arrive.

    There is no ping, because a TinyRPC server exits when it is asked for an unknown service.
    """

    features = FEATURES
    expiry_prefix = "rpc client: call failed: "

    def __init__(self, limits: MessageLimits, dialect: Dialect, option: Option, http: bool) -> None:
        super().__init__(limits)
        self._codec = ClientCodec(dialect, option, limits.body_bytes_max)
        self._is_gee, self._path = dialect == "geerpc", DIALECTS[dialect].connect_path
        self._head = b"" if http else None  # of the answer to CONNECT, while that is awaited
        self._first = b""  # bytes of the first reply
        self._broken = False
        self._unread_replies = 0
        connect = f"CONNECT {self._path} HTTP/1.0\n\n".encode()
        self.output.append(connect if http else self._codec.hello())

    @property
    def ready(self) -> bool:
        """See `ClientEngine`."""
        return self._head is None and self._codec.ready

    @property
    def unread_replies(self) -> int:
        """See `ClientEngine`."""
        return self._unread_replies

    def handshake_error(self, timeout_s: float | None) -> str:
        """See `ClientEngine`."""
        if timeout_s is not None:
            span = go_duration(round(timeout_s * 1e9))
            return f"rpc client: connect timeout: expect within {span}"
        if self._head is not None:
            return "closed the connection instead of answering CONNECT"
        return (
            "closed the connection instead of answering the option: no TinyRPC server"
            " (gee-rpc servers need wire = geerpc), or one without that codec"
        )

    def request(self, call: Sender, prepared: _Request) -> Frame:
        """See `ClientEngine`."""
        self._unread_replies += 1
        return self._codec.request(prepared.label, call.correlation_id, prepared.body)

    def receive(self, data: bytes) -> None:
        """See `Engine`."""
        try:
            if self._head is not None:
                data = self._read_head(self._head + data)
            if data and not self._broken:
                self._read_replies(data)
        except ProtocolError as exc:
            self._broken = True
            self.events.append(Broken(exc))

    def _read_head(self, head: bytes) -> bytes:
        """Read the answer to CONNECT as far as it has arrived; return what follows it."""
        ends = [at + len(mark) for mark in (b"\r\n\r\n", b"\n\n") if (at := head.find(mark)) >= 0]
        self._head = head
        if not ends:
            if len(head) > _HEAD_BYTES_MAX:
                raise ProtocolError(f"answered CONNECT with over {_HEAD_BYTES_MAX} bytes")
            return b""
        line = head.split(b"\n", 1)[0].strip()
        version, _, status = line.partition(b" ")
        if not version.startswith(b"HTTP/1.") or status.split(b" ")[0] != b"200":
            answer = line.decode("latin-1")[:100]
            raise ProtocolError(f"answered CONNECT {self._path} with {answer!r}")
        self._head = None
        self.output.append(self._codec.hello())
        return head[min(ends) :]

    def _read_replies(self, data: bytes) -> None:
        if self._is_gee and (missing := len(_OPTION_BEGINS) - len(self._first)):
            self._first += data[:missing]
            if self._first == _OPTION_BEGINS:
                raise ProtocolError(_OTHER_DIALECT)
        if self._codec.feed(data):
            # The handshake takes no events, so a notice behind the option waits for the next read.
            return
        while (message := self._codec.next_message()) is not None:
            header = message.header
            # The notice comes first: the caller that gets the reply may call again.
            if header.Error == STOPPING:
                self.events.append(GoAway(stale=header.ServiceMethod == IDLE))
            elif self._is_gee and header.Error.startswith(_UNREAD):
                self.events.append(GoAway(stale=True))
            self.events.append(_reply_of(message))
            self._unread_replies -= bool(header.Seq)


def _reply_of(message: Message) -> Reply:
    header = message.header
    if not header.Error:
        body: Any = message.body
        return Reply(header.Seq, 0, "", body)
    if header.Error == STOPPING:
        return Reply(header.Seq, Errno.STOPPING, header.Error, b"")
    if header.Error.startswith(_HANDLE_TIMEOUT):
        return Reply(header.Seq, Errno.TIMED_OUT, header.Error, b"")
    return Reply(header.Seq, Errno.INTERNAL, header.Error, b"", user_fields=_UNKNOWN)
