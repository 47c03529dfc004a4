"""What both ends of gRPC do with messages: cut them out of a stream, and write them."""

import struct
from abc import abstractmethod
from collections.abc import Mapping
from io import BytesIO

from libevrpc.encoding.buffers import MessageBuffer, new_buffer, place_in
from libevrpc.encoding.compress import CompressType, compress, decompress
from libevrpc.errors import STATUS_ERRNO_BASE, RpcError, StatusCode
from libevrpc.net.pieces import Frame
from libevrpc.protocols.engine import STREAM_UNSENT_BYTES, Features
from libevrpc.protocols.events import Message, MessageLimits, Writable
from libevrpc.protocols.grpc.flow import GRANT_BYTES, FlowCall, GrpcFlow
from libevrpc.protocols.grpc.headers import write_metadata
from libevrpc.protocols.http2.connection import WINDOW_BYTES
from libevrpc.protocols.http2.hpack import Field, decoded_size, encode_fields
from libevrpc.protocols.windows import Windows

PREFIX = struct.Struct(">BI")
"""Before each message: whether it is compressed, and its length."""
USUAL_BLOCK_BYTES = 1024
"""No limit on header blocks is lower, so shorter ones are not checked."""
ENCODINGS = {0: "identity", CompressType.GZIP: "gzip", CompressType.ZLIB: "deflate"}
FEATURES = Features(
    metadata=True,
    compression=True,
    streams=True,
    pings=True,
    pongs=True,
    call_buffer_bytes=STREAM_UNSENT_BYTES,  # each call has its own buffer, apart from slow streams
)


def exhausted(text: str) -> RpcError:
    """Return RESOURCE_EXHAUSTED with a number after which no client repeats the call."""
    code = StatusCode.RESOURCE_EXHAUSTED
    return RpcError(code, text, errno=STATUS_ERRNO_BASE + code)


class Compressed(bytes):
    """A message in the `grpc-encoding` of its direction."""

    encoding = 0


def marked(message: bytes, encoding: int) -> bytes:
    """Return a message that is compressed by `encoding` as such."""
    if encoding:
        message = Compressed(message)
        message.encoding = encoding
    return message


class GrpcCall(FlowCall):
    """One HTTP/2 stream.

    Attributes:
        key: its id in events and steps.
        message: the only one that it receives, unless it `receives_many`.
        is_msgpack: that message goes to a reader of msgpack.
        encoding, sent_encoding: how messages may be compressed that are received, and sent.
        discards: further messages are of no use.
        prefix: the first bytes of a prefix that is not whole.
        missing_bytes, is_compressed: of a message that is not whole.
    """

    key = 0
    encoding = 0
    sent_encoding = 0
    message_bytes_max = 0
    missing_bytes = 0
    is_msgpack = False
    discards = False
    is_compressed = False
    prefix = b""
    message: bytes | None = None


class GrpcEngine[CallT: GrpcCall](GrpcFlow[CallT]):
    """Reads and writes the messages of one gRPC connection; see `GrpcFlow`.

    Attributes:
        calls_by_key: the calls by their ids in events and steps.
        collected_bytes: counts the bytes of all messages that have arrived in several parts.
    """

    __slots__ = ("calls_by_key", "collected_bytes")

    features = FEATURES

    def __init__(self, limits: MessageLimits, streams_max: int, windows: Windows) -> None:
        super().__init__(limits, streams_max, windows)
        self.calls_by_key: dict[int, CallT] = {} if self.is_client else self.open_streams
        self.collected_bytes = 0

    # -- receiving ----------------------------------------------------------------------

    def consumed(self, stream_id: int, size: int) -> None:
        """See `Engine`."""
        if (call := self.calls_by_key.get(stream_id)) is not None:
            self.note_taken(call, PREFIX.size + size)

    def expected_place(self) -> memoryview | None:
        """See `Engine`."""
        call, size = self.expected_data()
        return None if call is None else place_in(call.buffer, size)

    def inflated(self, message: bytes) -> bytes:
        """See `Engine`."""
        if not isinstance(message, Compressed):
            return message
        return decompress(message.encoding, message, self.limits.inflated_bytes_max)

    def headers_error(self, fields: list[Field]) -> RpcError | None:
        """Return the error of a call whose header block, the last one decoded, is too long."""
        size = self.header_decoder.decoded_bytes
        if size <= USUAL_BLOCK_BYTES:
            return None
        # Each value of a binary key is read by itself, so it counts as a header.
        size += 32 * sum(value.count(",") for name, value in fields if name.endswith("-bin"))
        limit = min(self.limits.header_bytes_max, self.header_decoder.plausible_bytes)
        return exhausted(f"metadata of {size} bytes, limit {limit}") if size > limit else None

    def metadata_error(self, fields: Mapping[str, str]) -> RpcError | None:
        """See `Engine`."""
        return self.unsendable_error(encode_fields(write_metadata(fields)))

    def unsendable_error(self, block: bytes) -> RpcError | None:
        """Return the error of a call for whose header block the peer might end the connection."""
        if len(block) <= USUAL_BLOCK_BYTES:
            return None
        size = decoded_size(block)
        limit = self.peer_header_bytes_max
        return (
            exhausted(f"metadata of {size} bytes, the peer's limit {limit}")
            if size > limit
            else None
        )

    def on_data(self, call: CallT, data: bytes, start: int, end: int) -> None:
        """Cut the messages out of the next bytes of a stream."""
        try:
            while start < end and not call.discards:
                if call.buffer is None:
                    start = self._begin_message(call, data, start, end)
                else:
                    start = self._continue_message(call, call.buffer, data, start, end)
        except RpcError as error:
            self.fail_call(call, error.with_traceback(None))
        if call.owed_bytes >= GRANT_BYTES or (call.buffer and call.size > WINDOW_BYTES // 2):
            self.grant(call)

    def _begin_message(self, call: CallT, data: bytes, start: int, end: int) -> int:
        if call.prefix or end - start < 5:
            taken = min(5 - len(call.prefix), end - start)
            call.prefix += data[start : start + taken]
            if len(call.prefix) < 5:
                return end
            flag, size = PREFIX.unpack(call.prefix)
            call.prefix = b""
            start += taken
        else:
            flag, size = PREFIX.unpack_from(data, start)
            start += 5
        if flag and (flag > 1 or not call.encoding):
            raise RpcError(StatusCode.INTERNAL, f"message flag {flag} fits no grpc-encoding")
        if size > call.message_bytes_max:
            raise exhausted(f"message of {size} bytes, limit {call.message_bytes_max}")
        if start + size > end:
            if self.gets_room_at_once(call, size):
                call.buffer = new_buffer(size, call.is_msgpack and not (flag or call.receives_many))
            else:  # `new_buffer` soon allocates the whole size, which no budget would cover
                call.buffer = BytesIO()
            call.size = size
            call.missing_bytes = size
            call.is_compressed = bool(flag)
            return start
        message = data[start : start + size]
        if flag or call.receives_many or call.message is not None:
            self.on_message(call, marked(message, flag and call.encoding))
        else:
            call.message = message
        return start + len(message)

    def _continue_message(
        self, call: CallT, buffer: MessageBuffer, data: bytes, start: int, end: int
    ) -> int:
        taken = buffer.write(memoryview(data)[start : min(end, start + call.missing_bytes)])
        call.missing_bytes -= taken
        self.collected_bytes += taken
        if not call.missing_bytes:
            call.buffer = None
            self.waiting_for_room.pop(call, None)
            # The only message of a call keeps its room until the stream ends.
            if call.receives_many and call in self.long_calls:
                self.release_room(call)
            self.on_message(call, marked(buffer.getvalue(), call.is_compressed * call.encoding))
        return start + taken

    def on_message(self, call: CallT, message: bytes) -> None:
        """Take a whole message of a call."""
        if call.receives_many and call.streams:
            call.unread_bytes += PREFIX.size + len(message)
            self.events.append(Message(call.key, message))
        elif call.message is None:
            call.message = message
        else:  # "statuscodes": "cardinality violation"
            raise RpcError(StatusCode.UNIMPLEMENTED, "a second message where the method has one")

    def discard_messages(self, call: CallT) -> None:
        """Take no more messages of a call."""
        call.discards = True
        call.message = None
        call.buffer = None
        if call in self.long_calls:
            self.release_room(call)

    @abstractmethod
    def fail_call(self, call: CallT, error: RpcError) -> None:
        """End a call with an error."""

    # -- sending ------------------------------------------------------------------------

    def has_room(self, stream_id: int) -> bool:
        """See `Engine`."""
        call = self.calls_by_key.get(stream_id)
        return call is not None and bool(call.id) and call.unsent_bytes < STREAM_UNSENT_BYTES

    def response_fits(
        self, stream_id: int, size: int, own_bytes: int, unsent_bytes_max: int
    ) -> bool:
        """Return whether a response of this size may wait, if no handler has made it."""
        if stream_id in self.open_streams:
            own_bytes -= self.open_streams[stream_id].unsent_bytes
        room_bytes = unsent_bytes_max - self.unsent_bytes
        return not self.unsent_bytes or size <= max(room_bytes, own_bytes)

    def deflated(self, stream_id: int, message: bytes, compress_type: int) -> bytes:
        """See `Engine`."""
        call = self.calls_by_key.get(stream_id)
        encoding = 0 if call is None else self.encoding_for(call, compress_type)
        return marked(compress(encoding, message), encoding)

    def encoding_for(self, call: CallT, compress_type: int) -> int:
        """Return how to compress a message for which the program has asked for `compress_type`."""
        return call.sent_encoding

    def send_prefixed(self, call: CallT, message: Frame, ending: bytes | None = None) -> None:
        """Send a message with its prefix, and then `ending`; see `send_data`."""
        prefix = PREFIX.pack(type(message) is Compressed, len(message))
        self.send_data(call, prefix, message, ending)

    def on_room(self, call: CallT) -> None:
        """Report that a stream can take more messages."""
        if call.streams:
            self.events.append(Writable(call.key))
