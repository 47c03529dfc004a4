"""HTTP/2 peers whose frames a test chooses one by one."""

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from hpack import Decoder

from libevrpc.protocols.grpc import headers
from libevrpc.protocols.http2 import frames
from libevrpc.protocols.http2.frames import (
    DATA,
    END_HEADERS,
    GOAWAY,
    HEADERS,
    PREFACE,
    RST_STREAM,
    SETTING,
    SETTINGS,
    ErrorCode,
    frame,
)
from libevrpc.protocols.http2.hpack import encode_fields

EMPTY = bytes(5)
GREETING = PREFACE + frame(SETTINGS, 0, 0)
HEAD = {
    ":method": "POST",
    ":scheme": "http",
    ":authority": "localhost",
    ":path": "/kinds.Kinds/One",
    "content-type": "application/grpc",
}


class Peer(H2Connection):
    def __init__(self, sock, client=True):
        super().__init__(H2Configuration(client, "ascii"))
        self.sock, self.close = sock, sock.close
        self.initiate_connection()

    def call(self, data, more=None, end=True):
        number = self.get_next_available_stream_id()
        self.send_headers(number, (HEAD | (more or {})).items())
        self.send_data(number, data, end)

    def until(self, kind):
        found = []
        while not any(isinstance(each, kind) for each in found):
            self.sock.sendall(self.data_to_send())
            data = self.sock.recv(65536)
            assert data
            found += self.receive_data(data)
        return found

    def begin(self, method, path, headers=None, body=b"", end=True):
        """Send a request of plain HTTP; return its stream."""
        number = self.get_next_available_stream_id()
        head = {":method": method, ":scheme": "http", ":authority": "localhost", ":path": path}
        self.send_headers(number, (head | (headers or {})).items(), end_stream=end and not body)
        while body:
            if not (room := min(self.local_flow_control_window(number), 2**14)):
                self.until(events.WindowUpdated)
                continue
            piece, body = body[:room], body[room:]
            self.send_data(number, piece, end_stream=end and not body)
        return number

    def answer(self):
        """Return status, headers and body of the next response."""
        if self.inbound_flow_control_window < 2**24:
            self.increment_flow_control_window(2**24)
            self.update_settings({frames.INITIAL_WINDOW_SIZE: 2**24})
        found = self.until(events.StreamEnded)
        headers = dict(pair for each in found for pair in getattr(each, "headers", ()))
        body = b"".join(each.data for each in found if isinstance(each, events.DataReceived))
        return int(headers.pop(":status")), headers, body

    def status(self):
        found = self.until(events.StreamEnded)
        return headers.read_status(dict(h for each in found for h in getattr(each, "headers", ())))


def request_frames(number, more=None, data=EMPTY, end=True):
    """Return a request as bytes; a value of None leaves that header out."""
    fields = [pair for pair in (HEAD | (more or {})).items() if pair[1] is not None]
    head = frame(HEADERS, END_HEADERS | (end and data is None), number, encode_fields(fields))
    return head if data is None else head + frame(DATA, end, number, data)


def settings(**values):
    pairs = (SETTING.pack(getattr(frames, name), value) for name, value in values.items())
    return frame(SETTINGS, 0, 0, b"".join(pairs))


def frames_in(data):
    """Return type, flags, stream and payload of each whole frame."""
    found, at = [], 0
    while at + 9 <= len(data) >= (end := at + 9 + int.from_bytes(data[at : at + 3])):
        found.append(
            (data[at + 3], data[at + 4], int.from_bytes(data[at + 5 : at + 9]), data[at + 9 : end])
        )
        at = end
    return found


class Wire:
    """An engine without a socket, to which a test sends any bytes.

    Attributes:
        sent, events: what the last `feed` or `step` has caused.
    """

    def __init__(self, engine, greeting=GREETING):
        self.engine = engine
        engine.data_to_send()
        self.feed(greeting)

    def feed(self, *pieces):
        return self.step(lambda: [self.engine.receive(each) for each in pieces])

    def step(self, function, *arguments):
        function(*arguments)
        data = b""
        while output := self.engine.data_to_send():
            data += b"".join(map(bytes, output))
        self.sent, self.events = frames_in(data), self.engine.take_events()
        return self

    def of(self, kind):
        """Return the events of a class, or the streams and payloads of the frames of a type."""
        if isinstance(kind, type):
            return [each for each in self.events if isinstance(each, kind)]
        return [(number, payload) for found, _, number, payload in self.sent if found == kind]

    def errors(self):
        """Return the names of the codes in RST_STREAM by their streams; that of GOAWAY under 0."""
        codes = dict(self.of(RST_STREAM)) | {zero: each[4:8] for zero, each in self.of(GOAWAY)}
        return {number: ErrorCode(int.from_bytes(code)).name for number, code in codes.items()}

    def headers(self, number):
        blocks = [payload for found, payload in self.of(HEADERS) if found == number]
        return dict(pair for each in blocks for pair in Decoder().decode(each))
