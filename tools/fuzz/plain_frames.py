"""Compare PRPC's `FrameCutter`, in C or in Python, with the general decoder."""

from collections.abc import Sequence
from typing import Any

from libevrpc.protocols.events import Broken, MessageLimits, Rejected, Reply, Request
from libevrpc.protocols.prpc.codec import PrpcDecoder, encode_reply

__all__ = ["GeneralDecoder", "compare_decoders"]

_REQUEST_FIELDS = sorted(
    {*Request.__slots__, "service", "method", "content_type"} - {"head", "allows_shortcuts"}
)


class GeneralDecoder(PrpcDecoder):
    """Decodes each frame with protobuf."""

    __slots__ = ()

    def cut(self, data: bytes, position: int, events: list[Any], /) -> int:
        """Take no frame."""
        return position


def compare_decoders(pieces: Sequence[bytes], limits: MessageLimits) -> int:
    """Read the bytes as requests and as replies; return how many requests the cutter has taken.

    Raises:
        AssertionError: the two decoders disagree, or a reply of the cutter is wrong.
    """
    taken = 0
    for side in ("server", "client"):
        cutter, general = PrpcDecoder(side, limits), GeneralDecoder(side, limits)
        for piece in pieces:
            for found, expected in zip(
                cutter.receive_data(piece), general.receive_data(piece), strict=True
            ):
                assert _value_of(found) == _value_of(expected)
                if isinstance(found, Request) and found.allows_shortcuts:
                    taken += 1
                    reply = encode_reply(
                        found.correlation_id, b"x", content_type=found.content_type
                    )
                    assert cutter.reply_frame(found, b"x") == reply
    return taken


def _value_of(event: object) -> object:
    match event:
        case Request():
            return {name: getattr(event, name) for name in _REQUEST_FIELDS}
        case Reply():
            return {name: getattr(event, name) for name in Reply.__slots__}
        case Rejected(request, error):
            return _value_of(request), str(error)
        case Broken(error):
            return str(error)
    return event
