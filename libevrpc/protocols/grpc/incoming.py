"""`IncomingCall`: what a gRPC server knows of one stream, and the writing of its response."""

from typing import TYPE_CHECKING

from libevrpc.protocols.arrival import Arrival
from libevrpc.protocols.grpc.headers import ACCEPT_ENCODING, MEDIA_TYPES
from libevrpc.protocols.grpc.messages import ENCODINGS, Compressed, GrpcCall, GrpcEngine
from libevrpc.protocols.http2.frames import ErrorCode
from libevrpc.protocols.http2.hpack import encode_fields

if TYPE_CHECKING:
    from libevrpc.protocols.http.http2_pages import Exchange


def response_head(content_type: int, status: str = "200") -> bytes:
    """Return the first header block of a response."""
    media_type = MEDIA_TYPES[content_type]
    return encode_fields([(":status", status), ("content-type", media_type), ACCEPT_ENCODING])


RESPONSE_HEADS = {kind: response_head(kind) for kind in MEDIA_TYPES}


class IncomingCall(GrpcCall):
    """One stream of a client.

    Attributes:
        head: the first header block of the response.
        responded: that block is sent.
        passed_on: its request was an event, and is not answered yet.
        builtin: its path, if it is for health or reflection and the engine itself answers.
        exchange: set if it is no call of gRPC, but a page or a call of plain HTTP.
        reset_code: for a stream whose request is still open when the response ends (RFC 9113, 8.1);
            None: the rest of the request is read and discarded.
        arrival: since a check has found its request, or its long message, incomplete.
        progress: its unsent bytes and the connection's turns at the last check.
        progressed_s: when a check last found that `progress` had changed.
    """

    headers: dict[str, str]
    head = RESPONSE_HEADS[0]
    responded = False
    passed_on = False
    builtin = ""
    exchange: Exchange | None = None
    reset_code: ErrorCode | None = ErrorCode.NO_ERROR
    arrival: Arrival | None = None
    progress = (0, 0)
    progressed_s = 0.0


def begin_response(
    engine: GrpcEngine[IncomingCall], call: IncomingCall, encoding: int, block: bytes
) -> None:
    """Send the headers of a response, with the encoded metadata in `block`."""
    if encoding:
        call.sent_encoding = encoding
        block = encode_fields([("grpc-encoding", ENCODINGS[encoding])]) + block
    call.responded = True
    engine.send_header_block(call, call.head + block)


def send_response(
    engine: GrpcEngine[IncomingCall], call: IncomingCall, message: bytes, trailers: bytes | None
) -> None:
    """Send a message, after the headers if it is the first, and then the trailers if given."""
    encoding = message.encoding if type(message) is Compressed else 0
    if not (call.responded or encoding):
        call.responded = True
        engine.send_header_block(call, call.head)
    elif not call.responded:
        begin_response(engine, call, encoding, b"")
    elif encoding and encoding != call.sent_encoding:  # another thread has sent the headers
        message = engine.inflated(message)
    engine.send_prefixed(call, message, trailers)
