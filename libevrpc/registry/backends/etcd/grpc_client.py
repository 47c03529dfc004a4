"""Send the requests of etcd's JSON gateway to a member's gRPC API instead, over TLS.

With TLS the gateway is of no use: it never takes the user from a client certificate, and with
authentication it refuses every certificate that has a common name (`accessController.ServeHTTP` in
etcd's server/embed/serve.go). So this module translates as the gateway does, and the rules for
members, tokens and watches in `gateway.py` hold for both.
"""

import json
import ssl
from dataclasses import dataclass
from typing import Any

from google.protobuf import json_format

from libevrpc.clock import monotonic_s
from libevrpc.encoding.protobufs import DECODE_ERRORS, ContentType
from libevrpc.errors import StatusCode
from libevrpc.gen import etcd_pb2
from libevrpc.net.addresses import Endpoint
from libevrpc.net.tls import RECORD_BYTES
from libevrpc.protocols.engine import NO_DEADLINE_S, RequestExtras
from libevrpc.protocols.events import (
    RESPONSE_STREAM,
    Broken,
    GoAway,
    Message,
    MessageLimits,
    Reply,
    Returned,
)
from libevrpc.protocols.grpc.client import GrpcClient, GrpcEncoder
from libevrpc.protocols.http.messages import HttpAnswer
from libevrpc.registry.http_client import (
    ConnectionLostError,
    DeadlineSocket,
    HttpError,
    Interrupter,
    NotHttpError,
    Request,
    closing_on_error,
    connect,
)
from libevrpc.registry.tls import RegistryTls

ACKNOWLEDGE_S = 1.0
"""How long a watch may wait to send the few bytes with which HTTP/2 acknowledges what it reads."""


@dataclass(frozen=True, slots=True)
class _Method:
    """A method of the package `etcdserverpb`, with the classes of its messages."""

    service: str
    name: str
    request: Any
    response: Any


_LEASE = etcd_pb2.LeaseRequest, etcd_pb2.LeaseResponse
_METHODS = {
    "/v3/auth/authenticate": _Method(
        "Auth", "Authenticate", etcd_pb2.AuthenticateRequest, etcd_pb2.AuthenticateResponse
    ),
    "/v3/kv/range": _Method("KV", "Range", etcd_pb2.RangeRequest, etcd_pb2.RangeResponse),
    "/v3/kv/txn": _Method("KV", "Txn", etcd_pb2.TxnRequest, etcd_pb2.TxnResponse),
    "/v3/lease/grant": _Method(
        "Lease", "LeaseGrant", etcd_pb2.LeaseGrantRequest, etcd_pb2.LeaseResponse
    ),
    "/v3/lease/keepalive": _Method("Lease", "LeaseKeepAlive", *_LEASE),
    "/v3/lease/revoke": _Method("Lease", "LeaseRevoke", *_LEASE),
    "/v3/lease/timetolive": _Method("Lease", "LeaseTimeToLive", *_LEASE),
    "/v3/watch": _Method("Watch", "Watch", etcd_pb2.WatchRequest, etcd_pb2.WatchResponse),
}
"""By the gateway's paths, as in etcd's rpc.proto. LeaseKeepAlive and Watch take streams, and get
one request each. Its end then ends the former, but not the latter (v3rpc/lease.go and watch.go)."""


@dataclass(slots=True)
class _GrpcCall:
    """The one call of a connection. See `Sender`.

    It sends no deadline, so that a slow member fails by our time-out, and not as if it refused.
    """

    method: _Method
    deadline_s: float
    correlation_id: int = 1
    offset: int = 0
    oneway: bool = False
    is_blocking: bool = True
    may_send_early: bool = False


class EtcdGrpcClient:
    """Stands in for the `HttpClient` of one member's gateway, and has its methods. One thread.

    Every answer has the status 200. The body of a refusal has etcd's code and text.
    """

    def __init__(self, endpoint: Endpoint, tls: RegistryTls, connect_s: float) -> None:
        self.may_have_arrived = False
        self._endpoint = endpoint
        self._tls = tls
        self._connect_s = connect_s
        self._connection: _GrpcConnection | None = None

    @property
    def connected(self) -> bool:
        """See `HttpClient.connected`."""
        return self._connection is not None

    def ask(self, request: Request, by_s: float, interrupter: Interrupter) -> HttpAnswer:
        """See `HttpClient.ask`."""
        self.may_have_arrived = False
        with closing_on_error(self.close):
            connection = self._connect(by_s, interrupter)
            with connection.socket.until(by_s, interrupter):
                self.may_have_arrived = True
                connection.start(request, None)
                while connection.reply is None:
                    connection.read()
            body = connection.answer()
        if connection.is_ending:
            self.close()
        self.may_have_arrived = False
        return HttpAnswer(200, {}, body)

    def open_stream(
        self, request: Request, by_s: float, interrupter: Interrupter
    ) -> HttpAnswer | None:
        """See `HttpClient.open_stream`. A refusal arrives as the stream's last line."""
        with closing_on_error(self.close):
            connection = self._connect(by_s, interrupter)
            with connection.socket.until(by_s, interrupter):
                connection.start(request, RequestExtras(streams=RESPONSE_STREAM))
        return None

    def receive(self, by_s: float, interrupter: Interrupter) -> bytes:
        """See `HttpClient.receive`."""
        connection = self._connection
        assert connection is not None
        with closing_on_error(self.close), connection.socket.until(by_s, interrupter):
            while (lines := connection.take_lines()) is None:
                connection.read()
        return lines

    def receive_now(self) -> bytes | None:
        """See `HttpClient.receive_now`."""
        connection = self._connection
        assert connection is not None
        with closing_on_error(self.close):
            connection.read_now()
            return connection.take_lines()

    def fileno(self) -> int:
        """See `HttpClient.fileno`."""
        assert self._connection is not None
        return self._connection.socket.sock.fileno()

    def close(self) -> None:
        """See `HttpClient.close`."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.socket.sock.close()

    def _connect(self, by_s: float, interrupter: Interrupter) -> _GrpcConnection:
        """Return the kept connection, or a new one if there is none or the files have changed.

        The certificate is the user, so a corrected one must not wait for the next outage.
        """
        context = self._tls.context()
        if self._connection is None or self._connection.context is not context:
            self.close()
            made = connect(self._endpoint, self._tls, self._connect_s, by_s, interrupter)
            self._connection = _GrpcConnection(made, self._endpoint, context)
        return self._connection


class _GrpcConnection:
    """Runs the gRPC engine on a blocking socket, for one call at a time.

    Attributes:
        context: the TLS context when the connection was made.
        reply: the end of the call; None: it goes on.
        is_ending: the member has sent GOAWAY, as it does when it stops.
    """

    def __init__(self, socket: DeadlineSocket, endpoint: Endpoint, context: ssl.SSLContext) -> None:
        self.socket = socket
        self.context = context
        self.reply: Reply | None = None
        self.is_ending = False
        self._engine = GrpcClient(MessageLimits(), ("https", endpoint.address), bytes, monotonic_s)
        self._call: _GrpcCall | None = None
        self._messages: list[bytes] = []
        # A whole record fits, so no decrypted bytes stay behind, which a selector would miss.
        self._buffer = memoryview(bytearray(RECORD_BYTES))

    def start(self, request: Request, extras: RequestExtras | None) -> None:
        """Send a request that was written for the gateway."""
        method = _METHODS[request.path]
        payload = json_format.Parse(request.body, method.request()).SerializeToString()
        token = request.headers.get("Authorization")
        fields = {"token": token} if token else None  # etcd's rpctypes/metadatafields.go
        encoder = GrpcEncoder(f"etcdserverpb.{method.service}", method.name, ContentType.PROTOBUF)
        call = self._call = _GrpcCall(method, monotonic_s() + NO_DEADLINE_S)
        self.reply = None
        self._engine.request(call, encoder.encode(call.correlation_id, payload, 0, fields, extras))
        self._send()

    def read(self) -> None:
        """Wait for bytes, and take them."""
        self._take(self.socket.receive_into(self._buffer))

    def read_now(self) -> None:
        """Take the next bytes if they have arrived."""
        self.socket.by_s = None
        try:
            size = self.socket.receive_into(self._buffer)
        except BlockingIOError:
            return
        self.socket.by_s = monotonic_s() + ACKNOWLEDGE_S
        self._take(size)

    def answer(self) -> bytes:
        """Return the end of the call in the gateway's JSON."""
        reply = self.reply
        assert reply is not None
        if not reply.error_code:
            return json.dumps(self._decoded(reply.payload)).encode()
        code = int((reply.user_fields or {})["grpc-status"])
        if code == StatusCode.UNIMPLEMENTED:
            raise NotHttpError(f"has no API v3 of etcd: {reply.error_text}")
        return _failure(reply.error_text, code)

    def take_lines(self) -> bytes | None:
        """Return the stream's new lines in the gateway's JSON, its end as an error; None: none."""
        messages, self._messages = self._messages, []
        lines = [json.dumps({"result": self._decoded(each)}).encode() for each in messages]
        if self.reply is not None and self.reply.error_code:
            lines.append(self.answer())
        elif self.reply is not None or self.is_ending:
            lines.append(_failure("the member stops", StatusCode.UNAVAILABLE))
        return b"".join(line + b"\n" for line in lines) or None

    def _take(self, size: int) -> None:
        if not size:
            raise ConnectionResetError
        engine = self._engine
        engine.receive(bytes(self._buffer[:size]))
        for event in engine.take_events():
            match event:
                case Reply():
                    self.reply = event
                case Message():
                    self._messages.append(event.data)
                    engine.consumed(event.stream_id, len(event.data))
                case GoAway():
                    self.is_ending = True
                case Returned():
                    raise ConnectionLostError("takes no more requests on this connection")
                case Broken() if not engine.has_settings:
                    raise NotHttpError("does not answer with HTTP/2, which etcd's gRPC API needs")
                case Broken():
                    raise HttpError(str(event.error))
        self._send()

    def _send(self) -> None:
        while frames := self._engine.data_to_send():
            self.socket.send(b"".join(map(bytes, frames)))

    def _decoded(self, payload: bytes) -> dict[str, Any]:
        assert self._call is not None
        try:
            message = self._call.method.response.FromString(payload)
        except DECODE_ERRORS:
            raise HttpError("answers with a message that is not one of etcd") from None
        return json_format.MessageToDict(message, preserving_proto_field_name=True)


def _failure(text: str, code: int) -> bytes:
    return json.dumps({"error": {"code": code, "message": text}}).encode()
