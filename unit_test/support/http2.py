"""An HTTP/2 peer whose frames a test chooses one by one."""

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection

from libevrpc.protocols.grpc import headers

EMPTY = bytes(5)
HEAD = {
    ":method": "POST",
    ":scheme": "http",
    ":authority": "a",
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

    def status(self):
        found = self.until(events.StreamEnded)
        return headers.read_status(dict(h for each in found for h in getattr(each, "headers", ())))
