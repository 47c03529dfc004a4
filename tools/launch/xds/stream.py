"""A minimal ADS client with one blocking connection; the caller drives each send and read."""

import socket
import ssl
from collections import deque
from collections.abc import Iterable
from typing import Any, Self

from center.xds.resources import ASSIGNMENT, CLUSTER, LISTENER
from center.xds.service import METHOD
from launch.process import WAIT_S
from libevrpc.gen import xds_pb2
from libevrpc.protocols.http2 import frames
from libevrpc.protocols.http2.frames import frame
from libevrpc.protocols.http2.hpack import HeaderDecoder, encode_fields

__all__ = ["AdsStream", "StreamEndedError", "weights_in"]

PATH = "/" + "/".join(METHOD)


class StreamEndedError(Exception):
    """The stream has ended; the text has its gRPC status and message, or is "closed"."""


class AdsStream:
    """See the module. One thread.

    Args:
        window_bytes: how much the center may send until `open_window`.
        headers: further ones of the call.

    Attributes:
        responses: read and not yet taken.
        has_settings, has_goaway: the center has sent such a frame.
    """

    def __init__(
        self,
        address: str,
        tls: ssl.SSLContext | None = None,
        *,
        window_bytes: int = 1 << 30,
        path: str = PATH,
        headers: Iterable[tuple[str, str]] = (),
    ) -> None:
        host, _, port = address.rpartition(":")
        self.sock = socket.create_connection((host, int(port)), WAIT_S)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self.sock = tls.wrap_socket(self.sock, server_hostname=host)
        self.responses: deque[bytes] = deque()
        self.has_settings = self.has_goaway = False
        self._input = self._data = b""
        self._ended = ""
        self._windows = [frames.FIRST_WINDOW_BYTES] * 2  # of the connection and of the stream
        self._decoder = HeaderDecoder(1 << 16)
        fields = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", host)]
        fields += [("content-type", "application/grpc"), ("te", "trailers"), *headers]
        setting = frames.SETTING.pack(frames.INITIAL_WINDOW_SIZE, window_bytes)
        self.sock.sendall(
            frames.PREFACE
            + frame(frames.SETTINGS, 0, 0, setting)
            + frame(frames.WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4))
            + frame(frames.HEADERS, frames.END_HEADERS, 1, encode_fields(fields))
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.sock.close()

    def send(self, kind: str, names: Iterable[str], **fields: Any) -> None:
        """Send a request."""
        request = xds_pb2.DiscoveryRequest(type_url=kind, resource_names=names, **fields)
        self.send_bytes(request.SerializeToString())

    def send_bytes(self, message: bytes) -> None:
        """Send any message; read while the center's window is closed."""
        data = memoryview(b"\0" + len(message).to_bytes(4) + message)
        while data:
            while (size := min(len(data), frames.FIRST_FRAME_BYTES_MAX, *self._windows)) <= 0:
                self.read()
            self._windows = [each - size for each in self._windows]
            try:
                self.sock.sendall(frame(frames.DATA, 0, 1, bytes(data[:size])))
            except ConnectionError, ssl.SSLError:
                raise StreamEndedError("closed") from None
            data = data[size:]

    def open_window(self, more_bytes: int) -> None:
        """Let the center send more."""
        self.sock.sendall(frame(frames.WINDOW_UPDATE, 0, 1, more_bytes.to_bytes(4)))

    def acknowledge(self, response: xds_pb2.DiscoveryResponse, names: Iterable[str]) -> None:
        """Accept a response, and subscribe to these names."""
        fields = {"version_info": response.version_info, "response_nonce": response.nonce}
        self.send(response.type_url, names, **fields)

    def receive(self) -> xds_pb2.DiscoveryResponse:
        """Wait for the next response. Raises as `read`."""
        while not self.responses:
            self.read()
        return xds_pb2.DiscoveryResponse.FromString(self.responses.popleft())

    def subscribe(self, service: str) -> xds_pb2.DiscoveryResponse:
        """Ask for the three resources as gRPC's clients do; return the acknowledged assignment."""
        for kind in (LISTENER, CLUSTER, ASSIGNMENT):
            self.send(kind, [service])
            self.acknowledge(response := self.receive(), [service])
        return response

    def read(self) -> None:
        """Wait for bytes, and handle their frames.

        Raises:
            StreamEndedError: the stream had ended before.
        """
        if self._ended:
            raise StreamEndedError(self._ended)
        try:
            self.take(self.sock.recv(1 << 16))
        except ConnectionError, ssl.SSLError:
            self.take(b"")

    def take(self, data: bytes) -> None:
        """Handle what was read from `sock`."""
        self._input += data
        while len(self._input) >= frames.HEADER_BYTES:
            first, flags, stream_id = frames.HEADER.unpack_from(self._input)
            if len(self._input) < (end := frames.HEADER_BYTES + (first >> 8)):
                break
            payload, self._input = self._input[frames.HEADER_BYTES : end], self._input[end:]
            self._on_frame(first & 0xFF, flags, stream_id, payload)
        self._ended = self._ended or ("" if data else "closed")

    def _on_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        self.has_goaway |= kind == frames.GOAWAY
        if kind == frames.DATA:
            self._data += payload
            while len(self._data) >= (end := 5 + int.from_bytes(self._data[1:5])):
                self.responses.append(self._data[5:end])
                self._data = self._data[end:]
        elif kind == frames.WINDOW_UPDATE:
            self._windows[stream_id] += int.from_bytes(payload)
        elif kind == frames.HEADERS:
            fields = dict(self._decoder.decode(payload))
            if "grpc-status" in fields:
                self._ended = f"status {fields['grpc-status']}: {fields.get('grpc-message', '')}"
        elif kind == frames.SETTINGS and not flags & frames.ACK:
            self.has_settings = True
            window = dict(frames.SETTING.iter_unpack(payload)).get(frames.INITIAL_WINDOW_SIZE)
            self._windows[1] += 0 if window is None else window - frames.FIRST_WINDOW_BYTES
            self.sock.sendall(frame(frames.SETTINGS, frames.ACK, 0))


def weights_in(response: xds_pb2.DiscoveryResponse) -> dict[str, dict[str, float]]:
    """Return, by service, each listed address with its locality's percentage of the calls.

    The marks of servers that have just left are omitted.
    """
    found = {}
    for resource in response.resources:
        assignment = xds_pb2.ClusterLoadAssignment.FromString(resource.value)
        whole = sum(each.load_balancing_weight.value for each in assignment.endpoints)
        found[assignment.cluster_name] = {
            f"{at.address}:{at.port_value}": round(
                100 * each.load_balancing_weight.value / whole, 1
            )
            for each in assignment.endpoints
            for at in (one.endpoint.address.socket_address for one in each.lb_endpoints)
            if at.port_value
        }
    return found
