"""The server's end of mprpc: reads requests, writes replies, logs errors; see `codec`."""

import logging
from typing import Final, Literal

from libevrpc.clock import monotonic_s
from libevrpc.errors import ProtocolError, RpcError
from libevrpc.gen.mprpc_pb2 import MprpcHeader
from libevrpc.observe.oneline import one_line
from libevrpc.observe.throttle import Throttle
from libevrpc.protocols.detection import AdapterContext, Probe, ProtocolAdapter
from libevrpc.protocols.engine import Outcome, ServerEngine
from libevrpc.protocols.events import (
    Broken,
    Close,
    Dropped,
    Head,
    Later,
    MessageLimits,
    Request,
    Switch,
)
from libevrpc.protocols.mprpc.codec import (
    FEATURES,
    HEADER_BYTES_MAX,
    HEADER_BYTES_MIN,
    SIZE_BYTES,
    Order,
    decode_header,
)

log = logging.getLogger(__name__)

_SERVICE_TAG: Final = 0x0A
"""Every header begins with the service's name: protobuf writes fields in order."""
_WARN_EVERY_S: Final = 1.0
"""Errors of mprpc calls are logged this often at most."""


def mprpc_adapter(name: Literal["mprpc", "mprpc-be"], context: AdapterContext) -> ProtocolAdapter:
    """Return the adapter of one server; "mprpc-be" is the variant, see `codec`."""
    order: Order = "little" if name == "mprpc" else "big"
    warnings = Throttle(_WARN_EVERY_S)

    def probe(head: bytes) -> Probe:
        header_bytes = int.from_bytes(head[:SIZE_BYTES], order)
        if not HEADER_BYTES_MIN <= header_bytes <= HEADER_BYTES_MAX:
            return Probe.NO
        if len(head) == SIZE_BYTES:
            return Probe.MORE
        return Probe.YES if head[SIZE_BYTES] == _SERVICE_TAG else Probe.NO

    def open_engine() -> MprpcServer:
        return MprpcServer(context.limits, order, warnings)

    return ProtocolAdapter(name, True, probe, open_engine, resets=True)


class MprpcServer(ServerEngine):
    """See `ServerEngine`.

    Args:
        order: of the bytes of sizes. "big" is the variant, whose connections carry many requests.
        warnings: of all connections of the server.
    """

    features = FEATURES

    def __init__(self, limits: MessageLimits, order: Order, warnings: Throttle) -> None:
        super().__init__(limits)
        self._order: Order = order
        self._warnings = warnings
        self._data = bytearray()
        self._is_call_running = False
        self._ended = False  # what still arrives is ignored
        self._header: MprpcHeader | None = None

    @property
    def partial(self) -> bool:
        """See `Engine`."""
        return not self._is_call_running and (bool(self._data) or self._header is not None)

    @property
    def held_bytes(self) -> int:
        """See `ServerEngine`."""
        return len(self._data) if self._is_call_running else 0

    def receive(self, data: bytes) -> None:
        """See `Engine`."""
        if not self._ended:
            self._data += data
            if not self._is_call_running:
                self._read_next()

    def respond(self, request: Request, outcome: Outcome) -> None:
        """Send the bare message and close; in the variant, the message behind its length.

        An error resets the connection, and is logged: the caller gets no text.
        """
        if isinstance(outcome, RpcError):
            if count := self._warnings.due(monotonic_s()):
                names = one_line(request.service), one_line(request.method)
                text = "mprpc call failed, its connection is reset method=%s.%s count=%d: %s"
                log.warning(text, *names, count, one_line(str(outcome)))
            self.events.append(Close(reset=True))
            return
        assert isinstance(outcome, bytes)
        if self._order == "little":
            self.output += [outcome] if outcome else []
            self.events.append(Close())
            return
        self.output.append(len(outcome).to_bytes(SIZE_BYTES, self._order) + outcome)
        if self._data:
            self.events.append(Later(0.0, self._resume))
        else:
            self._is_call_running = False

    def _resume(self) -> None:
        self._is_call_running = False
        self._read_next()
        if self.partial:  # only an event lets the session resume reading, and time the request
            self.events.append(Switch(b"", self))

    def _read_next(self) -> None:
        try:
            request = self._cut()
        except ProtocolError as exc:
            self.events.append(Broken(exc))
            self._end()
            return
        if request is None:
            return
        self.events.append(request)
        self._is_call_running = True
        if self._order == "little":
            if self._data:
                text = f"{len(self._data)} bytes behind the request of an mprpc connection"
                self.events.append(Dropped(text))
            self._end()

    def _end(self) -> None:
        self._ended = True
        self._data.clear()

    def _cut(self) -> Request | None:
        """Take a whole request off what has arrived; None: there is none yet."""
        data = self._data
        if self._header is None:
            found = decode_header(data, self._order, self.limits.body_bytes_max)
            if found is None:
                return None
            self._header, size = found
            del data[:size]
        header = self._header
        if len(data) < header.args_size:
            return None
        self._header = None
        args = bytes(data[: header.args_size])
        del data[: header.args_size]
        try:
            service, method = header.service_name.decode(), header.method_name.decode()
        except UnicodeDecodeError:
            raise ProtocolError("mprpc: name of service or method is not UTF-8") from None
        return Request(self, Head(service, method), payload=args)
