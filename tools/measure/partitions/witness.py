"""Record the maps and leaders that centers report: `witness.py FILE NAME=HOST:PORT ...`.

It asks every center for its map and for its status, both at once, every few milliseconds,
and records the replies. It uses sockets and the message format, not the client under test. After a
time-out it drops the request and the connection. Ends after SIGTERM.
"""

import socket
import sys
import threading
import zlib
from contextlib import closing
from pathlib import Path

from libevrpc.clock import monotonic_s
from libevrpc.cluster.clustermap import ClusterMap
from libevrpc.gen import center_pb2
from libevrpc.protocols.events import MessageLimits, Reply
from libevrpc.protocols.prpc.codec import PrpcDecoder, encode_request
from libevrpc.server.processes.signals import StopSignals
from measure.partitions.history import Claim, Read, Writer

NAME = "witness"
EVERY_S = 0.005
TIMEOUT_S = 0.25
TIMEOUT_MS = 250
SERVICE = "evrpc.Center"
STATUS = center_pb2.StatusRequest().SerializeToString()


class Look(threading.Thread):
    """Asks one center repeatedly."""

    def __init__(self, center: str, address: str, writer: Writer, ending: threading.Event) -> None:
        super().__init__(name=f"look-{center}", daemon=True)
        host, _, port = address.rpartition(":")
        self._center = center
        self._address = (host, int(port))
        self._writer = writer
        self._ending = ending
        self._held = center_pb2.PullRequest(client_id=NAME)
        self._digest = 0

    def run(self) -> None:
        while not self._ending.is_set():
            try:
                with closing(socket.create_connection(self._address, TIMEOUT_S)) as sock:
                    sock.settimeout(TIMEOUT_S)
                    self._look(sock)
            except OSError:
                self._ending.wait(EVERY_S)

    def _look(self, sock: socket.socket) -> None:
        decoder = PrpcDecoder("client", MessageLimits())
        number = 1
        while not self._ending.is_set():
            call_s = monotonic_s()
            pull = self._held.SerializeToString()
            sock.sendall(
                bytes(encode_request(SERVICE, "Pull", number, pull, timeout_ms=TIMEOUT_MS))
                + bytes(
                    encode_request(SERVICE, "Status", number + 1, STATUS, timeout_ms=TIMEOUT_MS)
                )
            )
            waiting = {number, number + 1}
            while waiting:
                data = sock.recv(1 << 20)
                return_s = monotonic_s()
                if not data or return_s - call_s > TIMEOUT_S:
                    raise ConnectionError("closed, or too slow")
                for event in decoder.receive_data(data):
                    if not isinstance(event, Reply) or event.error_code:
                        raise ConnectionError("refused")
                    waiting.remove(event.correlation_id)
                    if event.correlation_id == number:
                        self._note_map(call_s, return_s, event.payload)
                    else:
                        self._note_claim(call_s, return_s, event.payload)
            number += 2
            self._ending.wait(EVERY_S)

    def _note_map(self, call_s: float, return_s: float, payload: bytes) -> None:
        answer = center_pb2.PullResponse.FromString(payload)
        servers = None
        if answer.map:
            found = ClusterMap.decode(answer.map)
            self._digest = zlib.crc32(answer.map)
            self._held.cluster_id = found.cluster_id
            self._held.epoch, self._held.version = found.stamp
            servers = tuple(entry.address for entry in found.servers)
        held = self._held
        read = (call_s, return_s, held.epoch, held.version, self._digest, answer.stale, servers)
        self._writer.write(Read(NAME, self._center, *read))

    def _note_claim(self, call_s: float, return_s: float, payload: bytes) -> None:
        status = center_pb2.StatusResponse.FromString(payload)
        claimed = (status.leads, status.epoch, status.leader)
        self._writer.write(Claim(NAME, self._center, call_s, return_s, *claimed))


def main() -> None:
    path, *centers = sys.argv[1:]
    ending = threading.Event()
    with StopSignals(lambda: None) as signals, closing(Writer(Path(path))) as writer:
        named = (center.partition("=") for center in centers)
        looks = [Look(center, address, writer, ending) for center, _, address in named]
        for look in looks:
            look.start()
        sys.stdout.write("looking\n")
        sys.stdout.flush()
        signals.wait()
        ending.set()
        for look in looks:
            look.join()


if __name__ == "__main__":
    main()
