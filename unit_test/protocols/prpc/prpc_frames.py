"""What the PRPC tests share: frames by hand, events as plain values, cuts."""

import itertools

from fuzz.plain_frames import GeneralDecoder
from hypothesis import strategies as st

from libevrpc.protocols.events import (
    Broken,
    Dropped,
    Event,
    MessageLimits,
    Rejected,
    Reply,
    Request,
)
from libevrpc.protocols.prpc.codec import PrpcDecoder

REQUEST_FIELDS = (
    "attachment", "compress_type", "content_type", "correlation_id", "log_id", "method", "payload",
    "service", "timeout_ms", "user_fields",
)  # fmt: skip
REPLY_FIELDS = tuple(sorted(Reply.__slots__))
SMALL = MessageLimits(body_bytes_max=4096, header_bytes_max=1024)


def plain(event: Event) -> tuple[object, ...]:
    """Return an event as a value that can be compared."""
    match event:
        case Request():
            return ("Request", *((name, getattr(event, name)) for name in REQUEST_FIELDS))
        case Reply():
            return ("Reply", *((name, getattr(event, name)) for name in REPLY_FIELDS))
        case Rejected(request, error):
            return ("BadRequest", request.correlation_id, int(error.errno), error.text)
        case Dropped(reason):
            return ("Dropped", reason)
        case Broken(error):
            return ("Broken", type(error).__name__, str(error))
    return (type(event).__name__, event)


def frame(meta: bytes, body: bytes = b"") -> bytes:
    sizes = (len(meta) + len(body)).to_bytes(4, "big") + len(meta).to_bytes(4, "big")
    return b"PRPC" + sizes + meta + body


def varint(value: int) -> bytes:
    value &= 2**64 - 1
    spelled = bytearray()
    while value >= 0x80:
        spelled.append(value & 0x7F | 0x80)
        value >>= 7
    return bytes((*spelled, value))


def field(number: int, value: bytes | int) -> bytes:
    """Return one protobuf field: a varint, or bytes with their length."""
    if isinstance(value, int):
        return varint(number << 3) + varint(value)
    return varint(number << 3 | 2) + varint(len(value)) + value


def call(service: bytes = b"a.B", method: bytes = b"C", *rest: bytes) -> bytes:
    """Return field 1 of a request's meta."""
    return field(1, field(1, service) + field(2, method) + b"".join(rest))


def cut(data: bytes, at: list[int]) -> list[bytes]:
    edges = [0, *sorted(min(each, len(data)) for each in at), len(data)]
    return [data[left:right] for left, right in itertools.pairwise(edges)]


def feed(decoder: PrpcDecoder, chunks: list[bytes]) -> list[tuple[object, ...]]:
    return [plain(event) for chunk in chunks for event in decoder.receive_data(chunk)]


def decode(side: str, data: bytes, limits: MessageLimits = SMALL) -> list[tuple[object, ...]]:
    """Decode without the cutter of plain frames."""
    return feed(GeneralDecoder(side, limits), [data])  # type: ignore[arg-type]


CUTS = st.lists(st.integers(0, 300), max_size=12)
