"""The client's end of mprpc, which has a connection for each call. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass

from libevrpc.errors import ProtocolError
from libevrpc.net.pieces import Frame
from libevrpc.protocols.engine import ClientEngine, RequestExtras, Sender
from libevrpc.protocols.events import Broken, MessageLimits, Reply
from libevrpc.protocols.mprpc.codec import FEATURES, SIZE_BYTES, Order, encode_request


@dataclass(frozen=True, slots=True)
class MprpcEncoder:
    """The `RequestEncoder` of mprpc; `order` is "big" in the variant."""

    service: str
    method: str
    order: Order

    def encode(
        self,
        correlation_id: int,
        payload: bytes,
        timeout_ms: int,
        fields: Mapping[str, str] | None,
        extras: RequestExtras | None,
        /,
    ) -> bytes:
        """See `RequestEncoder`."""
        return encode_request(self.service, self.method, payload, self.order)


class MprpcClient(ClientEngine):
    """Makes one call; see `ClientEngine`.

    Attributes:
        ends_with_close: the reply has no length, but ends where the server closes the connection.
            In the variant it begins with its length.
    """

    features = FEATURES

    def __init__(self, limits: MessageLimits, order: Order) -> None:
        super().__init__(limits)
        self.ends_with_close = order == "little"
        self._call_id = 0
        self._data = bytearray()

    def request(self, call: Sender, prepared: bytes) -> Frame:
        """See `ClientEngine`."""
        self._call_id = call.correlation_id
        return prepared

    def receive(self, data: bytes) -> None:
        """See `Engine`; no bytes are the end of the connection."""
        self._data += data
        longest, size = self.limits.body_bytes_max, len(self._data)
        if self.ends_with_close:
            if size > longest:
                self._break(f"reply of over {longest} bytes, limit {longest}")
            elif not data:
                self.events.append(Reply(self._call_id, 0, "", bytes(self._data)))
        elif size >= SIZE_BYTES:
            length = int.from_bytes(self._data[:SIZE_BYTES], "big")
            if size > SIZE_BYTES + length:
                self._break(f"{size} bytes came for a reply of {length}")
            elif length > longest:
                self._break(f"reply of {length} bytes, limit {longest}")
            elif size == SIZE_BYTES + length:
                self.events.append(Reply(self._call_id, 0, "", bytes(self._data[SIZE_BYTES:])))

    def _break(self, text: str) -> None:
        self.events.append(Broken(ProtocolError(text)))
