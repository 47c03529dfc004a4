"""A name server for one network of our own: it answers, is slow, or does not answer."""

import ipaddress
import socket
import threading
from pathlib import Path
from types import TracebackType

from measure.partitions.network import Host

PORT = 53
HEADER_BYTES = 12
TYPES = {1: 4, 28: 6}
"""Of questions, A and AAAA (RFC 1035, RFC 3596), and the version of IP that each asks for."""
NAME_OF_QUESTION = b"\xc0\x0c"
"""A pointer to the first name of the message (RFC 1035, section 4.1.4)."""
NO_SUCH_NAME = 3


class NameServer:
    """Answer on a host's loopback or other address; `with` starts and ends it.

    Attributes:
        zone: name -> its addresses.
        silent: whether questions are ignored.
        delay_s: how long an answer takes. Answers wait for each other.
        questions: how many came.
    """

    def __init__(self, host: Host, address: str) -> None:
        self.address = address
        self.zone: dict[str, list[str]] = {}
        self.silent = False
        self.delay_s = 0.0
        self.questions = 0
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with host.inside():
            self._sock = socket.socket(family, socket.SOCK_DGRAM)
            self._ending = socket.socket(family, socket.SOCK_DGRAM)
        self._sock.bind((address, PORT))
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> NameServer:
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._ended.set()
        self._ending.sendto(b"", (self.address, PORT))
        self._thread.join()
        self._sock.close()
        self._ending.close()

    def configure(self, folder: Path) -> list[str]:
        """Return the command prefix that makes a program use only this name server."""
        path = folder / "resolv.conf"
        path.write_text(f"nameserver {self.address}\n")
        mount = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
        return ["unshare", "--mount", "sh", "-c", mount, str(path)]

    def _run(self) -> None:
        while True:
            question, asker = self._sock.recvfrom(512)
            if self._ended.is_set():
                return
            self.questions += 1
            if not self.silent and not self._ended.wait(self.delay_s):
                self._sock.sendto(self._answer(question), asker)

    def _answer(self, question: bytes) -> bytes:
        end = question.index(0, HEADER_BYTES) + 1
        name, labels = "", question[HEADER_BYTES:end]
        while length := labels[0]:
            name += labels[1 : length + 1].decode() + "."
            labels = labels[length + 1 :]
        version = TYPES.get(int.from_bytes(question[end : end + 2], "big"))
        known = self.zone.get(name.rstrip(".").lower())
        found = [ipaddress.ip_address(each) for each in known or ()]
        records = [
            NAME_OF_QUESTION
            + question[end : end + 4]
            + bytes(4)
            + bytes([0, len(each.packed)])
            + each.packed
            for each in found
            if each.version == version
        ]
        flags = bytes([0x81, 0x80 | (NO_SUCH_NAME if known is None else 0)])
        counts = b"\0\1" + len(records).to_bytes(2, "big") + bytes(4)
        return question[:2] + flags + counts + question[HEADER_BYTES : end + 4] + b"".join(records)
